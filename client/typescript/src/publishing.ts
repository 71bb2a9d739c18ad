import { type Abortable, type Body, bytes, checkSignal, headerPairs, type HeadersInit } from "./arguments.js";
import { epochMs, known, milliseconds, text } from "./arguments.js";
import { admit, Call, type Plan } from "./call.js";
import type { Engine } from "./engine.js";
import { cancelled, UnibusError } from "./errors.js";
import { abortable } from "./signals.js";

/** Unanswered messages and bytes of a room at which `enqueue` waits. They fill the line and bound the memory. */
const IN_FLIGHT_MAX = 4096;
const IN_FLIGHT_BYTES_MAX = 16 * 1024 * 1024;

export interface PublishOptions extends Abortable {
  /** A room stores only one message with this id, so the publish is safe to repeat. */
  id?: string | undefined;
  /** Lets the first message with this `id` count if the content differs. Without it, that throws `ID_REUSED`. */
  keepFirst?: boolean | undefined;
  headers?: HeadersInit | undefined;
  /** Milliseconds after which the message expires. */
  ttl?: number | undefined;
  /**
   * Milliseconds for which the cluster holds the message before it publishes it. Such a message has at most 64 KiB and
   * no `ttl`, and keeps no order with others. With an `id`, a repeat has no effect, even if the message was published
   * or cancelled since.
   */
  delay?: number | undefined;
  /** Like `delay`, until this time. A time in the past publishes the message at once. */
  at?: Date | undefined;
}

/**
 * The verdict on a message or file with an `id`: how it compares with the first one under that id. It is "different"
 * only with `keepFirst`. "unknown" is logged as a warning.
 */
export type Comparison = "same" | "different" | "unknown";

/** The confirmation of a publish. In a stored room, a majority of the nodes has the message on disk. */
export interface Ack {
  /** It is 0 for a delayed message. */
  readonly sequence: number;
  readonly time: Date;
  /** True if the room had a message with this id already, which `sequence` and `time` then describe. */
  readonly duplicate: boolean;
  /** Absent if the message has no id, or a new one. */
  readonly content?: Comparison;
  /** The name under which a delayed message waits. `State.unschedule` cancels it. */
  readonly schedule?: string;
  /** The time at which a delayed message is published, or the first one with its id. */
  readonly due?: Date;
}

/** An enqueued message. */
export interface Pending {
  /** Waits for the answer. If the message fails and this is never called, `Bus.close` reports the failure. */
  ack(options?: Abortable): Promise<Ack>;
}

/** @internal The room of a call. The library refuses a later room with the same subject. */
export interface Destination {
  readonly room: string;
  readonly room_id: string;
  readonly encrypted: boolean;
}

/** @internal */
export function checkPublish(options: PublishOptions): PublishOptions {
  return known(options, "id", "keepFirst", "headers", "ttl", "delay", "at", "signal");
}

interface DescribedAck extends Omit<Ack, "time" | "due"> {
  time_ms: number;
  due_ms?: number;
}

function toAck({ sequence, time_ms, duplicate, content, schedule, due_ms }: DescribedAck): Ack {
  return {
    sequence,
    time: new Date(time_ms),
    duplicate,
    ...(content !== undefined && { content }),
    ...(schedule !== undefined && { schedule }),
    ...(due_ms !== undefined && { due: new Date(due_ms) }),
  };
}

/** @internal Publishes to one room. */
export class Publisher {
  readonly step: string;
  readonly room: string;
  readonly #engine: Engine;
  readonly #to: Destination;
  /** The request for a message without options, which is encoded only once. */
  readonly #plain: string;

  constructor(engine: Engine, to: Destination) {
    this.step = `publish to ${to.room}`;
    this.#engine = engine;
    this.room = to.room;
    this.#to = to;
    this.#plain = JSON.stringify({ op: "publish", to });
  }

