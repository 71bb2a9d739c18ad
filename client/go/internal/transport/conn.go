// Package transport reaches a cluster: it signs in, renews the token, and moves calls away from nodes that fail.
package transport

import (
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"math/rand/v2"
	"path"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"

	"unibus/internal/credentials"
	"unibus/internal/fault"
	"unibus/internal/signed"
	v1 "unibus/v1"
)

const (
	pauseMin = 20 * time.Millisecond
	// An election takes about half a second, so a longer pause would waste the time after it.
	pauseMax = 500 * time.Millisecond
	// A node that has failed is not preferred as a leader for this time.
	avoidFor = 5 * time.Second
	// A token that is refused more often in a row has not merely expired.
	signInsMax = 2
)

// Conn is a grpc.ClientConnInterface to a whole cluster.
type Conn struct {
	// Patience is the time for which a call is retried.
	Patience time.Duration
	// Trace returns the W3C headers for the span of a call's context, which are empty without one.
	Trace func(context.Context) (traceparent, tracestate string)
	// OnClosed hands the journal to a node that has refused a call because the cluster is closed. It may be nil.
	OnClosed func(context.Context, grpc.ClientConnInterface) error
	// OnSignIn is told the cluster's history at each sign-in. It must not block, and may be nil.
	OnSignIn func(history uint64)

	identity *signed.Identity
	tls      *tls.Config
	dial     []grpc.DialOption
	life     context.Context
	end      context.CancelCauseFunc
	// signingIn admits one sign-in at a time.
	signingIn chan struct{}
	token     atomic.Pointer[token]
	// isRefused keeps an idle program with revoked credentials from signing in again and again.
	isRefused atomic.Bool
	// clockMs is the nodes' time at epoch.
	clockMs atomic.Int64
	retries atomic.Uint64
	trouble chan struct{}

	mu      sync.Mutex
	cluster signed.Cluster
	nodes   []*node
	byID    map[uint64]*node
}

// New returns a connection that signs in with its first call.
func New(given *credentials.Credentials, patience time.Duration, dial ...grpc.DialOption) (*Conn, error) {
	roots := x509.NewCertPool()
	for _, authority := range given.Authorities {
		roots.AddCert(authority)
	}
	c := &Conn{
		Patience:  patience,
		identity:  given.Identity,
		tls:       &tls.Config{RootCAs: roots, MinVersion: tls.VersionTLS13},
		dial:      dial,
		signingIn: make(chan struct{}, 1),
		trouble:   make(chan struct{}, 1),
		byID:      map[uint64]*node{},
	}
	c.life, c.end = context.WithCancelCause(context.Background())
	for _, address := range given.Nodes {
		c.add(0, address)
	}

	if len(c.nodes) == 0 {
		return nil, fault.New(fault.Invalid, "connect: found no usable address, expected host:port")
	}
	go c.followAddresses()
	return c, nil
}

// SignIn signs in at one of the nodes, unless there is a token, and retries for the given time.
func (c *Conn) SignIn(ctx context.Context, patience time.Duration) error {
	return c.retry(ctx, patience, func() error {
		_, err := c.authorize(ctx, c.pick(0))
		return err
	})
}

// Retries returns the number of attempts that have failed for a transient reason.
func (c *Conn) Retries() uint64 { return c.retries.Load() }

// Trouble returns a channel that is ready after a failure that may be the beginning of an outage.
func (c *Conn) Trouble() <-chan struct{} { return c.trouble }

func (c *Conn) signalTrouble() {
	select {
	case c.trouble <- struct{}{}:
	default:
	}
}

func (c *Conn) noteFailure(err error) {
	if fault.IsTransient(err) {
		c.retries.Add(1)
	}
	switch fault.Of(err).Code {
	case fault.Unreachable, fault.OutcomeUnknown, fault.NoLeader, fault.Draining, fault.Unauthenticated:
		c.signalTrouble()
	}
}

// Close ends all calls with an error.
func (c *Conn) Close(why error) {
	c.end(why)
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, n := range c.nodes {
		n.channel.Close()
	}
}

