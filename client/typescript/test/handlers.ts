import assert from "node:assert/strict";
import { spawnSync } from "node:child_process";
import { once } from "node:events";
import { join } from "node:path";
import { setTimeout } from "node:timers/promises";

import { DeadLetter, type Job, RetryIn, type Room } from "unibus";

import { bin, check, ctl, failure, latch, newRoom, TIMEOUT_MS } from "./cluster.js";

/** Returns the jobs that the consumer `w` still has. */
async function leftJobs(room: Room): Promise<string[]> {
  const left: string[] = [];
  await room.consumer("w").run((job) => left.push(job.text), { untilEmpty: true });
  return left;
}

check("handlers run in parallel up to the limit, and their jobs are acknowledged", async () => {
  const room = await newRoom();
  await Promise.all(Array.from({ length: 9 }, (_, number) => room.publish(String(number))));
  const full = latch();
  const counts = { running: 0, most: 0, done: 0 };
  const handle = async (): Promise<void> => {
    counts.most = Math.max(counts.most, ++counts.running);
    if (counts.running === 3) {
      full.open();
    }
    await full.opened;
    await setTimeout(10);
    counts.running -= 1;
    counts.done += 1;
  };

  await room.consumer("w").run(handle, { parallel: 3, untilEmpty: true });

  assert.deepEqual(counts, { running: 0, most: 3, done: 9 });
  assert.deepEqual(await leftJobs(room), []);
});

/** Publishes the numbers below `count`, and returns their texts. */
async function publishNumbers(room: Room, count: number): Promise<string[]> {
  const texts = Array.from({ length: count }, (_, number) => String(number));
  await Promise.all(texts.map((text) => room.publish(text)));
  return texts;
}

check("quick jobs follow each other within a turn of the event loop, but do not stop it", async () => {
  const room = await newRoom({ encrypted: false });
  const texts = await publishNumbers(room, 2000);
  const done: string[] = [];
  const turns: number[] = [];
  let inThisTurn = 0;
  const handle = (job: Job): void => {
    done.push(job.text);
    if (inThisTurn++ === 0) {
      setImmediate(() => {
        turns.push(inThisTurn);
        inThisTurn = 0;
      });
    }
    // A turn of 2 ms has time for 20 such jobs.
    for (const end = performance.now() + 0.1; performance.now() < end; );
  };

  await room.consumer("w").run(handle, { untilEmpty: true });

  assert.deepEqual(done, texts);
  assert.ok(turns.length < 1000 && Math.max(...turns) < 100, turns.join());
});

check("the jobs behind a handler that blocks the event loop go to another worker, and run once", async () => {
  const room = await newRoom({ encrypted: false });
  const texts = await publishNumbers(room, 60);
  const done: string[] = [];
  const other = ["consume", room.subject, "w", "--until-empty", "--", "sh", "-c", 'echo "job $(cat)"'];
  const handle = (job: Job): void => {
    const deadline = performance.now() + TIMEOUT_MS / 2;
    while (job.text === "40" && done.length < 59 && performance.now() < deadline) {
      // The command ends with an error, because this worker still holds a job.
      const output = spawnSync(join(bin, "unibusctl"), other, { encoding: "utf8" }).stdout;
      done.push(...(output.match(/(?<=^job )\d+$/gm) ?? []));
    }
    done.push(job.text);
  };

  await room.consumer("w").run(handle, { untilEmpty: true });

  assert.equal(done.at(-1), "40");
  assert.deepEqual(done.sort(), texts.sort());
});

check("a job that exceeds the buffer for tasks arrives whole", async () => {
  const room = await newRoom();
  const texts = ["a", "b".repeat(200_000), "c"];
  await Promise.all(texts.map((text) => room.publish(text)));

  assert.deepEqual(await leftJobs(room), texts);
});

