// The entry point `unibus/opentelemetry`. The program installs @opentelemetry/api and an SDK.

import { type Context, context, createTraceState, isSpanContextValid, type Span } from "@opentelemetry/api";
import { SpanKind, SpanStatusCode, trace, type TracerProvider } from "@opentelemetry/api";

import { typeName } from "./arguments.js";
import { UnibusError } from "./errors.js";
import type { Message } from "./message.js";
import type { Carrier, Operation, Tracing } from "./tracing.js";

const KINDS = { send: SpanKind.PRODUCER, process: SpanKind.CONSUMER, request: SpanKind.CLIENT, serve: SpanKind.SERVER };
const OPERATION_TYPES = { send: "send", process: "process", request: "send", serve: "process" };
const SEQUENCE = "messaging.unibus.message.sequence";

// All SDKs use W3C's format, whichever propagator the program has chosen. Baggage stays out.
const TRACEPARENT = /^00-([0-9a-f]{32})-([0-9a-f]{16})-([0-9a-f]{2})$/;

/** Returns the value for the option `tracing` of `connect`. The default provider is the global one. */
export function openTelemetry(provider: TracerProvider = trace.getTracerProvider()): Tracing {
  const tracer = provider.getTracer("unibus");
  const span = <T>({ name, subject, consumer, id, message }: Operation, work: () => Promise<T>): Promise<T> => {
    const attributes = {
      "messaging.system": "unibus",
      "messaging.operation.name": name,
      "messaging.operation.type": OPERATION_TYPES[name],
      "messaging.destination.name": subject,
      "messaging.consumer.group.name": consumer,
      "messaging.message.id": id,
      [SEQUENCE]: message?.sequence || undefined,
    };
    const parent = message ? contextOf(message) : context.active();
    const options = { kind: KINDS[name], attributes };
    return tracer.startActiveSpan(`${name} ${subject}`, options, parent, (started) => record(started, name, work));
  };
  return { carrier, span };
}

/** Returns a context whose span is that of the message's sender. It has no span if the message was not traced. */
export function contextOf({ headers }: Pick<Message, "headers">): Context {
  const [, traceId = "", spanId = "", flags = "0"] = TRACEPARENT.exec(headers["traceparent"] ?? "") ?? [];
  const traceState = createTraceState(headers["tracestate"]);
  const sender = { traceId, spanId, traceFlags: parseInt(flags, 16), traceState, isRemote: true };
  const active = context.active();
  return isSpanContextValid(sender) ? trace.setSpanContext(active, sender) : trace.deleteSpan(active);
}

function carrier(): Carrier | undefined {
  const current = trace.getSpanContext(context.active());
  if (current === undefined || !isSpanContextValid(current)) {
    return undefined;
  }
  const flags = current.traceFlags.toString(16).padStart(2, "0");
  const tracestate = current.traceState?.serialize() || undefined;
  return { traceparent: `00-${current.traceId}-${current.spanId}-${flags}`, tracestate };
}

/** Ends a span with the result of its work. Of an error it records only the type, because the text may be secret. */
async function record<T>(span: Span, name: Operation["name"], work: () => Promise<T>): Promise<T> {
  try {
    const result = await work();
    if (name === "send") {
      span.setAttributes({ [SEQUENCE]: (result as { sequence: number }).sequence || undefined });
    }
    return result;
  } catch (error) {
    const type = error instanceof UnibusError ? error.code : typeName(error);
    span.setAttribute("error.type", type).setStatus({ code: SpanStatusCode.ERROR });
    throw error;
  } finally {
    span.end();
  }
}
