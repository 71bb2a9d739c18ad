import { type Body, headerPairs } from "./arguments.js";
import type { Engine } from "./engine.js";
import { type Failure, UnibusError } from "./errors.js";
import { type Ack, checkPublish, Publisher, type PublishOptions } from "./publishing.js";

const THREAD = "unibus-thread";
const REPLY_TO = "unibus-reply-to";

export interface FileInfo {
  /** The name that the sender chose. Do not use it as a path without checking it. */
  readonly name: string;
  readonly size: number;
}

/** @internal A message without its body, as the library describes it. */
export interface Described {
  subject: string;
  room_id: string;
  sequence: number;
  position?: string;
  time_ms: number;
  user: string;
  encrypted: boolean;
  headers: [string, string][];
  file?: FileInfo;
  unreadable?: Failure;
}

/** @internal A job or request without its body. */
export interface Delivery extends Loading {
  message: Described;
  deliveries: number;
}

/** @internal The result of loading the file of a job or a dead letter. */
export interface Loading {
  /** True if the body is the content of the message's file. */
  loaded?: boolean;
  /** The reason why it is not: the file exceeds the limit, or its download has failed. */
  content_error?: Failure;
  /** True if the program has not asked for the content, and so may download the file itself. */
  content_optional?: boolean;
}

/** The warnings for a body that is not the content, by the property that says so. */
const FALSE_BODIES = {
  failed: "the service has failed, and the body is only the reason; use `room.call`, or check `reply.failed`",
  file: "it is a file, and the body is empty; check `message.file` and use `room.getFile`",
};
type Flag = keyof typeof FALSE_BODIES;

/** Each warning is emitted once in a process, as Node's deprecations are. */
const warned = new Set<Flag>();
const failures = new WeakSet<object>();

/** @internal Returns whether a value is a failed reply, which does not count as the program's check. */
export function isFailure(value: unknown): boolean {
  return failures.has(value as object);
}

/** @internal Publishes in the room of a message. */
export type Respond = (message: Described, body: Body, options: PublishOptions) => Promise<Ack>;

/** @internal An answer goes only into the room of its message, and never into a later one with that subject. */
export function responder(engine: Engine): Respond {
  return (message, body, options) => {
    const to = { room: message.subject, room_id: message.room_id, encrypted: message.encrypted };
    return new Publisher(engine, to).send(body, options, options.signal, message.position);
  };
}

/** A message of a room. Logging the object does not show its body. */
export class Message {
  readonly subject: string;
  readonly sequence: number;
  /** The text to save for the option `after`. Only the stored messages of subscriptions and workers have one. */
  readonly position: string | undefined;
  readonly time: Date;
  /** The user who published the message. */
  readonly user: string;
  /** The file that the message stands for, which `Room.getFile` fetches. */
  readonly file: FileInfo | undefined;
  /** The reason why the message cannot be read. `body` and `text` throw it. */
  readonly error: UnibusError | undefined;

  readonly #described: Described;
  readonly #body: Buffer;
  readonly #respond: Respond;
  /** The reason why the file of a job is not loaded. `body` throws it until the program has read `file`. */
  readonly #contentError: Failure | undefined;
  #headers: Record<string, string> | undefined;
  /** The property that marks the body as something other than the content, until the program has read it. */
  #unchecked: Flag | undefined;

  /** @internal */
  constructor(described: Described, body: Buffer, respond: Respond, loading: Loading = {}) {
    const failure = described.unreadable ?? (loading.content_optional ? undefined : loading.content_error);
    this.subject = described.subject;
    this.sequence = described.sequence;
    this.position = described.position;
    this.time = new Date(described.time_ms);
    this.user = described.user;
    this.file = described.file;
    this.error = failure && new UnibusError(failure);
    this.#described = described;
    this.#body = body;
    this.#respond = respond;
    this.#contentError = loading.content_error;
    if (this.file !== undefined && !loading.loaded) {
      this.expectCheck("file", this.file);
    }
  }

