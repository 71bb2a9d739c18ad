// The driver of the conformance suite. docs/internals/conformance.md specifies its protocol.

import { createWriteStream } from "node:fs";
import { createInterface } from "node:readline";
import { pipeline } from "node:stream/promises";
import { setTimeout } from "node:timers/promises";

import { type Bus, connect, DeadLetter, type Job, type Message, type Pending, type Role, type Room } from "unibus";
import { RetryIn, ServiceError, type Start, type State, UnibusError } from "unibus";
import type { Answer, ConnectionEvent, Consumer, Reply } from "unibus";

import { isOnState, performOnState, type StateRequest } from "./state.js";

/** The fields of all requests. Each operation reads only its own. */
interface Request extends StateRequest {
  id: number;
  ack_wait_ms: number;
  consumer: string;
  content_max?: number;
  count: number;
  credentials?: string;
  delay_ms?: number;
  deliveries_max: number;
  details?: boolean;
  in_parts?: boolean;
  fail_fast?: boolean;
  encrypted: boolean;
  filter: string;
  in_flight: number;
  in_order?: boolean;
  keep_first?: boolean;
  lazy?: boolean;
  message_id?: string;
  owner?: string;
  parallel: number;
  path: string;
  position?: string;
  profile?: string;
  quiet?: boolean;
  rate?: string;
  retry_ms: number;
  role: Role;
  room: string;
  sequence: number;
  sequences?: number[];
  share_history: boolean;
  signed: boolean;
  size: number;
  start: Start;
  stop_after?: number;
  stored: boolean;
  stream?: boolean;
  target: number;
  timeout_ms?: number;
  to: string;
  traceparent?: string;
  tracing?: boolean;
  ttls_ms?: number[];
  until_empty?: boolean;
  until_end: boolean;
  user: string;
}

type Emit = (item: object) => void;

const running = new Map<number, AbortController>();
const rooms = new Map<string, Room>();
const states = new Map<string, State>();
const questions = new Map<string, Job>();
let connected: Bus | undefined;
let events: string[] = [];
/** Loaded on demand, so that the benchmark measures a program without OpenTelemetry. */
let tracing: typeof import("./tracing.js") | undefined;

function bus(): Bus {
  if (connected === undefined) {
    throw new Error("the first request must be `connect`");
  }
  return connected;
}

function keep(room: Room): Room {
  rooms.set(room.subject, room);
  return room;
}

function consumer(request: Request): Consumer {
  const { start, key, owner, rate, ack_wait_ms: ackWait, retry_ms: retry, deliveries_max: deliveriesMax } = request;
  return bus().consumer(request.filter, request.consumer, { start, key, owner, rate, ackWait, retry, deliveriesMax });
}

function describeJob(job: Job, body = job.body): object {
  const { subject, sequence, deliveries } = job;
  return { subject, sequence, deliveries, body: body.toString("base64") };
}

function describeRoom({ subject, encrypted }: Room): object {
  return { subject, encrypted };
}

function describeMessage(message: Message): object {
  const { subject, sequence, position, user, id, headers, file } = message;
  const fields = { subject, sequence, position, user, id, headers, file };
  try {
    return { ...fields, body: message.body.toString("base64") };
  } catch (error) {
    return { ...fields, unreadable: (error as UnibusError).code };
  }
}

function describeError(error: unknown): object {
  if (!(error instanceof UnibusError)) {
    // The package passes on Node's own errors of local files.
    const code = error instanceof Error && "syscall" in error ? "INVALID" : "INTERNAL";
    return { code, message: String(error), retry: "never", happened: "none", remedy: null };
  }
  const { code, message, retry, happened, remedy = null, revision } = error;
  return { code, message, retry, happened, remedy, revision };
}

async function publishMany(room: Room, request: Request, signal: AbortSignal): Promise<object> {
  const { prefix, count, size, in_flight, ttls_ms = [] } = request;
  const began = performance.now();
  const window: Pending[] = [];
  for (let number = 0; number < count + in_flight; number++) {
    if (number >= in_flight) {
      await window[number % in_flight]?.ack({ signal });
    }
    if (number < count) {
      const ttl = ttls_ms[number % ttls_ms.length] || undefined;
      window[number % in_flight] = await room.enqueue(`${prefix}-${number}`.padEnd(size, "."), { ttl, signal });
    }
  }
  return { seconds: (performance.now() - began) / 1000 };
}

async function subscribe(request: Request, signal: AbortSignal, emit: Emit): Promise<object> {
  await using messages = bus().messages(request.filter, {
    start: request.start,
    after: request.position,
    untilEnd: request.until_end,
    onCut: ({ subject, sequence }) => emit({ cut: { subject, sequence } }),
    signal,
  });
  await messages.ready();
  emit({ ready: true });

  let count = 0;
  for await (const message of messages) {
    count += 1;
    if (!request.quiet) {
      emit({ message: describeMessage(message) });
    }
    if (request.delay_ms) {
      await setTimeout(request.delay_ms);
    }
  }
  return { count };
}

