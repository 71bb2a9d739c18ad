// The package's side of tracing. Only opentelemetry.ts imports OpenTelemetry, so other programs do not need it.

/** The W3C trace context of a call. */
export interface Carrier {
  traceparent: string;
  tracestate?: string | undefined;
}

/** The work that a span describes. */
export interface Operation {
  name: "send" | "request" | "process" | "serve";
  subject: string;
  consumer?: string | undefined;
  /** The id with which a message or a file is sent. */
  id?: string | undefined;
  /** The job or request of a handler, whose sender's span is the parent. */
  message?: { readonly sequence: number; readonly headers: Readonly<Record<string, string | undefined>> };
}

/** The value of the option `tracing`, which `openTelemetry()` of `unibus/opentelemetry` returns. */
export interface Tracing {
  /** Returns the context of the current span, if there is one. */
  carrier(): Carrier | undefined;
  /** Calls `work` at once, in a new span that ends with its promise. */
  span<T>(operation: Operation, work: () => Promise<T>): Promise<T>;
}

export const NO_TRACING: Tracing = { carrier: () => undefined, span: (_, work) => work() };
