import { type Abortable, callable, integer, known, milliseconds, position, type Start, text } from "./arguments.js";
import { wrong } from "./arguments.js";
import { type Batch, fetchBatch } from "./batch.js";
import { Call, nothing } from "./call.js";
import type { Engine } from "./engine.js";
import { type HandlerOptions, refuseGenerator, runHandlers } from "./handlers.js";
import { Items } from "./items.js";
import { type Described, type Job, type Loading, Message, type Respond } from "./message.js";
import type { Destination } from "./publishing.js";

const FETCH_WAIT_MS = 5000;
const RUN_OPTIONS = [
  "parallel", "timeout", "untilEmpty", "prefetch", "inOrder", "contentMax", "signal", "onReady", "onError",
] as const;

/** The settings of a consumer. An existing consumer keeps its position, and the settings that are not given. */
export interface ConsumerOptions {
  /** The start of a new consumer. The default is `"earliest"`, and a filter allows only that and `"latest"`. */
  start?: Start | undefined;
  /** The name of a header. Jobs with the same value in it are delivered one after another. */
  key?: string | undefined;
  /** Milliseconds after which the job of a dead worker is delivered again. */
  ackWait?: number | undefined;
  /** Milliseconds before the first retry of a failed job. The delay doubles each time. */
  retry?: number | undefined;
  /** Deliveries after which a job becomes a dead letter. */
  deliveriesMax?: number | undefined;
  /** Maximum number of unacknowledged jobs in each room, for all workers together. */
  unackedMax?: number | undefined;
  /** Limits the deliveries in each room for all workers together, such as `"10/s"`. `"none"` removes the limit. */
  rate?: string | undefined;
  /** Chooses among several consumers with one name. That one is never created or changed, so it takes no settings. */
  owner?: string | undefined;
}

export interface ContentOptions {
  /**
   * Maximum size in bytes of a file whose content becomes the job's `body`. The default is 25 MiB, and with 0 no file
   * is loaded. `body` throws if the file is larger or its download has failed.
   */
  contentMax?: number | undefined;
}

/** The signal ends only the wait, which uses up no delivery. It has no effect on a batch that was returned. */
export interface FetchOptions extends ContentOptions, Abortable {
  /** Milliseconds to wait for the first job. The default is 5 seconds. */
  wait?: number | undefined;
  /** Milliseconds after which unsettled jobs are delivered again. The default is one hour. */
  timeout?: number | undefined;
}

/** The numbers of a consumer's jobs that are not done. */
export interface Backlog {
  readonly undelivered: number;
  /** Jobs that workers hold. */
  readonly running: number;
  /** Jobs that wait for a retry. */
  readonly waiting: number;
  readonly dead: number;
  /** Jobs from outside the membership, which the workers cannot decrypt. */
  readonly setAside: number;
}

/** A dead letter. */
export interface DeadJob {
  readonly subject: string;
  readonly sequence: number;
  readonly deliveries: number;
  readonly reason: string;
  /** The time of the last failure. */
  readonly time: Date;
  /** The message, unless it has expired. */
  readonly message: Message | undefined;
}

/** No arguments mean all dead letters, but `undefined` does not. */
type DeadSelection = [] | [sequences: readonly number[] | "all", options?: Abortable];

interface DescribedDeadJob extends Loading {
  dead: Omit<DeadJob, "time" | "message"> & { failed_ms: number };
  message: Described | null;
}

export interface RunOptions extends HandlerOptions, ContentOptions {
  /** Maximum number of jobs that the worker fetches ahead while they are quick. By default, it chooses the number. */
  prefetch?: number | undefined;
  /** Handles the jobs of a room one at a time, in order. Later jobs wait for one that is retried. */
  inOrder?: boolean | undefined;
  /**
   * Ends when no job is left, apart from those that other workers hold. It waits for the retries of failed jobs and
   * for the consumer's limits. It throws if a job is left that waits for its key, or whose consumer is paused.
   */
  untilEmpty?: boolean | undefined;
}

/** A work queue that the cluster keeps for a room, or for each room of a filter. */
export class Consumer {
  readonly #engine: Engine;
  readonly #respond: Respond;
  readonly #id: { filter: string; consumer: string; owner: string | undefined; pinned: Destination | undefined };
  readonly #settings: object;

