package unibus

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"runtime/debug"
	"time"

	"unibus/internal/fault"
	v1 "unibus/v1"
)

// Without a limit, a handler that hangs would keep its job for ever.
const defaultHandlerTimeout = time.Hour

// WorkOption is an option of [Consumer.Run], [Consumer.Fetch] and [Room.Serve].
type WorkOption func(*workOptions)

type workOptions struct {
	parallel   int
	timeout    time.Duration
	untilEmpty bool
	inOrder    bool
	onReady    func()
	contentMax int64
	noDirect   bool
}

// Parallel sets the number of handlers that run at the same time. The default is 1.
func Parallel(handlers int) WorkOption { return func(o *workOptions) { o.parallel = handlers } }

// HandlerTimeout sets the time after which a handler's context ends and its work counts as failed, whether or not it
// returns. The default is one hour.
func HandlerTimeout(limit time.Duration) WorkOption {
	return func(o *workOptions) { o.timeout = limit }
}

// UntilEmpty ends a worker once no job is left, apart from those that other workers hold. It waits for the retries of
// failed jobs, and for jobs that the consumer's [Rate] or [UnackedMax] holds back. A missing key may never come and a
// refused room may stay refused, so the worker ends with the error of such a job if it is left. The error is
// [ErrForbidden] if a paused consumer has undelivered jobs or retries.
func UntilEmpty() WorkOption { return func(o *workOptions) { o.untilEmpty = true } }

// OnReady calls a function once the consumer exists or the service is subscribed.
func OnReady(ready func()) WorkOption { return func(o *workOptions) { o.onReady = ready } }

// ContentMax gives each job that is a file of up to this many bytes its content as [Message.Body]; with 0, none gets
// it. The default is 25 MiB. For a larger file, and after a failed download, Body returns an error.
func ContentMax(bytes int64) WorkOption { return func(o *workOptions) { o.contentMax = max(bytes, 0) } }

func workOptionsOf(options []WorkOption) (workOptions, error) {
	o := apply(workOptions{parallel: 1, timeout: defaultHandlerTimeout, contentMax: contentBytesDefault}, options)
	if o.onReady == nil {
		o.onReady = func() {}
	}
	if o.parallel < 1 || o.timeout <= 0 {
		const problem = "Parallel is %d and HandlerTimeout is %v, expected positive values"
		return o, fault.New(fault.Invalid, problem, o.parallel, o.timeout)
	}
	if o.inOrder && o.parallel > 1 {
		err := fault.New(fault.Invalid, "found InOrder and Parallel(%d), expected one of them", o.parallel)
		return o, fault.Advise(err, "to keep only related jobs in order, give the consumer the option OrderBy")
	}
	return o, nil
}

// outcome is the result of a handler. Only a failure has a reason.
type outcome struct {
	answer  []byte
	headers []*v1.Header
	err     error
	reason  string
	isDead  bool
	// delayMs replaces the consumer's retry pause, unless it is 0.
	delayMs uint64
}

type panicked struct{}

func (panicked) Error() string { return "the handler panicked" }

// abandoned warns of a handler that is no longer awaited, and returns its outcome.
func abandoned(m *Message, cause error, timeout time.Duration) outcome {
	fault.Warn("HANDLER_FAILED", "a handler was abandoned", "message", m.String(), "cause", cause)
	return outcome{reason: fmt.Sprintf("the handler did not finish within %v", timeout)}
}

// callHandler runs a handler on this goroutine. It sets result even if the handler panics or ends the goroutine.
func callHandler(ctx context.Context, m *Message, handler func(context.Context, *Message) ([]byte, error), result *outcome) {
	*result = outcome{reason: panicked{}.Error(), err: panicked{}}
	defer func() {
		if value := recover(); value != nil {
			slog.Error("unibus: a handler panicked", "message", m.String(), "panic", value, "stack", string(debug.Stack()))
		}
	}()

	answer, err := handler(ctx, m)
	if err == nil {
		*result = outcome{answer: answer, headers: dropProtocolHeaders(m.replyHeaders)}
	} else if dead, ok := errors.AsType[deadLetter](err); ok {
		*result = outcome{reason: cmp.Or(string(dead), "the handler gave up"), isDead: true}
	} else if retry, ok := errors.AsType[retryIn](err); ok {
		fault.Warn("HANDLER_FAILED", "a handler asks for a retry", "message", m.String(), "error", err)
		*result = outcome{reason: cmp.Or(retry.reason, "the handler asked for a retry")}
		result.delayMs = uint64(max(retry.delay.Milliseconds(), 1))
	} else {
		fault.Warn("HANDLER_FAILED", "a handler failed", "message", m.String(), "error", err)
		*result = outcome{reason: cmp.Or(err.Error(), "the handler failed")}
	}
	result.err = err
}
