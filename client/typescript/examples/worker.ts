import { setTimeout } from "node:timers/promises";
import { connect, DeadLetter, type Job } from "unibus";

async function build(job: Job): Promise<void> {
  const branch = /^build (\S+)/.exec(job.text)?.[1];
  if (branch === undefined) {
    throw new DeadLetter("not a build order");
  }
  await setTimeout(100, undefined, { signal: job.signal }); // The real work goes here.
  console.log(`built ${branch}`);
}

const stop = new AbortController();
process.once("SIGINT", () => stop.abort());
process.once("SIGTERM", () => stop.abort());

const bus = await connect();
const room = await bus.room("builds.typescript");
const untilEmpty = process.argv.includes("--until-empty");
await room.consumer("builders").run(build, { parallel: 8, timeout: 600_000, untilEmpty, signal: stop.signal });
await bus.close();
