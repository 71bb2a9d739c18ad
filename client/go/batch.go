package unibus

import (
	"cmp"
	"context"
	"maps"
	"slices"
	"sync"
	"time"

	"unibus/internal/fault"
	"unibus/internal/transport"
	v1 "unibus/v1"
)

// A batch loads files up to this total size, and at least one. It leaves later jobs to the next fetch.
const batchContentBytesMax = 64 << 20

// Jobs are given back for this long with a context that has already ended. A failover takes less.
const giveBackTimeout = 5 * time.Second

// A fetch or a request for a lock is retried for this long after its wait, which covers a failover with an election.
const failoverTime = 5 * time.Second

// Batch holds jobs whose results the program reports itself. A job is open until it has a result, and the SDK renews
// its lease meanwhile. A method that is given any other message fails with [ErrInvalid] and changes nothing. The
// result of a job that was taken from the batch meanwhile is ignored with a warning.
//
// Retry, Release and Close also work with a context that has already ended, as in a shutdown, for up to 5 seconds.
type Batch struct {
	// Jobs are from one room, in order of their sequences.
	Jobs []*Message

	lease lease
	end   context.CancelFunc
	// renewing is full during a renewal, which would undo the delay of a result that it overtook.
	renewing chan struct{}
	mu       sync.Mutex
	open     map[*Message]*receipt
}

// Fetch takes up to count jobs, at most 256, and waits for the first one for up to the given time. The batch is empty
// if none has come. Fetch creates the consumer and treats unreadable jobs as [Consumer.Run] does. In an outage, it
// fails about 5 seconds after a wait that is not zero.
//
// The options [ContentMax] and [HandlerTimeout] apply. After that timeout, the open jobs are delivered again.
func (c *Consumer) Fetch(ctx context.Context, count int, wait time.Duration, options ...WorkOption) (*Batch, error) {
	o, err := workOptionsOf(options)
	if err != nil {
		return nil, err
	}
	if o.inOrder {
		return nil, fault.New(fault.Invalid, "fetch from %s: InOrder applies only to Consumer.Run", c.filter)
	}
	if count < 1 || count > fetchCountMax || wait < 0 {
		const problem = "fetch from %s: found the count %d and the wait %v, expected 1 to %d and no negative wait"
		return nil, fault.New(fault.Invalid, problem, c.filter, count, wait, fetchCountMax)
	}
	deadline := time.Now().Add(wait)
	fetching := ctx
	if wait > 0 {
		fetching = transport.RetryUntil(ctx, deadline.Add(failoverTime))
	}
	w := c.idle.Swap(nil)
	if w == nil {
		if w, err = c.newWorker(fetching); err != nil {
			return nil, err
		}
	}

	b := &Batch{renewing: make(chan struct{}, 1), open: map[*Message]*receipt{}}
	if err := b.fill(fetching, w, count, deadline); err == nil {
		c.idle.Store(w)
	} else if len(b.Jobs) == 0 {
		return nil, err
	}
	if len(b.Jobs) > 0 {
		b.hold(o.timeout)
		b.load(ctx, o.contentMax)
	}
	return b, nil
}

func (b *Batch) fill(ctx context.Context, w *worker, count int, deadline time.Time) error {
	fetch := func(ctx context.Context, room string, waitMs uint64) (int, error) {
		if len(b.Jobs) > 0 {
			return 0, nil
		}
		request := w.newFetch(room, count, waitMs)
		answer, err := w.send(ctx, request)
		if err != nil {
			return 0, err
		}
		return w.open(ctx, room, request, answer, func(held lease, m *Message, job *receipt) {
			b.lease = held
			b.Jobs = append(b.Jobs, m)
			b.open[m] = job
		})
	}

	// A fetch outlasts its context to give jobs back, so the node must stop waiting by then.
	waitEnd := deadline
	if end, hasEnd := ctx.Deadline(); hasEnd {
		ctx = transport.RetryUntil(ctx, end)
		waitEnd = slices.MinFunc([]time.Time{deadline, end}, time.Time.Compare)
	}
	for ctx.Err() == nil {
		_, err := w.round(ctx, min(millis(time.Until(waitEnd)), fetchWaitMs), "", fetch)
		if len(b.Jobs) > 0 || ctx.Err() == nil && (err != nil || !time.Now().Before(deadline)) {
			return err
		}
	}
	return fault.Ended(ctx)
}

// hold renews the leases until all jobs have results, the bus is closed, or the timeout is over.
func (b *Batch) hold(timeout time.Duration) {
	bus := b.lease.bus
	life, end := context.WithTimeout(bus.conn.Life(), timeout)
	b.end = end
	bus.batches.Store(b, nil)
	go func() {
		interval := b.lease.renewalInterval()
		for sleep(life, interval); life.Err() == nil; sleep(life, interval) {
			b.renew(life)
		}
		bus.batches.Delete(b)
		b.mu.Lock()
		defer b.mu.Unlock()
		clear(b.open)
	}()
}

