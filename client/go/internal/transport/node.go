package transport

import (
	"context"
	"crypto/tls"
	"errors"
	"math"
	"net"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/status"

	"unibus/internal/fault"
)

const (
	// A working node answers or reports progress within this time, if only to say that it has no quorum.
	silenceMax = 3 * time.Second
	// An attempt ends after this time even if the connection carries other traffic.
	attemptMax = 2 * time.Minute
	// The largest batch has 4 MiB, and its envelope a little more.
	responseBytesMax = 5 << 20
	// The windows are those of the nodes: a stream carries 110 Mbit/s over a round trip of 300 ms.
	// They are fixed, because gRPC would otherwise measure the line with a ping after nearly every answer.
	streamWindowBytes     = 4 << 20
	connectionWindowBytes = 8 << 20
)

const authorityRemedy = "if the cluster's certificate authority was replaced, update a bundle with `unibusctl service " +
	"refresh FILE` or name the new client-ca.crt in UNIBUS_CA_FILE, and update a profile with `unibusctl profile " +
	"add`; otherwise use credentials that were made for the cluster at this address"

// epoch is the origin of the monotonic times in atomic variables.
var epoch = time.Now()

// node is the connection to one address.
type node struct {
	address string
	channel *grpc.ClientConn
	// heard is the time of the last received bytes, and failed that of the last failure. Both count from epoch.
	heard  atomic.Int64
	failed atomic.Int64
	// nextHandIn is the earliest time of the next hand-in, which onClosed begins.
	nextHandIn atomic.Int64
	onClosed   func(*node)
}

type watchedConn struct {
	net.Conn
	node *node
}

func (c watchedConn) Read(buffer []byte) (int, error) {
	count, err := c.Conn.Read(buffer)
	if count > 0 {
		c.node.heard.Store(int64(time.Since(epoch)))
	}
	return count, err
}

func newNode(address string, config *tls.Config, extra []grpc.DialOption) (*node, error) {
	n := &node{address: address}
	dial := func(ctx context.Context, address string) (net.Conn, error) {
		conn, err := new(net.Dialer).DialContext(ctx, "tcp", address)
		if err != nil {
			return nil, err
		}
		return watchedConn{conn, n}, nil
	}
	reconnect := backoff.Config{BaseDelay: pauseMin, Multiplier: 2, Jitter: 0.2, MaxDelay: pauseMax}
	options := append([]grpc.DialOption{
		grpc.WithTransportCredentials(credentials.NewTLS(config)),
		// With a dialer, gRPC ignores HTTPS_PROXY, as the other SDKs do.
		grpc.WithContextDialer(dial),
		grpc.WithConnectParams(grpc.ConnectParams{Backoff: reconnect, MinConnectTimeout: 10 * time.Second}),
		// A ping waits behind the data of a slow line, so its timeout is long. Calls notice silence much earlier.
		grpc.WithKeepaliveParams(keepalive.ClientParameters{Time: 10 * time.Second, Timeout: time.Minute}),
		grpc.WithStaticStreamWindowSize(streamWindowBytes),
		grpc.WithStaticConnWindowSize(connectionWindowBytes),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(responseBytesMax)),
	}, extra...)

	var err error
	n.channel, err = grpc.NewClient("passthrough:///"+address, options...)
	return n, err
}

var errSilent = errors.New("it does not answer")

// guard cancels an attempt once the node has sent nothing for limit. The result ends the watch.
func (n *node) guard(limit time.Duration, cancel context.CancelCauseFunc) (stop func()) {
	begun := time.Now()
	var mu sync.Mutex
	var timer *time.Timer

	mu.Lock()
	defer mu.Unlock()
	timer = time.AfterFunc(limit, func() {
		mu.Lock()
		defer mu.Unlock()
		silence := time.Since(epoch) - time.Duration(n.heard.Load())
		switch {
		case timer == nil:
		case silence >= limit || time.Since(begun) > attemptMax:
			cancel(errSilent)
		default:
			timer.Reset(limit - silence)
		}
	})
	return func() {
		mu.Lock()
		defer mu.Unlock()
		if timer != nil {
			timer.Stop()
			timer = nil
		}
	}
}

// translate converts an error of gRPC, and marks the node as failed if another one may do better. wasSent says
// whether the request may have left this machine.
func (n *node) translate(ctx context.Context, err error, wasSent bool) *fault.Error {
	state := status.Convert(err)
	why := state.Message()
	isSilent := context.Cause(ctx) == errSilent
	if isSilent {
		why = errSilent.Error()
	}

	var e *fault.Error
	switch {
	case ctx.Err() != nil && !isSilent && wasSent:
		return fault.Uncertain(fault.Ended(ctx))
	case ctx.Err() != nil && !isSilent:
		return fault.Ended(ctx)
	case state.Code() == codes.Unimplemented:
		e = fault.New(fault.VersionSkew, "node %s does not know the call", n.address)
	case wasSent:
		e = fault.New(fault.OutcomeUnknown, "node %s: %s", n.address, why)
	case state.Code() == codes.Internal:
		e = fault.New(fault.Invalid, "%s", why)
	default:
		e = fault.New(fault.Unreachable, "node %s cannot be reached: %s", n.address, why)
		if fault.IsUnknownAuthority(why) {
			e.Remedy = authorityRemedy
		}
	}

	var pause time.Duration
	for _, detail := range state.Details() {
		switch detail := detail.(type) {
		case *errdetails.ErrorInfo:
			e = Failure(detail.Reason, detail.Metadata["cause"], state.Message(), detail.Metadata["outcome"])
		case *errdetails.RetryInfo:
			pause = detail.RetryDelay.AsDuration()
		}
	}
	e.RetryAfter = pause
	n.note(e)
	return fault.Because(e, err)
}

func (n *node) note(e *fault.Error) {
	if fault.Has(e, fault.Closed) {
		n.onClosed(n)
	}
	// Every other node would give the same answer about a rate, a full room or the leader's disk.
	if fault.IsTransient(e) && e.Code != fault.RateLimited && e.Code != fault.DiskFull {
		n.failed.Store(int64(time.Since(epoch)))
	}
}

// Failure converts an error as nodes report it. cause is empty if the node has named none.
func Failure(code, cause, message, outcome string) *fault.Error {
	e := fault.Name(fault.New(fault.Code(code), "%s", message), fault.Cause(cause))
	switch fault.Cause(cause) {
	case fault.TooManyConnections:
		e.Remedy = "raise `limits.user_connections` in the nodes' configuration, or run fewer processes as this user"
	case fault.Closed:
		e.Remedy = "wait until the operator has opened the cluster, then retry"
	}
	if outcome == "unknown" {
		return fault.Uncertain(e)
	}
	return e
}

// Duration converts a node's milliseconds. It saturates, because a negative pause would make its caller spin.
func Duration(ms uint64) time.Duration {
	return time.Duration(min(ms, math.MaxInt64/uint64(time.Millisecond))) * time.Millisecond
}
