package unibus

import (
	"context"
	"errors"
	"fmt"
	"iter"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	v1 "unibus/v1"
)

func inEachRoom(t *testing.T, test func(*scene)) {
	t.Run("plaintext", func(t *testing.T) { test(newScene(t, Plaintext())) })
	inProtectedRooms(t, test)
}

func inProtectedRooms(t *testing.T, test func(*scene)) {
	t.Run("encrypted", func(t *testing.T) { test(newScene(t)) })
	t.Run("signed", func(t *testing.T) { test(newScene(t, Plaintext(), Signed())) })
}

func (s *scene) stateOf(program *Bus) *State {
	return ok(ok(program.Room(s.ctx, s.room.Subject())).State(s.ctx))
}

// shown returns the value of an entry, or the refusal or code in its place.
func shown(entry *Entry, err error) string {
	var value []byte
	if err == nil {
		value, err = entry.Value()
	}
	if e, isFailed := errors.AsType[*Error](err); isFailed && e.Refusal != "" {
		return e.Refusal
	} else if isFailed {
		return string(e.Code)
	}
	return string(value)
}

func listed(snapshot Snapshot, err error) string {
	done(err)
	var found []string
	for _, entry := range snapshot.Entries {
		found = append(found, entry.Name+"="+shown(entry, nil))
	}
	return fmt.Sprint(found)
}

// follow returns a function that describes the next change.
func follow(t *testing.T, changes iter.Seq2[Change, error]) func() string {
	next, stop := iter.Pull2(changes)
	t.Cleanup(stop)
	return func() string {
		switch change, err, _ := next(); {
		case err != nil:
			return shown(nil, err)
		case change.Snapshot != nil:
			return listed(*change.Snapshot, nil)
		case change.Put != nil:
			return change.Put.Name + "=" + shown(change.Put, nil)
		default:
			return change.Removed.Name + " removed by " + change.Removed.User
		}
	}
}

// around lets a test act before and after each call of a method of the state service.
func around(method string, act func(invoke func() error) error) ConnectOption {
	intercept := func(
		ctx context.Context, called string, request, answer any, conn *grpc.ClientConn, invoke grpc.UnaryInvoker,
		options ...grpc.CallOption,
	) error {
		call := func() error { return invoke(ctx, called, request, answer, conn, options...) }
		if called != "/unibus.v1.StateService/"+method {
			return call()
		}
		return act(call)
	}
	return func(o *connectOptions) { o.dial = append(o.dial, grpc.WithChainUnaryInterceptor(intercept)) }
}

var errCut = status.Error(codes.Unavailable, "the test has cut the line")

func TestKeysAreWrittenUnderConditionsAndWatched(t *testing.T) {
	inEachRoom(t, func(s *scene) {
		alice := ok(s.room.State(s.ctx))
		bob := s.stateOf(s.bob.connect(s.T))
		same(s.T, "absent", shown(bob.Get(s.ctx, "a/1")), "NOT_FOUND")
		first := ok(alice.Put(s.ctx, "a/1", []byte("one"), IfAbsent()))
		next := follow(s.T, bob.Watch(s.ctx, "a/"))
		same(s.T, "snapshot", next(), "[a/1=one]")

		_, err := bob.Put(s.ctx, "a/1", []byte("late"), IfAbsent())
		fails(s.T, err, ErrConditionFailed, "has revision")
		same(s.T, "current revision", err.(*Error).Revision, first.Revision)
		ok(bob.Put(s.ctx, "a/1", []byte("two"), IfRevision(first.Revision)))
		same(s.T, "value", shown(alice.Get(s.ctx, "a/1")), "two")
		ok(alice.Put(s.ctx, "b", nil))
		ok(alice.Delete(s.ctx, "a/1"))
		same(s.T, "nothing to delete", ok(alice.Delete(s.ctx, "a/1")), Written{})
		ok(alice.Put(s.ctx, "a/2", []byte("brief"), ExpireAfter(time.Millisecond)))

		resumed := follow(s.T, bob.Watch(s.ctx, "a/", AfterRevision(first.Revision)))
		for _, expected := range []string{"a/1=two", "a/1 removed by " + s.alice.name, "a/2=brief", "a/2 removed by "} {
			same(s.T, "change", next(), expected)
			same(s.T, "resumed change", resumed(), expected)
		}
		same(s.T, "list", listed(bob.List(s.ctx, "")), "[b=]")
	})
}