check("a handler that throws is retried, and its dead letter has the error's type and text", async () => {
  const room = await newRoom();
  await room.publish("door code");
  await room.publish("hopeless");
  const stop = new AbortController();
  const logged: string[] = [];
  const handle = (job: Job): never => {
    throw job.text === "hopeless" ? new DeadLetter("no use \ud800") : new RangeError(`${job.text} ${job.deliveries}`);
  };
  const onError = (error: unknown): void => {
    if (logged.push((error as Error).message) === 3) {
      stop.abort();
    }
  };

  await room.consumer("w", { retry: 100, deliveriesMax: 2 }).run(handle, { onError, signal: stop.signal });

  assert.deepEqual(logged.sort(), ["door code 1", "door code 2", "no use \ud800"]);
  const dead = await ctl("consumer", "dead", "list", room.subject, "w");
  assert.match(dead, /RangeError: door code 2[^]*no use/);
});

check("a handler that hangs is aborted, and its late result acknowledges nothing", async () => {
  const room = await newRoom();
  await room.publish("slow");
  const stop = new AbortController();
  const events: string[] = [];
  const handle = async (job: Job): Promise<void> => {
    events.push(`delivery ${job.deliveries}`);
    if (job.deliveries === 1) {
      await once(job.signal, "abort");
    } else {
      stop.abort();
    }
  };
  const onError = (error: unknown): void => void events.push((error as Error).name);

  await room.consumer("w", { retry: 100 }).run(handle, { timeout: 500, onError, signal: stop.signal });

  assert.deepEqual(events, ["delivery 1", "TimeoutError", "delivery 2"]);
});

check("a key waits for a handler that runs on after its timeout", async () => {
  const room = await newRoom();
  await room.publish("old", { headers: { key: "7" } });
  await room.publish("new", { headers: { key: "7" } });
  const events: string[] = [];
  const passed = latch();
  const handle = async (job: Job): Promise<void> => {
    events.push(`+${job.text}`);
    if (job.text === "new") {
      passed.open();
    }
    await passed.opened;
    events.push(`-${job.text}`);
  };
  const onError = (error: unknown): void => {
    if ((error as Error).message.includes("still runs")) {
      passed.open();
    }
  };

  const options = { parallel: 2, timeout: 1000, untilEmpty: true, onError };
  await room.consumer("w", { key: "key", deliveriesMax: 1 }).run(handle, options);

  assert.deepEqual(events, ["+old", "-old", "+new", "-new"]);
});

check("a handler whose job is lost is aborted", async () => {
  const room = await newRoom();
  await room.publish("job");
  const events: string[] = [];
  const logged: string[] = [];
  const handle = async (job: Job): Promise<void> => {
    if (events.push("begun") === 1) {
      const reset = ctl("consumer", "reset", room.subject, "w", "--to", "earliest", "--yes");
      await Promise.all([once(job.signal, "abort"), reset]);
      events.push("aborted");
    }
  };
  const onError = (error: unknown): void => {
    const { warning = "error", message } = error as Error & { warning?: string };
    logged.push(`${warning}: ${message}`);
  };

  await room.consumer("w", { ackWait: 4000 }).run(handle, { untilEmpty: true, onError });

  assert.deepEqual(events, ["begun", "aborted", "begun"]);
  assert.match(logged.join("\n"), /^JOB_LOST: .*was taken from this worker/m);
});

check("a huge reason is cut", async () => {
  const room = await newRoom();
  const reason = "x".repeat(5_000_000);
  const consumer = room.consumer("w", { deliveriesMax: 1 });
  const handle = (job: Job): never => {
    throw job.text === "dead" ? new DeadLetter(reason) : new RetryIn(0, reason);
  };

  for (const method of ["deadLetter", "retry"] as const) {
    await room.publish("batch");
    const batch = await consumer.fetch(1, { wait: TIMEOUT_MS });
    await batch[method](batch.open, { reason });
  }
  await room.publish("dead");
  await room.publish("retry");
  await consumer.run(handle, { untilEmpty: true, onError: () => undefined });

  const reasons = [];
  for await (const dead of consumer.deadLetters()) {
    reasons.push(dead.reason);
  }
  assert.deepEqual(reasons, Array(4).fill(reason.slice(0, 200)));
});

check("a stopped worker finishes its running job and leaves the others", async () => {
  const room = await newRoom();
  await room.publish("first");
  await room.publish("second");
  const stop = new AbortController();
  const done: string[] = [];
  const handle = async (job: Job): Promise<void> => {
    stop.abort();
    await setTimeout(200, undefined, { signal: job.signal });
    done.push(job.text);
  };

  await room.consumer("w").run(handle, { signal: stop.signal });

  assert.deepEqual([done, await leftJobs(room)], [["first"], ["second"]]);
});

