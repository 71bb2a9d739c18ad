import { clearTimeout, setTimeout } from "node:timers";

import { type Abortable, callable, checkSignal, integer, known, milliseconds, text, wrong } from "./arguments.js";
import { Call, nothing } from "./call.js";
import { type ConnectionEvent, type ConnectionState, followEvents, type Health, type Stats } from "./connection.js";
import { toHealth, toStats } from "./connection.js";
import { Consumer, type ConsumerOptions } from "./consumer.js";
import { Engine, type Logger, TIMER_MAX_MS } from "./engine.js";
import { cancelled, invalid, UnibusError } from "./errors.js";
import { atExit, CLOSE_TIMEOUT_MS, timeLeft } from "./exit.js";
import { type Respond, responder } from "./message.js";
import { Outbox } from "./publishing.js";
import { type DescribedRoom, Room } from "./room.js";
import { abortable } from "./signals.js";
import { type MessagesOptions, Subscription } from "./subscription.js";
import { NO_TRACING, type Tracing } from "./tracing.js";

const HEALTH_TIMEOUT_MS = 2000;

export interface ConnectOptions extends Abortable {
  /** Milliseconds for which each call of the bus is retried during an outage. */
  timeout?: number | undefined;
  /** The text of a credential bundle, in place of a profile or the environment. */
  credentials?: string | undefined;
  /** Returns without waiting for the cluster. `bus.consumer` and `bus.messages` then wait for the first connection. */
  lazy?: boolean | undefined;
  /** Takes the outages and recoveries, which are also logged. */
  onConnection?: ((event: ConnectionEvent) => unknown) | undefined;
  /** Takes outages, recoveries and the errors of handlers. The default writes to standard error. */
  logger?: Logger | undefined;
  /** Carries traces through messages, jobs and requests. Pass `openTelemetry()` from `unibus/opentelemetry`. */
  tracing?: Tracing | undefined;
}

export interface HealthOptions extends Abortable {
  /** Milliseconds after which the cluster counts as unavailable. The default is 2 seconds. */
  timeout?: number | undefined;
}

/**
 * The limits beyond which a room deletes its oldest messages. A missing one gives a new room no limit, and matches any.
 * At its limit of `bytes` or `messages`, a work queue deletes nothing, and makes its publishers wait.
 */
export interface Retention {
  /** The age of a message, in milliseconds. */
  age?: number | undefined;
  bytes?: number | undefined;
  messages?: number | undefined;
}

export interface EnsureRoomOptions extends Abortable {
  /** Encrypts messages end to end. The default is true. */
  encrypted?: boolean | undefined;
  /** Stores messages. The default is true; a room for requests needs no storage. */
  stored?: boolean | undefined;
  /** Signs the messages of a plaintext room. The default is false. */
  signed?: boolean | undefined;
  /** Lets new members read earlier messages. The default is false. */
  shareHistory?: boolean | undefined;
  /** Leaves out the cluster's spare admin, who could read the room. The default is false. */
  private?: boolean | undefined;
  /** Limits what the room keeps. An existing room must have the limits that are given. */
  retention?: Retention | undefined;
  /** Deletes each job that all consumers have finished. By default a new room does not, and an existing one may. */
  workQueue?: boolean | undefined;
  /** Time for which the room remembers a message id, in milliseconds, from two minutes to the default of a day. */
  idWindow?: number | undefined;
}

export interface CloseOptions extends Abortable {
  /** Milliseconds to wait for handlers and publishes. The default is 10 seconds. */
  timeout?: number | undefined;
}

/** Signs in with the option `credentials`, or else with those in the environment, or else with the default profile. */
export function connect(options: ConnectOptions): Promise<Bus>;
/** Signs in with a profile. Without one, it uses the credentials in the environment, or else the default profile. */
export function connect(profile?: string, options?: ConnectOptions): Promise<Bus>;
export async function connect(first?: string | ConnectOptions, second?: ConnectOptions): Promise<Bus> {
  if (typeof first === "object" && second === undefined) {
    return connect(undefined, first);
  }
  const options = checkConnect(second);
  const { credentials, lazy, timeout, signal } = options;
  const request = {
    op: "connect",
    profile: first === undefined ? first : text("profile", first),
    credentials: credentials === undefined ? credentials : text("credentials", credentials),
    environment: credentials === undefined ? environment() : undefined,
    lazy,
    timeout_ms: milliseconds("timeout", timeout),
  };

  const engine = new Engine(options.tracing, options.logger);
  try {
    const result = ({ user }: { user: string }): Bus => new Bus(engine, user, options);
    const bus = await new Call(engine, { step: "connect", request, happened: "none", signal, result }).result;
    if (credentials !== undefined) {
      await bus.stats().catch(refuseOldLibrary);
    }
    return bus;
  } catch (error) {
    engine.stop();
    throw error;
  }
}

