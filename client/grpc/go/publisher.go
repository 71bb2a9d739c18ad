package main

import (
	"context"
	"crypto/rand"
	"fmt"
	"log"
	"sync"
	"time"

	unibus "unibus-log/unibus/v1"
)

// publisher follows rules 1 to 4 of message.proto.
type publisher struct {
	nodes          *nodes
	room, producer []byte
	openedMs, next uint64
	ends           time.Time
	// Requests without a final answer, in the order of their numbers.
	kept []*unibus.PublishRequest
	// When each message was first sent, and when it was acknowledged.
	sent         map[uint64]time.Time
	acknowledged sync.Map
	progress     progress
}

func newPublisher(nodes *nodes, room []byte, openedMs uint64, ends time.Time) *publisher {
	producer := make([]byte, 8)
	rand.Read(producer)
	return &publisher{
		nodes: nodes, room: room, producer: producer, openedMs: openedMs, next: 1, ends: ends,
		sent: map[uint64]time.Time{}, progress: progress{last: time.Now()},
	}
}

func (p *publisher) run() {
	for attempt := 0; !p.isDone(); attempt++ {
		node := p.nodes.at(attempt)
		fmt.Printf("publishes to %s\n", node.address)
		if err := p.stream(node); err != nil {
			fmt.Printf("publisher leaves %s: %v\n", node.address, err)
			time.Sleep(50 * time.Millisecond)
		}
	}
}

func (p *publisher) isDone() bool {
	return len(p.kept) == 0 && time.Now().After(p.ends)
}

func (p *publisher) stream(node *node) error {
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	signedIn, _, err := p.nodes.signIn(ctx, node)
	if err != nil {
		return err
	}
	stream, err := unibus.NewMessageServiceClient(node.connection).PublishStream(signedIn)
	if err != nil {
		return err
	}
	// Send blocks while the node reads nothing, so it has its own goroutine.
	requests := make(chan *unibus.PublishRequest, 2*window)
	go func() {
		for {
			select {
			case request := <-requests:
				if stream.Send(request) != nil {
					return // The receiving side gets the error.
				}
			case <-ctx.Done():
				return
			}
		}
	}()
	answers := listen(ctx, stream.Recv)
	for _, request := range p.kept {
		requests <- request
	}
	var again []*unibus.PublishRequest
	var pause <-chan time.Time
	fill := time.NewTicker(fillEvery)
	defer fill.Stop()
	heard := time.Now()
	for !p.isDone() {
		select {
		case received := <-answers:
			heard = time.Now()
			if received.err != nil {
				return received.err
			}
			isFinal, err := p.take(received.answer)
			if err != nil {
				return err
			}
			if isFinal {
				break
			}
			if again == nil {
				pause = time.After(max(50*time.Millisecond, time.Duration(received.answer.GetFailure().GetRetryAfterMs())*time.Millisecond))
			}
			again = append(again, p.find(received.answer.Request))
		case <-pause:
			for _, request := range again {
				requests <- request
			}
			again, pause = nil, nil
		case <-fill.C:
			if len(p.kept) == 0 {
				heard = time.Now()
			}
			if time.Since(heard) > answerPatience {
				return fmt.Errorf("no answer for %v", answerPatience)
			}
			for again == nil && len(p.kept) < window && time.Now().Before(p.ends) {
				requests <- p.newRequest()
			}
		}
	}
	return nil
}

func (p *publisher) newRequest() *unibus.PublishRequest {
	body := fmt.Appendf(nil, "%s %d", p.nodes.identity.user, p.next)
	request := &unibus.PublishRequest{
		Request: p.next, RoomId: p.room, ProducerId: p.producer, OpenedMs: p.openedMs, FirstNumber: p.next,
		Messages: []*unibus.OutgoingMessage{{Body: body}},
	}
	p.sent[p.next] = time.Now()
	p.next++
	p.kept = append(p.kept, request)
	return request
}

func (p *publisher) find(tag uint64) *unibus.PublishRequest {
	for _, request := range p.kept {
		if request.Request == tag {
			return request
		}
	}
	log.Fatalf("an answer to request %d, which has a final one", tag)
	return nil
}

// take returns whether an answer is final, and then removes the request from kept.
func (p *publisher) take(answer *unibus.PublishResponse) (bool, error) {
	if failure := answer.Failure; failure != nil {
		if failure.Retry != "safe" && failure.Retry != "same_id" {
			return false, fmt.Errorf("%s: %s", failure.Code, failure.Message)
		}
		return false, nil
	}
	for _, became := range answer.Outcomes {
		if reject := became.GetReject(); reject != nil {
			if reject.Code != "OUT_OF_ORDER" {
				log.Fatalf("refused: %s: %s", reject.Code, reject.Message)
			}
			return false, nil
		}
	}
	for at, request := range p.kept {
		if request.Request == answer.Request {
			p.kept = append(p.kept[:at], p.kept[at+1:]...)
			break
		}
	}
	p.acknowledged.Store(answer.Request, time.Now())
	p.progress.made(p.sent[answer.Request])
	return true, nil
}
