package otelunibus

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"go.opentelemetry.io/otel/attribute"
	sdk "go.opentelemetry.io/otel/sdk/trace"
	"go.opentelemetry.io/otel/sdk/trace/tracetest"
	"go.opentelemetry.io/otel/trace"

	"unibus"
	"unibus/unibustest"
)

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func TestOneTraceRunsThroughAJobAndARequest(t *testing.T) {
	ctx, cancel := context.WithTimeout(t.Context(), 2*time.Minute)
	defer cancel()
	recorder := tracetest.NewSpanRecorder()
	box := unibustest.New(t)
	bus := box.Connect("app", TracingWith(sdk.NewTracerProvider(sdk.WithSpanProcessor(recorder))))
	jobs := must(bus.EnsureRoom(ctx, box.Subject("jobs")))
	prices := must(bus.EnsureRoom(ctx, box.Subject("prices"), unibus.Ephemeral()))
	go prices.Serve(ctx, func(context.Context, *unibus.Message) ([]byte, error) { return nil, errors.New("door-code") })

	ack := must(jobs.Publish(ctx, nil))
	repeatable := must(bus.EnsureRoom(ctx, box.Subject("orders")))
	ask := func(ctx context.Context, _ *unibus.Message) error {
		prices.Request(ctx, nil)
		return nil
	}
	if err := jobs.Consumer("w").Run(ctx, ask, unibus.UntilEmpty()); err != nil {
		t.Fatal(err)
	}

	var found []string
	var parent trace.SpanID
	for _, span := range recorder.Started() {
		name := strings.Replace(span.Name(), box.Subject(""), "", 1)
		found = append(found, fmt.Sprint(name, " ", span.SpanKind(), span.Status().Code))
		if span.Parent().SpanID() != parent || span.EndTime().IsZero() {
			t.Errorf("%s has not ended, or is no child of the span before it", name)
		}
		if strings.Contains(fmt.Sprint(span.Attributes(), span.Status(), span.Events()), "door-code") {
			t.Errorf("%s has the text of the handler's error", name)
		}
		parent = span.SpanContext().SpanID()
	}
	expected := []string{
		"send jobs producer Unset", "process jobs consumer Unset", "request prices client Error", "serve prices server Error",
	}
	if !slices.Equal(found, expected) {
		t.Errorf("found %q, expected %q", found, expected)
	}

	order := must(repeatable.Publish(ctx, nil, unibus.ID("order-17")))
	found = nil
	for _, span := range recorder.Started() {
		attributes := attribute.NewSet(span.Attributes()...)
		kind, _ := attributes.Value("messaging.operation.type")
		id, _ := attributes.Value("messaging.message.id")
		sequence, _ := attributes.Value("messaging.unibus.message.sequence")
		found = append(found, fmt.Sprintf("%s/%s/%d", kind.AsString(), id.AsString(), sequence.AsInt64()))
	}
	expected = []string{
		fmt.Sprint("send//", ack.Sequence), fmt.Sprint("process//", ack.Sequence), "send//0", "process//0",
		fmt.Sprint("send/order-17/", order.Sequence),
	}
	if !slices.Equal(found, expected) {
		t.Errorf("found the attributes %q, expected %q", found, expected)
	}
}
