import { type Body, headerPairs } from "./arguments.js";
import type { Engine } from "./engine.js";
import { type Failure, invalid, UnibusError } from "./errors.js";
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
  id?: string | undefined;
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
  /**
   * The id that the sender gave. Users choose ids independently, so a key for another system is the pair of `user` and
   * `id`. The messages of a signed room have none.
   */
  readonly id: string | undefined;
  /** The file that the message stands for, which `Room.getFile` fetches. */
  readonly file: FileInfo | undefined;
  /** The reason why the message cannot be read. `body` and `text` throw it. */
  readonly error: UnibusError | undefined;

  readonly #described: Described;
  readonly #body: Buffer;
  readonly #respond: Respond;
  /** False for a file whose content is not loaded. */
  readonly #hasContent: boolean;
  #headers: Record<string, string> | undefined;

  /** @internal */
  constructor(described: Described, body: Buffer, respond: Respond, loading: Loading = {}) {
    const failure = described.unreadable ?? loading.content_error;
    this.subject = described.subject;
    this.sequence = described.sequence;
    this.position = described.position;
    this.time = new Date(described.time_ms);
    this.user = described.user;
    this.id = described.id;
    this.file = described.file;
    this.error = failure && new UnibusError(failure);
    this.#described = described;
    this.#body = body;
    this.#respond = respond;
    this.#hasContent = described.file === undefined || loading.loaded === true;
  }

  /**
   * The content. Throws `error` if the message cannot be read. It also throws for a file, unless a job or dead letter
   * has loaded the file's content; see `contentMax`.
   */
  get body(): Buffer {
    if (this.error !== undefined) {
      throw this.error;
    }
    if (!this.#hasContent) {
      const step = `read the body of ${this.subject}/${this.sequence}`;
      const remedy = "check `file` first, and fetch the content with `room.getFile` or `room.streamFile`";
      throw invalid(`${step}: the message is a file, whose content is not loaded`, remedy);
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
}

/** The answer to a request. */
export class Reply extends Message {}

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
