package unibus

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"time"

	"unibus/internal/e2e"
	"unibus/internal/fault"
	"unibus/internal/names"
	"unibus/internal/transport"
	v1 "unibus/v1"
)

const (
	fetchCountMax = 256
	// A worker that is stopped waits for its last fetch, so that no job is left with nobody.
	fetchWaitMs      = 2000
	workerRetryPause = 200 * time.Millisecond
	defaultAckWait   = 30 * time.Second
	// This many characters of a failure's reason are sent. The nodes store fewer.
	reasonCharsMax = 1000
)

// Run creates the consumer unless it exists, and calls the handler for each job. A job is
// acknowledged when its handler returns nil, and delivered again after an error or a panic, except after [DeadLetter].
// [RetryIn] chooses the delay. The worker extends the lease of a job while its handler runs, and outlasts outages of
// the cluster. It logs the jobs that it cannot read, and those that retention has deleted.
//
// If a job is taken from the worker nevertheless, its handler's context ends with the cause [ErrOutOfOrder], and its
// result is ignored. Until a handler has returned, the worker starts no other one for the same job or ordering key.
//
// When the context ends, Run takes no more jobs, waits for the running handlers and returns nil. [Bus.Close] stops it in
// the same way, but the error is then [ErrInvalid], as for every call that a closed bus ends.
func (c *Consumer) Run(
	ctx context.Context, handler func(context.Context, *Message) error, options ...WorkOption,
) error {
	o, err := workOptionsOf(options)
	if err != nil {
		return err
	}
	if err := c.check(); err != nil {
		return err
	}
	working, done, err := c.bus.addWorker(ctx)
	if err != nil {
		return err
	}
	defer done()

	err = c.run(working, handler, o)
	if working.Err() == nil || ctx.Err() != nil {
		return err
	}
	// The program may exit when Run returns, so Close must be over by then.
	done()
	return c.bus.stoppedByClose(ctx)
}

func (c *Consumer) run(ctx context.Context, handler func(context.Context, *Message) error, o workOptions) error {
	if err := c.bus.awaitStart(ctx); errors.Is(err, fault.Cancelled) {
		return nil
	} else if err != nil {
		return err
	}
	w, err := c.newWorker(ctx)
	if err != nil {
		return err
	}
	w.id = rand.Uint64() | 1
	p := &pool{worker: w, workOptions: o, handler: handler, slots: make(chan struct{}, o.parallel)}
	p.claims.running = map[scope]bool{}
	p.order.pauses = map[string]time.Duration{}
	o.onReady()

	defer p.running.Wait()
	left := noJobs
	for ctx.Err() == nil {
		wasIdle := len(p.slots) == 0
		waitMs := uint64(fetchWaitMs)
		if o.untilEmpty && left == noJobs {
			waitMs = 0
		}
		count, err := w.round(ctx, waitMs, p.fill)
		isEmpty := o.untilEmpty && count == 0 && wasIdle && err == nil
		left = noJobs
		if isEmpty {
			left, err = w.remainingJobs(ctx)
		}

		switch {
		case ctx.Err() != nil:
		case err != nil && (!fault.IsTransient(err) || o.untilEmpty):
			return err
		case err != nil:
			c.bus.noteWaiting("a worker", "consumer", c.name, "error", err)
			sleep(ctx, workerRetryPause)
		case left == waitingJobs && w.deferred != nil:
			return w.deferred.err
		case left != noJobs:
		case isEmpty:
			return nil
		case o.untilEmpty && count == 0:
			sleep(ctx, workerRetryPause)
		}
	}
	return nil
}

func sleep(ctx context.Context, pause time.Duration) {
	select {
	case <-time.After(pause):
	case <-ctx.Done():
	}
}

// pool runs the handlers of a worker.
type pool struct {
	*worker
	workOptions
	handler func(context.Context, *Message) error
	// slots has an element for each job that the worker holds or is about to fetch.
	slots    chan struct{}
	running  sync.WaitGroup
	claims   claims
	order    order
	capCheck sync.Once
}

