package unibus

import (
	"context"
	"iter"
	"sync/atomic"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	v1 "unibus/v1"
)

// breakableStream fails once if isBroken is set.
type breakableStream struct {
	grpc.ClientStream
	isBroken *atomic.Bool
}

func (s breakableStream) RecvMsg(response any) error {
	if s.isBroken.Swap(false) {
		return status.Error(codes.Unavailable, "the connection is lost")
	}
	return s.ClientStream.RecvMsg(response)
}

func breakingSubscriptions(isBroken *atomic.Bool) ConnectOption {
	intercept := func(
		ctx context.Context, description *grpc.StreamDesc, conn *grpc.ClientConn, method string, open grpc.Streamer,
		options ...grpc.CallOption,
	) (grpc.ClientStream, error) {
		opened, err := open(ctx, description, conn, method, options...)
		if method != v1.MessageService_Subscribe_FullMethodName {
			return opened, err
		}
		return breakableStream{opened, isBroken}, err
	}
	return func(o *connectOptions) { o.dial = append(o.dial, grpc.WithStreamInterceptor(intercept)) }
}

func TestAFilterDeliversOnlyTheMembershipsWhetherItReconnectsOrNot(t *testing.T) {
	for _, reconnects := range []bool{false, true} {
		var admin user
		bob, site := newUser("bob"), unique("site")
		hall, garage := site+".hall", site+".garage"
		admin.ctl("room", "create", hall, "--plaintext")
		admin.ctl("room", "create", garage, "--plaintext")
		admin.ctl("room", "member", "add", hall, bob.name)
		admin.ctl("pub", garage, "before")

		var isBroken atomic.Bool
		greet := OnSubscribed(func() { admin.ctl("pub", hall, "hello") })
		next, stop := iter.Pull2(bob.connect(t, breakingSubscriptions(&isBroken)).Messages(limited(t), site+".>", greet))
		defer stop()
		expect := func(body string) {
			t.Helper()
			m, err, _ := next()
			same(t, "the next message", string(ok(ok(m, err).Body())), body)
		}
		expect("hello")

		admin.ctl("pub", garage, "not yet")
		admin.ctl("room", "member", "add", garage, bob.name)
		admin.ctl("pub", garage, "first")
		isBroken.Store(reconnects)
		expect("first")

		admin.ctl("room", "member", "remove", garage, bob.name)
		admin.ctl("pub", garage, "absent")
		admin.ctl("room", "member", "add", garage, bob.name)
		admin.ctl("pub", garage, "second")
		isBroken.Store(reconnects)
		expect("second")
	}
}
