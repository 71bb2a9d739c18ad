// Messages and jobs for unit tests, which need neither a cluster nor the addon.

import { type Body, bytes, callable, checkSignal, headerPairs, type HeadersInit } from "../arguments.js";
import { integer, known, text } from "../arguments.js";
import { type Described, Job, Message, type Respond } from "../message.js";

export interface MessageOptions {
  /** The default is `"test"`. */
  subject?: string | undefined;
  headers?: HeadersInit | undefined;
  /** The default is `"test"`. */
  user?: string | undefined;
  id?: string | undefined;
  /** The default is 1. */
  sequence?: number | undefined;
  /** Takes each message that `reply` would publish. */
  onReply?: ((reply: Message) => unknown) | undefined;
}

export interface JobOptions extends MessageOptions {
  /** The default is 1. */
  deliveries?: number | undefined;
  /** The job's `signal`. By default it is never aborted. */
  signal?: AbortSignal | undefined;
}

const OPTIONS = ["subject", "headers", "user", "id", "sequence", "onReply"] as const;

/** Returns a message as a subscription delivers it. */
export function message(body: Body, options: MessageOptions = {}): Message {
  return new Message(describe(known(options, ...OPTIONS)), Buffer.from(bytes(body)), responder(options));
}

/** Returns a job or request as a worker or service passes it to its handler. */
export function job(body: Body, options: JobOptions = {}): Job {
  const { deliveries = 1, signal = new AbortController().signal } = known(options, ...OPTIONS, "deliveries", "signal");
  checkSignal(signal);
  const task = { message: describe(options), deliveries: integer("deliveries", deliveries, 1) };
  return new Job(task, Buffer.from(bytes(body)), responder(options), { signal });
}

function describe({ subject = "test", headers, user = "test", id, sequence = 1 }: MessageOptions): Described {
  return {
    subject: text("subject", subject),
    room_id: "",
    sequence: integer("sequence", sequence, 0),
    time_ms: Date.now(),
    user: text("user", user),
    id: id === undefined ? id : text("id", id),
    encrypted: true,
    headers: headerPairs(headers),
  };
}

function responder({ onReply = () => undefined }: MessageOptions): Respond {
  callable("onReply", onReply);
  let replies = 0;
  return async ({ subject, sequence }, body, { headers, id }) => {
    const reply = message(body, { subject, headers, id, sequence: sequence + ++replies });
    await onReply(reply);
    return { sequence: reply.sequence, time: reply.time, duplicate: false };
  };
}
