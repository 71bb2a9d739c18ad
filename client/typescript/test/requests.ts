import assert from "node:assert/strict";

import { type Answer, ServiceError } from "unibus";

import { check, failure, latch, newRoom, TIMEOUT_MS } from "./cluster.js";

check("a generator's parts arrive while it runs, and add up to the reply", async () => {
  const room = await newRoom({ stored: false });
  const seen = latch();
  async function* count(): AsyncGenerator<Answer> {
    yield "one ";
    await seen.opened;
    yield { body: "two", headers: { model: "small" } };
  }
  const stop = new AbortController();
  const serving = room.serve(count, { signal: stop.signal });

  const parts = room.callInParts("count", { timeout: TIMEOUT_MS });
  assert.deepEqual((await parts.next()).value, Buffer.from("one "));
  seen.open();
  assert.deepEqual((await parts.next()).value, Buffer.from("two"));
  const end = await parts.next();

  assert.ok(end.done);
  assert.deepEqual([end.value.text, end.value.headers["model"]], ["one two", "small"]);
  stop.abort();
  await serving;
});

check("an endless generator is ended at the limit of an answer", async () => {
  const room = await newRoom({ stored: false });
  const ended = latch();
  function* endless(): Generator<Answer> {
    try {
      for (;;) {
        yield new Uint8Array(50_000);
      }
    } finally {
      ended.open();
    }
  }
  const stop = new AbortController();
  const serving = room.serve(endless, { signal: stop.signal, onError: () => undefined });

  await assert.rejects(room.call("go", { timeout: TIMEOUT_MS }), ServiceError);

  await ended.opened;
  stop.abort();
  await serving;
});

check("a request for parts fails fast if nobody serves the room", async () => {
  const room = await newRoom({ stored: false });

  const error = await failure(room.callInParts("anybody?", { timeout: 3_600_000, failFast: true }).next());

  assert.deepEqual([error.code, error.retry, error.happened], ["NO_REPLIER", "safe", "none"]);
});
