// Passes requests to the library, and routes the frames of its results to their calls.

import { clearInterval, setInterval } from "node:timers";

import { addon, type NativeEngine } from "./addon.js";
import { type Failure, UnibusError } from "./errors.js";
import { NO_TRACING, type Tracing } from "./tracing.js";

/** Bytes before a frame's JSON: the call's id, the kind, and the lengths of the JSON and of the body. */
const HEAD_BYTES = 20;
const DONE = 0;
const ITEM = 2;

/** The longest delay that Node's timers accept. */
export const TIMER_MAX_MS = 2 ** 31 - 1;

/** The pause between two looks at the results while the program exits, when the library cannot wake it. */
const EXIT_POLL_MS = 1;

/** The size of the buffer into which tasks are taken. A larger task gets one of its own. */
const TASK_BUFFER_BYTES = 64 * 1024;

const EMPTY = Buffer.alloc(0);

/** The recipient of a call's results. Its methods must not throw. */
export interface Receiver {
  readonly isPublish?: boolean;
  /** Takes a result after which the call goes on. `size` is the credit that it costs. */
  item(value: unknown, body: Buffer, size: number): void;
  done(value: unknown, body: Buffer): void;
  fail(error: unknown): void;
  /** Ends the call because the engine has stopped. */
  stopped(): void;
}

/** A job or request that has begun. */
export interface TakenTask {
  value: unknown;
  body: Buffer;
  /** True if it is worth asking for another task. */
  hasMore: boolean;
}

/** The destination of a bus's log. `console` and the loggers of pino and winston have these methods. */
export interface Logger {
  info(message: string): unknown;
  warn(message: string): unknown;
  error(message: string): unknown;
}

/** A running worker or service, or a batch that is being processed. */
export interface Worker {
  /** Stops it gracefully, and waits for that. */
  drain(): Promise<unknown>;
  /** Returns the jobs whose handlers have not ended. */
  running(): { subject: string; sequence: number }[];
  /** Gives up the running handlers, so that the library no longer waits for them. */
  abandon(): void;
}

/** Copies a body, so that a message which the program keeps does not keep the other frames. */
function copy(frames: Buffer, start: number, end: number): Buffer {
  return start === end ? EMPTY : Buffer.from(frames.subarray(start, end));
}

/** One connection of the library. */
export class Engine {
  readonly workers = new Set<Worker>();
  readonly tracing: Tracing;
  /** New calls are refused once this is true. */
  isClosed = false;

  readonly #logger: Logger | undefined;
  #native: NativeEngine | undefined;
  readonly #receivers = new Map<number, Receiver>();
  #lastId = 0;
  /** The library's wake-up does not keep the event loop running, so this timer does while calls are awaited. */
  readonly #keepAlive: NodeJS.Timeout;
  #holds = 0;
  #taskBuffer: Buffer | undefined;

