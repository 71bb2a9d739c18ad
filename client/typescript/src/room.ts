import { isUint8Array } from "node:util/types";

import { type Abortable, type Body, bytes, callable, headerPairs, type HeadersInit } from "./arguments.js";
import { known, milliseconds, text, wrong } from "./arguments.js";
import { Call, nothing, type Plan } from "./call.js";
import { Consumer, type ConsumerOptions } from "./consumer.js";
import type { Engine } from "./engine.js";
import { ServiceError } from "./errors.js";
import { type FileSource, getFile, putFile, type PutFileOptions, type StoredFile, streamFile } from "./files.js";
import { type Duty, runHandlers, type ServeOptions } from "./handlers.js";
import { type Described, type FileInfo, type Job, Reply, type Respond, responder } from "./message.js";
import { type Ack, type Outbox, checkPublish, type Destination, type Pending, Publisher } from "./publishing.js";
import type { PublishOptions } from "./publishing.js";
import { State } from "./state.js";
import { type MessagesOptions, Subscription } from "./subscription.js";

const REQUEST_TIMEOUT_MS = 10_000;

export type Role = "reader" | "member" | "admin";

export interface Member {
  readonly user: string;
  readonly role: Role;
}

export interface AddMemberOptions extends Abortable {
  /** The default is `"member"`, who may read and publish. */
  role?: Role | undefined;
}

export interface RequestOptions extends Abortable {
  headers?: HeadersInit | undefined;
  /** Milliseconds to wait for the reply. The default is 10 seconds. */
  timeout?: number | undefined;
}

/** The result of a service's handler. */
export type Answer = Body | { body: Body; headers?: HeadersInit | undefined };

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

  /** @internal */
  constructor(engine: Engine, outbox: Outbox, { subject, room_id, encrypted }: DescribedRoom) {
    this.subject = subject;
    this.encrypted = encrypted;
    this.#engine = engine;
    this.#outbox = outbox;
    this.#to = { room: subject, room_id, encrypted };
    this.#publisher = new Publisher(engine, this.#to);
    this.#respond = responder(engine);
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
    const { headers, timeout, signal } = known(options, "headers", "timeout", "signal");
    const timeout_ms = milliseconds("timeout", timeout) ?? REQUEST_TIMEOUT_MS;
    const plan: Plan<Reply | ServiceError> = {
      step: `request to ${this.subject}`,
      request: { op: "request", to: this.#to, headers: headerPairs(headers), timeout_ms },
      body: bytes(body),
      happened: "unknown",
      signal,
      result: ({ message, failed }: { message: Described; failed: boolean }, content: Buffer) =>
        failed ? new ServiceError(this.subject, content.toString()) : new Reply(message, content, this.#respond),
    };
    const operation = { name: "request", subject: this.subject } as const;
    return this.#engine.tracing.span(operation, async () => {
      const reply = await new Call(this.#engine, plan).result;
      if (reply instanceof ServiceError) {
        throw reply;
      }
      return reply;
    });
  }

  /** Answers requests with the handler's result until it is stopped. If the handler throws, so does `call`. */
  async serve(handler: (request: Job) => Answer | Promise<Answer>, options: ServeOptions = {}): Promise<void> {
    callable("handler", handler);
    const { direct = true } = known(options, "parallel", "timeout", "direct", "signal", "onReady", "onError");
    if (typeof direct !== "boolean") {
      throw wrong("direct", "a boolean", direct);
    }
    const answerOf: Duty["handle"] = async (job) => {
      const answer = await handler(job);
      const isBare = typeof answer !== "object" || isUint8Array(answer);
      const { body, headers } = isBare ? { body: answer, headers: undefined } : answer;
      return { body: bytes(body), headers: headerPairs(headers) };
    };
    const handle: Duty["handle"] = (job) =>
      this.#engine.tracing.span({ name: "serve", subject: this.subject, message: job }, () => answerOf(job));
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

  /** Adds a user, who also gets the room's history if the room shares it. Repeating the call completes it. */
  async addMember(user: string, options: AddMemberOptions = {}): Promise<void> {
    const { role = "member", signal } = known(options, "role", "signal");
    const request = { op: "add_member", user: text("user", user), role };
    await this.#change(`add ${user} to ${this.subject}`, request, signal);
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
