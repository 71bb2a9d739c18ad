package unibus

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log"
	"os"
	"strings"
	"sync"
	"testing"
	"time"

	"unibus/internal/e2e"
	"unibus/internal/names"
	v1 "unibus/v1"
)

func await(ctx context.Context, isReached func() bool) {
	for !isReached() {
		done(ctx.Err())
		sleep(ctx, 20*time.Millisecond)
	}
}

// soon ends well before the nodes delete a silent upload.
func soon(t *testing.T) context.Context {
	ctx, cancel := context.WithTimeout(t.Context(), 30*time.Second)
	t.Cleanup(cancel)
	return ctx
}

// transcript collects text from several goroutines.
type transcript struct {
	mu   sync.Mutex
	text strings.Builder
}

func (j *transcript) Write(p []byte) (int, error) {
	j.mu.Lock()
	defer j.mu.Unlock()
	return j.text.Write(p)
}

func (j *transcript) String() string {
	j.mu.Lock()
	defer j.mu.Unlock()
	return j.text.String()
}

func (j *transcript) count(text string) int { return strings.Count(j.String(), text) }

// warnings collects the log of a test, which must not be parallel.
func warnings(t *testing.T) *transcript {
	logged := &transcript{}
	log.SetOutput(logged)
	t.Cleanup(func() { log.SetOutput(os.Stderr) })
	return logged
}

// takeAway ends the delivery of a job of the consumer w, as a command does.
func (s *scene) takeAway(m *Message) {
	request := &v1.AckRequest{Room: names.ByID(s.room.id), Name: "w"}
	request.Settlements = []*v1.Settlement{{FirstSequence: m.Sequence, Outcome: v1.Settlement_OUTCOME_NAK, DelayMs: 1}}
	ok(v1.NewConsumerServiceClient(s.room.bus.conn).Ack(s.ctx, request))
}

func (s *scene) reasons(consumer *Consumer) string {
	var reasons []string
	for dead, err := range consumer.DeadLetters(s.ctx) {
		done(err)
		reasons = append(reasons, dead.Reason)
	}
	return strings.Join(reasons, ", ")
}

func TestALostJobCancelsItsHandlerAndRunsAgainOnlyAfterIt(t *testing.T) {
	s := newScene(t)
	logged := warnings(t)
	ok(s.room.Publish(s.ctx, nil))
	consumer := s.room.Consumer("w", AckWait(3*time.Second))

	var runs transcript
	done(consumer.Run(s.ctx, func(ctx context.Context, m *Message) error {
		fmt.Fprintf(&runs, "+%d", m.Deliveries)
		defer fmt.Fprintf(&runs, "-%d", m.Deliveries)
		if m.Deliveries > 1 {
			return nil
		}
		s.takeAway(m)
		<-ctx.Done()
		fails(t, context.Cause(ctx), ErrOutOfOrder, "was taken from this worker")
		await(s.ctx, func() bool { return logged.count("a job waits") > 0 })
		return DeadLetter("too late")
	}, Parallel(2), UntilEmpty()))

	same(t, "runs", runs.String(), "+1-1+2-2")
	same(t, "backlog", ok(consumer.Backlog(s.ctx)), Backlog{})
	same(t, "warnings of the loss", logged.count("a job is lost warning=JOB_LOST"), 1)
	same(t, "failed jobs", s.room.bus.counters.jobsFailed.Load(), 0)
}

func TestALateResultOfABatchOnlyWarns(t *testing.T) {
	s := newScene(t)
	logged := warnings(t)
	ok(s.room.Publish(s.ctx, nil))
	consumer := s.room.Consumer("w")
	batch := ok(consumer.Fetch(s.ctx, 1, time.Minute))
	s.takeAway(batch.Jobs[0])
	next := ok(consumer.Fetch(s.ctx, 1, time.Minute))
	done(next.DeadLetter(s.ctx, "hopeless", next.Jobs...))

	done(batch.Retry(s.ctx, 0, "late", batch.Jobs...))

	same(t, "backlog", ok(consumer.Backlog(s.ctx)), Backlog{Dead: 1})
	same(t, "warnings", logged.count("a job is lost"), 1)
}

func TestAKeyWaitsForAHandlerThatOutlivesItsTimeout(t *testing.T) {
	s := newScene(t)
	logged := warnings(t)
	ok(s.room.Publish(s.ctx, []byte("old"), WithHeader("KEY", "b"), WithHeader("key", "a"), WithHeader("key", "c")))
	ok(s.room.Publish(s.ctx, []byte("new"), WithHeader("Key", "a")))
	done(s.room.Consumer("w", OrderBy("key"), DeliveriesMax(1)).Ensure(s.ctx))
	var nodes relay
	consumer := s.alice.connect(t, nodes.option()).Consumer(s.room.Subject(), "w")
	deferrals := func() (count int) {
		for _, sent := range nodes.sent() {
			if ack, isAck := sent.(*v1.AckRequest); isAck && ack.Settlements[0].DelayMs == blockedDelayMs {
				count++
			}
		}
		return count
	}

	var runs transcript
	done(consumer.Run(s.ctx, func(_ context.Context, m *Message) error {
		fmt.Fprintf(&runs, "+%s%d", m.body, m.Deliveries)
		defer fmt.Fprintf(&runs, "-%s", m.body)
		await(s.ctx, func() bool { return deferrals() >= 2 || runs.count("new") > 0 })
		return nil
	}, HandlerTimeout(500*time.Millisecond), UntilEmpty()))

	same(t, "runs", runs.String(), "+old1-old+new1-new")
	same(t, "warnings", logged.count("warning=JOB_BLOCKED"), 1)
}

