import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { once } from "node:events";
import { join } from "node:path";
import { text } from "node:stream/consumers";
import { fileURLToPath } from "node:url";

import { check, home, newRoom, storedTexts, TIMEOUT_MS } from "./cluster.js";

/** Runs a scenario of test/program.ts, and returns its exit code or signal, and its output. */
export async function run(scenario: string, subject: string, variables = {}): Promise<[unknown, string]> {
  const program = fileURLToPath(new URL("program.js", import.meta.url));
  const options = { env: { ...process.env, ...variables }, timeout: TIMEOUT_MS / 2 };
  const child = spawn(process.execPath, [program, scenario, subject], options);
  const [stdout, stderr, end] = await Promise.all([text(child.stdout), text(child.stderr), once(child, "exit")]);
  return [end[0] ?? end[1], stdout + stderr];
}

check("an open bus and an unread subscription do not keep a program running", async () => {
  assert.deepEqual(await run("idle", (await newRoom()).subject), [0, ""]);
});

check("enqueued messages keep a program running, and a failed one makes it fail", async () => {
  const room = await newRoom();

  const [code, output] = await run("enqueue", room.subject);

  assert.equal(code, 1);
  assert.match(output, /^unibus: the program has ended .* 1 of the enqueued messages failed.*\n$/);
  assert.deepEqual(await storedTexts(room), ["stored without close"]);
});

check("process.exit waits for enqueued messages, and fails if one is refused", async () => {
  for (const [scenario, expected] of [["exit-enqueued", 0], ["exit-refused", 1]] as const) {
    const room = await newRoom({ encrypted: false });

    const [code, output] = await run(scenario, room.subject);

    assert.deepEqual([code, output !== ""], [expected, expected !== 0], output);
    assert.deepEqual(await storedTexts(room), Array.from({ length: 500 }, (_, number) => String(number)));
  }
});

check("process.exit with calls pending ends with its code", async () => {
  assert.deepEqual(await run("exit", (await newRoom()).subject), [7, ""]);
});

check("Ctrl-C with calls pending ends the program", async () => {
  assert.deepEqual(await run("interrupt", (await newRoom()).subject), ["SIGINT", ""]);
});

check("threads that are terminated with calls pending leave the program working", async () => {
  const { subject } = await newRoom();

  assert.deepEqual(await run("threads", subject), [0, `${subject}\n`]);
});

check("a program without any credentials is told where they come from", async () => {
  const [code, output] = await run("idle", "any", { HOME: join(home, "empty") });

  assert.equal(code, 1);
  assert.match(output, /UnibusError: [^]*UNIBUS_CREDENTIALS/);
});