// Life returns a context that ends when the connection is closed.
func (c *Conn) Life() context.Context { return c.life }

// Bind returns a context that also ends when the connection is closed.
func (c *Conn) Bind(ctx context.Context) (context.Context, context.CancelCauseFunc) {
	ctx, cancel := context.WithCancelCause(ctx)
	if c.life.Err() != nil {
		cancel(context.Cause(c.life))
	}
	stop := context.AfterFunc(c.life, func() { cancel(context.Cause(c.life)) })
	return ctx, func(cause error) {
		stop()
		cancel(cause)
	}
}

// Cluster returns the id of the cluster.
func (c *Conn) Cluster() signed.Cluster {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.cluster
}

// NowMs returns the time by the nodes' clocks, in milliseconds since the Unix epoch.
func (c *Conn) NowMs() uint64 { return uint64(c.clockMs.Load() + time.Since(epoch).Milliseconds()) }

// SetClock records a time that a node has just reported.
func (c *Conn) SetClock(nowMs uint64) {
	c.clockMs.Store(int64(nowMs) - time.Since(epoch).Milliseconds())
}

// add makes an address known. gRPC connects to it with the first call.
func (c *Conn) add(id uint64, address string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.life.Err() != nil {
		return
	}
	at := slices.IndexFunc(c.nodes, func(n *node) bool { return n.address == address })
	if at < 0 {
		n, err := newNode(address, c.tls, c.dial)
		if err != nil {
			return
		}
		n.onClosed = c.noteClosed
		at = len(c.nodes)
		c.nodes = append(c.nodes, n)
	}
	if id != 0 {
		c.byID[id] = c.nodes[at]
	}
}

// pick returns the preferred node unless it has just failed, and otherwise the node whose last failure is oldest.
func (c *Conn) pick(preferred uint64) *node {
	c.mu.Lock()
	defer c.mu.Unlock()
	if n := c.byID[preferred]; n != nil {
		failed := time.Duration(n.failed.Load())
		if failed == 0 || time.Since(epoch)-failed > avoidFor && n.channel.GetState() == connectivity.Ready {
			return n
		}
		// An address that cannot be reached from here must not stall a publisher again and again.
		n.channel.Connect()
	}
	return slices.MinFunc(c.nodes, byLastFailure)
}

func byLastFailure(a, b *node) int { return cmp.Compare(a.failed.Load(), b.failed.Load()) }

// Backoff paces the attempts of one call or stream. Its zero value is the state after a success.
type Backoff struct {
	failures int
	signIns  int
}

// Allows reports whether another attempt may cure an error.
func (b *Backoff) Allows(err error) bool {
	if fault.Of(err).Code == fault.Unauthenticated {
		b.signIns++
		return b.signIns <= signInsMax
	}
	return fault.IsTransient(err)
}

// Pause waits before the next attempt, and returns an error if the context ends first.
func (b *Backoff) Pause(ctx context.Context, after error) error {
	ceiling := min(pauseMax, pauseMin<<min(b.failures, 8))
	b.failures++
	select {
	case <-time.After(max(ceiling/2+rand.N(ceiling/2), fault.Of(after).RetryAfter)):
		return nil
	case <-ctx.Done():
		return fault.Ended(ctx)
	}
}

type retriesEnd struct{}

// RetryUntil returns a context whose calls are not retried after a time. An attempt that is under way may finish.
func RetryUntil(ctx context.Context, end time.Time) context.Context {
	if earlier, isSet := ctx.Value(retriesEnd{}).(time.Time); isSet && earlier.Before(end) {
		return ctx
	}
	return context.WithValue(ctx, retriesEnd{}, end)
}

