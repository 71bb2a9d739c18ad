package unibus

// This file runs the handlers of a worker. A job goes from the queue to a handler, and from there to results.go. The
// goroutine of a handler takes the next job itself, and one timer serves all deadlines, so a job costs neither.

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	"unibus/internal/fault"
	v1 "unibus/v1"
)

// job is a message that a worker holds. The lock of the pool guards its fields, apart from those with their own.
type job struct {
	message *Message
	receipt *receipt
	held    lease
	scope   scope
	// isPrefetched is true while the nodes may not count this delivery.
	isPrefetched bool
	renewAt      time.Time
	isRenewing   bool

	begunAt time.Time
	// slot is the index among the running jobs, or -1 once the job no longer runs.
	slot int
	ctx  jobContext

	spanMu  sync.Mutex
	endSpan func(sequence uint64, err error)
}

// pool holds the jobs of a worker. Methods without a lock of their own are called with mu held.
type pool struct {
	*worker
	workOptions
	handler func(context.Context, *Message) ([]byte, error)
	// working ends when the worker is stopped. lasting outlasts that, and ends when the bus is closed.
	working context.Context
	lasting context.Context
	// changed wakes the goroutine that fetches.
	changed  chan struct{}
	capCheck sync.Once

	mu sync.Mutex
	// queue holds the jobs that wait for a handler. They go back at releaseAt, unless that is zero.
	queue     []*job
	releaseAt time.Time
	running   []*job
	claims    claims
	order     order
	prefetch  prefetcher
	results
	// timer calls tick at wakeAt, unless that is zero.
	timer  *time.Timer
	wakeAt time.Time
}

func (w *worker) newPool(
	working, lasting context.Context, handler func(context.Context, *Message) error, o workOptions,
) *pool {
	p := &pool{worker: w, workOptions: o, working: working, lasting: lasting, changed: make(chan struct{}, 1)}
	p.claims = claims{}
	p.order.pauses = map[string]time.Duration{}
	p.handler = func(ctx context.Context, m *Message) ([]byte, error) {
		if m.load(ctx, o.contentMax); m.loadErr != nil && ctx.Err() != nil {
			return nil, m.loadErr
		}
		return nil, handler(ctx, m)
	}
	context.AfterFunc(lasting, p.tick)
	return p
}

func (p *pool) signal() {
	select {
	case p.changed <- struct{}{}:
	default:
	}
}

// free returns the number of handlers for which the worker may fetch. A job that goes back counts until it has.
func (p *pool) free() int { return p.parallel - len(p.running) - p.returning }

func (p *pool) isIdle() bool { return len(p.queue)+len(p.running)+len(p.succeeded)+p.calls == 0 }

// enqueue takes the jobs of a fetch, and starts the free handlers.
func (p *pool) enqueue(jobs []*job) {
	bytes := 0
	for _, j := range jobs {
		bytes += len(j.message.body)
		for _, header := range j.message.Headers {
			bytes += len(header.Name) + len(header.Value)
		}
	}

	p.mu.Lock()
	defer p.mu.Unlock()
	now := time.Now()
	p.prefetch.jobBytes = bytes / len(jobs)
	p.isWaiting = false
	p.queue = jobs
	// Queued jobs are not renewed.
	p.releaseAt = now.Add(min(p.prefetch.queueWait(), jobs[0].held.renewalInterval()))
	p.order.beginBatch(jobs[0].held.fetched.GetHistory(), p.calls > 0)
	if p.dispatch(now); len(p.queue) > 0 {
		p.wakeBy(p.releaseAt)
	}
}

// dispatch starts a goroutine for each job that can begin.
func (p *pool) dispatch(now time.Time) {
	for j := p.begin(now); j != nil; j = p.begin(now) {
		go p.runFrom(j)
	}
}

// begin takes the next job from the queue for a handler, or returns nil if none may begin.
func (p *pool) begin(now time.Time) *job {
	// After a pause of the process, the timer may not have run yet.
	p.releaseQueueIfDue(now)
	for len(p.queue) > 0 && len(p.running) < p.parallel && p.working.Err() == nil && !p.bus.isClosing() {
		j := p.queue[0]
		if p.awaitsTurn() {
			return nil
		}
		p.queue[0] = nil
		p.queue = p.queue[1:]
		p.order.next = place{}
		if isClaimed, isFirst := p.claims.claim(j.scope); !isClaimed {
			p.deferBlocked(j, isFirst)
			continue
		}

		j.begunAt = now
		j.ctx.parent = p.lasting
		j.ctx.deadline = now.Add(p.timeout)
		j.slot = len(p.running)
		p.running = append(p.running, j)
		p.bus.unfinished.Add(1)
		p.watch(j)
		return j
	}
	return nil
}

// runFrom runs a job, and then further ones for as long as they can begin.
func (p *pool) runFrom(j *job) {
	var result outcome
	defer func() {
		// A handler has called runtime.Goexit.
		if j != nil {
			if next := p.finish(j, result); next != nil {
				go p.runFrom(next)
			}
		}
	}()

	for ; j != nil; j = p.finish(j, result) {
		// The tracer, too, may panic or end the goroutine.
		result = outcome{reason: panicked{}.Error(), err: panicked{}}
		m := j.message
		ctx, end := p.bus.tracer.Start(&j.ctx, Operation{Name: "process", Subject: m.Subject, Consumer: p.name, Message: m})
		j.spanMu.Lock()
		j.endSpan = end
		j.spanMu.Unlock()
		callHandler(ctx, m, p.handler, &result)
	}
}