// reserve waits for a free handler, and takes all that are free.
func (p *pool) reserve(ctx context.Context) int {
	if ctx.Err() != nil {
		return 0
	}
	select {
	case p.slots <- struct{}{}:
	case <-ctx.Done():
		return 0
	}
	count := 1
	for ; count < fetchCountMax && len(p.slots) < cap(p.slots); count++ {
		p.slots <- struct{}{}
	}
	return count
}

// fill takes as many jobs as handlers are free, so that none waits here while another worker is idle.
func (p *pool) fill(ctx context.Context, room string, waitMs uint64) (int, error) {
	free := p.reserve(ctx)
	if free == 0 {
		return 0, nil
	}
	defer func() {
		for range free {
			<-p.slots
		}
	}()

	var blocked error
	count, err := p.fetch(ctx, room, free, waitMs, func(held lease, m *Message, job *v1.Delivery) {
		wanted := scopeOf(m, held.fetched.KeyHeader)
		if p.inOrder {
			var hasTurn bool
			if hasTurn, blocked = p.takeTurn(ctx, held, m, job); !hasTurn {
				return
			}
			wanted = scope{room: m.room}
		}
		if p.parallel > 1 {
			p.capCheck.Do(func() { p.running.Go(func() { p.warnIfCapped(ctx, held.room) }) })
		}
		free--
		release := p.claims.claim(m, wanted)
		p.running.Go(func() {
			defer func() { <-p.slots }()
			// A worker that is stopped finishes its work.
			lasting := context.WithoutCancel(ctx)
			if release == nil {
				held.settle(lasting, v1.Settlement_OUTCOME_RELEASE, blockedDelayMs, "", job)
			} else if p.work(lasting, held, m, job, release) && p.inOrder {
				p.order.next = place{room, job.Sequence + 1}
			}
		})
	})
	return count, cmp.Or(err, blocked)
}

// stateIn returns the state of the consumer in a room. It does not wait out an outage.
func (c *Consumer) stateIn(ctx context.Context, room *v1.RoomRef) (*v1.Consumer, error) {
	request := &v1.ListConsumersRequest{Room: room, Name: c.name}
	listed, err := c.service.ListConsumers(ctx, request, transport.Route{Patience: failoverTime})
	if err != nil {
		return nil, err
	}
	if len(listed.Consumers) > 0 {
		return listed.Consumers[0], nil
	}
	return nil, fault.New(fault.ConsumerNotFound, "consumer %s of %s was removed", c.name, c.filter)
}

// warnIfCapped warns if the consumer of a room delivers fewer jobs at a time than the worker has handlers.
func (p *pool) warnIfCapped(ctx context.Context, room *v1.RoomRef) {
	state, _ := p.stateIn(ctx, room)
	if limit := int(state.GetSettings().GetUnackedMax()); 0 < limit && (limit+1)/2 < p.parallel {
		const problem = "the consumer gives out only %d jobs at a time, and one worker at most half, so some handlers stay idle"
		fault.Warn("WORKER_CAPPED", fmt.Sprintf(problem, limit),
			"room", state.Subject, "consumer", p.name, "parallel", p.parallel,
			"remedy", "raise the consumer's limit with the option UnackedMax")
	}
}