func TestUntilEmptyFailsOnAPausedConsumer(t *testing.T) {
	s := newScene(t)
	subject := s.room.Subject()
	done(s.room.Consumer("w").Ensure(s.ctx))
	s.alice.ctl("consumer", "pause", subject, "w")
	done(s.room.Consumer("w").Run(s.ctx, nil, UntilEmpty()))
	ok(s.room.Publish(s.ctx, nil))

	const says = "the consumer is paused, and 1 of its jobs are not delivered"
	fails(t, s.room.Consumer("w").Run(s.ctx, nil, UntilEmpty()), ErrForbidden, says)
}

func TestUntilEmptyFailsOnAPausedConsumerWithOnlyARetryLeft(t *testing.T) {
	s := newScene(t)
	ok(s.room.Publish(s.ctx, nil))
	pauseAndFail := func(context.Context, *Message) error {
		s.alice.ctl("consumer", "pause", s.room.Subject(), "w")
		return RetryIn(time.Millisecond, "later")
	}

	const says = "the consumer is paused, and 1 of its jobs are not delivered"
	fails(t, s.room.Consumer("w").Run(s.ctx, pauseAndFail, UntilEmpty()), ErrForbidden, says)
}

func TestUntilEmptyWaitsForJobsBehindTheLimitOfUnacknowledgedOnes(t *testing.T) {
	s := newScene(t)
	logged := warnings(t)
	for range 3 {
		ok(s.room.Publish(s.ctx, nil))
	}
	other := ok(s.room.Consumer("w", UnackedMax(1)).Fetch(s.ctx, 3, time.Minute))
	same(t, "jobs of the other worker", len(other.Jobs), 1)
	nodes := &liar{}
	finish := sync.OnceFunc(func() { done(other.Ack(s.ctx, other.Jobs...)) })
	tell(nodes, func(*v1.ListConsumersResponse) { finish() })

	var runs transcript
	consumer := s.alice.connect(t, nodes.option()).Consumer(s.room.Subject(), "w")
	done(consumer.Run(s.ctx, func(context.Context, *Message) error {
		return errorOf(fmt.Fprint(&runs, "+"))
	}, Parallel(2), UntilEmpty()))

	same(t, "runs", runs.String(), "++")
	same(t, "warnings", logged.count("only 1 jobs at a time"), 1)
	same(t, "codes", logged.count("warning=WORKER_CAPPED"), 1)
	fails(t, s.room.Consumer("w", UnackedMax(1025)).Ensure(s.ctx), ErrInvalid, "1 to 1,024")
}

func TestTheBodyOfALargeFileIsAnError(t *testing.T) {
	s := newScene(t, Plaintext())
	ok(s.room.PutFile(s.ctx, "large", zeros(contentBytesDefault+1)))
	reasonsAfter := func(handle func(context.Context, *Message) error) string {
		consumer := s.room.Consumer(unique("w"), DeliveriesMax(1))
		done(consumer.Run(s.ctx, handle, UntilEmpty()))
		return s.reasons(consumer)
	}
	reading := func(_ context.Context, m *Message) error {
		same(t, "name", m.File.Name, "large")
		fails(t, errorOf(m.Body()), ErrInvalid, "raise ContentMax")
		return errorOf(m.Body())
	}
	streaming := func(ctx context.Context, m *Message) error {
		return errorOf(s.room.CopyFile(ctx, m.File.Sequence, io.Discard))
	}

	same(t, "after reading", strings.Contains(reasonsAfter(reading), "is a file of 26214401 bytes"), true)
	same(t, "after streaming", reasonsAfter(streaming), "")
}

func TestAFailureToOpenAJobMakesNoLaterOneADeadLetter(t *testing.T) {
	s := newScene(t)
	entry := func(text string) e2e.Entry {
		sequence := ok(s.room.Publish(s.ctx, []byte(text))).Sequence
		stored := ok(s.room.bus.fetchRange(s.ctx, s.room.id, sequence, 1))[0].GetMessage()
		return e2e.Entry{Room: s.room.id, Subject: s.room.Subject(), Sequence: sequence, Message: stored}
	}
	reader := s.diskless().keys.NewReader()
	s.reads(reader, entry("first"), "first")
	s.changeRoster()
	second := entry("second")
	third := entry("third")
	ended, cancel := context.WithCancel(s.ctx)
	cancel()

	fails(t, errorOf(reader.Open(ended, second)), ErrCancelled, "")

	s.reads(reader, third, "third")
}