func TestBadInputChangesNoState(t *testing.T) {
	s := newScene(t)
	state := ok(s.room.State(s.ctx))
	for _, name := range []string{"", "a\nb", "\xff", strings.Repeat("n", 256)} {
		fails(t, errorOf(state.Put(s.ctx, name, nil)), ErrInvalid, "1 to 255 bytes")
		fails(t, errorOf(state.Get(s.ctx, name)), ErrInvalid, "1 to 255 bytes")
	}
	fails(t, errorOf(state.Put(s.ctx, "k", make([]byte, 64<<10+1))), ErrInvalid, "64 KiB")
	fails(t, errorOf(state.Put(s.ctx, "k", nil, ExpireAfter(0))), ErrInvalid, "time to live")
	fails(t, errorOf(state.Put(s.ctx, "k", nil, ScheduleHeader("a", "b"))), ErrInvalid, "only a schedule")
	fails(t, errorOf(state.Put(s.ctx, "k", nil, IfHeld(Fence{}))), ErrInvalid, "lock")
	fails(t, errorOf(state.List(s.ctx, "\xff")), ErrInvalid, "prefix")
	fails(t, errorOf(state.Lock(s.ctx, "l", LockTTL(time.Second))), ErrInvalid, "time to live")
	fails(t, errorOf(state.Schedule(s.ctx, "s", When{}, nil)), ErrInvalid, "no times")
	fails(t, errorOf(state.Schedule(s.ctx, "s", Every(time.Millisecond), nil)), ErrInvalid, "period")
	fails(t, errorOf(state.Schedule(s.ctx, "s", After(0), nil, ScheduleHeader("a", "\xff"))), ErrInvalid, "UTF-8")
	found := listed(state.List(s.ctx, "")) + listed(state.Locks(s.ctx, "")) + listed(state.Schedules(s.ctx, ""))
	same(t, "entries", found, "[][][]")

	fails(t, errorOf(s.create(unique("team.r"), Ephemeral()).State(s.ctx)), ErrInvalid, "ephemeral")
}

func TestAWriteWhoseAnswerIsLostIsAppliedOnce(t *testing.T) {
	s := newScene(t)
	var calls atomic.Int64
	state := s.stateOf(s.bob.connect(t, around("WriteState", func(invoke func() error) error {
		if err := invoke(); calls.Add(1)%2 == 0 {
			return err
		}
		return errCut
	})))
	written := ok(state.Put(s.ctx, "k", []byte("once"), IfAbsent()))
	same(t, "revision", ok(state.Get(s.ctx, "k")).Revision, written.Revision)
}

func TestConcurrentIncrementsLoseNothing(t *testing.T) {
	s := newScene(t)
	states := []*State{ok(s.room.State(s.ctx)), s.stateOf(s.bob.connect(t))}
	ok(states[0].Put(s.ctx, "n", []byte("0")))
	var adders sync.WaitGroup
	for i := range 8 {
		adders.Go(func() {
			for err := error(ErrConditionFailed); err != nil; {
				fails(t, err, ErrConditionFailed, "")
				entry := ok(states[i%2].Get(s.ctx, "n"))
				sum := strconv.Itoa(ok(strconv.Atoi(shown(entry, nil))) + 1)
				_, err = states[i%2].Put(s.ctx, "n", []byte(sum), IfRevision(entry.Revision))
			}
		})
	}
	adders.Wait()
	same(t, "sum", shown(states[0].Get(s.ctx, "n")), "8")
}

func TestASnapshotOfSeveralPagesIsOfOneMoment(t *testing.T) {
	s := newScene(t, Plaintext())
	alice := ok(s.room.State(s.ctx))
	for i := range 40 {
		ok(alice.Put(s.ctx, fmt.Sprintf("k%02d", i), make([]byte, 64<<10)))
	}
	var pages atomic.Int64
	bob := s.stateOf(s.bob.connect(t, around("ListState", func(invoke func() error) error {
		if pages.Add(1) == 2 {
			ok(alice.Delete(s.ctx, "k00"))
			ok(alice.Put(s.ctx, "k01", []byte("new")))
			ok(alice.Put(s.ctx, "k39", []byte("new")))
		}
		return invoke()
	})))
	entries := ok(bob.List(s.ctx, "")).Entries
	same(t, "entries", len(entries), 39)
	same(t, "ends", listed(Snapshot{Entries: []*Entry{entries[0], entries[38]}}, nil), "[k01=new k39=new]")
}

