// Sends requests, and turns the results of a service's handler into answers.

import { setImmediate } from "node:timers/promises";
import { isGeneratorObject, isUint8Array } from "node:util/types";

import { type Abortable, type Body, bytes, headerPairs, type HeadersInit } from "./arguments.js";
import { known, milliseconds, wrong } from "./arguments.js";
import { Call, nothing, type Plan } from "./call.js";
import type { Engine } from "./engine.js";
import { ServiceError } from "./errors.js";
import { Items } from "./items.js";
import { type Described, Reply, type Respond } from "./message.js";
import type { Destination } from "./publishing.js";

const REQUEST_TIMEOUT_MS = 10_000;

export interface RequestOptions extends Abortable {
  headers?: HeadersInit | undefined;
  /** Milliseconds to wait for the whole reply. The default is 10 seconds. */
  timeout?: number | undefined;
  /** Throws `NO_REPLIER` as soon as nobody serves the room. By default, the call waits until its timeout. */
  failFast?: boolean | undefined;
}

/** The result of a service's handler, or one part of it. */
export type Answer = Body | { body: Body; headers?: HeadersInit | undefined };

/** The result of a service's handler that streams its answer, as a generator function does. */
export type AnswerParts = AsyncIterable<Answer> | Generator<Answer>;

interface Encoded {
  body: Uint8Array;
  headers: [string, string][];
}

/** @internal Sends the requests of one room. */
export class Requester {
  readonly #engine: Engine;
  readonly #to: Destination;
  readonly #respond: Respond;

  constructor(engine: Engine, to: Destination, respond: Respond) {
    this.#engine = engine;
    this.#to = to;
    this.#respond = respond;
  }

  call(body: Body, options: RequestOptions): Promise<Reply> {
    const plan = this.#plan(body, options);
    return this.#inSpan(() => new Call(this.#engine, plan).result);
  }

  async *callInParts(body: Body, options: RequestOptions): AsyncGenerator<Buffer, Reply> {
    const plan = this.#plan(body, options);
    let parts: Items<object, Reply | ServiceError> | undefined;
    const reply = this.#inSpan(() => {
      const request = { ...plan.request, ...this.#engine.tracing.carrier(), in_parts: true };
      parts = new Items(this.#engine, { ...plan, request });
      return parts.result;
    });
    // The failure is thrown below, unless the program leaves its loop first.
    reply.catch(nothing);

    for await (const part of parts ?? []) {
      yield part.body;
    }
    return await reply;
  }

  #plan(body: Body, options: RequestOptions): Plan<Reply | ServiceError> & { request: object } {
    const { headers, timeout, failFast = false, signal } = known(options, "headers", "timeout", "failFast", "signal");
    if (typeof failFast !== "boolean") {
      throw wrong("failFast", "a boolean", failFast);
    }
    const timeout_ms = milliseconds("timeout", timeout) ?? REQUEST_TIMEOUT_MS;
    const subject = this.#to.room;
    return {
      step: `request to ${subject}`,
      request: { op: "request", to: this.#to, headers: headerPairs(headers), timeout_ms, fail_fast: failFast },
      body: bytes(body),
      happened: "unknown",
      signal,
      result: ({ message, failed }: { message: Described; failed: boolean }, content: Buffer) =>
        failed ? new ServiceError(subject, content.toString()) : new Reply(message, content, this.#respond),
    };
  }

  #inSpan(begin: () => Promise<Reply | ServiceError>): Promise<Reply> {
    return this.#engine.tracing.span({ name: "request", subject: this.#to.room }, async () => {
      const reply = await begin();
      if (reply instanceof ServiceError) {
        throw reply;
      }
      return reply;
    });
  }
}

function isStreamed(result: Answer | AnswerParts): result is AnswerParts {
  return isGeneratorObject(result) || Symbol.asyncIterator in Object(result);
}

function encode(answer: Answer): Encoded {
  const isBare = typeof answer !== "object" || isUint8Array(answer);
  const { body, headers } = isBare ? { body: answer, headers: undefined } : answer;
  return { body: bytes(body), headers: headerPairs(headers) };
}

/** @internal Passes the parts of a handler's result to `send` until the job is aborted, and returns the rest. */
export async function sendAnswer(
  result: Answer | AnswerParts,
  send: (part: Uint8Array) => void,
  job: { readonly signal: AbortSignal },
): Promise<Encoded> {
  if (!isStreamed(result)) {
    return encode(result);
  }
  const headers: Encoded["headers"] = [];
  for await (const part of result) {
    const encoded = encode(part);
    headers.push(...encoded.headers);
    send(encoded.body);
    // A generator that never waits would keep the event loop from delivering the abort.
    await setImmediate();
    job.signal.throwIfAborted();
  }
  return { body: new Uint8Array(), headers };
}