function work(request: Request, signal: AbortSignal, emit: Emit): Promise<void> {
  const handle = async (job: Job): Promise<void> => {
    const { deliveries, file } = job;
    const body = file && request.content_max === 0 ? Buffer.alloc(0) : job.body;
    const text = body.toString();
    if (text.startsWith("ask")) {
      questions.set(text, job);
    }
    const trace_id = tracing?.traceId() ?? null;
    const details = request.details ? { headers: job.headers, file: file ?? null, trace_id } : {};
    emit({ job: { ...describeJob(job, body), ...details } });
    if (request.delay_ms) {
      await setTimeout(request.delay_ms, undefined, { signal: job.signal });
    }
    if (text.startsWith("raise")) {
      throw new Error(`cannot handle ${text}`);
    }
    if (text.startsWith("dead")) {
      throw new DeadLetter("given up");
    }
    if (text.startsWith("retry ") && deliveries === 1) {
      throw new RetryIn(Number(text.slice("retry ".length)), "busy");
    }
    if (text.startsWith("hang")) {
      await setTimeout(2 ** 31 - 1, undefined, { signal: job.signal });
    }
  };
  const { parallel, timeout_ms: timeout, until_empty: untilEmpty, content_max: contentMax } = request;
  const options = { parallel, timeout, untilEmpty, contentMax, inOrder: request.in_order, signal };
  return consumer(request).run(handle, options);
}

async function fetchBatch(request: Request, signal: AbortSignal): Promise<object> {
  await using batch = await consumer(request).fetch(request.count, { wait: request.wait_ms, signal });
  const jobs = [];
  for (const job of batch) {
    if (jobs.length === request.stop_after) {
      break;
    }
    if (job.text.startsWith("raise")) {
      await batch.retry(job, { reason: "busy" });
    } else if (job.text.startsWith("dead")) {
      await batch.deadLetter(job, { reason: "given up" });
    } else if (job.text.startsWith("release")) {
      await batch.release(job);
    } else {
      await batch.ack(job);
    }
    jobs.push(describeJob(job));
  }
  return { jobs };
}

async function deadLetters(request: Request, signal: AbortSignal): Promise<object> {
  const letters = [];
  for await (const { subject, sequence, deliveries, reason, message } of consumer(request).deadLetters({ signal })) {
    letters.push({ subject, sequence, deliveries, reason, body: message?.body.toString("base64") ?? null });
  }
  return { letters };
}

async function showParts(parts: AsyncGenerator<Buffer, Reply>, emit: Emit): Promise<Reply> {
  let next = await parts.next();
  for (; !next.done; next = await parts.next()) {
    emit({ part: { body: next.value.toString("base64") } });
  }
  return next.value;
}

async function ask(room: Room, request: Request, signal: AbortSignal, emit: Emit): Promise<object> {
  const options = { timeout: request.timeout_ms, headers: request.headers, failFast: request.fail_fast, signal };
  const body = Buffer.from(request.body, "base64");
  try {
    const asking = request.in_parts ? showParts(room.callInParts(body, options), emit) : room.call(body, options);
    const reply = await asking;
    const headers = request.details ? reply.headers : undefined;
    return { body: reply.body.toString("base64"), headers };
  } catch (error) {
    if (error instanceof ServiceError) {
      return { service_error: true, reason: error.reason };
    }
    throw error;
  }
}

async function* words({ text }: Job): AsyncGenerator<string> {
  for (const word of text.split(" ")) {
    if (word === "raise") {
      throw new Error(`cannot answer ${text}`);
    }
    yield word.toUpperCase();
    await setTimeout(200);
  }
}

function serve(room: Room, { details, in_parts, parallel }: Request, signal: AbortSignal, emit: Emit): Promise<void> {
  const report = (job: Job): Answer => {
    emit({ request: { headers: job.headers, trace_id: tracing?.traceId() ?? null } });
    return { body: shout(job), headers: { "served-by": "driver" } };
  };
  const whole = details ? report : shout;
  return room.serve(in_parts ? words : whole, { parallel, onReady: () => emit({ ready: true }), signal });
}

async function open(request: Request, signal: AbortSignal): Promise<object> {
  const { profile, credentials, lazy, timeout_ms: timeout } = request;
  tracing = request.tracing ? await import("./tracing.js") : undefined;
  const kinds: string[] = [];
  const onConnection = ({ kind }: ConnectionEvent): number => kinds.push(kind);
  connected = await connect(profile, { credentials, lazy, timeout, onConnection, tracing: tracing?.option, signal });
  events = kinds;
  rooms.clear();
  states.clear();
  return { user: connected.user };
}

async function reply(request: Request, signal: AbortSignal): Promise<object> {
  const job = questions.get(request.to);
  if (job === undefined) {
    throw new Error("no such job");
  }
  const id = `answer-${job.sequence}-${job.time.getTime()}`;
  const { sequence, duplicate } = await job.reply(Buffer.from(request.body, "base64"), { id, signal });
  return { sequence, duplicate };
}

function shout({ body, text }: Job): Uint8Array {
  if (text.startsWith("raise")) {
    throw new Error(`cannot answer ${text}`);
  }
  return body.map((byte) => (byte >= 0x61 && byte <= 0x7a ? byte - 0x20 : byte));
}