func TestAWatchWaitsOutAnOutageAndStartsAgainAfterAReset(t *testing.T) {
	s := newScene(t)
	var calls atomic.Int64
	outage := around("WatchState", func(invoke func() error) error {
		if calls.Add(1) == 1 {
			return errCut
		}
		return invoke()
	})
	alice := s.stateOf(s.alice.connect(t, s.option(), outage, RetryFor(time.Nanosecond)))
	next := follow(t, alice.Watch(s.ctx, ""))
	same(t, "snapshot", next(), "[]")
	bob := s.stateOf(s.bob.connect(t))
	ok(bob.Put(s.ctx, "k", []byte("1")))
	same(t, "after the outage", next(), "k=1")

	ok(bob.Put(s.ctx, "k", []byte("2")))
	tell(&s.liar, func(answer *v1.WatchStateResponse) {
		answer.Changes = nil
		answer.IsReset = true
	})
	same(t, "after the reset", next(), "[k=2]")
}

func TestANewMemberIsGivenTheStateButNoMessages(t *testing.T) {
	s := newScene(t)
	alice := ok(s.room.State(s.ctx))
	ok(s.room.Publish(s.ctx, []byte("earlier")))
	ok(s.stateOf(s.bob.connect(t)).Put(s.ctx, "k", []byte("secret")))
	done(s.room.AddMember(s.ctx, s.eve.name, RoleReader))
	eve := s.stateOf(s.eve.connect(t))
	same(t, "value", shown(eve.Get(s.ctx, "k")), "secret")
	same(t, "messages", strings.Contains(texts(t, eve.room), "earlier"), false)
	fails(t, errorOf(eve.Put(s.ctx, "k", nil)), ErrForbidden, "")

	done(s.room.RemoveMember(s.ctx, s.eve.name))
	same(t, "resealed", ok(alice.Reseal(s.ctx)).Keys, 1)
	same(t, "resealed again", ok(alice.Reseal(s.ctx)).Keys, 0)
	same(t, "resealed value", shown(s.stateOf(s.bob.connect(t)).Get(s.ctx, "k")), "secret")
}

func TestANewMemberReadsTheSchedulesButNotTheirEarlierMessages(t *testing.T) {
	s := newScene(t)
	alice := ok(s.room.State(s.ctx))
	ok(alice.Put(s.ctx, "k", []byte("value")))
	due := ok(alice.Schedule(s.ctx, "pending", After(time.Hour), []byte("later"), ScheduleHeader("to", "all"))).Due
	ok(s.stateOf(s.bob.connect(t)).Schedule(s.ctx, "foreign", After(time.Hour), []byte("other")))
	ok(alice.Schedule(s.ctx, "fired", After(0), []byte("earlier")))
	for _, err := range s.room.Messages(s.ctx, Earliest()) {
		done(err)
		break
	}

	done(s.room.AddMember(s.ctx, s.eve.name, RoleReader))
	eve := s.stateOf(s.eve.connect(t))
	same(t, "schedules", listed(eve.Schedules(s.ctx, "")), "[foreign=other pending=later]")
	same(t, "messages", texts(t, eve.room), "NOT_SHARED")

	done(s.room.RemoveMember(s.ctx, s.eve.name))
	resealed := ok(alice.Reseal(s.ctx))
	same(t, "resealed", resealed.Schedules, 1)
	same(t, "left", strings.Join(resealed.SchedulesLeft, " "), "foreign")
	same(t, "resealed again", ok(alice.Reseal(s.ctx)).Schedules, 0)
	pending := ok(alice.Schedules(s.ctx, "pending")).Entries[0]
	same(t, "time and headers", pending.Due.Equal(due) && pending.Headers[0] == Header{"to", "all"}, true)
}

func TestAScheduleStatesItsTimeInEveryRoom(t *testing.T) {
	inEachRoom(t, func(s *scene) {
		state := ok(s.room.State(s.ctx))
		ok(state.Schedule(s.ctx, "hourly", Every(time.Hour), nil))
		stated := time.UnixMilli(int64(ok(state.Schedules(s.ctx, "")).Entries[0].terms.SignedMs))
		same(s.T, "is recent", time.Since(stated) < time.Hour, true)
	})
}