check("a worker that is stopped before it is ready ends without a job", async () => {
  const room = await newRoom();
  await room.publish("kept");
  const stop = new AbortController();

  const run = room.consumer("early").run(() => assert.fail("no job is expected"), { signal: stop.signal });
  stop.abort();
  await run;

  assert.deepEqual(await leftJobs(room), ["kept"]);
});

check("a callback that throws ends its worker with that error", async () => {
  const room = await newRoom();
  await room.publish("job");
  const thrower = (message: string) => (): never => {
    throw new Error(message);
  };

  await assert.rejects(room.consumer("w").run(thrower("handler"), { onError: thrower("logger") }), /logger/);
});

check("a service answers, and tells a requester the type and text of its failure", async () => {
  const room = await newRoom({ stored: false });
  assert.equal((await failure(room.call("nobody", { timeout: 500 }))).happened, "none");
  const stop = new AbortController();
  const ready = latch();
  const logged: unknown[] = [];
  const serving = room.serve(
    (request) => {
      if (request.text === "door code") {
        throw new SyntaxError(request.text);
      }
      return request.text === "nothing" ? (null as never) : { body: request.text.toUpperCase(), headers: { n: "1" } };
    },
    { parallel: 2, signal: stop.signal, onReady: ready.open, onError: (error) => logged.push(error) },
  );
  await ready.opened;

  const message = `request to ${room.subject}: the service has failed: SyntaxError: door code`;
  await assert.rejects(room.call("door code"), { name: "ServiceError", reason: "SyntaxError: door code", message });
  await assert.rejects(room.call("nothing"), { name: "ServiceError" });
  const reply = await room.call("hello");
  stop.abort();
  await serving;

  assert.deepEqual([logged.length, reply.text, reply.headers["n"]], [2, "HELLO", "1"]);
});

check("a generator function acknowledges nothing", async () => {
  function* plain(): Generator<number> {
    yield 1;
  }
  async function* asynchronous(): AsyncGenerator<number> {
    yield await Promise.resolve(1);
  }

  for (const handler of [plain, asynchronous]) {
    const room = await newRoom();
    await room.publish("job");
    const stop = new AbortController();
    const onError = (): void => stop.abort();
    await room.consumer("w", { deliveriesMax: 1 }).run(handler, { untilEmpty: true, signal: stop.signal, onError });

    assert.match(await ctl("consumer", "dead", "list", room.subject, "w", "--json"), /TypeError/);
  }
});

check("untilEmpty waits for the retry of a failed job", async () => {
  const room = await newRoom();
  await room.publish("job");
  const deliveries: number[] = [];
  const handle = (job: Job): void => {
    if (deliveries.push(job.deliveries) === 1) {
      throw new RangeError("not yet");
    }
  };

  await room.consumer("w").run(handle, { untilEmpty: true, onError: () => undefined });

  assert.deepEqual(deliveries, [1, 2]);
});

check("a retry delay above the maximum waits for the maximum", async () => {
  const room = await newRoom();
  await room.publish("job");
  const consumer = room.consumer("w", { retry: 10 });
  const batch = await consumer.fetch(1, { wait: TIMEOUT_MS });

  await batch.retry(batch.open, { delay: Infinity });

  assert.equal(new RetryIn(604_800_001).delay, 604_800_000);
  assert.deepEqual([(await consumer.fetch(1, { wait: 500 })).jobs, (await consumer.backlog()).waiting], [[], 1]);
});

check("bad retry delays and rates are refused", async () => {
  const room = await newRoom();
  for (const delay of [-1, NaN, "30" as never]) {
    assert.throws(() => new RetryIn(delay), { code: "INVALID", message: /0 or more/ });
  }
  assert.throws(() => room.consumer("w", { rate: 10 as never }), { code: "INVALID", message: /rate/ });

  const run = room.consumer("w", { rate: "fast" }).run(() => undefined, { untilEmpty: true });

  await assert.rejects(run, { code: "INVALID", message: /10\/s/ });
});
