package unibus

import (
	"context"
	"errors"
	"fmt"
	"runtime"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	v1 "unibus/v1"
)

// fill publishes the jobs "0", "1" and so on. If keys is not 0, they take turns among that many values of the header key.
func (s *scene) fill(room *Room, count, keys int) {
	var last *Pending
	for i := range count {
		var options []PublishOption
		if keys > 0 {
			options = append(options, WithHeader("key", strconv.Itoa(i%keys)))
		}
		last = ok(room.Enqueue(s.ctx, []byte(strconv.Itoa(i)), options...))
	}
	ok(last.Wait(s.ctx))
}

func numberOf(m *Message) int { return ok(strconv.Atoi(string(m.body))) }

// tally records the jobs that handlers have begun.
type tally struct {
	mu      sync.Mutex
	numbers []int
	// redelivered counts the jobs whose delivery was not their first.
	redelivered int
}

func (t *tally) handle(_ context.Context, m *Message) error {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.numbers = append(t.numbers, numberOf(m))
	if m.Deliveries != 1 {
		t.redelivered++
	}
	return nil
}

func (t *tally) begun() []int {
	t.mu.Lock()
	defer t.mu.Unlock()
	return slices.Clone(t.numbers)
}

// ranOnce checks that each of count jobs has run once, in its first delivery.
func (s *scene) ranOnce(jobs *tally, count int) {
	s.Helper()
	begun := jobs.begun()
	same(s.T, "runs", len(begun), count)
	same(s.T, "different jobs", len(slices.Compact(slices.Sorted(slices.Values(begun)))), count)
	same(s.T, "redelivered jobs", jobs.redelivered, 0)
}

// calls counts the fetches and the other requests with results, and the jobs with an outcome in the latter.
func (r *relay) calls(outcome v1.Settlement_Outcome) (commits, jobs int) {
	for _, sent := range r.sent() {
		switch request := sent.(type) {
		case *v1.FetchRequest:
			commits++
		case *v1.AckRequest:
			commits++
			for _, settlement := range request.Settlements {
				if settlement.Outcome == outcome {
					jobs += int(max(settlement.Count, 1))
				}
			}
		}
	}
	return commits, jobs
}

func TestQuickJobsShareTheirCommits(t *testing.T) {
	const count = 2000
	s := newScene(t)
	s.fill(s.room, count, 0)
	for name, option := range map[string]WorkOption{"one handler": Parallel(1), "many": Parallel(16), "in order": InOrder()} {
		var nodes relay
		var jobs tally
		bus := s.alice.connect(t, nodes.option())
		consumer := bus.Consumer(s.room.Subject(), unique("w"))

		done(consumer.Run(s.ctx, jobs.handle, option, UntilEmpty()))

		s.ranOnce(&jobs, count)
		if commits, _ := nodes.calls(0); commits > count/20 {
			t.Errorf("%s: found %d calls for %d jobs", name, commits, count)
		}
		same(t, "sorted", slices.IsSorted(jobs.begun()) || name == "many", true)
		same(t, "backlog", ok(consumer.Backlog(s.ctx)), Backlog{})
		same(t, "done", bus.counters.jobsDone.Load(), count)
		same(t, "unfinished", bus.unfinished.Load(), 0)
	}
}

func TestTheRoomsOfAFilterTakeTurnsWithQuickJobs(t *testing.T) {
	const count = 1500
	s := newScene(t)
	prefix := unique("turns")
	s.fill(s.create(prefix+".a"), count, 0)
	s.fill(s.create(prefix+".b"), count, 0)
	var nodes relay
	consumer := s.alice.connect(t, nodes.option()).Consumer(prefix+".*", unique("w"))

	var subjects []string
	done(consumer.Run(s.ctx, func(_ context.Context, m *Message) error {
		subjects = append(subjects, m.Subject)
		return nil
	}, UntilEmpty()))

	same(t, "runs", len(subjects), 2*count)
	same(t, "has mixed the rooms", len(slices.Compact(subjects[:count])) > 1, true)
	same(t, "backlog", ok(consumer.Backlog(s.ctx)), Backlog{})
	if commits, _ := nodes.calls(0); commits > count/10 {
		t.Errorf("found %d calls for %d jobs", commits, 2*count)
	}
}

func TestQuickJobsKeepTheOrderOfTheirKeys(t *testing.T) {
	const count, keys = 1000, 50
	s := newScene(t)
	s.fill(s.room, count, keys)
	var jobs tally
	var running [keys]atomic.Int32

	done(s.room.Consumer("w", OrderBy("key")).Run(s.ctx, func(ctx context.Context, m *Message) error {
		defer running[numberOf(m)%keys].Add(-1)
		same(t, "handlers of a key", running[numberOf(m)%keys].Add(1), 1)
		runtime.Gosched()
		return jobs.handle(ctx, m)
	}, Parallel(16), UntilEmpty()))

	s.ranOnce(&jobs, count)
	var turns [keys]int
	for _, number := range jobs.begun() {
		same(t, "the next job of a key", number/keys, turns[number%keys])
		turns[number%keys]++
	}
}

