import assert from "node:assert/strict";
import { text } from "node:stream/consumers";

import { connect } from "unibus";

import { check, newRoom, startService, TIMEOUT_MS } from "./cluster.js";
import { run } from "./process.js";

check("the body of a failed reply warns once unless it is checked, and call throws", async () => {
  await using own = await connect();
  const room = await newRoom({ stored: false }, own);
  await startService(room, () => Promise.reject(new RangeError("door code")));

  await assert.rejects(room.call("x", { timeout: TIMEOUT_MS }), { name: "ServiceError", reason: "RangeError" });
  const [, output] = await run("failed-reply", room.subject);

  assert.match(output, /^true RangeError\nRangeError 10\n.*UnibusWarning: .*room\.call[^]*program\.js/);
  assert.equal(output.match(/UnibusWarning/g)?.length, 1);
});

check("the body of a file warns unless it is checked or loaded", async () => {
  const room = await newRoom();
  const options = { name: "a.txt", id: "once", headers: { kind: "note" } };
  const { sequence } = await room.putFile(Buffer.from("content"), options);
  assert.equal((await room.putFile(Buffer.from("content"), options)).duplicate, true);

  const [, output] = await run("file-body", room.subject);

  assert.match(output, /^note content\na.txt 0\n0\n.*\[BODY_UNCHECKED\] UnibusWarning: .*room\.getFile/);
  assert.equal(await text(room.streamFile(sequence)), "content");
});
