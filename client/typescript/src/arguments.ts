// Checks the arguments that JSON would change silently, or that only this package uses. The library checks the others.
// Errors name the type of a wrong value and never its content, which may be secret.

import { isDate, isUint8Array } from "node:util/types";

import { invalid, type UnibusError } from "./errors.js";

/** The content of a message. A string is encoded as UTF-8. */
export type Body = string | Uint8Array;

/** Headers as an object, or as pairs if a name is repeated. */
export type HeadersInit = Readonly<Record<string, string>> | Iterable<readonly [string, string]>;

/** The place at which reading begins: either end of a room, a sequence number or a time. */
export type Start = "earliest" | "latest" | number | Date;

export interface Abortable {
  /** Cancels the call. The error's `happened` says whether the call may still take effect. */
  signal?: AbortSignal | undefined;
}

/** Returns the name of a value's class, or of its primitive type. */
export function typeName(value: unknown): string {
  if (typeof value !== "object" || value === null) {
    return value === null ? "null" : typeof value;
  }
  const prototype = Object.getPrototypeOf(value) as { constructor?: { name?: unknown } } | null;
  const name = prototype?.constructor?.name;
  return typeof name === "string" && name !== "" ? name : "Object";
}

export function wrong(name: string, expected: string, value: unknown): UnibusError {
  const found = typeof value === "number" ? String(value) : typeName(value);
  return invalid(`argument ${name}: expected ${expected}, found ${found}`, `pass ${expected}`);
}

export function text(name: string, value: unknown): string {
  if (typeof value !== "string" || !value.isWellFormed()) {
    throw wrong(name, "a string of valid Unicode", value);
  }
  return value;
}

export function integer(name: string, value: unknown, minimum: number): number {
  if (!Number.isSafeInteger(value) || (value as number) < minimum) {
    throw wrong(name, `an integer of at least ${minimum}`, value);
  }
  return value as number;
}

/** Checks an optional duration, and rounds it up to whole milliseconds. */
export function milliseconds(name: string, value: unknown): number | undefined {
  if (value === undefined) {
    return undefined;
  }
  if (typeof value !== "number" || !(value > 0 && value <= Number.MAX_SAFE_INTEGER)) {
    throw wrong(name, "a positive number of milliseconds", value);
  }
  return Math.ceil(value);
}

/** Returns a time in milliseconds since the Unix epoch. */
export function epochMs(name: string, value: unknown): number | undefined {
  if (value !== undefined && !(isDate(value) && value.getTime() >= 0)) {
    throw wrong(name, "a valid Date", value);
  }
  return value?.getTime();
}

export function callable(name: string, value: unknown): void {
  if (typeof value !== "function") {
    throw wrong(name, "a function", value);
  }
}

/** Returns the options of a call, unless they are no plain object or have an unknown key. */
export function known<T extends object>(options: T, ...keys: (keyof T & string)[]): T {
  if (Object.prototype.toString.call(options) !== "[object Object]") {
    throw wrong("options", `an object with any of ${keys.join(", ")}`, options);
  }
  for (const key of Object.keys(options)) {
    if (!(keys as string[]).includes(key)) {
      const found = `argument options: expected any of ${keys.join(", ")}, found ${JSON.stringify(key)}`;
      throw invalid(found, "correct or remove the option");
    }
  }
  return options;
}

export function checkSignal(signal: unknown): void {
  if (signal !== undefined && typeof (Object(signal) as Partial<AbortSignal>).addEventListener !== "function") {
    throw wrong("signal", "an AbortSignal", signal);
  }
}

export function bytes(body: unknown, name = "body"): Uint8Array {
  if (typeof body === "string") {
    return Buffer.from(body);
  }
  if (!isUint8Array(body)) {
    throw wrong(name, "a string or a Uint8Array", body);
  }
  return body;
}

export function headerPairs(headers: unknown = []): [string, string][] {
  if (typeof headers !== "object" || headers === null) {
    throw wrong("headers", "an object or a list of pairs", headers);
  }
  const pairs = Symbol.iterator in headers ? [...(headers as Iterable<unknown>)] : Object.entries(headers);
  return pairs.map((pair) => {
    if (!Array.isArray(pair) || pair.length !== 2) {
      throw wrong("headers", "pairs of a name and a value", pair);
    }
    const name = text("headers", pair[0]);
    return [name, text(`headers[${JSON.stringify(name)}]`, pair[1])];
  });
}

export function position(start: unknown): unknown {
  if (start === "earliest" || start === "latest") {
    return start;
  }
  if (typeof start === "number") {
    return { sequence: integer("start", start, 0) };
  }
  if (isDate(start) && start.getTime() >= 0) {
    return { time_ms: start.getTime() };
  }
  throw wrong("start", '"earliest", "latest", a sequence number or a valid Date', start);
}
