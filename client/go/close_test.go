package unibus

import (
	"bytes"
	"context"
	"runtime"
	"slices"
	"testing"
	"time"
	"weak"

	"google.golang.org/protobuf/proto"

	v1 "unibus/v1"
)

// hasReleased reports whether a program has asked the nodes to remember a producer for only a minute.
func (r *relay) hasReleased(producer []byte) bool {
	return slices.ContainsFunc(r.sent(), func(sent proto.Message) bool {
		request, _ := sent.(*v1.PublishRequest)
		return bytes.Equal(request.GetProducerId(), producer) && request.KeptMs == 60_000
	})
}

func TestCloseReleasesTheOneProducerOfARoom(t *testing.T) {
	s := newScene(t)
	var nodes relay
	bus := s.alice.connect(t, nodes.option())
	var producers [][]byte
	for _, ttl := range []time.Duration{0, time.Hour} {
		room := ok(bus.Room(s.ctx, s.room.Subject()))
		ok(room.Publish(s.ctx, []byte("a"), TTL(ttl)))
		producers = append(producers, room.publisher.Producer())
	}

	done(bus.Close(s.ctx))

	same(t, "one producer", bytes.Equal(producers[0], producers[1]), true)
	same(t, "released", nodes.hasReleased(producers[0]), true)
	// The nodes name the next number only of a producer that they have found.
	answer := nodes.recorded()[v1.MessageService_Publish_FullMethodName].(*v1.PublishResponse)
	same(t, "next number", answer.Outcomes[0].GetReject().GetExpected(), 3)
	same(t, "stored", texts(t, s.room), "a a")
}

func TestAnIdleRoomReleasesItsProducerAndCanPublishAgain(t *testing.T) {
	s := newScene(t)
	var nodes relay
	bus := s.alice.connect(t, nodes.option())
	bus.publishers.IdleMax = 10 * time.Millisecond
	room := ok(bus.Room(s.ctx, s.room.Subject()))

	for _, body := range []string{"a", "b", "c"} {
		producer := room.publisher.Producer()
		ok(room.Publish(s.ctx, []byte(body)))
		await(soon(t), func() bool { return nodes.hasReleased(producer) })
	}

	same(t, "stored", texts(t, s.room), "a b c")
}

func TestARemovedRoomIsForgotten(t *testing.T) {
	ctx := limited(t)
	room := ok(connect(t).EnsureRoom(ctx, unique("gone.r")))
	ok(room.Publish(ctx, nil))
	handle := weak.Make(room)
	publisher := weak.Make(room.publisher)

	done(room.Remove(ctx))

	await(soon(t), func() bool {
		runtime.GC()
		return handle.Value() == nil && publisher.Value() == nil
	})
}

func TestCloseLetsRunningHandlersFinish(t *testing.T) {
	s := newScene(t)
	results := s.create(unique("team.r"))
	rpc := s.create(unique("team.r"), Ephemeral())
	ok(s.room.Publish(s.ctx, nil))
	bus := s.alice.connect(t)
	begun := make(chan struct{})
	handle := func(ctx context.Context, _ *Message) error {
		begun <- struct{}{}
		<-bus.accepting.Done()
		sleep(ctx, 200*time.Millisecond)
		return errorOf(ok(bus.Room(ctx, results.Subject())).Publish(ctx, []byte("done")))
	}
	answer := func(ctx context.Context, m *Message) ([]byte, error) { return nil, handle(ctx, m) }
	ended := make(chan error, 2)
	answered := make(chan error, 1)
	go func() { ended <- bus.Consumer(s.room.Subject(), "w").Run(s.ctx, handle) }()
	go func() { ended <- ok(bus.Room(s.ctx, rpc.Subject())).Serve(s.ctx, answer) }()
	go func() { answered <- errorOf(rpc.Request(s.ctx, nil)) }()
	<-begun
	<-begun

	done(bus.Close(s.ctx))

	done(<-answered)
	same(t, "results", texts(t, results), "done done")
	same(t, "backlog", ok(s.room.Consumer("w").Backlog(s.ctx)), Backlog{})
	fails(t, <-ended, ErrInvalid, "closed")
	fails(t, <-ended, ErrInvalid, "closed")
}

func TestCloseReportsAHandlerThatItHasCancelled(t *testing.T) {
	s := newScene(t)
	ok(s.room.Publish(s.ctx, nil))
	bus := s.alice.connect(t)
	running := make(chan context.Context)
	go bus.Consumer(s.room.Subject(), "w").Run(s.ctx, func(ctx context.Context, _ *Message) error {
		running <- ctx
		<-ctx.Done()
		return ctx.Err()
	})
	handler := <-running
	brief, cancel := context.WithTimeout(s.ctx, 200*time.Millisecond)
	defer cancel()

	fails(t, bus.Close(brief), ErrOutcomeUnknown, "1 handlers have not finished")
	<-handler.Done()
}
