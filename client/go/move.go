package unibus

// This file moves the subscription of a requester or a service to the node that its own node has advised. The new stream
// opens in the background, and the old one is read until a moment after that. No message is missed, and a node that
// cannot be reached delays nothing.

import (
	"context"
	"time"

	"unibus/internal/transport"
	v1 "unibus/v1"
)

const (
	// The old stream is still read for this time once all nodes know of the new one. That covers the messages that were
	// on their way between the nodes by then, which takes at most 5 ms unless a node is overloaded.
	overlap = 100 * time.Millisecond
	// An old stream that lags by more than this is given up, and the protocol repeats what it still had.
	overlapMax = 3 * time.Second
)

// source is a stream of a subscription.
type source struct {
	*transport.Stream
	// pending gets the next response while a goroutine waits for it, and is nil otherwise.
	pending chan received
}

type received struct {
	response *v1.SubscribeResponse
	err      error
}

func (from *source) receiveGuarded() received {
	defer from.Guard()()
	response := &v1.SubscribeResponse{}
	err := from.Receive(response)
	return received{response, err}
}

// receive waits for the next response.
func (from *source) receive() received {
	pending := from.pending
	if pending == nil {
		return from.receiveGuarded()
	}
	from.pending = nil
	return <-pending
}

// next returns a channel for the next response, which must be passed to take.
func (from *source) next() <-chan received {
	if from.pending == nil {
		pending := make(chan received, 1)
		from.pending = pending
		go func() { pending <- from.receiveGuarded() }()
	}
	return from.pending
}

// take reports whether the result of next is a response. An error stays pending.
func (from *source) take(got received) bool {
	if got.err != nil {
		from.pending <- got
		return false
	}
	from.pending = nil
	return true
}

// openSource subscribes at a node beside an existing source. It returns nil if that fails.
func openSource(ctx context.Context, beside *source, node uint64, request *v1.SubscribeRequest) *source {
	stream := beside.OpenAt(ctx, v1.MessageService_Subscribe_FullMethodName, node)
	if stream == nil {
		return nil
	}
	stream.Send(request)
	stream.CloseSend()

	// The node responds once the others know of the subscription.
	opened := &source{Stream: stream, pending: make(chan received, 1)}
	first := opened.receiveGuarded()
	if first.err != nil {
		stream.Close()
		return nil
	}
	opened.pending <- first
	return opened
}

// move follows the advice to use a node. It returns the source that is left, and closes the other.
func (s *subscription) move(ctx context.Context, old *source, node uint64) (left *source, err error) {
	s.seen.beginOverlap()
	defer func() { s.seen.endOverlap(left != old) }()
	fresh, err := s.readWhileOpening(ctx, old, node)
	if fresh == nil {
		return old, err
	}

	s.noteNode(fresh)
	left, err = s.readBoth(ctx, old, fresh)
	if left == old {
		fresh.Close()
		s.noteNode(old)
	} else {
		old.Close()
	}
	return left, err
}

// readWhileOpening reads from old until a source at the node is open. It returns nil if either of them fails.
func (s *subscription) readWhileOpening(ctx context.Context, old *source, node uint64) (*source, error) {
	request := s.request()
	request.IsMove = true
	opened := make(chan *source)
	isGivenUp := make(chan struct{})
	defer close(isGivenUp)
	go func() {
		fresh := openSource(ctx, old, node, request)
		select {
		case opened <- fresh:
		case <-isGivenUp:
			if fresh != nil {
				fresh.Close()
			}
		}
	}()

	for {
		select {
		case fresh := <-opened:
			return fresh, nil
		case got := <-old.next():
			if !old.take(got) {
				return nil, nil
			}
			if err := s.accept(ctx, got.response); err != nil {
				return nil, err
			}
		}
	}
}

// readBoth reads from both sources until the old one has nothing that the fresh one lacks, or until one of them fails.
// It returns the source to keep.
func (s *subscription) readBoth(ctx context.Context, old, fresh *source) (*source, error) {
	begun := time.Now()
	checks := time.NewTicker(overlap)
	defer checks.Stop()
	for hasOldDelivered := false; ; {
		var got received
		select {
		case <-checks.C:
			// A slow reader or line may not have reached the first message that both streams have.
			mayBeBehind := !s.seen.hasMatched && (hasOldDelivered || old.HasHeardWithin(overlap))
			if !mayBeBehind || time.Since(begun) > overlapMax {
				return fresh, nil
			}
			hasOldDelivered = false
			continue
		case got = <-old.next():
			if hasOldDelivered = true; !old.take(got) {
				return fresh, nil
			}
		case got = <-fresh.next():
			if !fresh.take(got) {
				return old, nil
			}
		}
		if err := s.accept(ctx, got.response); err != nil {
			return fresh, err
		}
	}
}

func (s *subscription) noteNode(from *source) {
	if s.onNode != nil {
		s.onNode(from.NodeID())
	}
}
