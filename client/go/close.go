package unibus

import (
	"context"
	"sync"
	"time"

	"unibus/internal/fault"
	"unibus/internal/publish"
)

// Running handlers leave a quarter of the time of a Close, and at most this, to messages and locks.
const closeReserveMax = 2 * time.Second

// Close ends the bus in these steps, which together last until the context ends at the latest:
//
//  1. Workers and services take no more work. Their running handlers finish, and can still use the bus.
//  2. Close waits for the answers to all publishes.
//  3. It releases the held locks, the open jobs of batches and the producers, and ends all other calls.
//
// The error is [ErrOutcomeUnknown] if handlers were cancelled or messages were left unanswered, or else the first
// failure of an enqueued message for which [Pending.Wait] was not called. A further call waits for the first, and returns
// the same result. A handler that calls Close must do so in a new goroutine, or it waits for itself.
//
// In the first step, services also send direct requests on to other services, until 1.5 seconds after their last answer
// and for at most half of the context's time. See [NoDirect].
func (b *Bus) Close(ctx context.Context) error {
	if b.beginClosing() {
		b.closeErr = b.close(ctx)
		close(b.closed)
	}

	if !awaitClosed(ctx, b.closed) {
		return fault.New(fault.OutcomeUnknown, "close: an earlier Close still waits for messages, which may be stored")
	}
	return b.closeErr
}

func (b *Bus) isClosing() bool { return b.accepting.Err() != nil }

// beginClosing stops the workers and services, and reports false if an earlier call has done so.
func (b *Bus) beginClosing() bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	isFirst := !b.isClosing()
	b.stopAccepting()
	return isFirst
}

func (b *Bus) close(ctx context.Context) error {
	defer b.conn.Close(publish.Closed())
	b.invited.end(ctx)
	unfinished := b.awaitWorkers(ctx)

	b.mu.Lock()
	b.isClosed = true
	b.mu.Unlock()
	unanswered := b.publishers.Drain(ctx)

	var producers sync.WaitGroup
	defer producers.Wait()
	producers.Go(func() { b.publishers.Close(ctx) })
	b.releaseLocks(ctx)
	for batch := range b.batches.Range {
		batch.(*Batch).releaseOpen(ctx)
	}
	b.rooms.LetGoAll()
	if b.isStarted.Load() {
		b.keys.Close()
	}

	if unanswered > 0 {
		err := fault.New(fault.OutcomeUnknown, "close: %d messages are unanswered, and may be stored", unanswered)
		return fault.Advise(err, republishRemedy)
	}
	if err := b.unseen.err(); err != nil || unfinished == 0 {
		return err
	}
	const problem = "close: %d handlers have not finished in time, and were cancelled; their jobs are delivered again"
	return fault.Advise(fault.New(fault.OutcomeUnknown, problem, unfinished), "give Close a context that lasts longer")
}

// awaitWorkers waits for the workers and services to stop, and returns the number of jobs and requests that still run.
func (b *Bus) awaitWorkers(ctx context.Context) int64 {
	if deadline, hasDeadline := ctx.Deadline(); hasDeadline {
		var cancel context.CancelFunc
		ctx, cancel = context.WithDeadline(ctx, deadline.Add(-min(time.Until(deadline)/4, closeReserveMax)))
		defer cancel()
	}
	awaitGroup(ctx, &b.workers)
	return b.unfinished.Load()
}

// addWorker makes Close wait until a worker or a service calls done, which it may do more than once. The returned
// context also ends when Close begins.
func (b *Bus) addWorker(ctx context.Context) (working context.Context, done func(), err error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.isClosing() {
		return nil, nil, publish.Closed()
	}

	b.workers.Add(1)
	working, stop := context.WithCancel(ctx)
	unbind := context.AfterFunc(b.accepting, stop)
	return working, sync.OnceFunc(func() {
		unbind()
		stop()
		b.workers.Done()
	}), nil
}

// stoppedByClose returns the result of a worker or a service that Close has stopped. It waits until Close is over or
// the context ends.
func (b *Bus) stoppedByClose(ctx context.Context) error {
	if !awaitClosed(ctx, b.closed) {
		return nil
	}
	return publish.Closed()
}

// awaitClosed waits until a channel is closed or the context ends, and reports whether the channel is closed.
func awaitClosed(ctx context.Context, done <-chan struct{}) bool {
	if isClosed(done) {
		return true
	}
	select {
	case <-done:
	case <-ctx.Done():
	}
	// If both have happened, the channel counts.
	return isClosed(done)
}

func isClosed(done <-chan struct{}) bool {
	select {
	case <-done:
		return true
	default:
		return false
	}
}

func awaitGroup(ctx context.Context, group *sync.WaitGroup) {
	done := make(chan struct{})
	go func() {
		group.Wait()
		close(done)
	}()
	awaitClosed(ctx, done)
}