func TestInOrderHoldsOnlyTheLaterJobsOfTheSameRoom(t *testing.T) {
	t.Parallel()
	ctx := limited(t)
	bus := connect(t)
	prefix := unique("order")
	room := ok(bus.EnsureRoom(ctx, prefix+".a"))
	other := ok(bus.EnsureRoom(ctx, prefix+".b"))
	for _, job := range []string{"create", "update", "dead", "delete"} {
		ok(room.Publish(ctx, []byte(job)))
	}
	runsOf := func(filter string) string {
		var runs transcript
		done(bus.Consumer(filter, unique("w")).Run(ctx, func(ctx context.Context, m *Message) error {
			fmt.Fprintf(&runs, "%s ", m.body)
			switch {
			case string(m.body) == "create" && m.Deliveries == 1:
				ok(other.Publish(ctx, []byte("other"), ID("other")))
				return RetryIn(3*time.Second, "busy")
			case string(m.body) == "dead":
				return DeadLetter("hopeless")
			}
			return nil
		}, InOrder(), UntilEmpty()))
		return runs.String()
	}

	same(t, "a filter", runsOf(prefix+".*"), "create other create update dead delete ")
	same(t, "a room", runsOf(room.Subject()), "create create update dead delete ")
	fails(t, room.Consumer("w").Run(ctx, nil, InOrder(), Parallel(2)), ErrInvalid, "OrderBy")
}

func TestTheBacklogOfAMisspeltConsumerIsAnError(t *testing.T) {
	ctx := limited(t)
	bus := connect(t)
	prefix := unique("backlog")
	consumer := bus.Consumer(prefix+".>", "w")
	done(consumer.Ensure(ctx))
	same(t, "without rooms", ok(consumer.Backlog(ctx)), Backlog{})
	ok(ok(bus.EnsureRoom(ctx, prefix+".r", Plaintext())).Publish(ctx, nil))

	fails(t, errorOf(bus.Consumer(prefix+".>", "misspelt").Backlog(ctx)), ErrConsumerNotFound, "misspelt")
	same(t, "with a new room", ok(consumer.Backlog(ctx)), Backlog{Undelivered: 1})
}

func TestAReasonIsTheTextOfTheErrorAndMayBeHuge(t *testing.T) {
	s := newScene(t)
	failures := []error{
		fmt.Errorf("a: %w", io.EOF),
		errors.New(""),
		DeadLetter(strings.Repeat("ä", 5<<20)),
	}
	for i := range failures {
		ok(s.room.Publish(s.ctx, []byte{byte(i)}))
	}
	consumer := s.room.Consumer("w", DeliveriesMax(1))

	done(consumer.Run(s.ctx, func(_ context.Context, m *Message) error { return failures[m.body[0]] }, UntilEmpty()))

	same(t, "reasons", s.reasons(consumer), "a: EOF, the handler failed, "+strings.Repeat("ä", 200))
}

func TestAFetchLetsTheNodesWaitNoLongerThanItsContext(t *testing.T) {
	s := newScene(t)
	var nodes relay
	consumer := s.alice.connect(t, nodes.option()).Consumer(s.room.Subject(), "w")
	ok(consumer.Fetch(s.ctx, 1, 0))
	brief, cancel := context.WithTimeout(s.ctx, 100*time.Millisecond)
	defer cancel()

	same(t, "has timed out", errors.Is(errorOf(consumer.Fetch(brief, 1, time.Minute)), context.DeadlineExceeded), true)
	for _, sent := range nodes.sent() {
		if fetch, isFetch := sent.(*v1.FetchRequest); isFetch && fetch.WaitMs > 100 {
			t.Errorf("found a wait of %d ms, expected at most 100", fetch.WaitMs)
		}
	}
}

func TestARoomIsEnsuredWithItsRetention(t *testing.T) {
	options := []RoomOption{RetainFor(time.Hour), RetainBytes(1 << 30), RetainMessages(1000), WorkQueue()}
	s := newScene(t, options...)
	ensure := func(subject string, options ...RoomOption) error {
		return errorOf(s.room.bus.EnsureRoom(s.ctx, subject, options...))
	}
	subject := s.room.Subject()

	found := ok(s.room.bus.lookUp(s.ctx, names.BySubject(subject)))
	limits := found.Policy.Retention
	same(t, "settings", fmt.Sprint(limits.MaxAgeMs, limits.MaxBytes, limits.MaxMessages, found.UntilAcked),
		"3600000 1073741824 1000 true")
	done(ensure(subject, options...))
	done(ensure(subject))
	done(ensure(subject, RetainFor(time.Hour)))
	fails(t, ensure(subject, RetainFor(time.Minute)), ErrAlreadyExists, "found {Age:1h0m0s Bytes:1073741824")
	fails(t, ensure(s.create(unique("team.r")).Subject(), WorkQueue()), ErrAlreadyExists, "is no work queue")
	fails(t, ensure("team.new", RetainBytes(-1)), ErrInvalid, "no negative limit")
	fails(t, ensure("team.new", Ephemeral(), WorkQueue()), ErrInvalid, "Ephemeral")
}
