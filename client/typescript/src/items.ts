import { Call, type Plan } from "./call.js";
import type { Engine } from "./engine.js";
import { cancelled, closed } from "./errors.js";

/** Consumed bytes that are reported at a time. A quarter of the library's window keeps its items flowing. */
const CREDIT_BYTES = 256 * 1024;

interface Item<T> {
  value: T;
  body: Buffer;
  size: number;
}

/** The items of a call, which the library sends only as fast as they are taken. */
export class Items<T extends object, Result = unknown> {
  readonly #plan: Pick<Plan<never>, "step" | "signal" | "happened">;
  readonly #call: Call<Result>;
  #queue: Item<T>[] = [];
  #waiters: (() => void)[] = [];
  #consumed = 0;
  #isReady = false;
  #isDiscarded = false;
  #end: "done" | { error: unknown } | undefined;

  /** By default, the call has no effect, and its result is the JSON of its last frame. */
  constructor(
    engine: Engine,
    plan: Pick<Plan<Result>, "step" | "request" | "signal" | "body"> &
      Partial<Pick<Plan<Result>, "happened" | "result">>,
  ) {
    const { step, signal, happened = "none", result = (last: Result) => last } = plan;
    this.#plan = { step, signal, happened };
    const item = (value: T, body: Buffer, size: number): void => {
      if ("ready" in value) {
        this.#isReady = true;
      } else {
        this.#queue.push({ value, body, size });
      }
      this.#wake();
    };
    this.#call = new Call(engine, { ...plan, happened, item, result });
    this.#call.hold(false);

    const end = (how: "done" | { error: unknown }): void => {
      this.#end ??= how;
      this.#wake();
    };
    this.#call.result.then(
      () => {
        end("done");
      },
      (error: unknown) => {
        end({ error });
      },
    );
  }

  /** The last result of the call. */
  get result(): Promise<Result> {
    return this.#call.result;
  }

  /** Waits until the call has begun at the nodes, or throws the error that kept it from that. */
  async ready(): Promise<void> {
    while (!this.#isReady && !this.#hasEnded()) {
      await this.#news();
    }
  }

  /** Returns the next item, or `undefined` at the end. A failure comes after the items that have arrived before it. */
  async next(): Promise<Item<T> | undefined> {
    while (!this.#isDiscarded) {
      const { step, signal, happened } = this.#plan;
      if (signal?.aborted) {
        throw cancelled(step, happened, signal.reason);
      }
      const item = this.#queue.shift();
      if (item !== undefined) {
        this.#credit(item.size);
        return item;
      }
      if (this.#hasEnded()) {
        break;
      }
      await this.#news();
    }
    return undefined;
  }

  /** Yields the items. Leaving the loop cancels the call. */
  async *[Symbol.asyncIterator](): AsyncGenerator<Item<T>, undefined> {
    try {
      for (let item = await this.next(); item !== undefined; item = await this.next()) {
        yield item;
      }
    } finally {
      this.discard();
    }
  }

  /** Cancels the call and drops its items. */
  discard(): void {
    this.#isDiscarded = true;
    this.#end ??= "done";
    this.#queue = [];
    this.#call.fail(closed(this.#plan.step, this.#plan.happened));
  }

  /** Throws the call's error if it has failed. */
  #hasEnded(): boolean {
    if (typeof this.#end === "object") {
      throw this.#end.error;
    }
    return this.#end === "done";
  }

  #credit(bytes: number): void {
    this.#consumed += bytes;
    if (this.#consumed >= CREDIT_BYTES) {
      this.#call.send({ op: "credit", bytes: this.#consumed });
      this.#consumed = 0;
    }
  }

  /** Waits for an item or the end. Only such a wait keeps the event loop running. */
  #news(): Promise<void> {
    this.#call.hold(true);
    return new Promise((resolve) => this.#waiters.push(resolve));
  }

  #wake(): void {
    if (this.#waiters.length === 0) {
      return;
    }
    this.#call.hold(false);
    for (const waiter of this.#waiters) {
      waiter();
    }
    this.#waiters = [];
  }
}
