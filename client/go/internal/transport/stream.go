package transport

import (
	"context"
	"io"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"

	"unibus/internal/fault"
)

// Stream is a stream to one node that reports its progress. After an error, its user opens another one.
type Stream struct {
	conn   *Conn
	node   *node
	token  *token
	inner  grpc.ClientStream
	ctx    context.Context
	cancel context.CancelCauseFunc
}

// Open makes one attempt to open a stream, at the node with the preferred id if that is possible.
func (c *Conn) Open(ctx context.Context, method string, preferred uint64) (*Stream, error) {
	s, err := c.open(ctx, method, c.pick(preferred))
	if err != nil {
		c.noteFailure(err)
	}
	return s, err
}

// OpenAt opens another stream at the node with this id. It returns nil if that fails, or if [Stream.CanMoveTo] is false.
// A failure is not reported as an outage, because the current stream still works.
func (s *Stream) OpenAt(ctx context.Context, method string, id uint64) *Stream {
	if !s.CanMoveTo(id) {
		return nil
	}
	other, _ := s.conn.open(ctx, method, s.conn.pick(id))
	return other
}

// CanMoveTo reports whether the node with this id has a working address other than that of this stream. Behind a load
// balancer, it has none.
func (s *Stream) CanMoveTo(id uint64) bool {
	picked := s.conn.pick(id)
	s.conn.mu.Lock()
	defer s.conn.mu.Unlock()
	return picked == s.conn.byID[id] && picked != s.node
}

// HasHeardWithin reports whether the stream's node has recently sent any bytes on its connection.
func (s *Stream) HasHeardWithin(period time.Duration) bool {
	return time.Since(epoch)-time.Duration(s.node.heard.Load()) < period
}

// NodeID returns the id of the stream's node, or 0 if no topology has named its address.
func (s *Stream) NodeID() (newest uint64) {
	s.conn.mu.Lock()
	defer s.conn.mu.Unlock()
	// A node that has healed keeps its address under a higher id.
	for id, n := range s.conn.byID {
		if n == s.node {
			newest = max(newest, id)
		}
	}
	return newest
}

func (c *Conn) open(ctx context.Context, method string, n *node) (*Stream, error) {
	s := &Stream{conn: c, node: n}
	s.ctx, s.cancel = c.Bind(ctx)
	var err error
	if s.token, err = c.authorize(s.ctx, s.node); err != nil {
		s.Close()
		return nil, err
	}

	defer s.Guard()()
	ctx = metadata.AppendToOutgoingContext(s.token.attach(s.ctx), "unibus-progress", "1")
	description := &grpc.StreamDesc{ClientStreams: true, ServerStreams: true}
	if s.inner, err = s.node.channel.NewStream(ctx, description, method); err != nil {
		defer s.Close()
		return nil, s.node.translate(s.ctx, err, false)
	}
	return s, nil
}

// Close ends the stream.
func (s *Stream) Close() { s.cancel(nil) }

// Guard ends the stream if the node falls silent before the result is called.
func (s *Stream) Guard() (stop func()) { return s.node.guard(silenceMax, s.cancel) }

// Send sends a request. If that fails, gRPC ends the stream, and Receive reports the reason.
func (s *Stream) Send(request any) { _ = s.inner.SendMsg(request) }

// CloseSend tells the node that no more requests follow.
func (s *Stream) CloseSend() { _ = s.inner.CloseSend() }

// Receive waits for the next response. It returns io.EOF if the node has ended the stream without an error.
func (s *Stream) Receive(response any) error {
	err := s.inner.RecvMsg(response)
	if err == nil || err == io.EOF {
		return err
	}
	return s.node.translate(s.ctx, err, true)
}

// WasRefused reports whether the node has refused the stream itself with err, and so has read none of its requests.
// err is the error of Receive.
func (s *Stream) WasRefused(err error) bool {
	if fault.Of(err).Happened != fault.No {
		return false
	}
	// A node sends the headers before it reads a request.
	headers, _ := s.inner.Header()
	return headers == nil
}

// Note records the error with which the stream has failed, so that the next one avoids its node or its token.
func (s *Stream) Note(err error) {
	s.node.note(fault.Of(err))
	s.conn.noteFailure(err)
	s.conn.noteRefusal(s.token, err)
}

// NewToken returns the encoded token if it was renewed since the stream has last sent one.
func (s *Stream) NewToken() ([]byte, error) {
	held, err := s.conn.authorize(s.ctx, s.node)
	if err != nil || held == s.token {
		return nil, err
	}
	s.token = held
	return held.encoded, nil
}

// IsAvoidable reports whether a new stream that prefers the node with this id would go to another node than this one.
func (s *Stream) IsAvoidable(preferred uint64) bool {
	return preferred != 0 && s.conn.pick(preferred) != s.node
}
