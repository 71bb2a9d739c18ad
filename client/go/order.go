package unibus

// This file decides when a job may begin in a worker with [InOrder]. A consumer hands out later jobs while an earlier one
// waits for its retry or is with another worker, so the worker gives those back.

import (
	"context"
	"time"

	"unibus/internal/fault"
)

// After a job that came too early, its room pauses for a time that doubles. It begins short, because another worker may
// be pausing too, and grows, because each attempt writes to the nodes' logs.
const (
	orderPauseMin = 10 * time.Millisecond
	orderPauseMax = time.Second
)

// InOrder runs the jobs of each room one after another, in order of their sequences. Later jobs wait for one that is
// retried, is with another worker or lacks its key, also after a restart. A dead letter holds up nothing. All workers of
// the consumer need this option, and it excludes [Parallel].
func InOrder() WorkOption { return func(o *workOptions) { o.inOrder = true } }

// order is what a worker with [InOrder] knows.
type order struct {
	// next may begin without asking the consumer, because it directly follows a job that has just succeeded, or because
	// the consumer has said so. It lies in this history.
	next    place
	history uint64
	// isInDoubt is true if a success was not recorded. That job will come again, and later ones must wait for it.
	isInDoubt bool
	// pauses has the last pause of each room whose jobs wait, by id. It belongs to the goroutine that fetches.
	pauses map[string]time.Duration
}

func (o *order) noteSuccess(room string, sequence uint64) {
	if !o.isInDoubt {
		o.next = place{room, sequence + 1}
	}
}

// beginBatch makes the first job of a fetch ask for its turn, unless the nodes have recorded all earlier successes.
func (o *order) beginBatch(history uint64, hasOpenCalls bool) {
	if hasOpenCalls || history != o.history {
		o.next = place{}
	}
	o.history = history
}

// doubtOrder makes the next job ask for its turn, because a success was not recorded. It takes the lock.
func (p *pool) doubtOrder() {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.order.next = place{}
	p.order.isInDoubt = true
}

// awaitsTurn reports whether the first queued job lacks nothing but its turn. The caller holds the lock.
func (p *pool) awaitsTurn() bool {
	if !p.inOrder || len(p.queue) == 0 || len(p.running) > 0 {
		return false
	}
	return p.order.next != place{p.queue[0].scope.room, p.queue[0].receipt.sequence}
}

// takeTurn begins the job that awaits its turn if all earlier ones are done. Otherwise it releases the queued jobs, and
// pauses their room. All earlier results must have been sent. It takes the lock.
func (p *pool) takeTurn(ctx context.Context) error {
	p.mu.Lock()
	first := p.queue[0]
	p.mu.Unlock()
	room := first.scope.room
	subject := first.message.Subject
	state, err := p.stateIn(ctx, first.held.room)
	hasTurn := err == nil && state.AckedTo >= first.receipt.sequence

	p.mu.Lock()
	// Nothing has renewed the job meanwhile.
	if now := time.Now(); hasTurn && now.Before(first.renewAt) {
		p.releaseQueueIfDue(now)
		p.order.isInDoubt = false
		p.order.next = place{room, first.receipt.sequence}
		p.dispatch(now)
	} else {
		p.releaseQueue(0)
	}
	p.mu.Unlock()

	switch unread := p.deferred; {
	case hasTurn:
		delete(p.order.pauses, room)
		return nil
	case err != nil:
		return fault.Harmless(err)
	case p.untilEmpty && unread != nil && unread.room == room && unread.sequence >= state.AckedTo:
		// A missing key may never come.
		return unread.err
	}

	pause := min(max(2*p.order.pauses[room], orderPauseMin), orderPauseMax)
	p.order.pauses[room] = pause
	if p.room != nil {
		sleep(ctx, pause)
	} else {
		p.parked[room] = parking{subject, time.Now().Add(pause)}
	}
	return nil
}
