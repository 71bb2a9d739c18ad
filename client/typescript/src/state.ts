import { type Abortable, type Body, bytes, headerPairs, type HeadersInit, integer, known } from "./arguments.js";
import { epochMs, milliseconds, text, wrong } from "./arguments.js";
import { Call, nothing, type Plan } from "./call.js";
import type { Engine } from "./engine.js";
import { type DescribedEntry, type DescribedSchedule, Entry, Schedule, type Snapshot, toDate } from "./entry.js";
import { Items } from "./items.js";
import { acquire, type Fence, type Lock, type LockOptions } from "./lock.js";
import type { Destination } from "./publishing.js";
import { Watch, type WatchOptions } from "./watch.js";

type Kind = "key" | "lock" | "schedule";
type DescribedWrite = Pick<DescribedEntry, "revision" | "due_ms">;

export interface WriteOptions extends Abortable {
  /** The revision that the entry must have, or 0 if it must be absent. Otherwise the error is `CONDITION_FAILED`. */
  ifRevision?: number | undefined;
  /** A lock that must still be held. Otherwise the error is `LOCK_LOST`. */
  fence?: Fence | undefined;
}

export interface PutOptions extends WriteOptions {
  /** Milliseconds after which the key expires. Without them, the key loses any expiry that it had. */
  ttl?: number | undefined;
  /** The key expires at the same time as before. If it is absent, the error is `CONDITION_FAILED`. */
  keepExpiry?: boolean | undefined;
}

/** A schedule has exactly one of `after`, `at`, `every` and `cron`. */
export interface ScheduleOptions extends WriteOptions {
  /** Once, after this many milliseconds. */
  after?: number | undefined;
  /** Once, at this time. A time in the past fires at once. */
  at?: Date | undefined;
  /** At each multiple of this many milliseconds since the Unix epoch; at least one second. */
  every?: number | undefined;
  /** At the times of a cron expression with five fields. */
  cron?: string | undefined;
  /** The time zone of `cron`, such as `Europe/Berlin`. The default is UTC. */
  zone?: string | undefined;
  headers?: HeadersInit | undefined;
}

/** The result of a write. */
export interface Written {
  /** The revision of the change, or 0 if there was nothing to delete. */
  readonly revision: number;
  /** The time at which the key expires, or the schedule fires first. */
  readonly due: Date | undefined;
}

/** The result of `State.reseal`. */
export interface Resealed {
  /** The number of keys that were encrypted again. */
  readonly keys: number;
  /** The number of schedules that were encrypted again. */
  readonly schedules: number;
  /** The names of the schedules that stay as they are, because they are another user's or suspended. */
  readonly schedulesLeft: string[];
  /** The names of the entries that this user cannot read. */
  readonly unreadable: string[];
}

type DescribedReseal = Omit<Resealed, "schedulesLeft"> & { schedules_left: string[] };

/** The keys, locks and schedules of a room. A cancelled write may still be applied. */
export class State {
  readonly #engine: Engine;
  readonly #to: Destination;

  /** @internal */
  constructor(engine: Engine, to: Destination) {
    this.#engine = engine;
    this.#to = to;
  }

  /** Returns a key, or `undefined` if it is absent. The read is linearizable. Throws if the value cannot be read. */
  async get(key: string, options: Abortable = {}): Promise<Entry | undefined> {
    return this.#get("key", text("key", key), options);
  }

  /** Sets the value of a key. */
  async put(key: string, value: Body, options: PutOptions = {}): Promise<Written> {
    const { ttl, keepExpiry = false } = known(options, "ttl", "keepExpiry", "ifRevision", "fence", "signal");
    if (typeof keepExpiry !== "boolean") {
      throw wrong("keepExpiry", "a boolean", keepExpiry);
    }
    const name = text("key", key);
    const fields = { op: "state_put", name, ttl_ms: milliseconds("ttl", ttl), keep_expiry: keepExpiry };
    return this.#write("put the key", fields, options, bytes(value, "value"));
  }

  /** Deletes a key. An absent key is no error. */
  async delete(key: string, options: WriteOptions = {}): Promise<Written> {
    return this.#delete("key", text("key", key), options);
  }

  /** Returns the keys that begin with a prefix, as they were at one moment. */
  list(prefix = "", options: Abortable = {}): Promise<Snapshot> {
    return this.#list("key", prefix, options, (entry: DescribedEntry, value) => new Entry(entry, value));
  }

  /** Follows the keys that begin with a prefix. */
  watch(prefix = "", options: WatchOptions = {}): Watch {
    return this.#watch("key", prefix, options);
  }