  /** @internal */
  constructor(
    engine: Engine,
    filter: string,
    name: string,
    respond: Respond,
    options: ConsumerOptions,
    pinned?: Destination,
  ) {
    known(options, "start", "key", "ackWait", "retry", "deliveriesMax", "unackedMax", "rate", "owner");
    const { start = "earliest", key, ackWait, retry, deliveriesMax, unackedMax, rate, owner } = options;
    this.#id = {
      filter: text("filter", filter),
      pinned,
      consumer: text("name", name),
      owner: owner === undefined ? owner : text("owner", owner),
    };
    this.#settings = {
      ...this.#id,
      start: position(start),
      key: key === undefined ? key : text("key", key),
      ack_wait_ms: milliseconds("ackWait", ackWait),
      retry_ms: milliseconds("retry", retry),
      deliveries_max: deliveriesMax === undefined ? deliveriesMax : integer("deliveriesMax", deliveriesMax, 1),
      unacked_max: unackedMax === undefined ? unackedMax : integer("unackedMax", unackedMax, 1),
      rate: rate === undefined ? rate : text("rate", rate),
    };
    this.#engine = engine;
    this.#respond = respond;
  }

  /**
   * Creates the consumer unless it exists, and calls the handler for each job. The job is acknowledged when the handler
   * returns or its promise resolves. It is retried if the handler throws, and given up if it throws a `DeadLetter`.
   * A `RetryIn` chooses the delay of the retry.
   *
   * Until a handler whose `job.signal` is aborted has ended, this worker starts neither its job again nor another one
   * with the same key.
   */
  async run(handler: (job: Job) => unknown, options: RunOptions = {}): Promise<void> {
    callable("handler", handler);
    known(options, ...RUN_OPTIONS);
    const { untilEmpty, prefetch, inOrder } = options;
    const request = {
      op: "work",
      ...this.#settings,
      until_empty: untilEmpty ?? false,
      prefetch: prefetch === undefined ? prefetch : integer("prefetch", prefetch, 0),
      in_order: inOrder,
      content_max: contentMax(options),
    } as const;
    const handle = (job: Job): Promise<undefined> => {
      const operation = { name: "process", subject: job.subject, consumer: this.#id.consumer, message: job } as const;
      return this.#engine.tracing.span(operation, async () => {
        refuseGenerator(await handler(job));
        return undefined;
      });
    };
    await runHandlers(this.#engine, { step: this.#step("run"), request, respond: this.#respond, handle }, options);
  }

  /** Creates the consumer unless it exists, and applies the given settings, without taking a job. */
  async ensure(options: Abortable = {}): Promise<void> {
    const { signal } = known(options, "signal");
    const request = { op: "ensure_consumer", ...this.#settings };
    const step = this.#step("ensure");
    await new Call(this.#engine, { step, request, happened: "unknown", signal, result: nothing }).result;
  }

  /** Creates the consumer unless it exists, and takes up to `count` jobs, at most 256. */
  async fetch(count: number, options: FetchOptions = {}): Promise<Batch> {
    const { wait = FETCH_WAIT_MS, timeout, signal } = known(options, "wait", "timeout", "contentMax", "signal");
    const request = {
      op: "fetch",
      ...this.#settings,
      count: integer("count", count, 1),
      wait_ms: wait === 0 ? 0 : milliseconds("wait", wait),
      timeout_ms: milliseconds("timeout", timeout),
      content_max: contentMax(options),
    };
    return fetchBatch(this.#engine, { step: this.#step("fetch from"), request, respond: this.#respond }, signal);
  }

  /** Counts the jobs that are not done, in all rooms of the consumer. */
  async backlog(options: Abortable = {}): Promise<Backlog> {
    return new Call(this.#engine, {
      step: this.#step("read the backlog of"),
      request: { op: "backlog", ...this.#id },
      happened: "none",
      signal: known(options, "signal").signal,
      result: ({ set_aside: setAside, ...others }: Omit<Backlog, "setAside"> & { set_aside: number }) => ({
        ...others,
        setAside,
      }),
    }).result;
  }

  /** Lists the dead letters with their messages. */
  async *deadLetters(options: ContentOptions & Abortable = {}): AsyncGenerator<DeadJob, undefined> {
    const { signal } = known(options, "contentMax", "signal");
    const items = new Items<DescribedDeadJob>(this.#engine, {
      step: this.#step("list the dead letters of"),
      request: { op: "dead_letters", ...this.#id, content_max: contentMax(options) },
      signal,
    });
    for await (const { value, body } of items) {
      const { failed_ms, ...dead } = value.dead;
      const message = value.message ? new Message(value.message, body, this.#respond, value) : undefined;
      yield { ...dead, time: new Date(failed_ms), message };
    }
  }

  /** Has dead letters delivered again, by default all, and returns their number. Sequences need a single room. */
  retryDead(...selection: DeadSelection): Promise<number> {
    return this.#changeDead("retry", selection);
  }

  /** Drops dead letters, by default all, and returns their number. Sequences need a single room. */
  dropDead(...selection: DeadSelection): Promise<number> {
    return this.#changeDead("drop", selection);
  }

  async #changeDead(verb: "retry" | "drop", selection: DeadSelection): Promise<number> {
    const given: unknown = selection.length === 0 ? "all" : selection[0];
    const [, options = {}] = selection;
    if (given !== "all" && !Array.isArray(given)) {
      throw wrong("sequences", 'an array of sequence numbers, or "all"', given);
    }
    const sequences = Array.isArray(given) ? given.map((sequence) => integer("sequences", sequence, 1)) : undefined;
    return new Call(this.#engine, {
      step: this.#step(`${verb} dead letters of`),
      request: { op: `${verb}_dead`, ...this.#id, sequences },
      happened: "unknown",
      signal: known(options, "signal").signal,
      result: ({ count }: { count: number }) => count,
    }).result;
  }

  #step(verb: string): string {
    return `${verb} the consumer ${this.#id.consumer} of ${this.#id.filter}`;
  }
}

function contentMax(options: ContentOptions): number | undefined {
  return options.contentMax === undefined ? undefined : integer("contentMax", options.contentMax, 0);
}
