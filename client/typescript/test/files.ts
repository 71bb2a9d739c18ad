import assert from "node:assert/strict";
import { randomBytes } from "node:crypto";
import { createReadStream } from "node:fs";
import { mkdtemp, readdir, readFile, stat, writeFile } from "node:fs/promises";
import { join } from "node:path";
import { PassThrough, Readable } from "node:stream";
import { setImmediate } from "node:timers/promises";

import { check, failure, home, newRoom, stored } from "./cluster.js";

const newFolder = (): Promise<string> => mkdtemp(join(home, "files-"));

check("files from a path, from bytes and from a stream come back whole", async () => {
  const room = await newRoom();
  const folder = await newFolder();
  const content = randomBytes(2_500_000);
  await writeFile(join(folder, "large.bin"), content);

  const large = await room.putFile(join(folder, "large.bin"));
  const empty = await room.putFile(new Uint8Array(), { name: "empty" });
  const stream = await room.putFile(Readable.from(["a", Buffer.from("b")]), { name: "stream" });

  const target = join(folder, "target");
  assert.deepEqual(await room.getFile(large.sequence, target), { name: "large.bin", size: content.length });
  assert.ok(content.equals(await readFile(target)));
  await room.getFile(empty.sequence, target);
  assert.equal(await readFile(target, "utf8"), "");
  await room.getFile(stream.sequence, target);
  assert.equal(await readFile(target, "utf8"), "ab");
  assert.equal((await stat(target)).mode & 0o777, 0o600);
  assert.deepEqual((await stored(room)).map((message) => message.file?.name), ["large.bin", "empty", "stream"]);
});

check("an upload copies its bytes, and refuses a stream that has ended", async () => {
  const room = await newRoom();
  const target = join(await newFolder(), "target");
  const buffer = Buffer.alloc(1_500_000, 1);
  const stream = Readable.from(["once"]);

  const upload = room.putFile(buffer, { name: "ones" });
  buffer.fill(2);
  await room.getFile((await upload).sequence, target);
  await room.putFile(stream, { name: "first" });
  const error = await failure(room.putFile(stream, { name: "second" }));

  assert.ok(Buffer.alloc(buffer.length, 1).equals(await readFile(target)));
  assert.deepEqual([error.code, error.happened], ["INVALID", "none"]);
  assert.deepEqual((await stored(room)).map((message) => message.file?.name), ["ones", "first"]);
});

check("a download that fails or is cancelled leaves the folder as it was", async () => {
  const room = await newRoom({ encrypted: false });
  const folder = await newFolder();
  const target = join(folder, "target");
  await writeFile(target, "old");
  const plain = await room.publish("no file");
  const file = await room.putFile(Buffer.alloc(8_000_000), { name: "zeros" });

  await failure(room.getFile(plain.sequence, target));
  assert.equal((await failure(room.getFile(file.sequence, folder))).code, "INVALID");
  const stop = new AbortController();
  const download = failure(room.getFile(file.sequence, target, { signal: stop.signal }));
  while ((await readdir(folder)).length === 1) {
    await setImmediate();
  }
  stop.abort();

  assert.equal((await download).code, "CANCELLED");
  assert.deepEqual([await readdir(folder), await readFile(target, "utf8")], [["target"], "old"]);
});

check("an upload whose source fails or stalls stores no file", async () => {
  const room = await newRoom();
  const missing = join(home, "missing");
  const stalled = new PassThrough();
  stalled.write("the beginning");

  await assert.rejects(room.putFile(missing), { code: "ENOENT" });
  await assert.rejects(room.putFile(createReadStream(missing), { name: "missing" }), { code: "ENOENT" });
  const error = await failure(room.putFile(stalled, { name: "stalled", signal: AbortSignal.timeout(300) }));

  assert.deepEqual([error.code, stalled.destroyed], ["CANCELLED", true]);
  assert.deepEqual(await stored(room), []);
});

check("a failed upload may be repeated with bytes, but not with the generator that it has consumed", async () => {
  const room = await newRoom();
  async function* pieces(): AsyncGenerator<string> {
    yield await Promise.resolve("content");
  }
  const stop = new AbortController();
  const options = { name: "data", signal: stop.signal };
  const fromBytes = failure(room.putFile(Buffer.from("content"), options));
  const fromGenerator = failure(room.putFile(pieces(), options));

  stop.abort();

  assert.deepEqual([(await fromBytes).retry, (await fromGenerator).retry], ["same_id", "never"]);
  assert.match((await fromGenerator).message, /the source is consumed/);
  assert.equal((await fromGenerator).cause, stop.signal.reason);
});
