import { type Failure, UnibusError } from "./errors.js";

/** @internal An entry without its value, as the library describes it. */
export interface DescribedEntry {
  name: string;
  revision: number;
  user: string;
  time_ms: number;
  due_ms: number | null;
  unreadable?: Failure;
}

/** @internal */
export interface DescribedSchedule extends DescribedEntry {
  headers: [string, string][];
  firings: number;
  suspended: string | null;
}

/** @internal */
export function toDate(milliseconds: number | null): Date | undefined {
  return milliseconds === null ? undefined : new Date(milliseconds);
}

/** A key, a held lock or a schedule. Logging the object does not show its value. */
export class Entry {
  readonly name: string;
  /** The revision of the last change. For a lock this is the fencing token. */
  readonly revision: number;
  /** The user who made that change. */
  readonly user: string;
  readonly time: Date;
  /** The time at which a key or lock expires, or a schedule fires next. */
  readonly due: Date | undefined;
  /** The reason why the value cannot be read. `value` and `text` throw it. */
  readonly error: UnibusError | undefined;

  readonly #value: Buffer;

  /** @internal */
  constructor(described: DescribedEntry, value: Buffer) {
    this.name = described.name;
    this.revision = described.revision;
    this.user = described.user;
    this.time = new Date(described.time_ms);
    this.due = toDate(described.due_ms);
    this.error = described.unreadable && new UnibusError(described.unreadable);
    this.#value = value;
  }

  /** The value, or the body of a schedule's messages. Throws `error` if it cannot be read. */
  get value(): Buffer {
    if (this.error !== undefined) {
      throw this.error;
    }
    return this.#value;
  }

  /** The value, decoded as UTF-8. */
  get text(): string {
    return this.value.toString();
  }
}

/** A message that the cluster publishes later, once or repeatedly. */
export class Schedule extends Entry {
  /** The names and values of its messages' headers, in their order. */
  readonly headers: readonly (readonly [string, string])[];
  /** The number of messages that it has published since it was put. */
  readonly firings: number;
  /** The reason why it has stopped firing. Putting it again resumes it. */
  readonly suspended: string | undefined;

  /** @internal */
  constructor(described: DescribedSchedule, body: Buffer) {
    super(described, body);
    this.headers = described.headers;
    this.firings = described.firings;
    this.suspended = described.suspended ?? undefined;
  }
}

/** Entries as they were at one revision. */
export interface Snapshot {
  readonly revision: number;
  /** In the order of their names, including those that cannot be read. */
  readonly entries: Entry[];
}