/** A library without counters also ignores `credentials`, and may have signed in as another user. */
function refuseOldLibrary(cause: unknown): never {
  const message = "connect: libunibus is older than this package";
  const remedy = "unset UNIBUS_LIBRARY, or set it to the libunibus.so of this package's version";
  throw new UnibusError({ code: "VERSION_SKEW", message, retry: "after_repair", happened: "none", remedy }, { cause });
}

function checkConnect(options: ConnectOptions = {}): ConnectOptions {
  if ("profile" in Object(options)) {
    throw invalid("argument options: the profile is not an option", "call `connect(profile, options)`");
  }
  known(options, "credentials", "lazy", "timeout", "onConnection", "logger", "tracing", "signal");
  const { onConnection = nothing, logger = console, tracing = NO_TRACING } = options;
  callable("onConnection", onConnection);
  for (const level of ["info", "warn", "error"]) {
    callable(`logger.${level}`, Reflect.get(Object(logger), level));
  }
  if (!("span" in Object(tracing))) {
    throw wrong("tracing", "the result of `openTelemetry()` from unibus/opentelemetry", tracing);
  }
  return options;
}

function retentionLimits(retention: Retention): object {
  const { age, bytes, messages } = known(retention, "age", "bytes", "messages");
  return {
    age_ms: milliseconds("retention.age", age),
    bytes: bytes === undefined ? bytes : integer("retention.bytes", bytes, 1),
    messages: messages === undefined ? messages : integer("retention.messages", messages, 1),
  };
}

/** Returns `process.env` if it chooses a user. In Jest and in worker threads it is a copy, which the library lacks. */
function environment(): Record<string, string> | undefined {
  const variables = Object.entries(process.env).flatMap(([name, value]) =>
    typeof value === "string" ? [[name, value.toWellFormed()] as const] : [],
  );
  const choosesUser = variables.some(([name]) => /^UNIBUS_(CREDENTIALS|IDENTITY|PROFILE)/.test(name));
  return choosesUser ? Object.fromEntries(variables) : undefined;
}

/** A connection to a cluster. One is enough for a program, and it keeps the program running only during calls. */
export class Bus implements AsyncDisposable {
  /** The user who is signed in. */
  readonly user: string;

  readonly #engine: Engine;
  readonly #outbox: Outbox;
  readonly #respond: Respond;
  readonly #forgetAtExit: () => void;
  #state: ConnectionState;
  #closing: Promise<void> | undefined;

  readonly #toRoom = (room: DescribedRoom): Room => new Room(this.#engine, this.#outbox, room);

  /** @internal */
  constructor(engine: Engine, user: string, { lazy, onConnection }: ConnectOptions) {
    this.user = user;
    this.#engine = engine;
    this.#outbox = new Outbox(engine);
    this.#respond = responder(engine);
    this.#forgetAtExit = atExit((timeout) => this.#closeAtExit(timeout));
    this.#state = lazy ? "connecting" : "connected";
    followEvents(engine, (event) => {
      this.#state = event.kind === "connected" || event.kind === "reconnected" ? "connected" : "disconnected";
      return onConnection?.(event);
    });
  }

  /** The state after the last connection event. A closed bus is `"disconnected"`. */
  get state(): ConnectionState {
    return this.#engine.isClosed ? "disconnected" : this.#state;
  }