// work runs a job, sends its result, and reports whether the nodes have recorded it as done. It calls release once the
// handler has returned, which may be later.
func (p *pool) work(ctx context.Context, held lease, m *Message, job *v1.Delivery, release func()) (isDone bool) {
	p.bus.unfinished.Add(1)
	defer p.bus.unfinished.Add(-1)
	owning, lose := context.WithCancelCause(ctx)
	defer lose(nil)
	extending, stop := context.WithCancel(owning)
	var extender sync.WaitGroup
	renew := func() {
		if lost := held.settle(extending, v1.Settlement_OUTCOME_IN_PROGRESS, 0, "", job); len(lost) > 0 {
			lose(held.noteLoss(job))
		}
	}
	extender.Go(func() { held.extend(extending, renew) })

	operation := Operation{Name: "process", Subject: m.Subject, Consumer: p.name, Message: m}
	result := p.bus.handle(owning, operation, p.timeout, func(ctx context.Context, m *Message) ([]byte, error) {
		defer release()
		return nil, p.loadAndHandle(ctx, m)
	})
	stop()
	extender.Wait()
	if owning.Err() != nil {
		return false
	}

	settlement := v1.Settlement_OUTCOME_ACK
	if result.isDead {
		settlement = v1.Settlement_OUTCOME_TERM
	} else if result.reason != "" {
		settlement = v1.Settlement_OUTCOME_NAK
	}
	lost, err := held.report(ctx, settlement, result.delayMs, result.reason, job)
	held.warnUnrecorded(ctx, err)
	return settlement == v1.Settlement_OUTCOME_ACK && err == nil && len(lost) == 0
}

func (p *pool) loadAndHandle(ctx context.Context, m *Message) error {
	if m.load(ctx, p.contentMax); m.loadErr != nil && ctx.Err() != nil {
		return m.loadErr
	}
	return p.handler(ctx, m)
}

// worker fetches and opens the jobs of a consumer. Only one goroutine at a time uses its own fields.
type worker struct {
	Consumer
	reader  *e2e.Reader
	history uint64
	// id lets the nodes limit a running worker to half of a consumer's jobs. It is 0 for batches, which count singly.
	id uint64
	// deferred is the last job that could not be read, until it can be read or no longer waits.
	deferred *deferral
	// parked holds the rooms that this device refuses or whose jobs wait for their turn, by id.
	parked map[string]parking
	// missed holds the last report of missed jobs, by the room's id.
	missed map[string]loss
}

func (c *Consumer) newWorker(ctx context.Context) (*worker, error) {
	room, err := c.create(ctx)
	if err != nil {
		return nil, err
	}
	w := &worker{Consumer: *c, reader: c.bus.keys.NewReader(), parked: map[string]parking{}, missed: map[string]loss{}}
	w.room = room
	return w, nil
}

// remainder describes the jobs that are left although a fetch finds none. Among several rooms, the highest counts.
type remainder int

const (
	noJobs remainder = iota
	waitingJobs
	heldBackJobs
)

// remainingJobs reports whether jobs wait for another delivery or for a limit of the consumer, in any room of the
// worker. It fails if the only jobs that are left are those of a paused consumer.
func (w *worker) remainingJobs(ctx context.Context) (remainder, error) {
	left := noJobs
	var paused error
	for state, err := range w.states(ctx) {
		isHeldBack := (state.GetThrottled() || state.GetUndelivered() > 0) && !w.isParked(state.Subject)
		switch {
		case errors.Is(err, fault.ConsumerNotFound):
		case err != nil:
			return noJobs, err
		case state.Paused && !state.Throttled && (isHeldBack || state.Waiting > 0 && w.deferred == nil):
			paused = pausedError(state)
		case isHeldBack:
			return heldBackJobs, nil
		case state.Waiting > 0 && w.deferred == nil:
			return waitingJobs, nil
		case state.Waiting > 0:
			// Waiting jobs end a worker that has deferred one, so it must first look for held-back jobs in all rooms.
			left = waitingJobs
		}
	}
	if left == noJobs {
		return noJobs, paused
	}
	return left, nil
}

func pausedError(state *v1.Consumer) error {
	const problem = "work until consumer %s of %s is empty: the consumer is paused, " +
		"and %d of its jobs are not delivered"
	err := fault.New(fault.Forbidden, problem, state.Name, state.Subject, state.Undelivered+uint64(state.Waiting))
	return fault.Advise(err, "to resume it, run: unibusctl consumer resume "+state.Subject+" "+state.Name)
}

