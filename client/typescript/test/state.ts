// The parts of keys, locks and schedules that are this package's own. The conformance suite tests the rest.

import assert from "node:assert/strict";
import { inspect } from "node:util";

import { connect, type UnibusError } from "unibus";

import { check, failure, newRoom } from "./cluster.js";
import { run } from "./process.js";

/** No test waits this long, so a lock that becomes free has been released. */
const ttl = 300_000;

check("a watch has typed changes, and logging them shows no value", async () => {
  const state = await (await newRoom()).state();
  const first = await state.put("password", "hunter2", { ttl: 3_600_000 });
  await using watch = state.watch();

  const snapshot = (await watch.next()).value;
  const second = await state.put("password", "hunter3");
  const { revision } = await state.delete("password");

  const put = (await watch.next()).value;
  assert.ok(snapshot?.type === "snapshot" && put?.type === "put");
  assert.deepEqual(
    snapshot.entries.map(({ text, due }) => [text, due]),
    [["hunter2", first.due]],
  );
  assert.deepEqual([put.revision, put.entry.text, put.entry.due], [second.revision, "hunter3", undefined]);
  assert.deepEqual((await watch.next()).value, { type: "removed", name: "password", revision, user: "admin" });
  assert.doesNotMatch(inspect([snapshot, put], { depth: null }) + JSON.stringify([snapshot, put]), /hunter|Buffer/);
});

check("a wrong condition or time is refused instead of being dropped", async () => {
  const state = await (await newRoom()).state();
  const calls = [
    state.put("key", "value", { ifRevision: NaN }),
    state.put("key", "value", { ifRevision: null as never }),
    state.put("key", "value", { fence: null as never }),
    state.put("key", "value", { revision: 7 } as never),
    state.put("key", 7 as never),
    state.schedule("later", "body", {}),
    state.schedule("later", "body", { after: 5, every: 5_000 }),
    state.schedule("later", "body", { after: 5, zone: "UTC" }),
    state.schedule("later", "body", { at: new Date(NaN), after: 5 }),
    state.lock("job", { wait: -1 }),
  ];

  for (const error of await Promise.all(calls.map(failure))) {
    assert.deepEqual([error.code, error.happened], ["INVALID", "none"]);
  }
  assert.deepEqual([(await state.list()).entries, await state.schedules()], [[], []]);
});

check("a signal ends the wait for a lock, but not a lock that is held", async () => {
  const state = await (await newRoom()).state();
  const controller = new AbortController();
  const lock = await state.lock("job", { ttl, signal: controller.signal });
  const waiting = failure(state.lock("job", { ttl, signal: controller.signal }));

  controller.abort();

  assert.equal((await waiting).name, "AbortError");
  assert.deepEqual([lock.signal.aborted, (await state.holder("job"))?.revision], [false, lock.token]);
  await Promise.all([lock.lost(), lock.release(), lock.release()]);
  await using next = await state.lock("job");
  assert.ok(next.token > lock.token);
});

check("close releases a lock, and tells its holder and those who wait", async () => {
  const room = await newRoom();
  const own = await connect("dev");
  const state = await (await own.room(room.subject)).state();
  const lock = await state.lock("job", { ttl });
  const waiting = failure(state.lock("job", { ttl }));

  await own.close();

  assert.equal((lock.signal.reason as UnibusError).code, "LOCK_LOST");
  assert.deepEqual([(await failure(lock.release())).code, (await waiting).code], ["LOCK_LOST", "INVALID"]);
  assert.equal(await (await room.state()).holder("job"), undefined);
});

check("close gives back the locks that are granted while it runs", async () => {
  const room = await newRoom();
  const own = await connect("dev");
  const state = await (await own.room(room.subject)).state();
  const names = Array.from({ length: 20 }, (_, number) => `job${String(number)}`);
  const requests = names.map((name) => state.lock(name, { ttl }));
  const settled = Promise.allSettled(requests);
  await Promise.race(requests);

  await own.close();

  await settled;
  const other = await room.state();
  assert.deepEqual((await Promise.all(names.map((name) => other.holder(name)))).filter(Boolean), []);
});

check("a held lock keeps a program running only while it waits for the loss", async () => {
  const room = await newRoom();
  const { subject } = room;

  assert.deepEqual(await run("lock", subject), [0, ""]);
  assert.equal(await (await room.state()).holder("unreleased"), undefined);
  assert.deepEqual(await run("broken-lock", subject), [0, "lost\n"]);
});
