import assert from "node:assert/strict";
import { inspect } from "node:util";

import { SpanKind, trace } from "@opentelemetry/api";
import { InMemorySpanExporter, NodeTracerProvider, SimpleSpanProcessor } from "@opentelemetry/sdk-trace-node";
import { connect, type Job } from "unibus";
import { contextOf, openTelemetry } from "unibus/opentelemetry";
import { message } from "unibus/testing";

import { check, newRoom, startService, TIMEOUT_MS } from "./cluster.js";

check("a trace goes through a job and its request, and records only the types of errors", async () => {
  const exporter = new InMemorySpanExporter();
  new NodeTracerProvider({ spanProcessors: [new SimpleSpanProcessor(exporter)] }).register();
  await using own = await connect({ tracing: openTelemetry() });
  const jobs = await newRoom({}, own);
  const service = await newRoom({ stored: false }, own);
  await startService(service, ({ text }) => Promise.reject(new RangeError(text)));
  const forward = ({ body, rawHeaders }: Job): unknown =>
    service.call(body, { headers: rawHeaders, timeout: TIMEOUT_MS }).catch(() => undefined);

  const { sequence } = await jobs.publish("door code", { id: "order-17" });
  await jobs.consumer("w").run(forward, { untilEmpty: true });

  const spans = exporter.getFinishedSpans();
  const names = new Map(spans.map((span) => [span.spanContext().spanId, span.name.split(" ")[0]]));
  const found = spans.map(({ name, kind, parentSpanContext: parent, attributes }) =>
    [name, kind, parent && names.get(parent.spanId), attributes["error.type"]]);
  assert.deepEqual(found, [
    [`send ${jobs.subject}`, SpanKind.PRODUCER, undefined, undefined],
    [`serve ${service.subject}`, SpanKind.SERVER, "request", "RangeError"],
    [`request ${service.subject}`, SpanKind.CLIENT, "process", "ServiceError"],
    [`process ${jobs.subject}`, SpanKind.CONSUMER, "send", undefined],
  ]);
  const keys = ["messaging.operation.type", "messaging.message.id", "messaging.unibus.message.sequence"];
  assert.deepEqual(spans.map(({ attributes }) => keys.map((key) => attributes[key])), [
    ["send", "order-17", sequence],
    ["process", undefined, undefined],
    ["send", undefined, undefined],
    ["process", undefined, sequence],
  ]);
  assert.doesNotMatch(inspect(spans, { depth: 5 }), /door code/);
  for (const traceparent of ["nonsense", `00-${"0".repeat(32)}-${"1".repeat(16)}-01`]) {
    assert.equal(trace.getSpan(contextOf(message("", { headers: { traceparent } }))), undefined);
  }
});