func TestSlowJobsAreSharedEvenlyAndCostOneCommitEach(t *testing.T) {
	const workers, rounds = 4, 3
	s := newScene(t)
	done(s.room.Consumer("w").Ensure(s.ctx))
	s.fill(s.room, workers*rounds, 0)
	// A round ends when each worker has a job, which never happens if one of them has taken two.
	var arrivals [rounds]sync.WaitGroup
	for round := range arrivals {
		arrivals[round].Add(workers)
	}

	var jobs tally
	var running sync.WaitGroup
	for range workers {
		var nodes relay
		consumer := s.alice.connect(t, nodes.option()).Consumer(s.room.Subject(), "w")
		round := 0
		running.Go(func() {
			done(consumer.Run(s.ctx, func(ctx context.Context, m *Message) error {
				arrivals[round].Done()
				awaitGroup(ctx, &arrivals[round])
				round++
				sleep(ctx, horizonMax+10*time.Millisecond)
				return jobs.handle(ctx, m)
			}, UntilEmpty()))

			same(t, "jobs of a worker", round, rounds)
			_, released := nodes.calls(v1.Settlement_OUTCOME_RELEASE)
			same(t, "released jobs", released, 0)
			carrying := 0
			for _, sent := range nodes.sent() {
				if fetch, isFetch := sent.(*v1.FetchRequest); isFetch {
					same(t, "jobs of a fetch", fetch.CountMax, 1)
					carrying += len(fetch.Settlements)
				}
			}
			// A busy machine may delay a fetch beyond ackDelay.
			same(t, "has carried results", carrying > 0, true)
		})
	}
	running.Wait()
	s.ranOnce(&jobs, workers*rounds)
}

// startStalling starts a worker of the consumer w whose handler is quick until job 30, behind which others are queued. It
// closes stalled then, and that job runs until resume is closed.
func (s *scene) startStalling(
	ctx context.Context, bus *Bus, jobs *tally, resume <-chan struct{}, options ...WorkOption,
) (stalled <-chan struct{}, ended <-chan error) {
	stalling := make(chan struct{})
	result := make(chan error, 1)
	stall := sync.OnceFunc(func() {
		close(stalling)
		<-resume
	})
	consumer := bus.Consumer(s.room.Subject(), "w")
	go func() {
		result <- consumer.Run(ctx, func(ctx context.Context, m *Message) error {
			// The batches have 1, 5, 21 and 85 jobs.
			if err := jobs.handle(ctx, m); numberOf(m) != 30 {
				return err
			}
			stall()
			return nil
		}, options...)
	}()
	return stalling, result
}

func TestJobsBehindAHandlerThatTurnsSlowGoToAnotherWorker(t *testing.T) {
	const count = 200
	s := newScene(t)
	s.fill(s.room, count, 0)
	var nodes relay
	var jobs tally
	resume := make(chan struct{})
	stalled, ended := s.startStalling(s.ctx, s.alice.connect(t, nodes.option()), &jobs, resume, UntilEmpty())
	<-stalled

	other, stop := context.WithCancel(s.ctx)
	var running sync.WaitGroup
	running.Go(func() { done(s.room.Consumer("w").Run(other, jobs.handle)) })
	await(soon(t), func() bool { return ok(s.room.Consumer("w").Backlog(s.ctx)) == Backlog{Running: 1} })
	stop()
	await(soon(t), func() bool {
		_, begun := nodes.calls(v1.Settlement_OUTCOME_BEGUN)
		return begun == 1
	})
	close(resume)
	done(<-ended)
	running.Wait()

	s.ranOnce(&jobs, count)
	_, released := nodes.calls(v1.Settlement_OUTCOME_RELEASE)
	same(t, "has released jobs", released > 0, true)
	same(t, "backlog", ok(s.room.Consumer("w").Backlog(s.ctx)), Backlog{})
}

func TestClosingSendsAllResultsAndGivesQueuedJobsBack(t *testing.T) {
	const count = 200
	s := newScene(t)
	s.fill(s.room, count, 0)
	bus := s.alice.connect(t)
	var jobs tally
	stalled, ended := s.startStalling(s.ctx, bus, &jobs, bus.accepting.Done())
	<-stalled

	done(bus.Close(s.ctx))

	fails(t, <-ended, ErrInvalid, "closed")
	same(t, "runs before closing", len(jobs.begun()), 31)
	backlog := ok(s.room.Consumer("w").Backlog(s.ctx))
	same(t, "running and open jobs", fmt.Sprint(backlog.Running, backlog.Undelivered+backlog.Waiting), fmt.Sprint(0, count-31))
	done(s.room.Consumer("w").Run(s.ctx, jobs.handle, UntilEmpty()))
	s.ranOnce(&jobs, count)
}