  /** Acquires a lock, by default waiting for as long as somebody else holds it. */
  lock(name: string, options: LockOptions = {}): Promise<Lock> {
    return acquire(this.#engine, this.#to, name, options);
  }

  /** Returns a lock with its holder's user, token and value, or `undefined` if it is free. */
  async holder(name: string, options: Abortable = {}): Promise<Entry | undefined> {
    return this.#get("lock", text("name", name), options);
  }

  /** Returns the held locks whose names begin with a prefix. */
  async locks(prefix = "", options: Abortable = {}): Promise<Entry[]> {
    const toEntry = (entry: DescribedEntry, value: Buffer): Entry => new Entry(entry, value);
    return (await this.#list("lock", prefix, options, toEntry)).entries;
  }

  /** Follows the locks that begin with a prefix, and so the leader of an election. */
  watchLocks(prefix = "", options: WatchOptions = {}): Watch {
    return this.#watch("lock", prefix, options);
  }

  /** Takes a lock away from its holder, who finds out at the next renewal. The user must manage the room. */
  async breakLock(name: string, options: Abortable = {}): Promise<Written> {
    return this.#delete("lock", text("name", name), known(options, "signal"));
  }

  /** Has the cluster publish a message later, once or repeatedly. It replaces a schedule of the same name. */
  async schedule(name: string, body: Body, options: ScheduleOptions): Promise<Written> {
    known(options, "after", "at", "every", "cron", "zone", "headers", "ifRevision", "fence", "signal");
    const { after, at, every, cron, zone, headers } = options;
    const times = {
      after_ms: after === 0 ? 0 : milliseconds("after", after),
      at_ms: epochMs("at", at),
      every_ms: milliseconds("every", every),
      cron: cron === undefined ? cron : text("cron", cron),
      zone: zone === undefined ? zone : text("zone", zone),
    };
    const fields = { op: "state_schedule", name: text("name", name), times, headers: headerPairs(headers) };
    return this.#write("put the schedule", fields, options, bytes(body));
  }

  /** Removes a schedule. An absent one is no error. */
  async unschedule(name: string, options: WriteOptions = {}): Promise<Written> {
    return this.#delete("schedule", text("name", name), options);
  }

  /** Returns the schedules whose names begin with a prefix. */
  async schedules(prefix = "", options: Abortable = {}): Promise<Schedule[]> {
    const toSchedule = (entry: DescribedSchedule, body: Buffer): Schedule => new Schedule(entry, body);
    return (await this.#list("schedule", prefix, options, toSchedule)).entries;
  }

  /** Resumes a suspended schedule as this user. Returns `undefined` if it is absent. */
  async resume(name: string, options: Abortable = {}): Promise<Written | undefined> {
    const fields = { op: "state_resume", name: text("name", name) };
    const result = ({ revision, due_ms = null }: Partial<DescribedWrite>): Written | undefined =>
      revision === undefined ? undefined : { revision, due: toDate(due_ms) };
    return this.#maintain(`resume the schedule ${JSON.stringify(name)}`, fields, options, result);
  }

  /** Encrypts the keys and this user's schedules again for the room's present members. */
  async reseal(options: Abortable = {}): Promise<Resealed> {
    const result = ({ schedules_left: schedulesLeft, ...others }: DescribedReseal): Resealed =>
      ({ ...others, schedulesLeft });
    return this.#maintain("reseal the state", { op: "state_reseal" }, options, result);
  }

  /** Accepts values that are older than those which this device has seen, as after a restore of the cluster. */
  async acceptOlder(options: Abortable = {}): Promise<void> {
    await this.#maintain("accept older values", { op: "state_accept_older" }, options, nothing);
  }

  #maintain<T>(verb: string, fields: object, options: Abortable, result: Plan<T>["result"]): Promise<T> {
    const { signal } = known(options, "signal");
    const request = { ...fields, to: this.#to };
    const step = `${verb} in ${this.#to.room}`;
    return new Call(this.#engine, { step, request, happened: "unknown", signal, result }).result;
  }

  #get(kind: Kind, name: string, options: Abortable): Promise<Entry | undefined> {
    return new Call(this.#engine, {
      step: `get the ${kind} ${JSON.stringify(name)} in ${this.#to.room}`,
      request: { op: "state_get", to: this.#to, kind, name },
      happened: "none",
      signal: known(options, "signal").signal,
      result: ({ entry }: { entry?: DescribedEntry }, value: Buffer) => entry && new Entry(entry, value),
    }).result;
  }

  async #list<T>(
    kind: Kind,
    prefix: string,
    options: Abortable,
    toEntry: (entry: never, value: Buffer) => T,
  ): Promise<{ revision: number; entries: T[] }> {
    const items = new Items<{ entry: unknown }, { snapshot: number }>(this.#engine, {
      step: `list the ${kind}s of ${this.#to.room}`,
      request: { op: "state_list", to: this.#to, kind, prefix: text("prefix", prefix) },
      signal: known(options, "signal").signal,
    });
    const entries = [];
    for (let item = await items.next(); item !== undefined; item = await items.next()) {
      entries.push(toEntry(item.value.entry as never, item.body));
    }
    return { revision: (await items.result).snapshot, entries };
  }

  #watch(kind: Kind, prefix: string, options: WatchOptions): Watch {
    const selection = { to: this.#to, kind, prefix: text("prefix", prefix) };
    return new Watch(this.#engine, `watch the ${kind}s of ${this.#to.room}`, selection, options);
  }

  #delete(kind: Kind, name: string, options: WriteOptions): Promise<Written> {
    const fields = { op: "state_delete", kind, name };
    return this.#write(`delete the ${kind}`, fields, known(options, "ifRevision", "fence", "signal"));
  }

  #write(verb: string, fields: { name: string }, options: WriteOptions, body?: Uint8Array): Promise<Written> {
    return new Call(this.#engine, {
      step: `${verb} ${JSON.stringify(fields.name)} in ${this.#to.room}`,
      request: { ...fields, to: this.#to, conditions: conditions(options) },
      body,
      happened: "unknown",
      signal: options.signal,
      result: ({ revision, due_ms }: DescribedWrite) => ({ revision, due: toDate(due_ms) }),
    }).result;
  }
}

/** Refuses a value such as `null` or `NaN`, which JSON would turn into a write without that condition. */
function conditions({ ifRevision, fence }: WriteOptions): object {
  const { lock, token } = Object(fence) as Partial<Fence>;
  return {
    if_revision: ifRevision === undefined ? ifRevision : integer("ifRevision", ifRevision, 0),
    fence: fence === undefined ? fence : [text("fence.lock", lock), integer("fence.token", token, 0)],
  };
}
