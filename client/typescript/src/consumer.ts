import { isGeneratorObject } from "node:util/types";

import { callable, integer, known, milliseconds, position, type Start, text } from "./arguments.js";
import type { Engine } from "./engine.js";
import { type HandlerOptions, runHandlers } from "./handlers.js";
import type { Job, Respond } from "./message.js";
import type { Destination } from "./publishing.js";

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
  /** Limits the deliveries in each room for all workers together, such as `"10/s"`. `"none"` removes the limit. */
  rate?: string | undefined;
}

export interface RunOptions extends HandlerOptions {
  /**
   * Ends when no job is left, apart from those that other workers hold. It waits for the retries of failed jobs and
   * for the rate, and throws if a job that waits for its key is left.
   */
  untilEmpty?: boolean | undefined;
}

/** A work queue that the cluster keeps for a room, or for each room of a filter. */
export class Consumer {
  readonly #engine: Engine;
  readonly #respond: Respond;
  readonly #step: string;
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
    known(options, "start", "key", "ackWait", "retry", "deliveriesMax", "rate");
    const { start = "earliest", key, ackWait, retry, deliveriesMax, rate } = options;
    this.#settings = {
      filter: text("filter", filter),
      pinned,
      consumer: text("name", name),
      start: position(start),
      key: key === undefined ? key : text("key", key),
      ack_wait_ms: milliseconds("ackWait", ackWait),
      retry_ms: milliseconds("retry", retry),
      deliveries_max: deliveriesMax === undefined ? deliveriesMax : integer("deliveriesMax", deliveriesMax, 1),
      rate: rate === undefined ? rate : text("rate", rate),
    };
    this.#engine = engine;
    this.#respond = respond;
    this.#step = `run the consumer ${name} of ${filter}`;
  }

  /**
   * Creates the consumer unless it exists, and calls the handler for each job. The job is acknowledged when the handler
   * returns or its promise resolves. It is retried if the handler throws, and given up if it throws a `DeadLetter`.
   * A `RetryIn` chooses the delay of the retry.
   */
  async run(handler: (job: Job) => unknown, options: RunOptions = {}): Promise<void> {
    callable("handler", handler);
    known(options, "parallel", "timeout", "untilEmpty", "signal", "onReady", "onError");
    const request = { op: "work", ...this.#settings, until_empty: options.untilEmpty ?? false } as const;
    const handle = async (job: Job): Promise<undefined> => {
      // Calling a generator function runs none of its code.
      if (isGeneratorObject(await handler(job))) {
        throw new TypeError("the handler has returned a generator, which does not run; pass a function without `*`");
      }
    };
    await runHandlers(this.#engine, { step: this.#step, request, respond: this.#respond, handle }, options);
  }
}
