package unibus

// This file decides when a job may begin in a worker with [InOrder]. A consumer hands out later jobs while an earlier one
// waits for its retry or is with another worker, so the worker gives those back.

import (
	"context"
	"time"

	"unibus/internal/fault"
	v1 "unibus/v1"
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

// order is what a worker with [InOrder] knows. It belongs to the holder of the worker's only slot.
type order struct {
	// next directly follows the job that has just been acknowledged, so it may begin without asking the consumer.
	next place
	// pauses has the last pause of each room whose jobs wait, by id.
	pauses map[string]time.Duration
}

// takeTurn reports whether a job may begin. If not, it releases the job, and pauses its room.
func (p *pool) takeTurn(ctx context.Context, held lease, m *Message, job *v1.Delivery) (bool, error) {
	isNext := p.order.next == place{m.room, m.Sequence}
	p.order.next = place{}
	var state *v1.Consumer
	var err error
	if !isNext {
		state, err = p.stateIn(ctx, held.room)
	}
	if isNext || err == nil && state.AckedTo >= m.Sequence {
		delete(p.order.pauses, m.room)
		return true, nil
	}

	held.settle(context.WithoutCancel(ctx), v1.Settlement_OUTCOME_RELEASE, 0, "", job)
	if err != nil {
		return false, fault.Harmless(err)
	}
	// A missing key may never come.
	if unread := p.deferred; p.untilEmpty && unread != nil && unread.room == m.room && unread.sequence >= state.AckedTo {
		return false, unread.err
	}

	pause := min(max(2*p.order.pauses[m.room], orderPauseMin), orderPauseMax)
	p.order.pauses[m.room] = pause
	if p.room != nil {
		sleep(ctx, pause)
	} else {
		p.parked[m.room] = parking{m.Subject, time.Now().Add(pause)}
	}
	return false, nil
}