// round calls fetch once for each room that has work, and returns the number of jobs.
func (w *worker) round(
	ctx context.Context, waitMs uint64, fetch func(ctx context.Context, room string, waitMs uint64) (int, error),
) (int, error) {
	if w.room != nil {
		return fetch(ctx, w.room.id, waitMs)
	}

	request := &v1.FindWorkRequest{Filter: w.filter, Name: w.name, WaitMs: waitMs, ParkedRoomIds: w.parkedRooms(), WorkerId: w.id}
	for _, room := range w.parked {
		request.WaitMs = min(request.WaitMs, millis(time.Until(room.until)))
	}
	found, err := v1.NewWorkServiceClient(w.bus.conn).FindWork(ctx, request)
	total := 0
	for _, room := range found.GetRoomIds() {
		count, err := fetch(ctx, string(room), 0)
		if err != nil && !fault.IsGone(err) && !errors.Is(err, fault.ConsumerNotFound) {
			return total, err
		}
		total += count
	}
	if total == 0 && len(found.GetRoomIds()) > 0 {
		sleep(ctx, workerRetryPause)
	}
	return total, err
}

// fetch takes up to count jobs of a room, passes the readable ones to accept, and returns the number of all.
func (w *worker) fetch(
	ctx context.Context, room string, count int, waitMs uint64, accept func(lease, *Message, *v1.Delivery),
) (int, error) {
	// The fetch outlasts a stop by the time that it may wait, but does not sit out an outage.
	lasting, cancel := context.WithCancel(context.WithoutCancel(ctx))
	defer cancel()
	defer context.AfterFunc(ctx, func() { time.AfterFunc(2*fetchWaitMs*time.Millisecond, cancel) })()
	request := &v1.FetchRequest{
		Room:     names.ByID(room),
		Name:     w.name,
		CountMax: uint32(count),
		WaitMs:   waitMs,
		FetchId:  rand.Uint64() | 1,
		WorkerId: w.id,
	}
	answer, err := w.service.Fetch(lasting, request)
	if err != nil {
		return 0, err
	}
	w.noteMissed(ctx, room, answer)
	deliveries := answer.GetBatch().GetDeliveries()
	if len(deliveries) == 0 {
		return 0, nil
	}
	if string(answer.Batch.RoomId) != room || len(deliveries) > count || len(answer.Deliveries) != len(deliveries) {
		return 0, fault.New(fault.Corrupt, "fetch from %s: a node has delivered the wrong jobs", w.filter)
	}
	if err := checkBatch(w.filter, answer.Batch); err != nil {
		return 0, err
	}
	if answer.GetHistory() != w.history {
		w.history = answer.GetHistory()
		w.reader = w.bus.keys.NewReader()
	}

	held := lease{w, request.Room, answer}
	var lost []*v1.Delivery
	if answer.Confirm && ctx.Err() == nil {
		lost, err = held.report(lasting, v1.Settlement_OUTCOME_IN_PROGRESS, 0, "", deliveries...)
	}
	w.reader.ReadAhead(deliveries)
	defer w.reader.EndReadAhead()
	var unreadable []*Message
	for i, delivery := range deliveries {
		if slices.Contains(lost, delivery) {
			continue
		}
		var m *Message
		if err == nil && ctx.Err() == nil && delivery.GetMessage() != nil {
			m, err = w.bus.receive(lasting, w.reader, answer.Batch, delivery, false)
		}
		if refusal := w.refusalOfRoom(m, err); refusal != nil {
			held.park(lasting, refusal, deliveries[i:])
			err = nil
			break
		}
		if m == nil {
			held.settle(lasting, v1.Settlement_OUTCOME_RELEASE, 0, "", deliveries[i:]...)
			break
		}
		if w.deferred != nil && w.deferred.place == (place{room, m.Sequence}) {
			w.deferred = nil
		}
		if m.unreadable != nil {
			unreadable = append(unreadable, m)
			continue
		}

		m.setHistory(answer.GetHistory())
		m.Deliveries = int(answer.Deliveries[i])
		accept(held, m, delivery)
	}
	return len(deliveries), cmp.Or(err, held.settleUnreadable(lasting, unreadable))
}

