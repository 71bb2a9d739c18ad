// Uploads and downloads, which hold only a few pieces of a file in memory.

import { randomUUID } from "node:crypto";
import { createReadStream, statSync } from "node:fs";
import { open, rename, rm, stat } from "node:fs/promises";
import { basename, dirname, join } from "node:path";
import { Readable } from "node:stream";
import { isUint8Array } from "node:util/types";

import { type Abortable, bytes, headerPairs, type HeadersInit, integer, known, text, wrong } from "./arguments.js";
import { admit, Call, nothing } from "./call.js";
import type { Engine } from "./engine.js";
import { invalid, UnibusError } from "./errors.js";
import { Items } from "./items.js";
import type { FileInfo } from "./message.js";
import type { Comparison, Destination } from "./publishing.js";

/** Maximum size of a piece of an upload. The library copies each piece. */
const PIECE_BYTES = 1024 * 1024;

/** A path, the content itself, or a stream of the content. */
export type FileSource = string | Uint8Array | AsyncIterable<Uint8Array | string>;

export interface PutFileOptions extends Abortable {
  /** The file's name in the room. It is required unless the source is a path, whose last part is the default. */
  name?: string | undefined;
  /** A room stores only one file or message with this id, so the upload is safe to repeat. */
  id?: string | undefined;
  /** Lets the first file or message with this `id` count if the content differs, which otherwise throws `ID_REUSED`. */
  keepFirst?: boolean | undefined;
  headers?: HeadersInit | undefined;
}

export interface StoredFile {
  /** The sequence of the file's message, which `Room.getFile` takes. */
  readonly sequence: number;
  readonly size: number;
  /** With an `id`: true if the room had it already. `sequence` then names the earlier message. */
  readonly duplicate?: boolean;
  /** Absent if the file has no id, or a new one. */
  readonly content?: Comparison;
}

async function* piecesOf(source: FileSource): AsyncGenerator<Uint8Array, undefined> {
  const content = typeof source === "string" ? createReadStream(source, { highWaterMark: PIECE_BYTES }) : source;
  for await (const chunk of isUint8Array(content) ? [content] : content) {
    const all = bytes(chunk);
    for (let start = 0; start < all.length; start += PIECE_BYTES) {
      yield all.subarray(start, start + PIECE_BYTES);
    }
  }
}

/** Returns the error of an upload that has ended its stream, which cannot be read again. */
function consumed(cause: UnibusError): UnibusError {
  const { code, happened } = cause;
  const problem = "the source is consumed, so repeating the call with it would store a truncated file";
  const remedy = "open the source again, and pass the new one";
  const failure = { code, message: `${cause.message}; ${problem}`, retry: "never", happened, remedy } as const;
  return new UnibusError(failure, { cause: cause.cause });
}

/** The size of a source in bytes. Streams, pipes and devices have none. */
function sizeOf(source: FileSource): number | undefined {
  if (typeof source !== "string") return isUint8Array(source) ? source.length : undefined;
  try {
    const { size } = statSync(source);
    return size > 0 ? size : undefined;
  } catch {
    // Reading the file reports the error.
    return undefined;
  }
}

/** @internal */
export async function putFile(
  engine: Engine,
  to: Destination,
  source: FileSource,
  options: PutFileOptions,
): Promise<StoredFile> {
  known(options, "name", "id", "keepFirst", "headers", "signal");
  const id = options.id === undefined ? undefined : text("id", options.id);
  const headers = headerPairs(options.headers);
  const isPath = typeof source === "string";
  if (!isPath && !isUint8Array(source) && !(Symbol.asyncIterator in Object(source))) {
    throw wrong("source", "a path, a Uint8Array or a stream", source);
  }
  const name = text("name", options.name ?? (isPath ? basename(source) : undefined));

  // A stream that has ended would be stored as an empty file.
  if (source instanceof Readable && source.readableEnded) {
    throw invalid(`put ${name} into ${to.room}: the stream has ended already`, "open the source again");
  }

  // One piece is read ahead, which also listens for the errors of a stream from the start.
  // Bytes are copied, so that the program may reuse its buffer as it may after `publish`.
  const pieces = piecesOf(isUint8Array(source) ? Buffer.from(source) : source);
  let ahead: Promise<IteratorResult<Uint8Array, undefined>>;
  const fail = (error: unknown): void => {
    call.fail(error);
  };
  const readAhead = (): void => {
    ahead = pieces.next();
    ahead.catch(fail);
  };
  const write = async (): Promise<void> => {
    const piece = await ahead;
    call.send({ op: piece.done ? "finish" : "write" }, piece.value);
    readAhead();
  };
  const fields = { name, size: sizeOf(source), id, keep_first: options.keepFirst, headers };
  const call = new Call(engine, {
    step: `put ${name} into ${to.room}`,
    request: { op: "put_file", to, ...fields, ...engine.tracing.carrier() },
    happened: "unknown",
    signal: options.signal,
    item: () => void write().catch(fail),
    result: ({ duplicate, ...stored }: StoredFile) => (id === undefined ? stored : { ...stored, duplicate }),
  });
  readAhead();

  try {
    return await call.result;
  } catch (error) {
    throw error instanceof UnibusError && !isPath && !isUint8Array(source) ? consumed(error) : error;
  } finally {
    // A stalled source would never answer, so its end is not awaited.
    pieces.return(undefined).catch(nothing);
    if (source instanceof Readable) {
      source.destroy();
    }
  }
}

function download(pinned: Destination, sequence: number): { step: string; request: object } {
  const request = { op: "get_file", room: pinned.room, pinned, sequence: integer("sequence", sequence, 0) };
  return { step: `get the file ${sequence} of ${pinned.room}`, request };
}

/** @internal */
export async function* streamFile(
  engine: Engine,
  pinned: Destination,
  sequence: number,
  options: Abortable,
): AsyncGenerator<Buffer, undefined> {
  const { signal } = known(options, "signal");
  for await (const piece of new Items(engine, { ...download(pinned, sequence), signal })) {
    yield piece.body;
  }
}

/** @internal */
export async function getFile(
  engine: Engine,
  pinned: Destination,
  sequence: number,
  path: string,
  signal: AbortSignal | undefined,
): Promise<FileInfo> {
  const { step, request } = download(pinned, sequence);
  admit(engine, step, signal);
  const existing = await stat(text("path", path)).catch(nothing);
  if (existing?.isFile() === false) {
    throw invalid(`${step}: ${path} exists and is not a regular file`, "pass the path of the file to write");
  }

  // The content is verified only at its end, so it gets its name only then.
  const partial = join(dirname(path), `.unibus-${randomUUID()}.partial`);
  const file = await open(partial, "wx", 0o600);
  let pieces: Items<object, FileInfo> | undefined;
  try {
    pieces = new Items(engine, { step, request, signal });
    for (let piece = await pieces.next(); piece !== undefined; piece = await pieces.next()) {
      await file.appendFile(piece.body);
    }
    await file.sync();
    await rename(partial, path);
    return await pieces.result;
  } finally {
    pieces?.discard();
    await rm(partial, { force: true });
    await file.close();
  }
}
