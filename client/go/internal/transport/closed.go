package transport

// This file lets a program answer a cluster that is closed after a restore.

import (
	"context"
	"log/slog"
	"time"

	"google.golang.org/grpc"

	"unibus/internal/fault"
)

// A node keeps journals only in memory, so it gets them again. An opening waits slightly longer than this.
const handInInterval = 5 * time.Second

// direct makes single attempts at one node, without signing in.
type direct struct {
	grpc.ClientConnInterface
	node *node
}

func (d direct) Invoke(ctx context.Context, method string, request, response any, options ...grpc.CallOption) error {
	return d.node.call(ctx, method, request, response, options...)
}

// noteClosed calls OnClosed for a node that has refused a call, unless it has done so recently.
func (c *Conn) noteClosed(n *node) {
	now := time.Since(epoch)
	next := n.nextHandIn.Load()
	if c.OnClosed == nil || now < time.Duration(next) || !n.nextHandIn.CompareAndSwap(next, int64(now+handInInterval)) {
		return
	}
	go func() {
		if err := c.OnClosed(c.life, direct{n.channel, n}); err != nil && !fault.IsTransient(err) {
			slog.Debug("unibus: a node has refused this program's journal", "node", n.address, "error", err)
		}
	}()
}
