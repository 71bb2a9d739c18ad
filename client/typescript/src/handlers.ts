// Runs the handlers of a worker or service, and reports their results to the library.

import { AsyncResource } from "node:async_hooks";
import { performance } from "node:perf_hooks";
import { setImmediate } from "node:timers";
import { format } from "node:util";
import { isGeneratorObject } from "node:util/types";

import { callable, integer, milliseconds, typeName, wrong } from "./arguments.js";
import { admit, Call, nothing } from "./call.js";
import type { Engine, Worker } from "./engine.js";
import { DeadLetter, UnibusError, type Warning } from "./errors.js";
import { type Delivery, Job, type Respond } from "./message.js";
import { watch } from "./signals.js";

/** The time that a Rust worker allows a job. Without a limit, a hung handler would keep its job for ever. */
const TIMEOUT_MS = 3_600_000;
/** The nodes delay a job for at most 7 days. */
const DELAY_MS_MAX = 604_800_000;
/** The nodes keep only the beginning of a reason, and refuse a call that is too large. */
const REASON_LENGTH_MAX = 1000;
/** Handlers that never wait follow each other for this many milliseconds, and then the event loop gets a turn. */
const TIME_SLICE_MS = 2;

/** A handler throws this to choose the delay of its job's retry. The delivery counts. */
export class RetryIn extends Error {
  override name = "RetryIn";
  /** Milliseconds before the next delivery. */
  readonly delay: number;

  /** `delay` is in milliseconds, and a longer one than 7 days waits for 7 days. */
  constructor(delay: number, reason = "the handler asked for a retry") {
    super(reason);
    this.delay = retryDelay("delay of RetryIn", delay);
  }
}

/** @internal */
export function retryDelay(name: string, delay: number): number {
  if (typeof delay !== "number" || !(delay >= 0)) {
    throw wrong(name, "0 or more milliseconds", delay);
  }
  return Math.min(Math.ceil(delay), DELAY_MS_MAX);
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
  /** Takes the errors of handlers, and the worker's warnings, as of lost jobs. The default is the bus's logger. */
  onError?: ((error: unknown, job?: Job) => void) | undefined;
}

/** Options of `Room.serve`. */
export interface ServeOptions extends HandlerOptions {
  /**
   * Lets consecutive requests skip the search for a free replier. If this process crashes, such a request ends with
   * `OUTCOME_UNKNOWN` instead of going to another replier. The default is `true`.
   */
  direct?: boolean | undefined;
}

/** @internal The parts in which a worker and a service differ. */
export interface Duty {
  step: string;
  request: { op: "work" | "serve" };
  respond: Respond;
  /** Runs the program's handler. A service may pass the parts of its answer to `send`, and returns the rest. */
  handle: (
    job: Job,
    send: (part: Uint8Array) => void,
  ) => Promise<{ body: Uint8Array; headers: [string, string][] } | undefined>;
}

/** @internal */
interface Task extends Delivery {
  task: number;
}

/** @internal */
export type Notice = Task | { tasks: true } | { ready: true } | { abandoned: number } | { warning: Warning };

interface Verdict {
  outcome: "dead" | "failed";
  reason: string;
  delay_ms?: number;
}

/** @internal Cuts the reason for a failure to a length that the library can send. */
export function shortReason(reason: string): string {
  return reason.slice(0, REASON_LENGTH_MAX).toWellFormed();
}

/** Returns the text of whatever a handler has thrown, or an empty one if it has none. */
function textOf(error: unknown): string {
  const text = typeof error === "object" && error !== null && "message" in error ? error.message : error;
  return typeof text === "string" ? text : "";
}

/** The reason is the type of the error and its text, such as `RangeError: bad invoice 7`. */
function verdict(error: unknown): Verdict {
  const text = textOf(error);
  return { outcome: "failed", reason: shortReason(text ? `${typeName(error)}: ${text}` : typeName(error)) };
}

/** @internal */
export function verdictOfJob(error: unknown): Verdict {
  if (error instanceof RetryIn) {
    return { outcome: "failed", reason: shortReason(error.message), delay_ms: error.delay };
  }
  return error instanceof DeadLetter ? { outcome: "dead", reason: shortReason(error.message) } : verdict(error);
}