// closeSpan ends the span of a job, unless that was done.
func (j *job) closeSpan(err error) {
	j.spanMu.Lock()
	end := j.endSpan
	j.endSpan = nil
	j.spanMu.Unlock()
	if end != nil {
		end(j.receipt.sequence, err)
	}
}

// finish records the result of a handler that has returned, and begins the next job for its goroutine, if it can.
func (p *pool) finish(j *job, result outcome) (next *job) {
	now := time.Now()
	overdue := p.overdue(j, now)
	j.ctx.end(cmp.Or(overdue, context.Canceled))
	j.closeSpan(cmp.Or(overdue, result.err))

	p.mu.Lock()
	defer p.mu.Unlock()
	p.claims.release(j.scope)
	switch {
	case j.slot < 0:
		// The job was abandoned, and its result does not count.
	case overdue != nil:
		p.abandon(j, overdue)
	case result.reason != "":
		p.vacate(j)
		p.fail(j, result)
	default:
		p.vacate(j)
		p.prefetch.noteSuccess(now.Sub(j.begunAt))
		p.order.noteSuccess(j.scope.room, j.receipt.sequence)
		p.succeed(j, now)
	}

	if next = p.begin(now); next == nil {
		p.signal()
	}
	return next
}

// overdue returns the reason why a running job has failed whatever its handler does, or nil. It needs no lock.
func (p *pool) overdue(j *job, now time.Time) error {
	switch {
	case p.lasting.Err() != nil:
		return context.Cause(p.lasting)
	case !now.Before(j.ctx.deadline):
		return context.DeadlineExceeded
	}
	return nil
}

// vacate frees the handler of a running job.
func (p *pool) vacate(j *job) {
	last := len(p.running) - 1
	p.running[j.slot] = p.running[last]
	p.running[j.slot].slot = j.slot
	p.running[last] = nil
	p.running = p.running[:last]
	j.slot = -1
}

// abandon stops waiting for the handler of a job that is overdue or lost. Its claim lasts until the handler returns.
func (p *pool) abandon(j *job, cause error) {
	p.vacate(j)
	p.startCall(1, func() {
		defer p.bus.unfinished.Add(-1)
		j.closeSpan(cause)
		if errors.Is(cause, fault.OutOfOrder) {
			j.held.warnLost(cause)
			return
		}
		result := abandoned(j.message, cause, p.timeout)
		j.held.settle(context.WithoutCancel(p.lasting), v1.Settlement_OUTCOME_NAK, 0, result.reason, j.receipt)
	})
}

// releaseQueueIfDue gives the queued jobs back once they have waited too long.
func (p *pool) releaseQueueIfDue(now time.Time) {
	if len(p.queue) == 0 || p.releaseAt.IsZero() || now.Before(p.releaseAt) {
		return
	}
	// A job with a free handler stays, or a worker for which the question of its turn takes this long would never begin.
	kept := 0
	if p.awaitsTurn() {
		kept = 1
	}
	p.releaseQueue(kept)
}

// releaseQueue gives back all queued jobs but the first ones.
func (p *pool) releaseQueue(kept int) {
	p.releaseAt = time.Time{}
	if jobs := p.queue[kept:]; len(jobs) > 0 {
		p.queue = slices.Clone(p.queue[:kept])
		p.prefetch.reset()
		p.giveBack(jobs)
	}
}

// wakeBy makes the timer call tick at a time, or earlier.
func (p *pool) wakeBy(at time.Time) {
	if !p.wakeAt.IsZero() && !at.Before(p.wakeAt) {
		return
	}
	p.wakeAt = at
	if p.timer == nil {
		p.timer = time.AfterFunc(time.Until(at), p.tick)
	} else {
		p.timer.Reset(time.Until(at))
	}
}

// watch sets the timer for the deadlines of a running job.
func (p *pool) watch(j *job) {
	p.wakeBy(j.ctx.deadline)
	if !j.isRenewing {
		p.wakeBy(p.nextRenewal(j))
	}
}

// tick handles the deadlines that have come, and sets the timer for the others.
func (p *pool) tick() {
	p.mu.Lock()
	defer p.mu.Unlock()
	now := time.Now()
	p.wakeAt = time.Time{}
	for _, j := range slices.Clone(p.running) {
		if cause := p.overdue(j, now); cause != nil {
			p.abandon(j, cause)
		}
	}
	p.dispatch(now)
	p.renewDue(now)
	if !now.Before(p.ackAt) {
		p.acknowledge()
	}

	for _, j := range p.running {
		p.watch(j)
	}
	if len(p.queue) > 0 && !p.releaseAt.IsZero() {
		p.wakeBy(p.releaseAt)
	}
	if len(p.succeeded) > 0 {
		p.wakeBy(p.ackAt)
	}
}

// drain gives the queued jobs back, and waits until the running ones have finished and all results are sent.
func (p *pool) drain() {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.releaseQueue(0)
	p.beginWaiting()
	for !p.isIdle() {
		p.mu.Unlock()
		<-p.changed
		p.mu.Lock()
	}
	if p.timer != nil {
		p.timer.Stop()
	}
}
