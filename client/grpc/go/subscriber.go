package main

import (
	"context"
	"fmt"
	"log"
	"time"

	unibus "unibus-log/unibus/v1"
)

// subscriber reads a room from its beginning, once.
type subscriber struct {
	nodes      *nodes
	subject    string
	publisher  *publisher
	next, read uint64
	progress   progress
}

func (s *subscriber) run(isOver func(read uint64) bool) {
	for attempt := 0; ; attempt++ {
		node := s.nodes.at(attempt)
		fmt.Printf("reads from %s\n", node.address)
		err := s.stream(node, isOver)
		if err == nil {
			return
		}
		fmt.Printf("subscriber leaves %s: %v\n", node.address, err)
		time.Sleep(50 * time.Millisecond)
	}
}

func (s *subscriber) stream(node *node, isOver func(read uint64) bool) error {
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	signedIn, _, err := s.nodes.signIn(ctx, node)
	if err != nil {
		return err
	}
	stream, err := unibus.NewMessageServiceClient(node.connection).Subscribe(signedIn, &unibus.SubscribeRequest{
		Filter: s.subject, Resume: []*unibus.RoomPosition{{RoomId: s.publisher.room, NextSequence: s.next}},
		HeartbeatMs: uint32(heartbeat.Milliseconds()),
	})
	if err != nil {
		return err
	}
	answers := listen(ctx, stream.Recv)
	for !isOver(s.read) {
		silence := time.NewTimer(answerPatience)
		select {
		case received := <-answers:
			if received.err != nil {
				return received.err
			}
			for _, delivery := range received.answer.GetBatch().GetDeliveries() {
				s.take(delivery)
			}
		case <-silence.C:
			return fmt.Errorf("nothing heard for %v", answerPatience)
		}
		silence.Stop()
	}
	return nil
}

func (s *subscriber) take(delivery *unibus.Delivery) {
	if delivery.Sequence != s.next {
		log.Fatalf("found sequence %d, expected %d", delivery.Sequence, s.next)
	}
	s.next++
	message := delivery.GetMessage()
	if message == nil || message.User != s.nodes.identity.user {
		return
	}
	s.read++
	if expected := fmt.Sprintf("%s %d", message.User, s.read); string(message.Body) != expected {
		log.Fatalf("found %q, expected %q", message.Body, expected)
	}
	due, isKnown := s.publisher.acknowledged.Load(s.read)
	if !isKnown {
		due = time.Now()
	}
	s.progress.made(due.(time.Time))
}