func (b *Batch) renew(ctx context.Context) {
	b.renewing <- struct{}{}
	defer func() { <-b.renewing }()
	b.mu.Lock()
	jobs := slices.Collect(maps.Values(b.open))
	b.mu.Unlock()
	b.lease.settle(ctx, v1.Settlement_OUTCOME_IN_PROGRESS, 0, "", jobs...)
}

func (b *Batch) load(ctx context.Context, bytesMax int64) {
	var total uint64
	for i, m := range b.Jobs {
		if size := m.blob.GetSize(); size <= uint64(bytesMax) {
			total += size
		}
		if total > batchContentBytesMax && i > 0 {
			// If this fails, the leases run out.
			_ = b.Release(ctx, b.Jobs[i:]...)
			b.Jobs = b.Jobs[:i]
			return
		}
		m.load(ctx, bytesMax)
	}
}

// Ack records that jobs are done. Without jobs it does nothing: to acknowledge all, pass batch.Jobs.
func (b *Batch) Ack(ctx context.Context, jobs ...*Message) error {
	return b.settle(ctx, v1.Settlement_OUTCOME_ACK, 0, "", jobs)
}

// Retry has failed jobs delivered again after a delay, or after the [RetryPause] if the delay is 0. A delay above 7 days
// counts as 7 days. In an encrypted room, the reason is encrypted.
func (b *Batch) Retry(ctx context.Context, delay time.Duration, reason string, jobs ...*Message) error {
	if delay < 0 {
		return fault.New(fault.Invalid, "retry jobs: the delay is %v, expected no negative one", delay)
	}
	reason = cmp.Or(reason, "the program asked for a retry")
	return b.giveBack(ctx, v1.Settlement_OUTCOME_NAK, millis(min(delay, retryDelayMax)), reason, jobs)
}

// DeadLetter gives jobs up for good. In an encrypted room, the reason is encrypted.
func (b *Batch) DeadLetter(ctx context.Context, reason string, jobs ...*Message) error {
	return b.settle(ctx, v1.Settlement_OUTCOME_TERM, 0, cmp.Or(reason, "the program gave up"), jobs)
}

// Release gives jobs back at once. Their delivery does not count towards [DeliveriesMax].
func (b *Batch) Release(ctx context.Context, jobs ...*Message) error {
	return b.giveBack(ctx, v1.Settlement_OUTCOME_RELEASE, 0, "", jobs)
}

// Close retries the jobs that are still open. Their delivery counts, so that a job which makes the program return early
// or panic becomes a dead letter in the end. [Bus.Close] releases them instead.
func (b *Batch) Close(ctx context.Context) error {
	return b.Retry(ctx, 0, "the batch ended without a result for the job", b.openJobs()...)
}

func (b *Batch) releaseOpen(ctx context.Context) {
	// If this fails, the leases run out.
	_ = b.settle(ctx, v1.Settlement_OUTCOME_RELEASE, 0, "", b.openJobs())
}

func (b *Batch) openJobs() []*Message {
	b.mu.Lock()
	defer b.mu.Unlock()
	return slices.Collect(maps.Keys(b.open))
}

// giveBack is settle, also for a context that has already ended.
func (b *Batch) giveBack(
	ctx context.Context, result v1.Settlement_Outcome, delayMs uint64, reason string, jobs []*Message,
) error {
	if ctx.Err() != nil {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(context.WithoutCancel(ctx), giveBackTimeout)
		defer cancel()
	}
	return b.settle(ctx, result, delayMs, reason, jobs)
}

func (b *Batch) settle(
	ctx context.Context, result v1.Settlement_Outcome, delayMs uint64, reason string, jobs []*Message,
) error {
	taken, err := b.take(ctx, jobs)
	if err != nil || len(taken) == 0 {
		return err
	}
	if _, err := b.lease.report(ctx, result, delayMs, reason, taken...); err != nil {
		return unrepeatable(err, "the batch no longer holds these jobs", "a job without a result is delivered again")
	}
	return nil
}

// take ends the renewal of open jobs. It does so even if the context has ended, so that their leases run out.
func (b *Batch) take(ctx context.Context, jobs []*Message) (taken []*receipt, err error) {
	select {
	case b.renewing <- struct{}{}:
		defer func() { <-b.renewing }()
	case <-ctx.Done():
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	for _, m := range jobs {
		if b.open[m] == nil {
			err := fault.New(fault.Invalid, "%v is no open job of this batch", m)
			return nil, fault.Advise(err, "give each job one result, within the HandlerTimeout and before closing")
		}
	}
	for _, m := range jobs {
		if job := b.open[m]; job != nil {
			taken = append(taken, job)
			delete(b.open, m)
		}
	}
	if len(taken) > 0 && len(b.open) == 0 {
		b.end()
	}
	return taken, nil
}
