package unibus

import (
	"bytes"
	"context"
	"errors"
	"iter"
	"math"
	"sync"
	"time"

	"unibus/internal/fault"
	"unibus/internal/publish"
	"unibus/internal/transport"
	v1 "unibus/v1"
)

const (
	defaultLockTTL = 15 * time.Second
	// A holder gives up this long before the lock can expire, because log time can jump that far with a new leader.
	lockMargin = 2 * time.Second
	// Timers stand still while the machine is suspended, so a holder reads the clock at least this often.
	lockNap = 250 * time.Millisecond
)

// LockOption is an option of [State.Lock].
type LockOption func(*lockOptions)

type lockOptions struct {
	ttl   time.Duration
	wait  time.Duration
	value []byte
}

// LockTTL sets the time after which the lock of a holder that has died is free: 10 to 300 seconds, by default 15.
func LockTTL(ttl time.Duration) LockOption { return func(o *lockOptions) { o.ttl = ttl } }

// LockValue sets a value that others can read while the lock is held, such as the address of an elected leader.
func LockValue(value []byte) LockOption { return func(o *lockOptions) { o.value = bytes.Clone(value) } }

// LockWait gives up with [ErrLockHeld] after this time. In an outage, the call fails 5 seconds later.
// Zero tries once.
func LockWait(limit time.Duration) LockOption { return func(o *lockOptions) { o.wait = max(limit, 0) } }

// Fence names a lock and one of its holders. A token is higher than that of every earlier holder.
type Fence struct {
	Lock  string
	Token uint64
}

func lockLost(name string) error {
	return fault.New(fault.LockLost, "%s is no longer held with this token", entryName(lockKind, name))
}

// Lock acquires a lock, by default waiting for as long as somebody else holds it. Waiters are not served in order.
// The context limits only the wait: the lock is renewed until [Lock.Release] or [Bus.Close].
func (s *State) Lock(ctx context.Context, name string, options ...LockOption) (*Lock, error) {
	o := apply(lockOptions{ttl: defaultLockTTL, wait: math.MaxInt64}, options)
	w := write{writeOptions: writeOptions{ttl: &o.ttl}, kind: lockKind, name: name, body: o.value}
	begun := time.Now()
	left := func() time.Duration { return o.wait - time.Since(begun) }
	waiting, cancel := s.conn.Bind(ctx)
	defer cancel(nil)
	if 0 < o.wait && o.wait < math.MaxInt64-failoverTime {
		late := fault.New(fault.Unreachable, "acquire %s: the nodes have not answered in time", entryName(lockKind, name))
		defer time.AfterFunc(o.wait+failoverTime, func() { cancel(late) }).Stop()
	}

	for waiting.Err() == nil {
		lock, refusal, err := s.tryLock(waiting, w)
		if lock != nil {
			return lock, nil
		}
		if err == nil {
			err = s.awaitTurn(waiting, name, refusal, left)
		}

		isRefused := errors.Is(err, fault.LockHeld) || errors.Is(err, fault.LockLost)
		if left() <= 0 || !isRefused && !fault.IsTransient(err) {
			return nil, err
		}
		if !isRefused {
			s.room.bus.noteWaiting("a request for a lock", "lock", name, "error", err)
			sleep(waiting, min(lockNap, left()))
		}
	}
	return nil, fault.Ended(waiting)
}

// tryLock returns the lock, or else the nodes' refusal. [Bus.Close] waits for it, because the request may be granted.
func (s *State) tryLock(ctx context.Context, w write) (*Lock, *v1.WriteStateResponse, error) {
	if !s.room.bus.noteLockRequest() {
		return nil, nil, publish.Closed()
	}
	defer s.room.bus.lockRequests.Done()
	sent := uptime()
	answer, err := s.askForLock(ctx, w)
	if answer.GetOutcome() != v1.WriteOutcome_WRITE_OUTCOME_DONE {
		return nil, answer, err
	}
	lock, err := s.keep(ctx, Fence{w.name, answer.Revision}, *w.ttl, sent)
	return lock, nil, err
}

