package unibus

import (
	"context"
	"encoding/hex"
	"fmt"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"unibus/internal/e2e"
	v1 "unibus/v1"
)

func echo(_ context.Context, m *Message) ([]byte, error) { return m.Body() }

// invite gives a requester an invitation that no delay of the test lets expire.
func invite(room *Room, reply *Message) {
	room.line.addInvitation(invitation{replierOf(reply), time.Now().Add(time.Hour), room.bus.rosterChanges.Load()})
}

// overhear returns a function that waits for the next step of a kind, and skips the others.
func (s *scene) overhear() func(kind string) (id string) {
	heard := make(chan *Message, 1024)
	ok(s.room.listen(s.ctx, s.ctx, nil, func(_, _ string, m *Message) { heard <- m }))
	return func(expected string) string {
		for {
			select {
			case m := <-heard:
				if kind, id := m.step(); kind == expected {
					return id
				}
			case <-s.ctx.Done():
				s.Fatalf("found no %s", expected)
			}
		}
	}
}

func TestAnIdleRequesterReceivesNoRequestsOfOthers(t *testing.T) {
	s := newScene(t, Ephemeral())
	go s.room.Serve(s.ctx, echo)
	var foreign atomic.Int64
	nodes := relay{lie: func(_ string, answer proto.Message) {
		response, _ := answer.(*v1.SubscribeResponse)
		for _, delivery := range response.GetEphemeral().GetDeliveries() {
			if slices.ContainsFunc(delivery.GetMessage().GetHeaders(), isNamed("foreign")) {
				foreign.Add(1)
			}
		}
	}}
	idle := ok(s.bob.connect(t, nodes.option()).Room(s.ctx, s.room.Subject()))
	ok(idle.Request(s.ctx, nil))

	ok(s.room.Request(s.ctx, nil, WithHeader("foreign", "yes")))

	same(t, "answer after the gap", string(ok(idle.Request(s.ctx, []byte("own"))).body), "own")
	same(t, "foreign messages", foreign.Load(), 0)
}

func TestARefusedQuestionRunsOnlyUnderItsNewID(t *testing.T) {
	s := newScene(t, Ephemeral())
	var runs atomic.Int64
	gate := make(chan struct{})
	go s.room.Serve(s.ctx, func(_ context.Context, m *Message) ([]byte, error) {
		switch string(m.body) {
		case "block":
			<-gate
			<-gate
		case "count":
			runs.Add(1)
		}
		return nil, nil
	})
	first := ok(s.room.Request(s.ctx, nil))
	var requests sync.WaitGroup
	requests.Go(func() { ok(s.room.Request(s.ctx, []byte("block"))) })
	gate <- struct{}{}

	next := s.overhear()
	invite(s.room, first)
	requests.Go(func() { ok(s.room.Request(s.ctx, []byte("count"))) })
	refused := next(busyHeader)
	close(gate)
	requests.Wait()

	next = s.overhear()
	to := &v1.Header{Name: toHeader, Value: hex.EncodeToString(first.producer)}
	done(s.room.say(s.ctx, requestHeader, refused, []byte("count"), to, &v1.Header{Name: directHeader, Value: refused}))
	same(t, "the refusal of a delayed copy", next(busyHeader), refused)
	same(t, "runs", runs.Load(), 1)
}

func TestAStoppingServiceSendsAnInvitedRequesterOn(t *testing.T) {
	s := newScene(t, Ephemeral())
	serving, stop := context.WithCancel(s.ctx)
	defer stop()
	gate := make(chan struct{})
	var running sync.WaitGroup
	running.Go(func() {
		done(s.room.Serve(serving, func(_ context.Context, m *Message) ([]byte, error) {
			if string(m.body) == "stop" {
				stop()
				<-gate
			}
			return nil, nil
		}))
	})
	first := ok(s.room.Request(s.ctx, nil))
	running.Go(func() { ok(s.room.Request(s.ctx, []byte("stop"))) })
	<-serving.Done()

	go s.room.Serve(s.ctx, echo)
	invite(s.room, first)

	same(t, "answer", string(ok(s.room.Request(s.ctx, []byte("successor"))).body), "successor")
	close(gate)
	running.Wait()
}

func TestSilenceNeverSendsAQuestionToAnotherService(t *testing.T) {
	t.Parallel()
	s := newScene(t, Ephemeral())
	crashing := s.bob.connect(t)
	go ok(crashing.Room(s.ctx, s.room.Subject())).Serve(s.ctx, echo)
	first := ok(s.room.Request(s.ctx, nil))
	// For the nodes, a subscriber of all messages may be the service, so they pass the question on.
	s.overhear()
	crashing.Close(s.ctx)
	go s.room.Serve(s.ctx, echo)

	invite(s.room, first)
	brief, cancel := context.WithTimeout(s.ctx, 3*time.Second)
	defer cancel()

	err := errorOf(s.room.Request(brief, nil))
	fails(t, err, ErrOutcomeUnknown, s.bob.name)
	fails(t, err, ErrOutcomeUnknown, "asked directly")
}

