import assert from "node:assert/strict";
import { text } from "node:stream/consumers";

import { connect, type Job } from "unibus";

import { check, newRoom, startService, stored, TIMEOUT_MS } from "./cluster.js";

check("a failed service is an error of the call", async () => {
  await using own = await connect();
  const room = await newRoom({ stored: false }, own);
  await startService(room, () => Promise.reject(new RangeError("door code")));

  await assert.rejects(room.call("x", { timeout: TIMEOUT_MS }), { name: "ServiceError", reason: /^RangeError: / });
});

check("the body of a file is its content or an error, whatever the program has checked", async () => {
  const room = await newRoom();
  const options = { name: "a.txt", id: "once", headers: { kind: "note" } };
  const { sequence } = await room.putFile(Buffer.from("content"), options);
  const { duplicate, size } = await room.putFile(Buffer.from("content"), options);
  assert.deepEqual([duplicate, size], [true, 7]);

  const jobs: Job[] = [];
  await room.consumer("a").run((job) => jobs.push(job), { untilEmpty: true });
  await room.consumer("b").run((job) => jobs.push(job), { untilEmpty: true, contentMax: 0 });

  assert.deepEqual([jobs[0]?.headers["kind"], jobs[0]?.text], ["note", "content"]);
  for (const unloaded of [jobs[1], (await stored(room))[0]]) {
    assert.equal(unloaded?.file?.name, "a.txt");
    assert.throws(() => unloaded.text, { code: "INVALID", remedy: /room\.getFile/ });
  }
  assert.equal(await text(room.streamFile(sequence)), "content");
});