// askForLock makes one write, which outlives the context, so that a lock which is granted too late is released.
func (s *State) askForLock(ctx context.Context, w write) (*v1.WriteStateResponse, error) {
	type result struct {
		answer *v1.WriteStateResponse
		err    error
	}
	results := make(chan result)
	s.room.bus.lockRequests.Go(func() {
		answer, err := s.decide(s.conn.Life(), &w)
		select {
		case results <- result{answer, err}:
		case <-ctx.Done():
			if answer.GetOutcome() == v1.WriteOutcome_WRITE_OUTCOME_DONE {
				s.release(Fence{w.name, answer.Revision}, *w.ttl)
			}
		}
	})

	select {
	case r := <-results:
		return r.answer, r.err
	case <-ctx.Done():
		return nil, fault.Ended(ctx)
	}
}

// awaitTurn waits until a refused lock may be free or no time is left, and returns the refusal.
func (s *State) awaitTurn(
	ctx context.Context, name string, refusal *v1.WriteStateResponse, left func() time.Duration,
) error {
	what := entryName(lockKind, name)
	if refusal.Outcome == v1.WriteOutcome_WRITE_OUTCOME_LOCKS_PAUSED {
		pause := transport.Duration(refusal.PausedMs)
		sleep(ctx, min(pause, left()))
		const problem = "%s is not granted for up to %v: the cluster was restored or the room was created again, " +
			"and an earlier holder may still be running"
		return fault.New(fault.LockHeld, problem, what, pause)
	} else if refusal.Outcome != v1.WriteOutcome_WRITE_OUTCOME_CONDITION_FAILED {
		return unexpected(refusal)
	}

	position := refusal.Position
	for isFree := false; !isFree && left() > 0; {
		answer, err := s.changes(ctx, lockKind, name, position, min(changeWait, left()))
		if err != nil {
			return err
		}
		for _, change := range answer.Changes {
			if change.Name == name {
				isFree = change.Content == nil
			}
		}
		isFree = isFree || answer.IsReset
		position = answer.Position
	}
	held := fault.New(fault.LockHeld, "%s is held by somebody else, with token %d", what, refusal.Revision)
	held.Revision = refusal.Revision
	return held
}

// release tries for as long as the lock can last.
func (s *State) release(fence Fence, ttl time.Duration) error {
	ctx, cancel := context.WithTimeout(s.conn.Life(), ttl)
	defer cancel()
	_, err := s.remove(ctx, lockKind, fence.Lock, IfRevision(fence.Token))
	if errors.Is(err, fault.ConditionFailed) || err != nil && ctx.Err() == context.DeadlineExceeded {
		return lockLost(fence.Lock)
	}
	return err
}

// Holder returns the entry of a held lock, which is the leader of an election. The error is [ErrNotFound] if the lock
// is free.
func (s *State) Holder(ctx context.Context, name string) (*Entry, error) {
	return s.get(ctx, lockKind, name)
}

// Locks returns the held locks whose names begin with a prefix.
func (s *State) Locks(ctx context.Context, prefix string) (Snapshot, error) {
	return s.list(ctx, lockKind, prefix)
}

// WatchLocks follows locks as [State.Watch] follows keys, and so the leader of an election.
func (s *State) WatchLocks(ctx context.Context, prefix string, options ...WatchOption) iter.Seq2[Change, error] {
	return s.watch(ctx, lockKind, prefix, options)
}

// BreakLock takes a lock away from its holder, who finds out at the next renewal. The user must manage the room.
func (s *State) BreakLock(ctx context.Context, name string) (Written, error) {
	return s.remove(ctx, lockKind, name)
}

// Lock is a held lock, which is renewed in the background. A holder that is paused can outlive its lock without
// noticing, so only a write that checks the [Fence] is safe.
type Lock struct {
	state *State
	fence Fence
	ttl   time.Duration
	held  context.Context
	end   context.CancelCauseFunc

	releasing sync.Once
	// released is closed once releaseErr is set.
	released   chan struct{}
	releaseErr error

	mu sync.Mutex
	// heldUntil is the uptime until which the lock is certainly held.
	heldUntil time.Duration
}

// keep begins to renew a lock whose request was sent at an uptime.
func (s *State) keep(ctx context.Context, fence Fence, ttl, sent time.Duration) (*Lock, error) {
	l := &Lock{state: s, fence: fence, ttl: ttl, released: make(chan struct{})}
	l.held, l.end = s.conn.Bind(context.WithoutCancel(ctx))
	var err error
	// The answer may have taken most of the time to live, for example during an election.
	for err == nil && uptime() >= sent+ttl/2 {
		sent, err = l.renew(ctx)
	}
	l.heldUntil = sent + ttl - lockMargin
	if err == nil && !s.room.bus.noteLock(l) {
		// Close is waiting for this request, and ends the release if that takes too long.
		l.beginRelease()
		<-l.released
		return nil, publish.Closed()
	}
	if err != nil {
		l.beginRelease()
		return nil, err
	}
	go l.keepRenewing(sent)
	go l.awaitExpiry()
	return l, nil
}

