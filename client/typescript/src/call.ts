import { checkSignal } from "./arguments.js";
import type { Engine, Receiver, TakenTask } from "./engine.js";
import { cancelled, closed, type Happened } from "./errors.js";
import { watch } from "./signals.js";
import type { Carrier } from "./tracing.js";

/** The description of a call. */
export interface Plan<T> {
  /** The step and its object, with which errors begin. */
  step: string;
  /** The request, or its JSON. */
  request: object | string;
  body?: Uint8Array;
  /** The effect that the call has had if it is interrupted. */
  happened: Happened;
  signal?: AbortSignal | undefined;
  /** True if the end of the program waits for the call, and fails with it. */
  isPublish?: boolean;
  /** Takes the items. The call fails with anything that this throws. */
  item?: (value: never, body: Buffer, size: number) => void;
  /** Makes the call's result from its last frame. */
  result: (value: never, body: Buffer) => T;
}

/** Throws unless a new call may begin. */
export function admit(engine: Engine, step: string, signal: AbortSignal | undefined): void {
  checkSignal(signal);
  if (engine.isClosed) {
    throw closed(step, "none");
  }
  if (signal?.aborted) {
    throw cancelled(step, "none", signal.reason);
  }
}

function encode(request: object | string, carrier: Carrier | undefined): string {
  const json = typeof request === "string" ? request : JSON.stringify(request);
  return carrier ? `${json.slice(0, -1)},${JSON.stringify(carrier).slice(1)}` : json;
}

/** A running call. It keeps the event loop running until it ends, unless `hold(false)` says otherwise. */
export class Call<T> implements Receiver {
  readonly result: Promise<T>;
  readonly isPublish: boolean;

  readonly #engine: Engine;
  readonly #plan: Omit<Plan<T>, "request" | "body">;
  readonly #id: number;
  readonly #unwatch: (() => void) | undefined;
  #resolve!: (value: T) => void;
  #reject!: (error: unknown) => void;
  #isHeld = false;
  #hasEnded = false;

  /** Begins the call, or throws if the bus is closed or the signal is aborted. */
  constructor(engine: Engine, { step, request, body, happened, signal, isPublish = false, item, result }: Plan<T>) {
    admit(engine, step, signal);
    this.isPublish = isPublish;
    this.#engine = engine;
    this.#plan = { step, happened, item, result };
    // A call with items may run for days, and so belongs to no span.
    this.#id = engine.begin(encode(request, item ? undefined : engine.tracing.carrier()), body, this);
    this.result = new Promise((resolve, reject) => {
      this.#resolve = resolve;
      this.#reject = reject;
    });

    this.hold(true);
    this.#unwatch =
      signal &&
      watch(signal, () => {
        this.fail(cancelled(step, happened, signal.reason));
      });
  }

  /** Sets whether the call keeps the event loop running. */
  hold(isAwaited: boolean): void {
    if (isAwaited === this.#isHeld || this.#hasEnded) {
      return;
    }
    this.#isHeld = isAwaited;
    if (isAwaited) {
      this.#engine.hold();
    } else {
      this.#engine.release();
    }
  }

  /** Gives input to the call. */
  send(input: object, body?: Uint8Array): void {
    this.#engine.send(this.#id, JSON.stringify(input), body);
  }

  /** Begins the next task of a worker or service, if there is one. */
  takeTask(): TakenTask | undefined {
    return this.#engine.takeTask(this.#id);
  }

  item(value: unknown, body: Buffer, size: number): void {
    try {
      this.#plan.item?.(value as never, body, size);
    } catch (error) {
      this.fail(error);
    }
  }

  done(value: unknown, body: Buffer): void {
    this.#end();
    this.#resolve(this.#plan.result(value as never, body));
  }

  fail(error: unknown): void {
    this.#end();
    this.#reject(error);
  }

  stopped(): void {
    this.fail(closed(this.#plan.step, this.#plan.happened));
  }

  /** Cancels the call in the library if it still runs there, so that `done` and `fail` can also end it early. */
  #end(): void {
    this.#engine.cancel(this.#id);
    this.hold(false);
    this.#hasEnded = true;
    this.#unwatch?.();
  }
}

/** The `result` of a call that returns nothing. */
export function nothing(): undefined {
  return undefined;
}
