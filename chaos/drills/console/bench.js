// Measures the console with a fast tail, with 100,000 rooms, and with ten tabs. Needs optimised programs.

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";

import { PAGES, fill } from "./sample.js";
import { Stage } from "./stage.js";

const ROOMS = 100_000;
const RATE = 10_000;
const SECONDS = 20;
const TABS = 10;

function report(name, value, limit, unit) {
  const verdict = value <= limit ? "met" : "MISSED";
  console.log(`${name}: ${value.toFixed(0)} ${unit}; at most ${limit} ${unit}: ${verdict}`);
  if (value > limit) process.exitCode = 1;
}

/** Publishes to the encrypted room `load` at full rate, and returns the room's newest sequence. */
async function publish(stage) {
  const begun = Date.now();
  await stage.sh(`seq -f %0200.0f ${RATE * SECONDS} | u pub load --lines --rate ${RATE}`);
  console.log(`published ${Math.round((RATE * SECONDS * 1000) / (Date.now() - begun))} messages per second`);
  return JSON.parse(await stage.sh("u room info load --json")).head;
}

await Stage.with(async (stage) => {
  await fill(stage);
  await stage.sh("u room create load");
  const page = await stage.signIn();

  await page.goto(`${stage.root}rooms/load/messages`);
  await page.getByText("Live", { exact: true }).waitFor();
  const head = await publish(stage);
  const ended = Date.now();
  await page.locator(`tr[data-sequence="${head}"]`).waitFor();
  const counts = await page.locator("#tail .muted").innerText();
  console.log(`the tail says "${counts}", ${Date.now() - ended} ms after the last message`);
  assert.match(counts, new RegExp(`^${(RATE * SECONDS).toLocaleString("en")} new`));
  assert.equal(await page.locator("tbody tr").count(), 1000);
  await page.goto(`${stage.root}overview`);

  await stage.sh(`u bench rooms --rooms ${ROOMS} --parallel 512`);
  for (const path of ["rooms", "rooms?all=on"]) {
    const times = [];
    for (let round = 0; round < 9; round++) {
      await page.goto(stage.root + path);
      times.push(await page.evaluate(() => performance.getEntriesByType("navigation")[0].responseEnd));
    }
    report(`the page ${path}, median`, times.sort((a, b) => a - b)[4], 300, "ms");
  }

  // Headless tabs all count as visible, and a browser has six connections, so each tail gets a browser profile.
  const storageState = await page.context().storageState();
  const tails = ["rooms/load/messages", "rooms/load/messages", "rooms/load/conversation"];
  const others = ["overview", "nodes", "consumers", "agents", "audit", ...PAGES.slice(6)];
  for (const path of [...tails, ...others].slice(0, TABS)) {
    const context = await stage.browser.newContext({ storageState });
    await (await context.newPage()).goto(stage.root + path);
  }
  await page.close();
  await publish(stage);
  const peak = readFileSync(`/proc/${stage.console.pid}/status`, "utf8").match(/VmHWM:\s*(\d+)/)[1];
  report(`peak memory with ${TABS} tabs`, peak / 1024, 100, "MiB");
  assert.deepEqual(stage.errors, []);
});
