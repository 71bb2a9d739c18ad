// Package otelunibus carries OpenTelemetry traces through messages, jobs and requests. Only programs that import it
// contain OpenTelemetry.
//
//	bus, err := unibus.Connect(ctx, otelunibus.Tracing())
//
// The trace travels in the headers traceparent and tracestate. Baggage does not, because headers are not encrypted.
package otelunibus

import (
	"context"
	"errors"
	"fmt"

	"go.opentelemetry.io/otel"
	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/codes"
	"go.opentelemetry.io/otel/propagation"
	"go.opentelemetry.io/otel/trace"

	"unibus"
)

var kinds = map[string]trace.SpanKind{
	"send":    trace.SpanKindProducer,
	"process": trace.SpanKindConsumer,
	"request": trace.SpanKindClient,
	"serve":   trace.SpanKindServer,
}

// operationTypes maps the names of operations to their types in OpenTelemetry's conventions for messaging.
var operationTypes = map[string]string{"send": "send", "process": "process", "request": "send", "serve": "process"}

// Tracing records spans with the global provider.
func Tracing() unibus.ConnectOption { return TracingWith(otel.GetTracerProvider()) }

// TracingWith records spans with a given provider.
func TracingWith(provider trace.TracerProvider) unibus.ConnectOption {
	return unibus.WithTracer(tracer{provider.Tracer("unibus")})
}

// Extract returns a context with the span that has sent a message of a subscription or a batch. If the message has no
// trace, the context has no span.
func Extract(ctx context.Context, m *unibus.Message) context.Context {
	headers := propagation.MapCarrier{"traceparent": m.Header("traceparent"), "tracestate": m.Header("tracestate")}
	return propagation.TraceContext{}.Extract(trace.ContextWithSpanContext(ctx, trace.SpanContext{}), headers)
}

type tracer struct{ spans trace.Tracer }

func (tracer) Current(ctx context.Context) (traceparent, tracestate string) {
	headers := propagation.MapCarrier{}
	propagation.TraceContext{}.Inject(ctx, headers)
	return headers["traceparent"], headers["tracestate"]
}

func (t tracer) Start(ctx context.Context, operation unibus.Operation) (context.Context, func(uint64, error)) {
	attributes := []attribute.KeyValue{
		attribute.String("messaging.system", "unibus"),
		attribute.String("messaging.destination.name", operation.Subject),
		attribute.String("messaging.operation.name", operation.Name),
		attribute.String("messaging.operation.type", operationTypes[operation.Name]),
	}
	if operation.ID != "" {
		attributes = append(attributes, attribute.String("messaging.message.id", operation.ID))
	}
	if operation.Consumer != "" {
		attributes = append(attributes, attribute.String("messaging.consumer.group.name", operation.Consumer))
	}
	if operation.Message != nil {
		ctx = Extract(ctx, operation.Message)
	}

	name := operation.Name + " " + operation.Subject
	ctx, span := t.spans.Start(ctx, name, trace.WithSpanKind(kinds[operation.Name]), trace.WithAttributes(attributes...))
	return ctx, func(sequence uint64, err error) {
		if sequence > 0 {
			span.SetAttributes(attribute.Int64("messaging.unibus.message.sequence", int64(sequence)))
		}
		if err != nil {
			span.SetAttributes(attribute.String("error.type", errorType(err)))
			span.SetStatus(codes.Error, "")
		}
		span.End()
	}
}

// errorType names an error without its text, which may quote an encrypted message.
func errorType(err error) string {
	if e, ok := errors.AsType[*unibus.Error](err); ok {
		return string(e.Code)
	}
	return fmt.Sprintf("%T", err)
}