func TestALockElectsOneHolderAndFencesWrites(t *testing.T) {
	inEachRoom(t, func(s *scene) {
		alice := ok(s.room.State(s.ctx))
		program := s.bob.connect(s.T)
		bob := s.stateOf(program)
		next := follow(s.T, alice.WatchLocks(s.ctx, "leader"))
		same(s.T, "snapshot", next(), "[]")
		first := ok(alice.Lock(s.ctx, "leader", LockValue([]byte("host-a"))))
		same(s.T, "holder", shown(bob.Holder(s.ctx, "leader")), "host-a")
		_, err := bob.Lock(s.ctx, "leader", LockWait(20*time.Millisecond))
		fails(s.T, err, ErrLockHeld, "somebody else")
		same(s.T, "token", err.(*Error).Revision, first.Fence().Token)
		ok(alice.Put(s.ctx, "k", []byte("1"), IfHeld(first.Fence())))

		// The end of the lock's own context does not keep it from being released.
		time.AfterFunc(50*time.Millisecond, func() { first.Release(first.Context()) })
		second := ok(bob.Lock(s.ctx, "leader"))
		done(first.Release(s.ctx))
		same(s.T, "rising token", second.Fence().Token > first.Fence().Token, true)
		fails(s.T, errorOf(alice.Put(s.ctx, "k", []byte("2"), IfHeld(first.Fence()))), ErrLockLost, "leader")

		done(program.Close(s.ctx))
		same(s.T, "context after Close", second.Context().Err(), context.Canceled)
		same(s.T, "holder after Close", shown(alice.Holder(s.ctx, "leader")), "NOT_FOUND")
		for _, expected := range []string{"leader=host-a", "leader removed by " + s.alice.name, "leader="} {
			same(s.T, "change", next(), expected)
		}
	})
}

// lateLock acquires a lock of 15 seconds as if its answer had taken some time, which spares a test the wait.
func lateLock(ctx context.Context, state *State, name string, ttl, late time.Duration) *Lock {
	w := write{writeOptions: writeOptions{ttl: new(defaultLockTTL)}, kind: lockKind, name: name}
	return ok(state.keep(ctx, Fence{name, ok(state.commit(ctx, w)).Revision}, ttl, uptime()-late))
}

func TestALockIsRenewedUntilItIsBrokenOrCutOff(t *testing.T) {
	s := newScene(t)
	alice := ok(s.room.State(s.ctx))
	var before atomic.Value
	before.Store(func() error { return nil })
	bob := s.stateOf(s.bob.connect(t, around("RenewLock", func(invoke func() error) error {
		if err := before.Load().(func() error)(); err != nil {
			return err
		}
		return invoke()
	})))

	for _, late := range []time.Duration{6 * time.Second, 14 * time.Second} {
		renewed := lateLock(s.ctx, bob, "renewed", defaultLockTTL, late)
		for renewed.Remaining() <= 7*time.Second && renewed.Context().Err() == nil {
			time.Sleep(time.Millisecond)
		}
		done(renewed.Context().Err())
		done(renewed.Release(s.ctx))
	}

	before.Store(func() error { return errorOf(alice.BreakLock(s.ctx, "broken")) })
	broken := lateLock(s.ctx, bob, "broken", defaultLockTTL, 6*time.Second)
	<-broken.Context().Done()
	fails(t, context.Cause(broken.Context()), ErrLockLost, "broken")
	fails(t, broken.Release(s.ctx), ErrLockLost, "broken")

	before.Store(func() error { return errCut })
	cutOff := lateLock(s.ctx, bob, "cut", 3500*time.Millisecond, time.Second)
	<-cutOff.Context().Done()
	fails(t, errorOf(bob.Get(cutOff.Context(), "k")), ErrLockLost, "cut")
	same(t, "remaining", cutOff.Remaining(), 0)
	done(bob.room.bus.Close(s.ctx))
	same(t, "left to expire", listed(alice.Locks(s.ctx, "")), "[cut=]")
}

