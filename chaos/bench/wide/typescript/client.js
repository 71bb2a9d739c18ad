// The client of the wide benchmark for the TypeScript SDK. ../clients.py describes its argument, input and output.

import { createInterface } from "node:readline";

import { body, connect, loads } from "./loads.js";
import { PRODUCER, turn } from "./turn.js";

if (turn.load === "cold") {
  const a = await connect(PRODUCER);
  await a.publish(turn.room, body);
} else {
  const run = await loads[turn.load]();
  const lines = createInterface({ input: process.stdin })[Symbol.asyncIterator]();
  console.log("ready");
  while (!(await lines.next()).done) {
    const begun = performance.now();
    const count = await run();
    console.log(`${count} ${(performance.now() - begun) / 1000}`);
  }
}
// An orderly end would wait for the workers.
process.exit(0);