func TestADirectQuestionToAServiceThatHasEndedFindsAnother(t *testing.T) {
	t.Parallel()
	s := newScene(t, Ephemeral())
	ending := s.bob.connect(t)
	go ok(ending.Room(s.ctx, s.room.Subject())).Serve(s.ctx, echo)
	first := ok(s.room.Request(s.ctx, nil))
	ending.Close(s.ctx)
	probe := requestID(1, 1)
	to := &v1.Header{Name: toHeader, Value: hex.EncodeToString(first.producer)}
	direct := &v1.Header{Name: directHeader, Value: probe}
	for !isTurnedAway(s.room.sendStep(s.ctx, requestHeader, probe, nil, to, direct)) {
		done(s.ctx.Err())
		time.Sleep(10 * time.Millisecond)
	}
	var runs atomic.Int64
	go s.room.Serve(s.ctx, func(context.Context, *Message) ([]byte, error) {
		runs.Add(1)
		return nil, nil
	})

	invite(s.room, first)

	same(t, "replier", ok(s.room.Request(s.ctx, nil)).User, s.alice.name)
	same(t, "runs", runs.Load(), 1)
}

func TestAQuestionIsGivenUpOnlyWhenAllItsCopiesAreReturned(t *testing.T) {
	c := &call{id: requestID(1, 1), to: &replier{}, heard: make(chan *Message, 2)}
	l := &line{calls: map[string]*call{c.id: c}}
	l.addCopy(c)
	l.addCopy(c)

	l.hear(undeliveredHeader, c.id, &Message{})
	same(t, "notices after one of two copies", len(c.heard), 0)
	l.hear(undeliveredHeader, c.id, &Message{})
	same(t, "notices after both", len(c.heard), 1)
	same(t, "a further copy is sent", l.addCopy(c), false)
}

func TestAStreamedAnswerArrivesWhileItsHandlerRuns(t *testing.T) {
	t.Parallel()
	s := newScene(t, Ephemeral())
	seen := make(chan struct{})
	go s.room.Serve(s.ctx, func(_ context.Context, m *Message) ([]byte, error) {
		done(m.WritePart([]byte("one ")))
		<-seen
		done(m.WritePart([]byte("two ")))
		return []byte("three"), nil
	})
	var parts []string
	show := func(part []byte) {
		if parts = append(parts, string(part)); len(parts) == 1 {
			close(seen)
		}
	}

	reply := ok(ok(s.bob.connect(t).Room(s.ctx, s.room.Subject())).RequestInParts(s.ctx, nil, show))

	same(t, "first part", parts[0], "one ")
	same(t, "parts", strings.Join(parts, ""), "one two three")
	same(t, "reply", string(ok(reply.Body())), "one two three")
}

func TestTooManyPartsFailTheRequestEvenIfTheHandlerIgnoresIt(t *testing.T) {
	t.Parallel()
	s := newScene(t, Ephemeral())
	go s.room.Serve(s.ctx, func(_ context.Context, m *Message) ([]byte, error) {
		for m.WritePart(make([]byte, 100_000)) == nil {
		}
		return nil, nil
	})

	_, isFailure := errorOf(s.room.Request(s.ctx, nil)).(*ServiceError)

	same(t, "the service has failed", isFailure, true)
}

func TestEachOfManyCompetingRequestsRunsOnce(t *testing.T) {
	const requesters = 8
	const each = 25
	s := newScene(t, Ephemeral())
	var runs atomic.Int64
	for range 2 {
		var reused []byte
		go s.room.Serve(s.ctx, func(_ context.Context, m *Message) ([]byte, error) {
			runs.Add(1)
			reused = append(reused[:0], m.body...)
			return reused, nil
		})
	}

	var requests sync.WaitGroup
	for requester := range requesters {
		requests.Go(func() {
			for number := range each {
				question := fmt.Sprint(requester, number)
				same(t, "answer", string(ok(s.room.Request(s.ctx, []byte(question))).body), question)
			}
		})
	}
	requests.Wait()

	same(t, "runs", runs.Load(), requesters*each)
}

func TestOnlyAWillingServiceOfAnEphemeralRoomInvites(t *testing.T) {
	invites := func(s *scene, options ...WorkOption) bool {
		go s.room.Serve(s.ctx, echo, options...)
		// A repeated ask looks like a waiting requester, which may cost a single reply its invitation.
		for range 5 {
			if ok(s.room.Request(s.ctx, nil)).Header(inviteHeader) != "" {
				return true
			}
		}
		return false
	}
	same(t, "by default", invites(newScene(t, Ephemeral())), true)
	same(t, "with NoDirect", invites(newScene(t, Ephemeral()), NoDirect()), false)
	same(t, "in a stored room", invites(newScene(t)), false)
}