func TestACrashCostsOnlyTheSlowJobADelivery(t *testing.T) {
	const count = 200
	s := newScene(t)
	s.fill(s.room, count, 0)
	consumer := s.room.Consumer("w", AckWait(3*time.Second))
	done(consumer.Ensure(s.ctx))
	resume := make(chan struct{})
	var first tally
	var traffic relay
	bus := s.alice.connect(t, traffic.option())
	stalled, ended := s.startStalling(s.ctx, bus, &first, resume)
	<-stalled
	await(soon(t), func() bool {
		_, begun := traffic.calls(v1.Settlement_OUTCOME_BEGUN)
		return begun == 1
	})
	// The renewal that follows proves that the nodes have answered.
	await(soon(t), func() bool {
		_, renewed := traffic.calls(v1.Settlement_OUTCOME_IN_PROGRESS)
		return renewed > 0
	})

	bus.conn.Close(errors.New("crashed"))
	close(resume)
	<-ended

	var deliveries transcript
	other, stop := context.WithCancel(s.ctx)
	var running sync.WaitGroup
	running.Go(func() {
		done(consumer.Run(other, func(_ context.Context, m *Message) error {
			if m.Deliveries != 1 {
				fmt.Fprintf(&deliveries, "job %s has %d", m.body, m.Deliveries)
			}
			return nil
		}))
	})
	await(soon(t), func() bool { return ok(consumer.Backlog(s.ctx)) == Backlog{} })
	stop()
	running.Wait()
	same(t, "deliveries", deliveries.String(), "job 30 has 2")
}

func TestInOrderRunsNoQueuedJobAfterAFailure(t *testing.T) {
	const count = 100
	s := newScene(t)
	s.fill(s.room, count, 0)
	var jobs tally

	done(s.room.Consumer("w").Run(s.ctx, func(ctx context.Context, m *Message) error {
		if numberOf(m) == 30 && m.Deliveries == 1 {
			return RetryIn(300*time.Millisecond, "busy")
		}
		return jobs.handle(ctx, m)
	}, InOrder(), UntilEmpty()))

	same(t, "runs", len(jobs.begun()), count)
	same(t, "sorted", slices.IsSorted(jobs.begun()), true)
	same(t, "redelivered jobs", jobs.redelivered, 1)
}

func TestAHandlerThatEndsItsGoroutineFailsOnlyItsJob(t *testing.T) {
	const count = 50
	s := newScene(t)
	s.fill(s.room, count, 0)
	consumer := s.room.Consumer("w", DeliveriesMax(2), RetryPause(10*time.Millisecond))
	var jobs tally

	done(consumer.Run(s.ctx, func(ctx context.Context, m *Message) error {
		if numberOf(m) == 30 {
			runtime.Goexit()
		}
		return jobs.handle(ctx, m)
	}, UntilEmpty()))

	s.ranOnce(&jobs, count-1)
	same(t, "reasons", s.reasons(consumer), "the handler panicked")
}

func TestTheContextOfAJobEndsWithItsHandlerOrItsTimeout(t *testing.T) {
	s := newScene(t)
	s.fill(s.room, 3, 0)
	type key struct{}
	contexts := make(chan context.Context, 3)
	handle := func(ctx context.Context, m *Message) error {
		switch numberOf(m) {
		case 1:
			same(t, "value", ctx.Value(key{}), "value")
			same(t, "error of a running job", ctx.Err(), nil)
		case 2:
			<-ctx.Done()
		}
		contexts <- ctx
		return nil
	}

	consumer := s.room.Consumer("w", DeliveriesMax(1))
	done(consumer.Run(context.WithValue(s.ctx, key{}, "value"), handle, HandlerTimeout(time.Second), UntilEmpty()))

	for _, expected := range []error{context.Canceled, context.Canceled, context.DeadlineExceeded} {
		ctx := <-contexts
		same(t, "error", ctx.Err(), expected)
		same(t, "cause", context.Cause(ctx), expected)
	}
	same(t, "reasons", s.reasons(consumer), "the handler did not finish within 1s")
}

func TestAWorkerFetchesAheadWhatItsHandlersFinishSoon(t *testing.T) {
	var p prefetcher
	after := func(count int, each time.Duration, handlers int) int {
		for range count {
			p.noteSuccess(each)
		}
		return p.next(handlers)
	}

	same(t, "at first", after(0, 0, 1), 0)
	same(t, "after one quick job", after(1, 0, 1), 4)
	same(t, "after many", after(100, time.Microsecond, 1), fetchCountMax)
	same(t, "after none", after(0, 0, 1), fetchCountMax)
	same(t, "with jobs of 10 ms", after(100, 10*time.Millisecond, 2), 20)
	p.fetchTime = 200 * time.Millisecond
	same(t, "far from the nodes", after(100, 10*time.Millisecond, 2), 80)
	p.jobBytes = 256 << 10
	same(t, "with large bodies", after(100, 0, 1), 4)
	same(t, "with slow jobs", after(100, time.Second, 100), 0)
}
