// The programs whose end test/process.ts watches: node program.js SCENARIO SUBJECT

import { once } from "node:events";
import { isMainThread, parentPort, Worker } from "node:worker_threads";

import { connect, type Room } from "unibus";
import { sandbox } from "unibus/testing";

const [scenario, subject = ""] = process.argv.slice(2);

async function open(): Promise<Room> {
  return (await connect()).room(subject);
}

/** Starts a reader, a worker and a publisher that never end, and returns once results are flowing. */
async function becomeBusy(): Promise<void> {
  const room = await open();
  const messages = room.messages();
  await messages.ready();
  void room.consumer("w").run(() => new Promise(() => undefined));
  void (async () => {
    for (;;) {
      await Promise.all(Array.from({ length: 20 }, () => room.publish("busy")));
    }
  })();
  await messages.next();
  void (async () => {
    while (!(await messages.next()).done);
  })();
}

switch (scenario) {
  case "idle":
    await (await open()).messages().ready();
    break;
  case "enqueue": {
    const room = await open();
    await room.enqueue(Buffer.alloc(2 * 1024 * 1024));
    await room.enqueue("stored without close");
    break;
  }
  case "lock":
    await (await (await open()).state()).lock("unreleased");
    break;
  case "broken-lock": {
    const state = await (await open()).state();
    const lock = await state.lock("broken", { ttl: 10_000 });
    await state.breakLock("broken");
    await lock.lost();
    console.log("lost");
    break;
  }
  case "sandbox":
    await sandbox();
    if (subject === "kill") {
      process.kill(process.pid, "SIGKILL");
    }
    break;
  case "exit-enqueued":
  case "exit-refused": {
    const room = await open();
    if (scenario === "exit-refused") {
      await room.enqueue(Buffer.alloc(2 * 1024 * 1024));
    }
    for (let number = 0; number < 500; number++) {
      await room.enqueue(String(number));
    }
    process.exit(0);
    break;
  }
  case "exit":
    await becomeBusy();
    process.exit(7);
    break;
  case "interrupt":
    await becomeBusy();
    process.kill(process.pid, "SIGINT");
    break;
  case "threads":
    if (!isMainThread) {
      await becomeBusy();
      parentPort?.postMessage("busy");
      break;
    }
    for (let round = 0; round < 3; round++) {
      const thread = new Worker(new URL(import.meta.url), { argv: [scenario, subject] });
      await once(thread, "message");
      await thread.terminate();
    }
    console.log((await open()).subject);
    break;
  default:
    throw new Error("unknown scenario");
}
