import { type Abortable, type Body, bytes, checkSignal, known, milliseconds, text } from "./arguments.js";
import { admit, Call, nothing } from "./call.js";
import type { Engine } from "./engine.js";
import { cancelled, type Failure, UnibusError } from "./errors.js";
import type { Destination } from "./publishing.js";
import { abortable } from "./signals.js";

/** The condition of a write that a lock of the same room is still held with this token. */
export interface Fence {
  readonly lock: string;
  readonly token: number;
}

/** The signal ends only the wait, and has no effect on a lock that is held. */
export interface LockOptions extends Abortable {
  /** A value that others can read while the lock is held, such as the address of an elected leader. */
  value?: Body | undefined;
  /** Milliseconds after which the lock of a holder that has died is free: 10 to 300 s, by default 15 s. */
  ttl?: number | undefined;
  /** Milliseconds after which the call throws `LOCK_HELD`. 0 tries once, and the default is no limit. */
  wait?: number | undefined;
}

/** @internal Begins the call that acquires a lock and then holds it. */
export async function acquire(engine: Engine, to: Destination, name: string, options: LockOptions): Promise<Lock> {
  const { value = "", ttl, wait, signal } = known(options, "value", "ttl", "wait", "signal");
  const request = {
    op: "state_lock",
    to,
    name: text("name", name),
    ttl_ms: milliseconds("ttl", ttl),
    wait_ms: wait === 0 ? 0 : milliseconds("wait", wait),
  };
  const body = bytes(value, "value");
  const step = `lock ${JSON.stringify(name)} in ${to.room}`;
  admit(engine, step, signal);

  const controller = new AbortController();
  let grant: (token: number) => void;
  const granted = new Promise<number>((resolve) => (grant = resolve));
  const item = (news: { token: number } | { lost: Failure }): void => {
    if ("token" in news) {
      grant(news.token);
    } else {
      controller.abort(new UnibusError(news.lost));
    }
  };
  const call = new Call(engine, { step, request, body, happened: "none", item, result: nothing });
  call.result.catch((error: unknown) => controller.abort(error));

  try {
    // The call ends without an error only after it has granted the lock.
    const outcome = Promise.race([granted, call.result.then(() => granted)]);
    const token = await abortable(outcome, signal, () => cancelled(step, "none", signal?.reason));
    return new Lock({ lock: name, token }, call, controller);
  } catch (error) {
    call.fail(error);
    throw error;
  }
}

/**
 * A held lock, which the library renews until it is released or the bus is closed. It does not keep the program
 * running. A holder that is paused can outlive its lock without noticing, and only a write with `fence` is safe then.
 */
export class Lock implements AsyncDisposable {
  readonly name: string;
  /** The fencing token. It is higher than that of every earlier holder. */
  readonly token: number;
  /** The condition for a write that this lock is still held. */
  readonly fence: Fence;

  readonly #call: Call<undefined>;
  readonly #controller: AbortController;
  /** Resolves when the signal is aborted. */
  readonly #aborted: Promise<void>;
  #isReleased = false;

  /** @internal */
  constructor(fence: Fence, call: Call<undefined>, controller: AbortController) {
    this.name = fence.lock;
    this.token = fence.token;
    this.fence = fence;
    this.#call = call;
    this.#controller = controller;
    this.#aborted = new Promise((resolve) => {
      controller.signal.addEventListener("abort", () => {
        call.hold(this.#isReleased);
        resolve();
      });
    });
    call.hold(false);
  }

  /** Aborted when the lock is lost or released. Pass it to the work that the lock guards. */
  get signal(): AbortSignal {
    return this.#controller.signal;
  }

  /** Waits until the lock is lost or released, and keeps the program running until then. */
  async lost(): Promise<void> {
    if (!this.signal.aborted) {
      this.#call.hold(true);
      await this.#aborted;
    }
  }

  /** Releases the lock. Throws `LOCK_LOST` if it was lost before. The signal ends only the wait for the answer. */
  async release(options: Abortable = {}): Promise<void> {
    const { signal } = known(options, "signal");
    checkSignal(signal);
    if (this.signal.aborted && !this.#isReleased) {
      // The call may have ended with the bus, and would report that instead of the loss.
      this.#call.send({ op: "release" });
      throw this.signal.reason;
    }
    this.#isReleased = true;
    this.#controller.abort();
    this.#call.hold(true);
    this.#call.send({ op: "release" });
    const step = `release the lock ${JSON.stringify(this.name)}`;
    await abortable(this.#call.result, signal, () => cancelled(step, "unknown", signal?.reason));
  }

  [Symbol.asyncDispose](): Promise<void> {
    return this.release();
  }
}