func TestALockThatIsGrantedAfterACancellationIsReleased(t *testing.T) {
	s := newScene(t)
	next := follow(t, ok(s.room.State(s.ctx)).WatchLocks(s.ctx, ""))
	next()
	waiting, cancel := context.WithCancel(s.ctx)
	returned := make(chan struct{})
	bob := s.stateOf(s.bob.connect(t, around("WriteState", func(invoke func() error) error {
		cancel()
		<-returned
		return invoke()
	})))
	fails(t, errorOf(bob.Lock(waiting, "l")), ErrCancelled, "")
	close(returned)
	same(t, "changes", next()+", "+next(), "l=, l removed by "+s.bob.name)
}

func TestCloseReleasesALockThatIsGrantedMeanwhile(t *testing.T) {
	s := newScene(t)
	granted := make(chan struct{})
	var bus *Bus
	var first sync.Once
	bus = s.bob.connect(t, around("WriteState", func(invoke func() error) error {
		err := invoke()
		first.Do(func() {
			close(granted)
			for bus.noteLockRequest() {
				bus.lockRequests.Done()
				time.Sleep(time.Millisecond)
			}
		})
		return err
	}))
	bob := s.stateOf(bus)
	refused := make(chan error)
	go func() { refused <- errorOf(bob.Lock(s.ctx, "l", LockTTL(300*time.Second))) }()
	<-granted

	done(bus.Close(s.ctx))

	fails(t, <-refused, ErrInvalid, "closed")
	same(t, "holder", shown(ok(s.room.State(s.ctx)).Holder(s.ctx, "l")), "NOT_FOUND")
}

func TestSubscribersAndWorkersOpenFirings(t *testing.T) {
	inEachRoom(t, func(s *scene) {
		bob := s.stateOf(s.bob.connect(s.T))
		ok(bob.room.Publish(s.ctx, []byte("before")))
		ok(bob.Schedule(s.ctx, "soon", After(0), []byte("delayed"), ScheduleHeader("kind", "digest")))
		var found []string
		for m, err := range s.room.Messages(s.ctx, Earliest()) {
			body := ok(ok(m, err).Body())
			found = append(found, fmt.Sprintf("%s %d %s", body, len(m.Headers), m.Header("unibus-schedule")))
			if len(found) == 2 {
				break
			}
		}
		same(s.T, "messages", strings.Join(found, ", "), "before 0 , delayed 3 soon")
		ok(bob.room.Publish(s.ctx, []byte("after")))

		found = nil
		done(s.room.Consumer("pool").Run(s.ctx, func(_ context.Context, m *Message) error {
			found = append(found, string(ok(m.Body())))
			return nil
		}, UntilEmpty()))
		same(s.T, "jobs", strings.Join(found, " "), "before delayed after")
		same(s.T, "subscribed", texts(s.T, s.room), "before delayed after")

		due := ok(bob.Schedule(s.ctx, "leap", Cron("0 12 29 2 *", "UTC"), []byte("rare"))).Due
		same(s.T, "due", due.UTC().Format("01-02 15:04"), "02-29 12:00")
		schedules := ok(ok(s.room.State(s.ctx)).Schedules(s.ctx, ""))
		same(s.T, "schedules", listed(schedules, nil), "[leap=rare]")
		same(s.T, "times", schedules.Entries[0].When.String(), `cron "0 12 29 2 *" in "UTC"`)
		ok(bob.Unschedule(s.ctx, "leap"))
		same(s.T, "unscheduled", listed(bob.Schedules(s.ctx, "")), "[]")
	})
}

func TestCronExpressionsMeanTheSameAsInRust(t *testing.T) {
	s := newScene(t, Plaintext())
	state := ok(s.room.State(s.ctx))
	expressions := []string{"@daily", "0 0 */2 * +mon", "0 0 13 * +*/2", "0 0 *,1 jan-mar/2 +7", "1-9/4 * 1 * +FRI-SUN"}
	for _, expression := range expressions {
		s.alice.ctl("schedule", "put", s.room.Subject(), "rust", "--cron", expression, "--zone", "Europe/Berlin")
		ok(state.Schedule(s.ctx, "go", Cron(expression, "Europe/Berlin"), nil))
		entries := ok(state.Schedules(s.ctx, "")).Entries
		if !proto.Equal(entries[0].When.times, entries[1].When.times) {
			t.Errorf("found %v, expected %v", entries[0].When.times, entries[1].When.times)
		}
	}
}
