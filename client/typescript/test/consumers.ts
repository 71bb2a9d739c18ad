import assert from "node:assert/strict";
import { AsyncLocalStorage } from "node:async_hooks";

import { connect, DeadLetter, type Job, type Room } from "unibus";

import { bus, check, ctl, failure, latch, newRoom, TIMEOUT_MS, until } from "./cluster.js";

async function roomWith(...bodies: string[]): Promise<Room> {
  const room = await newRoom();
  await Promise.all(bodies.map((body) => room.publish(body)));
  return room;
}

check("a batch settles each job once, and the error of its handler decides on the open ones", async () => {
  const consumer = (await roomWith("done", "later", "hopeless")).consumer("w");
  const batch = await consumer.fetch(10, { wait: TIMEOUT_MS });

  const processing = batch.process(async (jobs) => {
    assert.equal((await failure(batch.ack(undefined as never))).code, "INVALID");
    await batch.ack(jobs[0] ?? []);
    assert.equal(batch.open.length, 2);
    assert.equal((await failure(batch.retry(jobs))).code, "INVALID");
    await batch.retry(jobs.slice(1, 2), { delay: 3_600_000 });
    throw new DeadLetter("no use");
  });

  await assert.rejects(processing, DeadLetter);
  assert.deepEqual(await consumer.backlog(), { undelivered: 0, running: 0, waiting: 1, dead: 1, setAside: 0 });
  const { value: dead } = await consumer.deadLetters().next();
  assert.deepEqual([dead?.reason, dead?.message?.text], ["no use", "hopeless"]);
  assert.deepEqual((await consumer.fetch(1, { wait: 0 })).jobs, []);
  assert.equal((await failure(consumer.dropDead(null as never))).code, "INVALID");
  assert.equal((await failure(consumer.dropDead(undefined as never))).code, "INVALID");
  assert.deepEqual([await consumer.dropDead([]), await consumer.dropDead()], [0, 1]);
});

check("a loop that is left early has its job and the later ones retried", async () => {
  for (const way of ["jobs", "batch", "entries", "open"] as const) {
    const consumer = (await roomWith("done", "left", "unseen")).consumer("w", { retry: 10 });
    const batch = await consumer.fetch(10, { wait: TIMEOUT_MS });

    await batch.process((jobs) => {
      assert.equal([...jobs].length, 3);
      for (const item of { jobs, batch, entries: jobs.entries(), open: batch.open }[way]) {
        if ((Array.isArray(item) ? item[1] : item).text === "left") {
          break;
        }
      }
    });

    const left: string[] = [];
    await consumer.run((job) => left.push(job.text), { untilEmpty: true });
    assert.deepEqual(left.sort(), ["left", "unseen"], way);
  }
});

check("a batch that is disposed of or has timed out acknowledges nothing, and its delivery counts", async () => {
  const consumer = (await roomWith("job")).consumer("w", { retry: 100 });
  await (await consumer.fetch(1, { wait: TIMEOUT_MS }))[Symbol.asyncDispose]();

  const batch = await consumer.fetch(1, { wait: TIMEOUT_MS, timeout: 100 });
  await until(() => batch.jobs.every((job) => job.signal.aborted));

  assert.deepEqual([...batch].map((job) => [job.text, job.deliveries]), [["job", 2]]);
  assert.match((await failure(batch.ack())).message, /timeout of its fetch/);
});

check("a file above the limit fails its job, and its dead letter has the content", async () => {
  const room = await newRoom();
  await room.putFile(Buffer.from("content"), { name: "a" });
  const consumer = room.consumer("w", { deliveriesMax: 1 });

  const batch = await consumer.fetch(1, { wait: TIMEOUT_MS, contentMax: 6 });
  await assert.rejects(batch.process((jobs) => jobs[0]?.body), /found 7 bytes, expected at most 6/);

  const { value: dead } = await consumer.deadLetters({ contentMax: 7 }).next();
  assert.equal(dead?.message?.text, "content");
});