/** @internal Checks the result of a handler. Calling a generator function runs none of its code. */
export function refuseGenerator(result: unknown): void {
  if (isGeneratorObject(result)) {
    throw new TypeError("the handler has returned a generator, which does not run; pass a function without `*`");
  }
}

/** @internal Runs a worker or service until it ends. */
export async function runHandlers(engine: Engine, duty: Duty, options: HandlerOptions): Promise<void> {
  const { signal } = options;
  admit(engine, duty.step, signal?.aborted ? undefined : signal);
  if (signal?.aborted) {
    return;
  }

  const pool = new Pool(engine, duty, options);
  const unwatch = signal && watch(signal, () => void pool.drain());
  engine.workers.add(pool);
  try {
    await pool.call.result;
  } finally {
    engine.workers.delete(pool);
    unwatch?.();
    pool.abortHandlers();
  }
}

/** Takes a task only when its handler can begin at once. Until then, the library may give it back to the cluster. */
class Pool implements Worker {
  readonly call: Call<undefined>;
  readonly #duty: Duty;
  readonly #onReady: () => void;
  readonly #onError: (error: unknown, job?: Job) => void;
  readonly #running = new Map<number, { job: Job; controller: AbortController }>();
  /** Calls `#takeTasks` with the caller's AsyncLocalStorage, whatever the last handler has done to its own. */
  readonly #resume = AsyncResource.bind(this.#takeTasks.bind(this));
  #isReady = false;
  #sliceEnd = 0;
  #isPaused = false;

  constructor(engine: Engine, duty: Duty, options: HandlerOptions) {
    const log = (error: unknown, job?: Job): void => {
      const origin = job ? `the handler of ${job.subject} #${job.sequence} failed: ` : "";
      engine.log("error", origin + format(error));
    };
    const { parallel = 1, timeout, onReady = nothing, onError = log } = options;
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
    // Callbacks see the caller's AsyncLocalStorage. The library's wake-up has that of `connect`.
    const item = AsyncResource.bind(this.#take.bind(this));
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

  running(): Job[] {
    return [...this.#running.values()].map(({ job }) => job);
  }

  abandon(): void {
    this.call.stopped();
  }

  abortHandlers(): void {
    for (const { controller } of this.#running.values()) {
      controller.abort();
    }
    this.#running.clear();
  }

  #take(notice: Notice): void {
    if ("tasks" in notice) {
      this.#beginSlice();
    } else if ("abandoned" in notice) {
      this.#abortHandler(notice.abandoned);
    } else if ("warning" in notice) {
      this.#onError(new UnibusError(notice.warning));
    } else {
      this.#isReady = true;
      this.#onReady();
    }
  }

  #beginSlice(): void {
    this.#sliceEnd = performance.now() + TIME_SLICE_MS;
    this.#resume();
  }

  #takeTasks(): void {
    while (!this.#isPaused) {
      if (performance.now() > this.#sliceEnd) {
        this.#isPaused = true;
        setImmediate(() => {
          this.#isPaused = false;
          this.#beginSlice();
        });
        return;
      }
      const taken = this.call.takeTask();
      if (taken === undefined) {
        return;
      }
      this.#run(taken.value as Task, taken.body).catch((error: unknown) => {
        this.call.fail(error);
      });
      if (!taken.hasMore) {
        return;
      }
    }
  }

  async #run(delivery: Task, body: Buffer): Promise<void> {
    const { task } = delivery;
    const controller = new AbortController();
    const job = new Job(delivery, body, this.#duty.respond, controller);
    this.#running.set(task, { job, controller });
    try {
      const answer = await this.#duty.handle(job, (part) => {
        this.call.send({ op: "part", task }, part);
      });
      this.call.send({ op: "settle", task, outcome: "done", headers: answer?.headers }, answer?.body);
    } catch (error) {
      this.call.send({ op: "settle", task, ...(this.#duty.request.op === "work" ? verdictOfJob : verdict)(error) });
      // An abandoned handler was reported already, and usually fails with the reason of its signal.
      if (this.#running.has(task)) {
        this.#onError(error, job);
      }
    } finally {
      this.#running.delete(task);
    }
    if (this.#duty.request.op === "work") {
      this.#resume();
    }
  }

  #abortHandler(task: number): void {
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