async function performInRoom(room: Room, request: Request, signal: AbortSignal, emit: Emit): Promise<unknown> {
  if (isOnState(request)) {
    const state = states.get(room.subject) ?? (await room.state({ signal }));
    states.set(room.subject, state);
    return performOnState(state, request, signal, emit);
  }
  switch (request.op) {
    case "remove_room":
      return room.remove({ signal });
    case "members":
      return { members: await room.members({ signal }) };
    case "add_member":
      await room.addMember(request.user, { role: request.role, signal });
      return undefined;
    case "remove_member":
      return room.removeMember(request.user, { signal });
    case "publish": {
      const { message_id: id, keep_first: keepFirst, headers, ttl_ms: ttl, after_ms: delay, at_ms } = request;
      const at = at_ms === undefined ? at_ms : new Date(at_ms);
      const options = { id, keepFirst, headers, ttl, delay, at, signal };
      const ack = await room.publish(Buffer.from(request.body, "base64"), options);
      const { sequence, duplicate, content, schedule } = ack;
      return { sequence, duplicate, content, schedule, due_ms: ack.due?.getTime() };
    }
    case "publish_many":
      return publishMany(room, request, signal);
    case "serve":
      return serve(room, request, signal, emit);
    case "request":
      return ask(room, request, signal, emit);
    case "put_file": {
      const { path, name, message_id: id, keep_first: keepFirst, headers } = request;
      return room.putFile(path, { name, id, keepFirst, headers, signal });
    }
    case "get_file":
      if (request.stream) {
        return pipeline(room.streamFile(request.sequence, { signal }), createWriteStream(request.path));
      }
      return room.getFile(request.sequence, request.path, { signal });
    default:
      throw new Error(`unknown op ${request.op}`);
  }
}

async function perform(request: Request, signal: AbortSignal, emit: Emit): Promise<unknown> {
  switch (request.op) {
    case "connect":
      return open(request, signal);
    case "wait_connected":
      return bus().waitConnected({ signal });
    case "health":
      return { healthy: (await bus().health({ timeout: request.timeout_ms, signal })).ok };
    case "stats": {
      const { jobsDone, jobsFailed, ...others } = await bus().stats();
      return { ...others, jobs_done: jobsDone, jobs_failed: jobsFailed };
    }
    case "events":
      return { kinds: events };
    case "sandbox": {
      const box = await (await import("unibus/testing")).sandbox();
      return { prefix: box.prefix, user: await box.user(), credentials: await box.credentials() };
    }
    case "test_job":
      return describeJob((await import("unibus/testing")).job(Buffer.from(request.body, "base64")));
    case "close":
      return bus().close({ timeout: request.timeout_ms, signal });
    case "cancel":
      running.get(request.target)?.abort();
      return {};
    case "room":
      return describeRoom(keep(await bus().room(request.room, { signal })));
    case "ensure_room": {
      const { encrypted, stored, signed, share_history: shareHistory } = request;
      const options = { encrypted, stored, signed, shareHistory, signal };
      return describeRoom(keep(await bus().ensureRoom(request.room, options)));
    }
    case "list_rooms":
      return { subjects: (await bus().rooms(request.filter, { signal })).map((room) => room.subject) };
    case "subscribe":
      return subscribe(request, signal, emit);
    case "reply":
      return reply(request, signal);
    case "work":
      return work(request, signal, emit);
    case "ensure_consumer":
      return consumer(request).ensure({ signal });
    case "fetch":
      return fetchBatch(request, signal);
    case "backlog": {
      const { setAside, ...others } = await consumer(request).backlog({ signal });
      return { ...others, set_aside: setAside };
    }
    case "dead_letters":
      return deadLetters(request, signal);
    case "retry_dead":
      return { count: await consumer(request).retryDead(request.sequences ?? "all", { signal }) };
    case "drop_dead":
      return { count: await consumer(request).dropDead(request.sequences ?? "all", { signal }) };
    default: {
      const room = rooms.get(request.room) ?? keep(await bus().room(request.room, { signal }));
      const inRoom = (): Promise<unknown> => performInRoom(room, request, signal, emit);
      return tracing ? tracing.within(request.traceparent, inRoom) : inRoom();
    }
  }
}

async function answer(request: Request): Promise<void> {
  const { id } = request;
  const write = (fields: object): void => void process.stdout.write(`${JSON.stringify({ id, ...fields })}\n`);
  const controller = new AbortController();
  running.set(id, controller);
  try {
    write({ ok: (await perform(request, controller.signal, (item) => write({ item }))) ?? {} });
  } catch (error) {
    write({ error: describeError(error) });
  } finally {
    running.delete(id);
  }
}

for await (const line of createInterface({ input: process.stdin })) {
  void answer(JSON.parse(line, (_, value: unknown) => value ?? undefined) as Request);
}
// The protocol demands the exit code 0 at once, and the package would wait for the running work.
process.removeAllListeners("exit");
process.stdout.write("", () => process.exit(0));