  /** Waits without a time limit for the first connection. Throws if the cluster refuses the credentials. */
  async waitConnected(options: Abortable = {}): Promise<void> {
    const { signal } = known(options, "signal");
    const request = { op: "wait_connected" };
    const step = "wait for the cluster";
    await new Call(this.#engine, { step, request, happened: "none", signal, result: nothing }).result;
    // The event may arrive after this answer.
    if (this.#state === "connecting") {
      this.#state = "connected";
    }
  }

  /** Asks the cluster whether it can serve this user, as for a readiness probe. An outage is a result, not an error. */
  async health(options: HealthOptions = {}): Promise<Health> {
    const { timeout, signal } = known(options, "timeout", "signal");
    const request = { op: "health", timeout_ms: milliseconds("timeout", timeout) ?? HEALTH_TIMEOUT_MS };
    const step = "check the health";
    return new Call(this.#engine, { step, request, happened: "none", signal, result: toHealth }).result;
  }

  /** Returns the counters of this bus, without asking the cluster. */
  async stats(): Promise<Stats> {
    const request = { op: "stats" };
    return new Call(this.#engine, { step: "read the counters", request, happened: "none", result: toStats }).result;
  }

  /** Finds a room. It never creates one. */
  async room(subject: string, options: Abortable = {}): Promise<Room> {
    const { signal } = known(options, "signal");
    const request = { op: "room", room: text("subject", subject) };
    const step = `find the room ${subject}`;
    return new Call(this.#engine, { step, request, happened: "none", signal, result: this.#toRoom }).result;
  }

  /** Creates a room unless it exists, and refuses an existing one that differs in `encrypted` or a given option. */
  async ensureRoom(subject: string, options: EnsureRoomOptions = {}): Promise<Room> {
    const switches = ["encrypted", "stored", "signed", "shareHistory", "private", "workQueue"] as const;
    known(options, ...switches, "retention", "idWindow", "signal");
    const { encrypted = true, stored, signed, shareHistory, signal } = options;
    const room = text("subject", subject);
    const retention = options.retention === undefined ? undefined : retentionLimits(options.retention);
    const policy = { encrypted, stored, signed, share_history: shareHistory, retention, work_queue: options.workQueue };
    const idWindow = milliseconds("idWindow", options.idWindow);
    const request = { op: "ensure_room", room, ...policy, id_window_ms: idWindow, private: options.private ?? false };
    const step = `ensure the room ${subject}`;
    return new Call(this.#engine, { step, request, happened: "unknown", signal, result: this.#toRoom }).result;
  }

  /** Lists the rooms that the user may read, or those of them that match a filter such as `ops.>`. */
  async rooms(filter?: string, options: Abortable = {}): Promise<Room[]> {
    const { signal } = known(options, "signal");
    const request = { op: "list_rooms", filter: filter === undefined ? filter : text("filter", filter) };
    const result = ({ rooms }: { rooms: DescribedRoom[] }): Room[] => rooms.map(this.#toRoom);
    return new Call(this.#engine, { step: "list rooms", request, happened: "none", signal, result }).result;
  }

  /** Subscribes to the rooms of a filter, including those that are created or joined later. */
  messages(filter: string, options: MessagesOptions = {}): Subscription {
    return new Subscription(this.#engine, filter, this.#respond, options);
  }

  /** Names a work queue over the rooms of a filter, including later ones. Nothing is sent before its first call. */
  consumer(filter: string, name: string, options: ConsumerOptions = {}): Consumer {
    return new Consumer(this.#engine, filter, name, this.#respond, options);
  }

  /**
   * Stops workers and services gracefully, waits for the publishes in flight, releases the locks, and disconnects.
   * Other calls that are still running then fail. It throws if a handler or a publish has not ended in time, or if an
   * enqueued message has failed and the program has not asked for its answer. The bus is closed even then. A second
   * call waits for the same result.
   */
  async close(options: CloseOptions = {}): Promise<void> {
    const { timeout, signal } = known(options, "timeout", "signal");
    checkSignal(signal);
    if (this.#closing !== undefined) {
      return abortable(this.#closing, signal, () => cancelled("close", "unknown", signal?.reason));
    }
    const wait = timeout === 0 ? 0 : milliseconds("timeout", timeout);
    this.#closing = this.#close(wait ?? CLOSE_TIMEOUT_MS, signal);
    return this.#closing;
  }

  [Symbol.asyncDispose](): Promise<void> {
    return this.close();
  }

  async #close(timeout: number, signal: AbortSignal | undefined): Promise<void> {
    const deadline = performance.now() + timeout;
    const abort = (): Error => cancelled("close", "unknown", signal?.reason);
    let unfinished: UnibusError | undefined;
    try {
      // Running handlers may still make calls.
      if (this.#engine.workers.size > 0) {
        await abortable(this.#drain(timeout), signal, abort);
        unfinished = this.#abandonWorkers(timeout);
      }

      const request = { op: "close", timeout_ms: timeLeft(deadline) };
      const flush = new Call(this.#engine, { step: "close", request, happened: "unknown", result: nothing });
      this.#engine.isClosed = true;
      await abortable(flush.result, signal, abort);
    } finally {
      this.#forgetAtExit();
      this.#engine.stop();
    }
    const undone = this.#outbox.unseenFailure() ?? unfinished;
    if (undone) {
      throw undone;
    }
  }

  #closeAtExit(timeout: number): boolean {
    const error = this.#engine.closeBlocking(timeout)[0] ?? this.#outbox.unseenFailure();
    if (error !== undefined) {
      this.#engine.log("error", `the program has ended with unfinished work on its bus: ${(error as Error).message}`);
    }
    return error === undefined;
  }

  /** Gives up the workers that have not ended in time, and returns the error for their running handlers. */
  #abandonWorkers(timeout: number): UnibusError | undefined {
    const workers = [...this.#engine.workers];
    const jobs = workers.flatMap((worker) => worker.running());
    for (const worker of workers) {
      worker.abandon();
    }
    if (jobs[0] === undefined) {
      return undefined;
    }
    const message =
      `close: ${jobs.length} of the running jobs and requests did not finish within ${timeout} ms, such as ` +
      `${jobs[0].subject} #${jobs[0].sequence}; these jobs are delivered again, and may run twice`;
    const remedy = "give `close` a longer `timeout`, or abort the worker's `signal` and await `run` first";
    return new UnibusError({ code: "OUTCOME_UNKNOWN", message, retry: "never", happened: "unknown", remedy });
  }

  /** Waits until all workers and services have ended, or until the time is over. */
  #drain(timeout: number): Promise<unknown> {
    return new Promise((resolve) => {
      const timer = setTimeout(resolve, Math.min(timeout, TIMER_MAX_MS)).unref();
      void Promise.all([...this.#engine.workers].map((worker) => worker.drain())).then((ends) => {
        clearTimeout(timer);
        resolve(ends);
      });
    });
  }
}
