package unibus

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"golang.org/x/text/encoding/unicode"

	"unibus/internal/e2e"
	v1 "unibus/v1"
)

func TestABundleMayBeUTF16(t *testing.T) {
	service := cast()[0]
	path := filepath.Join(t.TempDir(), "bundle")
	t.Setenv("UNIBUS_CREDENTIALS_FILE", path)
	for _, order := range []unicode.Endianness{unicode.LittleEndian, unicode.BigEndian} {
		text := ok(unicode.UTF16(order, unicode.UseBOM).NewEncoder().String(service.bundle + "\r\n"))
		done(os.WriteFile(path, []byte(text), 0o600))
		same(t, "from a file", connect(t).User(), service.name)
		same(t, "from code", connect(t, Credentials(text)).User(), service.name)
	}
}

func TestALazyBusReportsRefusedCredentials(t *testing.T) {
	ctx := limited(t)
	gone := newUser("gone")
	user{}.ctl("user", "revoke", gone.name, "--yes")
	bus := gone.connect(t, Lazy())

	fails(t, bus.Consumer(">", "w").Run(ctx, nil), ErrForbidden, "")
	fails(t, bus.Health(ctx), ErrForbidden, "")
	same(t, "state", bus.Stats().State, StateDisconnected)
}

func TestABatchHoldsItsJobsUntilTheBusCloses(t *testing.T) {
	t.Parallel()
	s := newScene(t)
	for _, body := range []string{"a", "b"} {
		ok(s.room.Publish(s.ctx, []byte(body)))
	}
	var nodes relay
	bus := s.alice.connect(t, nodes.option())
	batch := ok(bus.Consumer(s.room.Subject(), "w", AckWait(6*time.Second)).Fetch(s.ctx, 10, time.Minute))
	done(batch.Ack(s.ctx))
	done(batch.Ack(s.ctx, batch.Jobs[0]))
	fails(t, batch.DeadLetter(s.ctx, "", batch.Jobs[1], batch.Jobs[0]), ErrInvalid, "no open job")

	isRenewed := func() bool {
		for _, sent := range nodes.sent() {
			ack, _ := sent.(*v1.AckRequest)
			if results := ack.GetSettlements(); len(results) == 1 && results[0].FirstSequence == batch.Jobs[1].Sequence {
				return results[0].Outcome == v1.Settlement_OUTCOME_IN_PROGRESS
			}
		}
		return false
	}
	for !isRenewed() {
		done(s.ctx.Err())
		sleep(s.ctx, 50*time.Millisecond)
	}
	done(bus.Close(s.ctx))

	next := ok(s.room.Consumer("w").Fetch(s.ctx, 10, time.Minute))
	same(t, "jobs", len(next.Jobs), 1)
	same(t, "body", string(ok(next.Jobs[0].Body())), "b")
	same(t, "deliveries", next.Jobs[0].Deliveries, 1)
}

func TestClosingABatchAfterItsContextCountsTheDelivery(t *testing.T) {
	t.Parallel()
	s := newScene(t)
	ok(s.room.PutFile(s.ctx, "hook", strings.NewReader("poison")))
	consumer := s.room.Consumer("w", DeliveriesMax(1), AckWait(10*time.Minute))
	ctx, cancel := context.WithCancel(s.ctx)
	batch := ok(consumer.Fetch(ctx, 1, time.Minute))

	cancel()
	done(batch.Close(ctx))

	for ok(consumer.Backlog(s.ctx)).Dead == 0 {
		same(t, "further deliveries", len(ok(consumer.Fetch(s.ctx, 1, 100*time.Millisecond)).Jobs), 0)
	}
	var letters []string
	for dead, err := range consumer.DeadLetters(s.ctx) {
		done(err)
		fails(t, errorOf(dead.Message.Body()), ErrInvalid, "Message.Content")
		letters = append(letters, string(ok(dead.Message.Content(s.ctx, 6)))+": "+dead.Reason)
	}
	same(t, "dead letters", strings.Join(letters, ", "), "poison: the batch ended without a result for the job")
}

