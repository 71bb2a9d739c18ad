package publish

import (
	"context"
	"maps"
	"slices"
	"sync"
	"time"

	"unibus/internal/transport"
	v1 "unibus/v1"
)

const (
	// A message with this number is never stored, but its request can change how long the producer is remembered.
	questionNumber = 1 << 62
	// The nodes remember a producer for at least this time.
	releasedKept = time.Minute
	// A release only frees a place before producerKept is over, which is not worth waiting out an outage.
	releaseTimeout = 2 * time.Second
)

// Group holds those publishers of a bus that have unanswered messages or a producer on the nodes.
type Group struct {
	// IdleMax is the time without a message after which a publisher releases its producer, and leaves the group.
	IdleMax time.Duration

	conn *transport.Conn

	// mu is taken after the lock of a publisher.
	mu       sync.Mutex
	active   map[*Publisher]struct{}
	isClosed bool
}

// NewGroup returns a group without publishers.
func NewGroup(conn *transport.Conn) *Group {
	return &Group{IdleMax: time.Minute, conn: conn, active: map[*Publisher]struct{}{}}
}

// join adds a publisher, and reports false if the group is closed.
func (g *Group) join(p *Publisher) bool {
	g.mu.Lock()
	defer g.mu.Unlock()
	if !g.isClosed {
		g.active[p] = struct{}{}
	}
	return !g.isClosed
}

func (g *Group) leave(p *Publisher) {
	g.mu.Lock()
	defer g.mu.Unlock()
	delete(g.active, p)
}

// Drain makes all publishers refuse further messages. It waits until the earlier ones are answered or the context ends,
// and returns the number of unanswered ones.
func (g *Group) Drain(ctx context.Context) (unanswered int) {
	publishers := g.close()
	for _, p := range publishers {
		p.refuse()
	}
	for _, p := range publishers {
		unanswered += p.drain(ctx)
	}
	return unanswered
}

// Close closes all publishers. Call [Group.Drain] first.
func (g *Group) Close(ctx context.Context) {
	var closing sync.WaitGroup
	for _, p := range g.close() {
		closing.Go(func() { p.Close(ctx) })
	}
	closing.Wait()
}

func (g *Group) close() []*Publisher {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.isClosed = true
	return slices.Collect(maps.Keys(g.active))
}

// release tells the nodes that a producer sends nothing more, so that it soon stops counting towards its user's limit.
func (g *Group) release(ctx context.Context, room *v1.Room, producer []byte) {
	ctx, cancel := context.WithTimeout(ctx, releaseTimeout)
	defer cancel()
	request := &v1.PublishRequest{
		RoomId:      room.RoomId,
		ProducerId:  producer,
		OpenedMs:    g.conn.NowMs(),
		FirstNumber: questionNumber,
		Messages:    []*v1.OutgoingMessage{{}},
		KeptMs:      uint64(releasedKept.Milliseconds()),
	}
	route := transport.Route{Leader: room.Leader, Patience: releaseTimeout}
	_, _ = v1.NewMessageServiceClient(g.conn).Publish(ctx, request, route)
}
