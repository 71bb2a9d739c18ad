// Runs the handlers of a worker or service, and reports their results to the library.

import { callable, integer, milliseconds, typeName, wrong } from "./arguments.js";
import { admit, Call, nothing } from "./call.js";
import type { Engine } from "./engine.js";
import { DeadLetter, type Failure, UnibusError } from "./errors.js";
import { type Described, Job, type Respond } from "./message.js";
import { watch } from "./signals.js";

/** The time that a Rust worker allows a job. Without a limit, a hung handler would keep its job for ever. */
const TIMEOUT_MS = 3_600_000;
/** The nodes delay a job for at most 7 days. */
const DELAY_MS_MAX = 604_800_000;

/** A handler throws this to choose the delay of its job's retry. The delivery counts, and nodes can read the reason. */
export class RetryIn extends Error {
  override name = "RetryIn";
  /** Milliseconds before the next delivery. */
  readonly delay: number;

  /** Throws `INVALID` unless `delay` is a number of milliseconds from 0 to 7 days. */
  constructor(delay: number, reason = "the handler asked for a retry") {
    super(reason);
    if (!Number.isFinite(delay) || delay < 0 || delay > DELAY_MS_MAX) {
      throw wrong("delay of RetryIn", `0 to ${DELAY_MS_MAX} milliseconds (7 days)`, delay);
    }
    this.delay = Math.ceil(delay);
  }
}

export interface HandlerOptions {
  /** Maximum number of handlers that run at a time. The default is 1. */
  parallel?: number | undefined;
  /** Milliseconds after which a handler has failed and `job.signal` is aborted. The default is one hour. */
  timeout?: number | undefined;
  /** Stops gracefully: running handlers finish, and then the call resolves. */
  signal?: AbortSignal | undefined;
  /** Called once messages can arrive. */
  onReady?: (() => void) | undefined;
  /** Takes the errors of handlers, and reports of unreadable or missed jobs. The default prints to standard error. */
  onError?: ((error: unknown, job?: Job) => void) | undefined;
}

/** @internal The parts in which a worker and a service differ. */
export interface Duty {
  step: string;
  request: { op: "work" | "serve" };
  respond: Respond;
  /** Runs the program's handler, and returns a service's answer. */
  handle: (job: Job) => Promise<{ body: Uint8Array; headers: [string, string][] } | undefined>;
}

interface Task {
  task: number;
  message: Described;
  deliveries: number;
}

type Notice = Task | { ready: true } | { abandoned: number } | { warning: Failure };

function print(error: unknown, job?: Job): void {
  console.error(job ? `unibus: the handler of ${job.subject} #${job.sequence} failed:` : "unibus:", error);
}

/** @internal Runs a worker or service until it ends. */
export async function runHandlers(engine: Engine, duty: Duty, options: HandlerOptions): Promise<void> {
  const { signal } = options;
  admit(engine, duty.step, signal?.aborted ? undefined : signal);
  if (signal?.aborted) {
    return;
  }

  const pool = new Pool(engine, duty, options);
  const drain = (): Promise<unknown> => pool.drain();
  const unwatch = signal && watch(signal, () => void drain());
  engine.drains.add(drain);
  try {
    await pool.call.result;
  } finally {
    engine.drains.delete(drain);
    unwatch?.();
    pool.abandonAll();
  }
}

class Pool {
  readonly call: Call<undefined>;
  readonly #duty: Duty;
  readonly #onReady: () => void;
  readonly #onError: (error: unknown, job?: Job) => void;
  readonly #running = new Map<number, { job: Job; controller: AbortController }>();
  #isReady = false;

  constructor(engine: Engine, duty: Duty, options: HandlerOptions) {
    const { parallel = 1, timeout, onReady = nothing, onError = print } = options;
    callable("onReady", onReady);
    callable("onError", onError);
    this.#duty = duty;
    this.#onReady = onReady;
    this.#onError = onError;

    const request = {
      ...duty.request,
      parallel: integer("parallel", parallel, 1),
      timeout_ms: milliseconds("timeout", timeout) ?? TIMEOUT_MS,
    };
    const item = this.#take.bind(this);
    this.call = new Call(engine, { step: duty.step, request, happened: "unknown", item, result: nothing });
  }

  /** Takes no more tasks, and resolves when the call has ended in any way. */
  drain(): Promise<unknown> {
    if (this.#isReady) {
      this.call.send({ op: "drain" });
    } else {
      // No handler runs yet, and during an outage the library would read the input only after its retries.
      this.call.done(undefined, Buffer.alloc(0));
    }
    return this.call.result.catch(nothing);
  }

  abandonAll(): void {
    for (const { controller } of this.#running.values()) {
      controller.abort();
    }
    this.#running.clear();
  }

  #take(notice: Notice, body: Buffer): void {
    if ("task" in notice) {
      this.#run(notice, body).catch((error: unknown) => {
        this.call.fail(error);
      });
    } else if ("abandoned" in notice) {
      this.#abandon(notice.abandoned);
    } else if ("warning" in notice) {
      this.#onError(new UnibusError(notice.warning));
    } else {
      this.#isReady = true;
      this.#onReady();
    }
  }

  async #run({ task, message, deliveries }: Task, body: Buffer): Promise<void> {
    const controller = new AbortController();
    const job = new Job(message, body, this.#duty.respond, deliveries, controller);
    this.#running.set(task, { job, controller });
    try {
      const answer = await this.#duty.handle(job);
      this.call.send({ op: "settle", task, outcome: "done", headers: answer?.headers }, answer?.body);
    } catch (error) {
      this.call.send({ op: "settle", task, ...this.#verdict(error) });
      // An abandoned handler was reported already, and usually fails with the reason of its signal.
      if (this.#running.has(task)) {
        this.#onError(error, job);
      }
    } finally {
      this.#running.delete(task);
    }
  }

  /** Nodes and requesters learn only the type of an error, because its text may quote an encrypted message. */
  #verdict(error: unknown): { outcome: "dead" | "failed"; reason: string; delay_ms?: number } {
    const isJob = this.#duty.request.op === "work";
    if (isJob && error instanceof RetryIn) {
      return { outcome: "failed", reason: error.message.toWellFormed(), delay_ms: error.delay };
    }
    return isJob && error instanceof DeadLetter
      ? { outcome: "dead", reason: error.message.toWellFormed() }
      : { outcome: "failed", reason: typeName(error).toWellFormed() };
  }

  #abandon(task: number): void {
    const running = this.#running.get(task);
    if (running === undefined) {
      return;
    }
    const message = `${this.#duty.step}: the handler has exceeded its timeout, or the job was taken from it`;
    const error = new DOMException(message, "TimeoutError");
    this.#running.delete(task);
    running.controller.abort(error);
    this.#onError(error, running.job);
  }
}
