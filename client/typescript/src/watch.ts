import { type Abortable, integer, known } from "./arguments.js";
import type { Engine } from "./engine.js";
import { type DescribedEntry, Entry, type Snapshot } from "./entry.js";
import { Items } from "./items.js";

export interface WatchOptions extends Abortable {
  /** The revision of the last change that was handled. A snapshot comes first only if later changes are gone. */
  after?: number | undefined;
}

/** An item of a watch. A snapshot replaces all that the program knew, and a removal without a user is an expiry. */
export type Change =
  | ({ readonly type: "snapshot" } & Snapshot)
  | { readonly type: "put"; readonly revision: number; readonly entry: Entry }
  | { readonly type: "removed"; readonly revision: number; readonly name: string; readonly user: string | undefined };

type Item =
  | { entry: DescribedEntry }
  | { snapshot: number }
  | { put: DescribedEntry }
  | { removed: { name: string; revision: number; user: string | null } };

/** A snapshot, and then each change. Another snapshot comes if the watch has fallen far behind, or after a restore. */
export class Watch implements AsyncIterableIterator<Change, undefined>, AsyncDisposable {
  readonly #items: Items<Item>;
  /** The entries of a snapshot that is not complete yet. */
  #entries: Entry[] = [];

  /** @internal */
  constructor(engine: Engine, step: string, selection: object, options: WatchOptions) {
    const { after, signal } = known(options, "after", "signal");
    const revision = after === undefined ? after : integer("after", after, 0);
    this.#items = new Items(engine, { step, request: { op: "state_watch", ...selection, after: revision }, signal });
  }

  async next(): Promise<IteratorResult<Change, undefined>> {
    try {
      for (let item = await this.#items.next(); item !== undefined; item = await this.#items.next()) {
        const change = this.#take(item.value, item.body);
        if (change !== undefined) {
          return { done: false, value: change };
        }
      }
      return { done: true, value: undefined };
    } catch (error) {
      this.#items.discard();
      throw error;
    }
  }

  /** Ends the watch, as leaving a `for await` loop does. */
  return(): Promise<IteratorResult<Change, undefined>> {
    this.#items.discard();
    return Promise.resolve({ done: true, value: undefined });
  }

  [Symbol.asyncIterator](): this {
    return this;
  }

  async [Symbol.asyncDispose](): Promise<void> {
    await this.return();
  }

  #take(item: Item, value: Buffer): Change | undefined {
    if ("put" in item) {
      return { type: "put", revision: item.put.revision, entry: new Entry(item.put, value) };
    }
    if ("removed" in item) {
      return { type: "removed", ...item.removed, user: item.removed.user ?? undefined };
    }
    if ("entry" in item) {
      this.#entries.push(new Entry(item.entry, value));
      return undefined;
    }
    const entries = this.#entries;
    this.#entries = [];
    return { type: "snapshot", revision: item.snapshot, entries };
  }
}