  constructor(tracing = NO_TRACING, logger?: Logger) {
    this.tracing = tracing;
    this.#logger = logger;
    this.#native = new (addon().Engine)(() => {
      this.#dispatch();
    });
    this.#keepAlive = setInterval(() => undefined, TIMER_MAX_MS).unref();
  }

  /** Logs a warning, which begins with its stable code in square brackets. */
  warn(code: string, message: string): void {
    this.#write("warn", `[${code}] ${message}`);
  }

  /** Logs a line that is not a warning. */
  log(level: "info" | "error", message: string): void {
    this.#write(level, message);
  }

  /** Writes to the program's logger, or else to standard error. */
  #write(level: keyof Logger, message: string): void {
    if (this.#logger === undefined) {
      // `console.info` would write to standard output, which belongs to the program.
      console[level === "error" ? "error" : "warn"](`unibus: ${message}`);
    } else {
      this.#logger[level](`unibus: ${message}`);
    }
  }

  /** Begins a call and returns its id. The library copies the body before this returns. */
  begin(json: string, body: Uint8Array | undefined, receiver: Receiver): number {
    const id = ++this.#lastId;
    this.#native?.submit(id, json, body);
    this.#receivers.set(id, receiver);
    return id;
  }

  /** Gives input to a call. After the call's end, the library takes only the `settle` of a handler that has run on. */
  send(id: number, json: string, body?: Uint8Array): void {
    this.#native?.submit(id, json, body);
  }

  /** Begins the next task of a worker or service, if there is one. */
  takeTask(id: number): TakenTask | undefined {
    let frame = (this.#taskBuffer ??= Buffer.allocUnsafeSlow(TASK_BUFFER_BYTES));
    let end = this.#native?.takeTask(id, frame) ?? 0;
    while (end > frame.length) {
      frame = Buffer.allocUnsafeSlow(end);
      end = this.#native?.takeTask(id, frame) ?? 0;
    }
    if (end === 0) {
      return undefined;
    }
    const bodyStart = HEAD_BYTES + frame.readUInt32LE(12);
    const value: unknown = JSON.parse(frame.toString("utf8", HEAD_BYTES, bodyStart));
    return { value, body: copy(frame, bodyStart, end), hasMore: frame.readUInt32LE(8) > 0 };
  }

  /** Ends a call, unless it has ended. Its receiver gets no further result. */
  cancel(id: number): void {
    if (this.#receivers.delete(id)) {
      this.#native?.cancel(id);
    }
  }

  /** Keeps the event loop running until the matching `release`. */
  hold(): void {
    if (this.#holds++ === 0) {
      this.#keepAlive.ref();
    }
  }

  release(): void {
    if (--this.#holds === 0) {
      this.#keepAlive.unref();
    }
  }

  /**
   * Closes the library's connection without the event loop, for a program that is exiting. Returns the errors of the
   * publishes that were in flight, and of closing. No other call gets a result any more.
   */
  closeBlocking(timeout: number): unknown[] {
    const errors: unknown[] = [];
    const ignore = (): void => undefined;
    const collector: Receiver = { item: ignore, done: ignore, fail: (error) => errors.push(error), stopped: ignore };
    for (const worker of this.workers) {
      worker.abandon();
    }
    for (const [id, receiver] of this.#receivers) {
      if (receiver.isPublish) {
        this.#receivers.set(id, collector);
      } else {
        this.#receivers.delete(id);
      }
    }

    // The library ends this call at its timeout.
    const closing = this.begin(JSON.stringify({ op: "close", timeout_ms: timeout }), undefined, collector);
    const pause = new Int32Array(new SharedArrayBuffer(4));
    while (this.#native !== undefined && this.#receivers.has(closing)) {
      Atomics.wait(pause, 0, 0, EXIT_POLL_MS);
      this.#dispatch();
    }
    this.stop();
    return errors;
  }

  /** Ends all calls, connections and threads. */
  stop(): void {
    this.isClosed = true;
    this.#native?.stop();
    // The native engine refers to this object through its wake-up, so it can be collected only without this reference.
    this.#native = undefined;
    clearInterval(this.#keepAlive);
    for (const receiver of this.#receivers.values()) {
      receiver.stopped();
    }
    this.#receivers.clear();
  }

  #dispatch(): void {
    const frames = this.#native?.poll() ?? EMPTY;
    let end = 0;
    while (end < frames.length) {
      const head = end;
      const id = frames.readUInt32LE(head) + frames.readUInt32LE(head + 4) * 2 ** 32;
      const kind = frames.readUInt32LE(head + 8);
      const jsonStart = head + HEAD_BYTES;
      const bodyStart = jsonStart + frames.readUInt32LE(head + 12);
      end = bodyStart + frames.readUInt32LE(head + 16);

      const receiver = this.#receivers.get(id);
      if (receiver === undefined) {
        continue;
      }
      const value: unknown = JSON.parse(frames.toString("utf8", jsonStart, bodyStart));
      const body = copy(frames, bodyStart, end);
      if (kind === ITEM) {
        receiver.item(value, body, end - jsonStart);
        continue;
      }
      this.#receivers.delete(id);
      if (kind === DONE) {
        receiver.done(value, body);
      } else {
        receiver.fail(new UnibusError(value as Failure));
      }
    }
  }
}
