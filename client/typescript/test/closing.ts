import assert from "node:assert/strict";
import { join } from "node:path";
import { setTimeout } from "node:timers/promises";

import { connect, type Job } from "unibus";

import { bus, check, duringOutage, failure, home, latch, newRoom, storedTexts } from "./cluster.js";

check("close waits for enqueued messages, and every later call is refused", async () => {
  const own = await connect("dev");
  const room = await newRoom({}, own);
  const reading = room.messages();
  await room.enqueue("one");
  await room.enqueue("two");

  await own.close();
  await own.close();

  assert.deepEqual(await storedTexts(await bus.room(room.subject)), ["one", "two"]);
  const calls = [
    own.rooms(),
    room.publish("late"),
    room.enqueue("late"),
    room.call("late"),
    room.serve(() => "late"),
    room.consumer("w").run(() => undefined),
    room.getFile(1, join(home, "late")),
    (async () => {
      while (!(await reading.next()).done);
    })(),
  ];
  for (const error of await Promise.all(calls.map(failure))) {
    assert.deepEqual([error.code, error.happened], ["INVALID", "none"]);
    assert.match(error.remedy ?? "", /connect again/);
  }
  assert.throws(() => room.messages(), { code: "INVALID" });
});

check("close reports the failed messages whose answers nobody has asked for", async () => {
  const own = await connect("dev");
  const room = await newRoom({}, own);
  const tooLarge = Buffer.alloc(2 * 1024 * 1024);
  const seen = await room.enqueue(tooLarge);
  await room.enqueue(tooLarge);
  await room.publish("small");
  await failure(seen.ack());

  for (const error of await Promise.all([own.close(), own.close()].map(failure))) {
    assert.match(error.message, /^close: 1 of the enqueued messages failed/);
  }
});

check("close ends in time during an outage, and says that messages may be stored", async () => {
  const own = await connect("dev");
  const room = await newRoom({ encrypted: false }, own);
  await room.publish("before");

  await duringOutage(async () => {
    const publishing = failure(room.publish("during"));
    const closing = await failure(own.close({ timeout: 400 }));

    assert.deepEqual([closing.code, closing.happened], ["OUTCOME_UNKNOWN", "unknown"]);
    assert.deepEqual([(await publishing).code, (await publishing).retry], ["OUTCOME_UNKNOWN", "same_id"]);
  });
});

check("close lets a running handler finish and publish", async () => {
  const own = await connect("dev");
  const room = await newRoom({}, own);
  await room.publish("question");
  const began = latch();
  const run = room.consumer("w").run(async (job) => {
    began.open();
    await setTimeout(200);
    await job.reply("answer");
  });
  await began.opened;

  await own.close();

  await run;
  assert.deepEqual(await storedTexts(await bus.room(room.subject)), ["question", "answer"]);
});

check("close gives up on a hung handler, whose job is delivered again", async () => {
  const own = await connect("dev");
  const room = await newRoom({}, own);
  await room.publish("job");
  const began = latch();
  const jobs: Job[] = [];
  const hang = (job: Job): Promise<never> => {
    jobs.push(job);
    began.open();
    return new Promise(() => undefined);
  };
  const run = failure(room.consumer("w", { ackWait: 1000 }).run(hang));
  await began.opened;

  await assert.rejects(own.close({ timeout: 100 }), { code: "OUTCOME_UNKNOWN" });

  assert.match((await run).message, /closed/);
  assert.ok(jobs[0]?.signal.aborted);
  const stop = new AbortController();
  const finish = (job: Job): void => {
    jobs.push(job);
    stop.abort();
  };
  await bus.consumer(room.subject, "w").run(finish, { signal: stop.signal });
  assert.equal(jobs[1]?.text, "job");
});

check("close throws for the job that it abandons, and names it", async () => {
  const own = await connect();
  const room = await newRoom();
  const { sequence } = await room.publish("job");
  const began = latch();
  const run = failure(own.consumer(room.subject, "w").run(() => new Promise(began.open)));
  await began.opened;

  const error = await failure(own.close({ timeout: 0 }));

  await run;
  assert.equal(error.code, "OUTCOME_UNKNOWN");
  assert.match(error.message, new RegExp(`close: 1 .* ${room.subject} #${sequence};.*may run twice`));
  assert.match(error.remedy ?? "", /timeout/);
});