func TestAFileHasItsContentOrAnError(t *testing.T) {
	s := newScene(t)
	ok(s.room.PutFile(s.ctx, "report", strings.NewReader("event")))
	bus := s.alice.connect(t, s.liar.option())
	fetch := func(options ...WorkOption) *Message {
		return ok(bus.Consumer(s.room.Subject(), unique("w")).Fetch(s.ctx, 1, time.Minute, options...)).Jobs[0]
	}

	same(t, "loaded", string(ok(fetch().Body())), "event")
	fails(t, errorOf(fetch().Content(s.ctx, 4)), ErrInvalid, "a file of 5 bytes")
	fails(t, errorOf(fetch(ContentMax(4)).Body()), ErrInvalid, "a file of 5 bytes, expected at most 4")
	file := fetch(ContentMax(0))
	same(t, "content", string(ok(file.Content(s.ctx, 5))), "event")
	fails(t, errorOf(file.Content(s.ctx, 4)), ErrInvalid, "a file of 5 bytes")
	fails(t, errorOf(file.Body()), ErrInvalid, "Message.Content")
	for m, err := range s.room.Messages(s.ctx, Earliest(), UntilEnd()) {
		fails(t, errorOf(ok(m, err).Body()), ErrInvalid, "Message.Content")
	}

	tell(&s.liar, func(answer *v1.FetchRangeResponse) {
		if part := answer.Deliveries[0].GetPart(); part != nil {
			part.Body[0]++
		}
	})
	fails(t, errorOf(fetch().Body()), ErrCorrupt, "altered")
}

func TestAPlaintextRoomRecognisesAFileFromRust(t *testing.T) {
	s := newScene(t, Plaintext())
	path := filepath.Join(t.TempDir(), "report")
	done(os.WriteFile(path, []byte("content"), 0o600))
	s.alice.ctl("blob", "put", s.room.Subject(), path, "--id", "once")

	same(t, "duplicate", ok(s.room.PutFile(s.ctx, "report", strings.NewReader("content"), ID("once"))).Duplicate, true)
	fails(t, errorOf(s.room.PutFile(s.ctx, "report", strings.NewReader("another"), ID("once"))), ErrIDReused, "")
}

func TestAReplyReplacesAForwardedReference(t *testing.T) {
	s := newScene(t)
	asked := ok(s.room.Publish(s.ctx, nil, WithHeader(threadHeader, "t")))
	next := func() *Message { return ok(s.room.Consumer("w").Fetch(s.ctx, 1, time.Minute)).Jobs[0] }
	ok(next().Reply(s.ctx, nil, WithHeader(replyToHeader, "99"), WithHeader(toHeader, "bob")))

	expected := []Header{{threadHeader, "t"}, {replyToHeader, fmt.Sprint(asked.Sequence)}, {toHeader, "bob"}}
	same(t, "headers", fmt.Sprint(next().Headers), fmt.Sprint(expected))
}

func TestTheLastValueOfAHeaderCounts(t *testing.T) {
	m := Message{Headers: []Header{{"a", "1"}, {"a", "2"}, {"b", "3"}}}
	same(t, "value", m.Header("a"), "2")
}

func TestAServiceAnswersAnOlderClientThatForwardsHeaders(t *testing.T) {
	s := newScene(t, Ephemeral())
	go s.room.Serve(s.ctx, func(context.Context, *Message) ([]byte, error) { return []byte("answered"), nil })
	unfiltered := apply(publishOptions{}, []PublishOption{WithHeader(requestHeader, strings.Repeat("0", 32))})

	same(t, "answer", string(ok(s.room.request(s.ctx, nil, nil, unfiltered)).body), "answered")
}

type fixedTracer struct{ noTracer }

const fixedSpan = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01"

func (fixedTracer) Current(context.Context) (string, string) { return fixedSpan, "" }

func TestAMessageFullOfHeadersStillTakesItsTraceToTheNodes(t *testing.T) {
	ctx := limited(t)
	var nodes relay
	room := ok(connect(t, nodes.option(), WithTracer(fixedTracer{})).EnsureRoom(ctx, unique("trace.r")))
	ok(room.Publish(ctx, nil, slices.Repeat([]PublishOption{WithHeader("a", "b")}, e2e.HeadersMax)...))

	var found []string
	for _, sent := range nodes.sent() {
		if request, isPublish := sent.(*v1.PublishRequest); isPublish {
			found = request.Traceparents
		}
	}
	same(t, "traces", strings.Join(found, " "), fixedSpan)
}

func TestATraceLeavesSpaceForASignature(t *testing.T) {
	t.Parallel()
	room := ok(connect(t, WithTracer(fixedTracer{})).EnsureRoom(limited(t), unique("trace.r"), Plaintext(), Signed()))
	var headers []PublishOption
	for i := range e2e.HeadersMax - 1 {
		headers = append(headers, WithHeader(fmt.Sprint("h", i), ""))
	}
	ok(room.Publish(limited(t), nil, headers...))
}
