import { type Abortable, type Body, callable, known, text, wrong } from "./arguments.js";
import { Call, nothing } from "./call.js";
import { Consumer, type ConsumerOptions } from "./consumer.js";
import type { Engine } from "./engine.js";
import { type FileSource, getFile, putFile, type PutFileOptions, type StoredFile, streamFile } from "./files.js";
import { type Duty, runHandlers, type ServeOptions } from "./handlers.js";
import { type FileInfo, type Job, type Reply, type Respond, responder } from "./message.js";
import { type Ack, type Outbox, checkPublish, type Destination, type Pending, Publisher } from "./publishing.js";
import type { PublishOptions } from "./publishing.js";
import { type Answer, type AnswerParts, Requester, type RequestOptions, sendAnswer } from "./requests.js";
import { State } from "./state.js";
import { type MessagesOptions, Subscription } from "./subscription.js";

export type Role = "reader" | "member" | "admin";

export interface Member {
  readonly user: string;
  readonly role: Role;
}

export interface AddMemberOptions extends Abortable {
  /** The default is `"member"`, who may read and publish. */
  role?: Role | undefined;
}

/** @internal A room as the library describes it. */
export interface DescribedRoom {
  subject: string;
  room_id: string;
  encrypted: boolean;
}

/** A room. The object never stands for a later room with the same subject. */
export class Room {
  readonly subject: string;
  readonly encrypted: boolean;

  readonly #engine: Engine;
  readonly #outbox: Outbox;
  readonly #to: Destination;
  readonly #publisher: Publisher;
  readonly #respond: Respond;
  readonly #requester: Requester;

  /** @internal */
  constructor(engine: Engine, outbox: Outbox, { subject, room_id, encrypted }: DescribedRoom) {
    this.subject = subject;
    this.encrypted = encrypted;
    this.#engine = engine;
    this.#outbox = outbox;
    this.#to = { room: subject, room_id, encrypted };
    this.#publisher = new Publisher(engine, this.#to);
    this.#respond = responder(engine);
    this.#requester = new Requester(engine, this.#to, this.#respond);
  }

  /** Publishes a message and waits for its acknowledgement. A cancelled message may still be stored. */
  async publish(body: Body, options: PublishOptions = {}): Promise<Ack> {
    return await this.#publisher.send(body, options, checkPublish(options).signal);
  }

  /**
   * Publishes a message without waiting for its acknowledgement. It waits only while too many messages are in flight.
   * The messages of a room are stored in the order of the calls. The signal cancels only this wait.
   */
  enqueue(body: Body, options: PublishOptions = {}): Promise<Pending> {
    return this.#outbox.enqueue(this.#publisher, body, options);
  }