func (c *Conn) retry(ctx context.Context, patience time.Duration, attempt func() error) error {
	deadline := RetryUntil(ctx, time.Now().Add(patience)).Value(retriesEnd{}).(time.Time)
	var backoff Backoff
	var answer *fault.Error
	mayHaveHappened := false
	for {
		err := attempt()
		if err == nil {
			return nil
		}
		c.noteFailure(err)
		mayHaveHappened = mayHaveHappened || fault.Of(err).Happened == fault.Unknown
		if backoff.Allows(err) && time.Now().Before(deadline) {
			if e := fault.Of(err); e.Code != fault.Unreachable && e.Code != fault.OutcomeUnknown {
				answer = e
			}
			if err = backoff.Pause(ctx, err); err == nil {
				continue
			}
		}
		err = fault.AfterAnswer(err, answer)
		switch {
		case !mayHaveHappened:
			return err
		case fault.IsTransient(err):
			return fault.Unanswered(err)
		}
		return fault.Uncertain(err)
	}
}

// Route is an option of a unary call.
type Route struct {
	grpc.EmptyCallOption
	// Leader is the node to try first, or 0.
	Leader uint64
	// Patience is the time for which the call is retried.
	Patience time.Duration
}

// Invoke makes a unary call, and repeats it at other nodes while it fails for a transient reason.
func (c *Conn) Invoke(ctx context.Context, method string, request, response any, options ...grpc.CallOption) error {
	ctx, cancel := c.Bind(ctx)
	defer cancel(nil)
	if traceparent, _ := c.Trace(ctx); traceparent != "" && !isRoutine(request) {
		ctx = metadata.AppendToOutgoingContext(ctx, "traceparent", traceparent)
	}
	route := Route{Patience: c.Patience}
	for _, option := range options {
		if given, isRoute := option.(Route); isRoute {
			route = given
		}
	}
	err := c.retry(ctx, route.Patience, func() error {
		n := c.pick(route.Leader)
		held, err := c.authorize(ctx, n)
		if err != nil {
			return err
		}
		err = n.call(held.attach(ctx), method, request, response, options...)
		c.noteRefusal(held, err)
		return err
	})
	if err != nil && isRead(method) {
		return fault.Harmless(err)
	}
	return err
}

// isRead reports whether a method changes nothing, whatever becomes of its answer.
func isRead(method string) bool {
	name := path.Base(method)
	return strings.HasPrefix(name, "Get") || strings.HasPrefix(name, "List") || strings.HasPrefix(name, "Read")
}

// isRoutine reports whether a request is one that a worker or a watch repeats without end, which would flood a trace.
func isRoutine(request any) bool {
	switch request.(type) {
	case *v1.AckRequest, interface{ GetWaitMs() uint64 }, interface{ GetWaitMs() uint32 }:
		return true
	}
	return false
}

// call makes one attempt.
func (n *node) call(ctx context.Context, method string, request, response any, options ...grpc.CallOption) error {
	if ctx.Err() != nil {
		return fault.Ended(ctx)
	}
	limit := silenceMax
	switch request := request.(type) {
	case interface{ GetWaitMs() uint64 }:
		limit += time.Duration(request.GetWaitMs()) * time.Millisecond
	case interface{ GetWaitMs() uint32 }:
		limit += time.Duration(request.GetWaitMs()) * time.Millisecond
	}
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	defer n.guard(limit, cancel)()

	var reached peer.Peer
	options = append(slices.Clip(options), grpc.Peer(&reached))
	if err := n.channel.Invoke(ctx, method, request, response, options...); err != nil {
		return n.translate(ctx, err, reached.Addr != nil)
	}
	return nil
}

// NewStream opens a plain stream at one node. It is not moved if that node fails.
func (c *Conn) NewStream(
	ctx context.Context, description *grpc.StreamDesc, method string, options ...grpc.CallOption,
) (stream grpc.ClientStream, err error) {
	err = c.retry(ctx, c.Patience, func() error {
		n := c.pick(0)
		held, err := c.authorize(ctx, n)
		if err != nil {
			return err
		}
		if stream, err = n.channel.NewStream(held.attach(ctx), description, method, options...); err != nil {
			return n.translate(ctx, err, false)
		}
		return nil
	})
	return stream, err
}
