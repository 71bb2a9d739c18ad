package unibus

import (
	"context"
	"sync"
	"time"
)

// jobContext is the context of a job's handler. It sets up a real context, with a timer and a channel, only when the
// handler uses it.
type jobContext struct {
	parent   context.Context
	deadline time.Time

	mu sync.Mutex
	// inner and cancel are nil until the first use, and cause until the end.
	inner  context.Context
	cancel context.CancelCauseFunc
	cause  error
}

func (c *jobContext) Deadline() (time.Time, bool) { return c.deadline, true }
func (c *jobContext) Done() <-chan struct{}       { return c.use().Done() }
func (c *jobContext) Err() error                  { return c.use().Err() }
func (c *jobContext) Value(key any) any           { return c.use().Value(key) }

// String keeps fmt from reading the fields without the lock.
func (c *jobContext) String() string { return "the context of a job" }

func (c *jobContext) use() context.Context {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.inner != nil {
		return c.inner
	}

	owning, lose := context.WithCancelCause(c.parent)
	if c.cause != nil {
		lose(c.cause)
	}
	inner, stop := context.WithDeadline(owning, c.deadline)
	c.inner = inner
	c.cancel = func(cause error) {
		lose(cause)
		stop()
	}
	return inner
}

// end ends the context with a cause, unless it has ended already.
func (c *jobContext) end(cause error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.cause == nil {
		c.cause = cause
	}
	if c.cancel != nil {
		c.cancel(cause)
	}
}