  /** Subscribes to the room. */
  messages(options: MessagesOptions = {}): Subscription {
    return new Subscription(this.#engine, this.subject, this.#respond, options, this.#to);
  }

  /** Names a work queue of the room. Nothing is sent before its first call. */
  consumer(name: string, options: ConsumerOptions = {}): Consumer {
    return new Consumer(this.#engine, this.subject, name, this.#respond, options, this.#to);
  }

  /** Sends a request to one of the room's services, and returns the answer. Throws a `ServiceError` if it fails. */
  async call(body: Body, options: RequestOptions = {}): Promise<Reply> {
    return await this.#requester.call(body, options);
  }

  /**
   * Like `call`, but yields the parts of the answer as they arrive, and then returns the whole reply. The request is
   * sent when the iteration begins. Leaving the loop gives it up, although its service goes on.
   */
  callInParts(body: Body, options: RequestOptions = {}): AsyncGenerator<Buffer, Reply> {
    return this.#requester.callInParts(body, options);
  }

  /**
   * Answers requests with the handler's result until it is stopped. If the handler throws, so does `call`. A generator
   * streams its answer: `callInParts` gets each yielded part, and `call` their sum.
   */
  async serve(
    handler: (request: Job) => Answer | AnswerParts | Promise<Answer | AnswerParts>,
    options: ServeOptions = {},
  ): Promise<void> {
    callable("handler", handler);
    const { direct = true } = known(options, "parallel", "timeout", "direct", "signal", "onReady", "onError");
    if (typeof direct !== "boolean") {
      throw wrong("direct", "a boolean", direct);
    }
    const handle: Duty["handle"] = (job, send) => {
      const operation = { name: "serve", subject: this.subject, message: job } as const;
      return this.#engine.tracing.span(operation, async () => sendAnswer(await handler(job), send, job));
    };
    const request = { op: "serve", to: this.#to, direct } as const;
    const duty = { step: `serve ${this.subject}`, request, respond: this.#respond, handle };
    await runHandlers(this.#engine, duty, options);
  }

  /** Stores a file of any size. Readers see it only once it is complete. A failed call uses up a stream. */
  putFile(source: FileSource, options: PutFileOptions = {}): Promise<StoredFile> {
    // The options are checked within the span, and JavaScript can pass null.
    const id = (options as PutFileOptions | null)?.id;
    const operation = { name: "send", subject: this.subject, id } as const;
    return this.#engine.tracing.span(operation, () => putFile(this.#engine, this.#to, source, options));
  }

  /** Writes a file to `path`, readable only for its owner. The path is untouched unless the whole file is verified. */
  async getFile(sequence: number, path: string, options: Abortable = {}): Promise<FileInfo> {
    const { signal } = known(options, "signal");
    return getFile(this.#engine, this.#to, sequence, path, signal);
  }

  /** Yields the content of a file, as for `pipeline`. The file is verified only if the loop ends without an error. */
  streamFile(sequence: number, options: Abortable = {}): AsyncGenerator<Buffer, undefined> {
    return streamFile(this.#engine, this.#to, sequence, options);
  }

  /** Opens the keys, locks and schedules of a stored room. Keep the result for further calls. */
  async state(options: Abortable = {}): Promise<State> {
    const { signal } = known(options, "signal");
    return new Call(this.#engine, {
      step: `open the state of ${this.subject}`,
      request: { op: "state_open", to: this.#to },
      happened: "none",
      signal,
      result: () => new State(this.#engine, this.#to),
    }).result;
  }

  async members(options: Abortable = {}): Promise<Member[]> {
    const { signal } = known(options, "signal");
    return new Call(this.#engine, {
      step: `list the members of ${this.subject}`,
      request: { op: "members", room: this.subject, pinned: this.#to },
      happened: "none",
      signal,
      result: ({ members }: { members: Member[] }) => members,
    }).result;
  }

  /**
   * Adds a user, who also gets the room's history if the room shares it or is a work queue. Returns the number of
   * earlier messages that stay closed to a new member. An admin opens them with
   * `unibusctl room member share ROOM USER --all-history`. Repeating the call completes it, and returns 0.
   */
  async addMember(user: string, options: AddMemberOptions = {}): Promise<number> {
    const { role = "member", signal } = known(options, "role", "signal");
    return new Call(this.#engine, {
      step: `add ${user} to ${this.subject}`,
      request: { op: "add_member", user: text("user", user), role, room: this.subject, pinned: this.#to },
      happened: "unknown",
      signal,
      result: (added: { closed_messages: number }) => added.closed_messages,
    }).result;
  }

  async removeMember(user: string, options: Abortable = {}): Promise<void> {
    const { signal } = known(options, "signal");
    const request = { op: "remove_member", user: text("user", user) };
    await this.#change(`remove ${user} from ${this.subject}`, request, signal);
  }

  /** Removes the room with all its messages. */
  async remove(options: Abortable = {}): Promise<void> {
    const { signal } = known(options, "signal");
    await this.#change(`remove ${this.subject}`, { op: "remove_room" }, signal);
  }

  #change(step: string, fields: object, signal: AbortSignal | undefined): Promise<undefined> {
    const request = { ...fields, room: this.subject, pinned: this.#to };
    return new Call(this.#engine, { step, request, happened: "unknown", signal, result: nothing }).result;
  }
}