// renew renews the lock, and returns the uptime of sending.
func (l *Lock) renew(ctx context.Context) (time.Duration, error) {
	s := l.state
	sent := uptime()
	fence := &v1.Fence{Lock: l.fence.Lock, Token: l.fence.Token}
	answer, err := s.service.RenewLock(ctx, &v1.RenewLockRequest{RoomId: []byte(s.room.id), Fence: fence}, s.route())
	if err == nil && !answer.IsHeld {
		err = lockLost(l.fence.Lock)
	}
	return sent, err
}

// keepRenewing renews the lock after each third of its time to live.
func (l *Lock) keepRenewing(sent time.Duration) {
	for ; l.held.Err() == nil; sleep(l.held, lockNap) {
		if uptime() < sent+l.ttl/3 {
			continue
		}
		if renewed, err := l.renew(l.held); err == nil {
			sent = renewed
			l.extend(sent + l.ttl - lockMargin)
		} else if !fault.IsTransient(err) {
			l.lose()
		}
	}
}

// extend does not revive a lock whose holder may have been told that it is lost.
func (l *Lock) extend(until time.Duration) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if uptime() < l.heldUntil {
		l.heldUntil = until
	}
}

func (l *Lock) awaitExpiry() {
	for left := l.Remaining(); left > 0; left = l.Remaining() {
		sleep(l.held, min(left, lockNap))
	}
	l.lose()
}

// lose leaves the lock to expire, because its holder may still be stopping its work.
func (l *Lock) lose() {
	if l.held.Err() == nil {
		l.state.room.bus.forgetLock(l)
		l.end(lockLost(l.fence.Lock))
	}
}

// Fence returns the name of the lock and its fencing token, for [IfHeld] or for another system.
func (l *Lock) Fence() Fence { return l.fence }

// Context returns a context for the work that the lock guards. It ends when the lock is released, or with the cause
// [ErrLockLost] when the lock was broken, or could not be renewed and will expire in two seconds.
func (l *Lock) Context() context.Context { return l.held }

// Remaining returns the time for which the lock cannot expire, even if no further renewal succeeds. It is 0 once the
// lock counts as lost or is released.
func (l *Lock) Remaining() time.Duration {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.held.Err() != nil {
		return 0
	}
	return max(l.heldUntil-uptime(), 0)
}

// Release ends the lock's context, and releases the lock. The error is [ErrLockLost] if it was no longer held. If the
// given context ends first, the release goes on. A further call returns the same result.
func (l *Lock) Release(ctx context.Context) error {
	l.beginRelease()
	if !awaitClosed(ctx, l.released) {
		return fault.Uncertain(fault.Ended(ctx))
	}
	return l.releaseErr
}

func (l *Lock) beginRelease() {
	l.releasing.Do(func() {
		l.end(nil)
		go func() {
			l.releaseErr = l.state.release(l.fence, l.ttl)
			l.state.room.bus.forgetLock(l)
			close(l.released)
		}()
	})
}

// noteLockRequest makes Close wait for a request, and reports false if the bus is closed already.
func (b *Bus) noteLockRequest() bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	if !b.isClosed {
		b.lockRequests.Add(1)
	}
	return !b.isClosed
}

// noteLock records a lock for Close, and reports false if the bus is closed already.
func (b *Bus) noteLock(l *Lock) bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	if !b.isClosed {
		b.locks[l] = struct{}{}
	}
	return !b.isClosed
}

func (b *Bus) forgetLock(l *Lock) {
	b.mu.Lock()
	defer b.mu.Unlock()
	delete(b.locks, l)
}

// releaseLocks also waits for the requests that are under way. It ignores failures, because those locks expire.
func (b *Bus) releaseLocks(ctx context.Context) {
	var releases sync.WaitGroup
	b.mu.Lock()
	for l := range b.locks {
		releases.Go(func() { l.Release(ctx) })
	}
	b.mu.Unlock()
	releases.Wait()
	awaitGroup(ctx, &b.lockRequests)
}