  /** Hands a message to the library before it returns, so that messages keep the order of the calls. */
  send(body: Body, options: PublishOptions, signal: AbortSignal | undefined, replyTo?: string): Promise<Ack> {
    const { id, keepFirst, headers, ttl, delay, at } = options;
    const isTimed = ttl !== undefined || delay !== undefined || at !== undefined;
    let request: string | object = this.#plain;
    if (keepFirst || headers !== undefined || isTimed || replyTo !== undefined) {
      request = {
        op: "publish",
        to: this.#to,
        id: id === undefined ? id : text("id", id),
        keep_first: keepFirst,
        headers: headerPairs(headers),
        ttl_ms: milliseconds("ttl", ttl),
        delay_ms: delay === 0 ? 0 : milliseconds("delay", delay),
        at_ms: epochMs("at", at),
        reply_to: replyTo,
      };
    } else if (id !== undefined) {
      request = `${this.#plain.slice(0, -1)},"id":${JSON.stringify(text("id", id))}}`;
    }
    const plan: Plan<Ack> = {
      step: this.step,
      request,
      body: bytes(body),
      happened: "unknown",
      signal,
      isPublish: true,
      result: toAck,
    };
    const operation = { name: "send", subject: this.room, id } as const;
    return this.#engine.tracing.span(operation, () => new Call(this.#engine, plan).result);
  }
}

/** The enqueued messages of one room. Each room has its own limit, so that a full room does not hold up the others. */
interface InFlight {
  messages: number;
  bytes: number;
  readonly waiters: (() => void)[];
}

function isFull(inFlight: InFlight): boolean {
  return inFlight.messages >= IN_FLIGHT_MAX || inFlight.bytes >= IN_FLIGHT_BYTES_MAX;
}

/** @internal Limits the enqueued messages of a bus, and remembers the failures that the program has not asked for. */
export class Outbox {
  readonly #engine: Engine;
  readonly #rooms = new Map<string, InFlight>();
  #unseenFailures = 0;
  #unseenError: UnibusError | undefined;

  constructor(engine: Engine) {
    this.#engine = engine;
  }

  /** Sends a message at once, and then waits while too many are in flight. */
  async enqueue(publisher: Publisher, body: Body, options: PublishOptions): Promise<Pending> {
    const { signal } = checkPublish(options);
    admit(this.#engine, publisher.step, signal);
    const content = bytes(body);
    const answer = publisher.send(content, options, undefined);
    const inFlight = this.#rooms.get(publisher.room) ?? { messages: 0, bytes: 0, waiters: [] };
    this.#rooms.set(publisher.room, inFlight);
    const pending = this.#track(publisher, inFlight, answer, content.length);

    if (isFull(inFlight)) {
      const space = new Promise<void>((resolve) => inFlight.waiters.push(resolve));
      await abortable(space, signal, () => cancelled(publisher.step, "unknown", signal?.reason));
    }
    return pending;
  }

  /** Returns the error of `close` if a message has failed whose answer the program has not asked for. */
  unseenFailure(): UnibusError | undefined {
    if (this.#unseenError === undefined) {
      return undefined;
    }
    const { code: firstCode, retry: firstRetry, remedy, message: reason } = this.#unseenError;
    // Other messages may be stored, so only a refusal keeps its code.
    const code = firstRetry === "safe" && firstCode !== "DISK_FULL" ? "OUTCOME_UNKNOWN" : firstCode;
    const retry = firstRetry === "safe" ? "same_id" : firstRetry;
    const message = `close: ${this.#unseenFailures} of the enqueued messages failed, for example with: ${reason}`;
    return new UnibusError({ code, message, retry, happened: "unknown", remedy }, { cause: this.#unseenError });
  }

  #track({ step, room }: Publisher, inFlight: InFlight, answer: Promise<Ack>, size: number): Pending {
    let isSeen = false;
    let hasFailed = false;
    const answered = (): void => {
      inFlight.messages -= 1;
      inFlight.bytes -= size;
      if (inFlight.messages === 0) {
        this.#rooms.delete(room);
      }
      if (inFlight.waiters.length > 0 && !isFull(inFlight)) {
        inFlight.waiters.splice(0).forEach((waiter) => {
          waiter();
        });
      }
    };
    inFlight.messages += 1;
    inFlight.bytes += size;
    answer.then(answered, (error: unknown) => {
      hasFailed = true;
      if (!isSeen) {
        this.#unseenFailures += 1;
        this.#unseenError ??= error as UnibusError;
      }
      answered();
    });

    const ack = (options?: Abortable): Promise<Ack> => {
      const signal = options?.signal;
      checkSignal(signal);
      if (hasFailed && !isSeen && --this.#unseenFailures === 0) {
        this.#unseenError = undefined;
      }
      isSeen = true;
      return abortable(answer, signal, () => cancelled(step, "unknown", signal?.reason));
    };
    return { ack };
  }
}
