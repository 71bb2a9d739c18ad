package unibus

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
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
)

// Run creates the consumer unless it exists, and calls the handler for each job. A job is
// acknowledged when its handler returns nil, and delivered again after an error or a panic, except after [DeadLetter].
// [RetryIn] chooses the delay. The worker extends the lease of a job while its handler runs, and outlasts outages of
// the cluster. It logs the jobs that it cannot read, and those that retention has deleted.
//
// While its jobs are quick, the worker fetches further ones ahead, and acknowledges them together. It gives back those
// that have waited for a handler for a fraction of a second, so that other workers can take them.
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
	// A worker that is stopped finishes its work.
	lasting, end := c.bus.conn.Bind(context.WithoutCancel(ctx))
	defer end(nil)
	p := w.newPool(ctx, lasting, handler, o)
	o.onReady()

	defer p.drain()
	left := noJobs
	for ctx.Err() == nil {
		err := p.awaitFree(ctx)
		carryTo, wasIdle := p.beginRound()
		waitMs := uint64(fetchWaitMs)
		if carryTo != "" || o.untilEmpty && left == noJobs {
			waitMs = 0
		}
		count := 0
		if err == nil {
			count, err = w.round(ctx, waitMs, carryTo, p.fill)
		}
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
		case o.untilEmpty && count == 0 && carryTo == "":
			select {
			case <-p.changed:
			case <-time.After(workerRetryPause):
			case <-ctx.Done():
			}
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

// awaitFree waits until the queue is empty and a handler is free, or the worker is stopped.
func (p *pool) awaitFree(ctx context.Context) error {
	for ctx.Err() == nil {
		p.mu.Lock()
		isFree := len(p.queue) == 0 && p.free() > 0
		awaitsTurn := p.awaitsTurn()
		if awaitsTurn {
			p.acknowledge()
		}
		isSettled := p.calls == 0
		p.mu.Unlock()

		switch {
		case isFree:
			return nil
		case awaitsTurn && isSettled:
			if err := p.takeTurn(ctx); err != nil {
				return err
			}
		default:
			select {
			case <-p.changed:
			case <-ctx.Done():
			}
		}
	}
	return nil
}

// beginRound returns the room to which a fetch is to carry successes, or the empty string if the round may wait for jobs.
// It also reports whether the worker has no job without a recorded result.
func (p *pool) beginRound() (carryTo string, isIdle bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if last := len(p.succeeded) - 1; last >= 0 {
		room := p.succeeded[last].scope.room
		if _, isParked := p.parked[room]; !isParked {
			return room, false
		}
	}
	p.beginWaiting()
	return "", p.isIdle()
}

// fill takes jobs for the free handlers, and further ones while jobs are quick. The fetch carries earlier successes.
func (p *pool) fill(ctx context.Context, room string, waitMs uint64) (int, error) {
	if err := p.awaitFree(ctx); err != nil || ctx.Err() != nil {
		return 0, err
	}
	p.mu.Lock()
	free := min(p.free(), fetchCountMax)
	request := p.newFetch(room, min(free+p.prefetch.next(p.parallel), fetchCountMax), waitMs)
	request.Prefetch = request.CountMax - uint32(free)
	carried := p.carry(room, request)
	p.mu.Unlock()

	begun := time.Now()
	var answer *v1.FetchResponse
	var err error
	if len(carried) > 0 {
		answer, err = p.sendCarrying(request, carried)
	} else {
		answer, err = p.send(ctx, request)
	}
	if err != nil {
		return 0, err
	}

	fetchedAt := time.Now()
	if len(carried) > 0 || waitMs == 0 {
		p.mu.Lock()
		p.prefetch.fetchTime = fetchedAt.Sub(begun)
		p.mu.Unlock()
	}
	jobs := make([]*job, 0, len(answer.Deliveries))
	count, err := p.open(ctx, room, request, answer, func(held lease, m *Message, taken *receipt) {
		j := &job{message: m, receipt: taken, held: held, scope: scope{room: m.room}}
		if !p.inOrder {
			j.scope = scopeOf(m, answer.KeyHeader)
		}
		j.isPrefetched = request.Prefetch > 0
		j.renewAt = fetchedAt.Add(held.renewalInterval())
		jobs = append(jobs, j)
	})
	if len(jobs) == 0 {
		return count, err
	}
	p.enqueue(jobs)
	if p.parallel > 1 {
		p.capCheck.Do(func() {
			p.mu.Lock()
			defer p.mu.Unlock()
			p.startCall(0, func() { p.warnIfCapped(ctx, request.Room) })
		})
	}
	return count, err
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

// round calls fetch once for each room that has work, and returns the number of jobs. carryTo is the room
// of results that wait for a fetch, or empty. It gets a fetch if no room has work, since the results may free some.
func (w *worker) round(
	ctx context.Context, waitMs uint64, carryTo string,
	fetch func(ctx context.Context, room string, waitMs uint64) (int, error),
) (int, error) {
	if w.room != nil {
		return fetch(ctx, w.room.id, waitMs)
	}

	request := &v1.FindWorkRequest{Filter: w.filter, Name: w.name, WaitMs: waitMs, ParkedRoomIds: w.parkedRooms(), WorkerId: w.id}
	if carryTo != "" {
		// Jobs that have succeeded must not count towards this worker's share.
		request.WorkerId = 0
	}
	for _, room := range w.parked {
		request.WaitMs = min(request.WaitMs, millis(time.Until(room.until)))
	}
	found, err := v1.NewWorkServiceClient(w.bus.conn).FindWork(ctx, request)
	rooms := found.GetRoomIds()
	if len(rooms) == 0 && carryTo != "" && err == nil {
		rooms = [][]byte{[]byte(carryTo)}
	}
	total := 0
	for _, room := range rooms {
		count, err := fetch(ctx, string(room), 0)
		if err != nil && !fault.IsGone(err) && !errors.Is(err, fault.ConsumerNotFound) {
			return total, err
		}
		total += count
	}
	if total == 0 && len(rooms) > 0 && carryTo == "" {
		sleep(ctx, workerRetryPause)
	}
	return total, err
}

func (w *worker) newFetch(room string, count int, waitMs uint64) *v1.FetchRequest {
	return &v1.FetchRequest{
		Room:      names.ByID(room),
		Name:      w.name,
		CountMax:  uint32(count),
		WaitMs:    waitMs,
		FetchId:   rand.Uint64() | 1,
		WorkerId:  w.id,
		TakesRuns: true,
	}
}

// outlast returns a context that outlasts a stop by the time that a fetch may wait, but does not sit out an outage.
func outlast(ctx context.Context) (context.Context, context.CancelFunc) {
	lasting, cancel := context.WithCancel(context.WithoutCancel(ctx))
	stop := context.AfterFunc(ctx, func() { time.AfterFunc(2*fetchWaitMs*time.Millisecond, cancel) })
	return lasting, func() {
		stop()
		cancel()
	}
}

// send makes a fetch that carries no results.
func (w *worker) send(ctx context.Context, request *v1.FetchRequest) (*v1.FetchResponse, error) {
	lasting, cancel := outlast(ctx)
	defer cancel()
	return w.service.Fetch(lasting, request)
}

// open passes the readable jobs of a fetch to accept, settles the others, and returns the number of all.
func (w *worker) open(
	ctx context.Context, room string, request *v1.FetchRequest, answer *v1.FetchResponse,
	accept func(lease, *Message, *receipt),
) (_ int, err error) {
	lasting, cancel := outlast(ctx)
	defer cancel()
	w.noteMissed(ctx, room, answer)
	deliveries, err := e2e.Unpack(answer.GetBatch())
	if len(deliveries) == 0 {
		return 0, err
	}
	if string(answer.Batch.RoomId) != room || len(deliveries) > int(request.CountMax) || len(answer.Deliveries) != len(deliveries) {
		return 0, fault.New(fault.Corrupt, "fetch from %s: a node has delivered the wrong jobs", w.filter)
	}
	if err := checkBatch(w.filter, answer.Batch); err != nil {
		return 0, err
	}
	if answer.GetHistory() != w.history {
		w.history = answer.GetHistory()
		w.reader = w.bus.keys.NewReader()
	}

	// A slow job keeps its lease, and must not keep the rest of its batch in memory.
	answer.Batch.Deliveries = nil
	receipts := receiptsOf(deliveries)
	held := lease{w, request.Room, answer}
	var lost []*receipt
	if answer.Confirm && ctx.Err() == nil {
		lost, err = held.report(lasting, v1.Settlement_OUTCOME_IN_PROGRESS, 0, "", receipts...)
	}
	w.reader.ReadAhead(deliveries)
	defer w.reader.EndReadAhead()
	var unreadable []*Message
	for i, delivery := range deliveries {
		if slices.Contains(lost, receipts[i]) {
			continue
		}
		var m *Message
		if err == nil && ctx.Err() == nil && delivery.GetMessage() != nil {
			m, err = w.bus.receive(lasting, w.reader, answer.Batch, delivery, false)
		}
		if refusal := w.refusalOfRoom(m, err); refusal != nil {
			held.park(lasting, refusal, receipts[i:])
			err = nil
			break
		}
		if m == nil {
			held.settle(lasting, v1.Settlement_OUTCOME_RELEASE, 0, "", receipts[i:]...)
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
		receipts[i].seed = m.seed
		accept(held, m, receipts[i])
	}
	return len(deliveries), cmp.Or(err, held.settleUnreadable(lasting, unreadable))
}