// lease is the right to the jobs of one fetch.
type lease struct {
	*worker
	room    *v1.RoomRef
	fetched *v1.FetchResponse
}

// extend renews a lease early enough that one renewal may fail.
func (l lease) extend(ctx context.Context, renew func()) {
	ackWait := transport.Duration(l.fetched.AckWaitMs)
	if ackWait == 0 {
		ackWait = defaultAckWait
	}
	for sleep(ctx, ackWait/3); ctx.Err() == nil; sleep(ctx, ackWait/3) {
		renew()
	}
}

// settle is report, but only logs a failure, because the nodes deliver a job without a result again.
func (l lease) settle(
	ctx context.Context, result v1.Settlement_Outcome, delayMs uint64, reason string, jobs ...*v1.Delivery,
) (lost []*v1.Delivery) {
	lost, err := l.report(ctx, result, delayMs, reason, jobs...)
	l.warnUnrecorded(ctx, err)
	return lost
}

func (l lease) warnUnrecorded(ctx context.Context, err error) {
	if err != nil && ctx.Err() == nil && l.bus.jobWarnings.allows() {
		fault.Warn("JOB_LOST", "the state of a job was not recorded, so it may be delivered again", "error", err)
	}
}

// report sends a result or a renewal, and returns the jobs for which it came too late. It warns if work was in vain.
func (l lease) report(
	ctx context.Context, result v1.Settlement_Outcome, delayMs uint64, reason string, jobs ...*v1.Delivery,
) (lost []*v1.Delivery, err error) {
	reason = fmt.Sprintf("%.*s", reasonCharsMax, strings.ToValidUTF8(reason, "?"))
	request := &v1.AckRequest{Room: l.room, Name: l.name, History: l.fetched.History, LongDelays: true}
	for _, job := range jobs {
		request.Settlements = append(request.Settlements, l.settlement(job.Sequence, result, delayMs))
		if reason != "" {
			request.Reasons = append(request.Reasons, &v1.FailureReason{Sequence: job.Sequence, Reason: reason})
		}
	}
	answer, err := l.service.Ack(ctx, request)
	if err != nil {
		return nil, err
	}
	for _, job := range jobs {
		if slices.ContainsFunc(answer.Lost, func(over *v1.SequenceRange) bool { return covers(over, job.Sequence) }) {
			lost = append(lost, job)
		}
	}

	switch recorded := uint64(len(jobs) - len(lost)); result {
	case v1.Settlement_OUTCOME_ACK:
		l.bus.counters.jobsDone.Add(recorded)
	case v1.Settlement_OUTCOME_NAK, v1.Settlement_OUTCOME_TERM:
		l.bus.counters.jobsFailed.Add(recorded)
	default:
		return lost, nil
	}
	for _, job := range lost {
		l.noteLoss(job)
	}
	return lost, nil
}

func (l lease) settlement(sequence uint64, result v1.Settlement_Outcome, delayMs uint64) *v1.Settlement {
	return &v1.Settlement{FirstSequence: sequence, Outcome: result, DelayMs: delayMs, LeaseId: l.fetched.LeaseId}
}

// noteLoss warns that a job no longer belongs to this worker, and returns that as an error.
func (l lease) noteLoss(job *v1.Delivery) error {
	subject := l.fetched.Batch.Subject
	const problem = "sequence %d of %s was taken from this worker, so this run of it does not count: the worker " +
		"did not renew it within the consumer's ack wait, or a command has moved or deleted it"
	err := fault.Because(fault.New(fault.OutOfOrder, problem, job.Sequence, subject), context.Canceled)
	remedy := fmt.Sprintf("for its state, run: unibusctl explain %s %d", subject, job.Sequence)
	err = fault.Advise(fault.ForbidRetry(err), remedy)
	fault.Warn("JOB_LOST", "a job is lost", "consumer", l.name, "error", err)
	return err
}