  /**
   * The content. Throws `error` if the message cannot be read. The body of a job that is a file is the file's content,
   * or throws if that is not loaded; see `contentMax`. Any other file and a failed reply have no content here, so
   * reading their body emits a warning unless you also read `file` or `failed`.
   */
  get body(): Buffer {
    if (this.error !== undefined) {
      throw this.error;
    }
    if (this.#unchecked !== undefined) {
      if (this.#contentError !== undefined) {
        throw new UnibusError(this.#contentError);
      }
      this.#warn(this.#unchecked);
    }
    return this.#body;
  }

  /** The body, decoded as UTF-8. */
  get text(): string {
    return this.body.toString();
  }

  /** The last value of each header. */
  get headers(): Readonly<Record<string, string | undefined>> {
    if (this.#headers === undefined) {
      // The sender chooses the names, so the object has no prototype with which they could collide.
      this.#headers = Object.create(null) as Record<string, string>;
      for (const [name, value] of this.#described.headers) {
        this.#headers[name] = value;
      }
    }
    return this.#headers;
  }

  /** All names and values in their order, including repeated names. */
  get rawHeaders(): readonly (readonly [string, string])[] {
    return this.#described.headers;
  }

  /** Publishes an answer in the room and the thread of this message. Throws `OUT_OF_RANGE` if a restore lost it. */
  async reply(body: Body, options: PublishOptions = {}): Promise<Ack> {
    const headers = headerPairs(checkPublish(options).headers);
    const thread = this.headers[THREAD];
    if (thread) {
      headers.push([THREAD, thread]);
    }
    // Messages of a room that stores nothing have no sequence to refer to.
    if (this.sequence > 0) {
      headers.push([REPLY_TO, String(this.sequence)]);
    }
    return this.#respond(this.#described, body, { ...options, headers });
  }

  /** @internal Replaces a property with a getter that notes that the program has read it. */
  protected expectCheck(flag: Flag, value: unknown): void {
    this.#unchecked = flag;
    const get = (): unknown => {
      this.#unchecked = undefined;
      return value;
    };
    Object.defineProperty(this, flag, { get });
  }

  #warn(flag: Flag): void {
    const warning = new Error(`read the body of a message of ${this.subject}: ${FALSE_BODIES[flag]}`);
    // The check may follow at once, as in `const { body, failed } = reply`.
    queueMicrotask(() => {
      if (this.#unchecked !== undefined && !warned.has(flag)) {
        warned.add(flag);
        const detail = warning.stack?.replace(/^.*\n/, "");
        process.emitWarning(warning.message, { type: "UnibusWarning", code: "BODY_UNCHECKED", detail });
      }
    });
  }
}

/** The answer to a request. */
export class Reply extends Message {
  /** True if the service's handler has failed. The body then describes the failure. */
  readonly failed: boolean;

  /** @internal */
  constructor(described: Described, body: Buffer, respond: Respond, failed: boolean) {
    super(described, body, respond);
    this.failed = failed;
    if (failed) {
      failures.add(this);
      this.expectCheck("failed", failed);
    }
  }
}

/** A message that a worker or service gives to its handler. */
export class Job extends Message {
  /** The number of deliveries, including this one. A request is delivered once. */
  readonly deliveries: number;
  readonly #controller: Pick<AbortController, "signal">;

  /** @internal */
  constructor(delivery: Delivery, body: Buffer, respond: Respond, controller: Pick<AbortController, "signal">) {
    super(delivery.message, body, respond, delivery);
    this.deliveries = delivery.deliveries;
    this.#controller = controller;
  }

  /**
   * Aborted when the handler's result no longer counts: after its timeout, when a worker has lost the job to another
   * one, or when its worker or batch has ended.
   */
  get signal(): AbortSignal {
    return this.#controller.signal;
  }
}
