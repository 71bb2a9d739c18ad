package unibus

import (
	"context"
	"slices"
	"strings"

	"unibus/internal/e2e"
	v1 "unibus/v1"
)

// The headers of W3C Trace Context.
const (
	traceparentHeader = "traceparent"
	tracestateHeader  = "tracestate"
)

// longestSignature stands for the header that a signed room adds later. It holds a device's bundle of under 1 KiB.
var longestSignature = &v1.Header{Name: "unibus-signature", Value: strings.Repeat("=", 2<<10)}

// Tracer connects a bus to a tracing library. Package unibus/otelunibus has the one for OpenTelemetry.
type Tracer interface {
	// Start begins a span. The bus ends it with the sequence of the message, or 0, and the error, if any.
	Start(ctx context.Context, operation Operation) (_ context.Context, end func(sequence uint64, err error))
	// Current returns the W3C headers for the span of a context. They are empty if it has none.
	Current(ctx context.Context) (traceparent, tracestate string)
}

// Operation describes a span.
type Operation struct {
	// Name is "send", "process", "request" or "serve".
	Name    string
	Subject string
	// Consumer is set for "process".
	Consumer string
	// Message is set for "process" and "serve". Its headers name the parent of the span.
	Message *Message
	// ID is set for the "send" of a message that has the option [ID].
	ID string
}

// WithTracer records a span for each message, job and request, and passes the trace on in headers and to the nodes.
func WithTracer(tracer Tracer) ConnectOption { return func(o *connectOptions) { o.tracer = tracer } }

type noTracer struct{}

func (noTracer) Start(ctx context.Context, _ Operation) (context.Context, func(uint64, error)) {
	return ctx, func(uint64, error) {}
}

func (noTracer) Current(context.Context) (string, string) { return "", "" }

func isTraceHeader(header *v1.Header) bool {
	return header.Name == traceparentHeader || header.Name == tracestateHeader
}

// startSend begins the span of a message or a file.
func (r *Room) startSend(ctx context.Context, o publishOptions) (context.Context, func(uint64, error)) {
	return r.bus.tracer.Start(ctx, Operation{Name: "send", Subject: r.Subject(), ID: o.id.GetText()})
}

// trace gives a message the span of a context, in place of a forwarded one.
func (r *Room) trace(ctx context.Context, o *publishOptions) {
	traceparent, tracestate := r.bus.tracer.Current(ctx)
	o.traceparent = traceparent
	// The nodes compare the headers of an unencrypted message with an id, and would refuse a retry in another span.
	if traceparent == "" || o.id != nil && !r.Encrypted() {
		return
	}

	traced := []*v1.Header{{Name: traceparentHeader, Value: traceparent}}
	if tracestate != "" {
		traced = append(traced, &v1.Header{Name: tracestateHeader, Value: tracestate})
	}
	traced = append(traced, slices.DeleteFunc(slices.Clone(o.headers), isTraceHeader)...)
	// A message at the limit of headers goes without its trace instead of failing.
	sent := traced
	if r.protection == e2e.Signed {
		sent = append(slices.Clip(traced), longestSignature)
	}
	if e2e.CheckHeaders("", sent) == nil {
		o.headers = traced
	}
}