check("a job has its file by default, and a larger one throws whatever the handler has checked", async () => {
  const room = await newRoom({ encrypted: false });
  const size = 25 * 2 ** 20 + 1;
  await room.putFile(Buffer.from("content"), { name: "small" });
  await room.putFile(Buffer.alloc(size), { name: "large" });
  const jobsOf = async (name: string, contentMax?: number): Promise<Job[]> => {
    const jobs: Job[] = [];
    await room.consumer(name).run((job) => jobs.push(job), { untilEmpty: true, contentMax });
    return jobs;
  };

  const [small, large] = await jobsOf("default");
  assert.equal(small?.text, "content");
  assert.equal(large?.file?.size, size);
  assert.throws(() => large.body, { code: "INVALID", message: new RegExp(`found ${size} bytes`) });

  const [, limited] = await jobsOf("limited", 7);
  assert.throws(() => [limited?.file, limited?.body], /expected at most 7/);
});

check("a fetch that is aborted before the program has its jobs uses up no delivery", async () => {
  const consumer = (await roomWith("job")).consumer("w", { deliveriesMax: 1, ackWait: 600_000 });
  await consumer.ensure();
  const stop = new AbortController();
  const fetching = failure(consumer.fetch(1, { wait: TIMEOUT_MS, signal: stop.signal }));

  // The loop stands still while the library takes the job and hands it over.
  Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 2000);
  stop.abort();

  assert.equal((await fetching).code, "CANCELLED");
  const batch = await consumer.fetch(1, { wait: 30_000 });
  assert.deepEqual(batch.jobs.map((job) => [job.text, job.deliveries]), [["job", 1]]);
  await batch.ack();
});

check("a program creates a work queue with retention and a limit of unacknowledged jobs", async () => {
  const retention = { age: 3_600_000, bytes: 2 ** 20, messages: 100 };
  const room = await newRoom({ retention, workQueue: true });

  const info = JSON.parse(await ctl("room", "info", room.subject, "--json")) as { policy: { retention: object } };
  const limits = { max_age_ms: 3_600_000, max_bytes: 2 ** 20, max_messages: 100, until_acked: true };
  assert.deepEqual(info.policy.retention, limits);
  await bus.ensureRoom(room.subject, { retention });
  await assert.rejects(bus.ensureRoom(room.subject, { retention, workQueue: false }), { code: "ALREADY_EXISTS" });
  await bus.ensureRoom(room.subject, { retention: { age: 3_600_000 } });
  await assert.rejects(bus.ensureRoom(room.subject, { retention: { age: 60_000 } }), { code: "ALREADY_EXISTS" });
  await assert.rejects(bus.ensureRoom(room.subject, { retention: { bytes: 0 } }), /retention\.bytes/);
  await assert.rejects(bus.ensureRoom(room.subject, { retention: { size: 1 } as never }), /found "size"/);

  const consumer = room.consumer("w", { start: "latest", unackedMax: 4 });
  await consumer.ensure();
  await Promise.all(["a", "b", "c"].map((body) => room.publish(body)));
  const batch = await consumer.fetch(3, { wait: TIMEOUT_MS });
  assert.deepEqual(batch.jobs.map((job) => job.text), ["a", "b"]);
  await batch.ack();
});

check("close waits for a batch that is being processed", async () => {
  const { subject } = await roomWith("job");
  const own = await connect();
  const batch = await own.consumer(subject, "w").fetch(1, { wait: TIMEOUT_MS });
  const finish = latch();

  const ends = [batch.process(() => finish.opened), own.close({ timeout: TIMEOUT_MS })];
  finish.open();
  await Promise.all(ends);

  const empty = { undelivered: 0, running: 0, waiting: 0, dead: 0, setAside: 0 };
  assert.deepEqual(await bus.consumer(subject, "w").backlog(), empty);
});

check("handlers run in order, in the context of run", async () => {
  const consumer = (await roomWith("a", "b")).consumer("w");
  const storage = new AsyncLocalStorage<string>();
  const seen: unknown[] = [];
  const options = { untilEmpty: true, inOrder: true, prefetch: 8 };

  await storage.run("tenant", () => consumer.run((job) => seen.push(job.text, storage.getStore()), options));

  assert.deepEqual(seen, ["a", "tenant", "b", "tenant"]);
});

check("a program chooses the id window of its room", async () => {
  const room = await newRoom({ idWindow: 600_000 });

  const info = JSON.parse(await ctl("room", "info", room.subject, "--json")) as { id_window_ms: number };
  assert.equal(info.id_window_ms, 600_000);
  await bus.ensureRoom(room.subject);
  await assert.rejects(bus.ensureRoom(room.subject, { idWindow: 120_000 }), { code: "ALREADY_EXISTS" });
  await assert.rejects(bus.ensureRoom(room.subject, { idWindow: 119_999 }), { code: "INVALID" });
});
