import { type Abortable, callable, known, position, type Start, text } from "./arguments.js";
import type { Engine } from "./engine.js";
import { UnibusError } from "./errors.js";
import { Items } from "./items.js";
import { type Described, Message, type Respond } from "./message.js";
import type { Destination } from "./publishing.js";

/** The notice that a restore of the cluster has lost messages. */
export interface Cut {
  readonly subject: string;
  /** The sequence at which the room continues. */
  readonly sequence: number;
  /** A description for a person, which names the room. */
  readonly message: string;
}

export interface MessagesOptions extends Abortable {
  /** The default is `"latest"`. */
  start?: Start | undefined;
  /** The saved `position` of a message, behind which the subscription of its room resumes instead of at `start`. */
  after?: string | undefined;
  /** Ends after the newest message that was stored when the subscription began. */
  untilEnd?: boolean | undefined;
  /** Takes the notice of a restore, after which the iteration continues. Without it, the iteration throws. */
  onCut?: ((cut: Cut) => unknown) | undefined;
}

/** The messages of a room or a filter. If its node fails, it continues at another one without a gap or a duplicate. */
export class Subscription implements AsyncIterableIterator<Message, undefined>, AsyncDisposable {
  readonly #items: Items<{ message: Described } | { cut: Cut }>;
  readonly #respond: Respond;
  readonly #onCut: (cut: Cut) => unknown;

  /** @internal */
  constructor(engine: Engine, filter: string, respond: Respond, options: MessagesOptions, pinned?: Destination) {
    known(options, "start", "after", "untilEnd", "onCut", "signal");
    const { start = "latest", untilEnd = false, onCut = throwCut, signal } = options;
    callable("onCut", onCut);
    const request = { op: "subscribe", filter: text("filter", filter), start: position(start), until_end: untilEnd };
    const after = options.after === undefined ? undefined : text("after", options.after);
    this.#items = new Items(engine, { step: `subscribe to ${filter}`, request: { ...request, after, pinned }, signal });
    this.#respond = respond;
    this.#onCut = onCut;
  }

  /** Waits until the subscription stands. It then gets every message that is published afterwards. */
  ready(): Promise<void> {
    return this.#items.ready();
  }

  async next(): Promise<IteratorResult<Message, undefined>> {
    try {
      for (let item = await this.#items.next(); item !== undefined; item = await this.#items.next()) {
        if ("message" in item.value) {
          return { done: false, value: new Message(item.value.message, item.body, this.#respond) };
        }
        await this.#onCut(item.value.cut);
      }
      return { done: true, value: undefined };
    } catch (error) {
      this.#items.discard();
      throw error;
    }
  }

  /** Ends the subscription, as leaving a `for await` loop does. */
  return(): Promise<IteratorResult<Message, undefined>> {
    this.#items.discard();
    return Promise.resolve({ done: true, value: undefined });
  }

  [Symbol.asyncIterator](): this {
    return this;
  }

  async [Symbol.asyncDispose](): Promise<void> {
    await this.return();
  }
}

function throwCut({ message }: Cut): never {
  const remedy = "subscribe again, and pass `onCut` to continue after a restore";
  throw new UnibusError({ code: "OUT_OF_RANGE", message, retry: "after_repair", happened: "none", remedy });
}