func TestInvitationsTakeNoHeadersFromAProgram(t *testing.T) {
	s := newScene(t, Ephemeral())
	go s.room.Serve(s.ctx, func(_ context.Context, m *Message) ([]byte, error) {
		for range e2e.HeadersMax - 1 {
			m.AddReplyHeader("a", "b")
		}
		return nil, nil
	})
	invite(s.room, ok(s.room.Request(s.ctx, nil)))

	reply := ok(s.room.Request(s.ctx, nil, slices.Repeat([]PublishOption{WithHeader("a", "b")}, e2e.HeadersMax-2)...))
	same(t, "headers", len(reply.Headers), e2e.HeadersMax)
}

func TestAClosingBusSendsAnInvitedRequesterOn(t *testing.T) {
	s := newScene(t, Ephemeral())
	leaving := s.bob.connect(t)
	go ok(leaving.Room(s.ctx, s.room.Subject())).Serve(s.ctx, echo)
	reply := ok(s.room.Request(s.ctx, nil))
	for reply.Header(inviteHeader) == "" {
		reply = ok(s.room.Request(s.ctx, nil))
	}
	leaving.invited.mu.Lock()
	leaving.invited.until = leaving.invited.until.Add(time.Hour)
	leaving.invited.mu.Unlock()
	invite(s.room, reply)

	go leaving.Close(t.Context())
	<-leaving.accepting.Done()
	go s.room.Serve(s.ctx, echo)

	same(t, "replier", ok(s.room.Request(s.ctx, nil)).User, s.alice.name)
}

func TestARemovedServiceIsNotAskedDirectly(t *testing.T) {
	s := newScene(t, Ephemeral())
	go ok(s.bob.connect(t).Room(s.ctx, s.room.Subject())).Serve(s.ctx, echo)
	bystander := ok(s.alice.connect(t).Room(s.ctx, s.room.Subject()))
	invite(s.room, ok(s.room.Request(s.ctx, nil)))
	invite(bystander, ok(bystander.Request(s.ctx, nil)))
	before := bystander.bus.rosterChanges.Load()

	done(s.room.RemoveMember(s.ctx, s.bob.name))
	go s.room.Serve(s.ctx, echo)

	same(t, "the remover's replier", ok(s.room.Request(s.ctx, nil)).User, s.alice.name)
	for bystander.bus.rosterChanges.Load() == before && s.ctx.Err() == nil {
		time.Sleep(time.Millisecond)
	}
	same(t, "the bystander's replier", ok(bystander.Request(s.ctx, nil)).User, s.alice.name)
}

func requestID(requester int, counter uint64) string {
	return fmt.Sprintf("%016x%016x", requester, counter)
}

func TestAForgottenRequestIsNeitherRunNorRefused(t *testing.T) {
	s := newScene(t, Ephemeral())
	go s.room.Serve(s.ctx, echo)
	_, first := ok(s.room.Request(s.ctx, nil)).step()
	_, second := ok(s.room.Request(s.ctx, nil)).step()
	busy := &service{room: s.room, accepted: map[string]bool{}, answers: map[string]outcome{}}
	busy.keep(first, outcome{})
	for counter := range uint64(doneKept) {
		busy.keep(requestID(1, counter), outcome{})
	}
	to := Header{toHeader, hex.EncodeToString(s.room.publisher.Producer())}

	for _, busy.isStopping = range []bool{true, false} {
		busy.hear(requestHeader, first, &Message{Headers: []Header{to}})
		busy.hear(requestHeader, first, &Message{Headers: []Header{to, {directHeader, first}}})
		busy.hear(askHeader, first, &Message{})
	}

	same(t, "remembered ids", len(busy.answers), doneKept)
	same(t, "reactions", len(busy.accepted)+len(busy.asked)+busy.refusing, 0)
	busy.hear(requestHeader, second, &Message{Headers: []Header{to}})
	same(t, "the next request is accepted", busy.accepted[second], true)
}

func TestOnlyTheCountersOfTheLatestRequestersAreKept(t *testing.T) {
	var f forgotten
	for requester := range 2*requestersKept + 1 {
		f.add(requestID(requester, 7))
	}
	f.add(requestID(requestersKept, 5))
	f.add(requestID(0, 1<<63))

	same(t, "a recent requester", f.mayContain(requestID(requestersKept, 7)), true)
	same(t, "an old requester", f.mayContain(requestID(requestersKept-1, 7)), false)
	same(t, "below a random id", f.mayContain(requestID(0, 8)), false)
}

func TestARequestThatTimesOutLeavesItsLineOpening(t *testing.T) {
	s := newScene(t, Ephemeral())
	go s.room.Serve(s.ctx, echo)
	gate := make(chan struct{})
	nodes := relay{lie: func(method string, _ proto.Message) {
		if method == v1.MessageService_Subscribe_FullMethodName {
			<-gate
		}
	}}
	room := ok(s.bob.connect(t, nodes.option()).Room(s.ctx, s.room.Subject()))
	brief, cancel := context.WithTimeout(s.ctx, 100*time.Millisecond)
	defer cancel()

	err := errorOf(room.Request(brief, nil))
	close(gate)

	fails(t, err, ErrOverloaded, "")
	same(t, "happened", err.(*Error).Happened, HappenedNone)
	opened := room.line
	ok(room.Request(s.ctx, nil))
	same(t, "the line of the next request", room.line, opened)
}
