// A cluster of one node under a temporary home directory, and the means that all tests share.

import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { mkdtempSync, readFileSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { after, test, type TestContext } from "node:test";
import { setTimeout } from "node:timers/promises";
import { promisify } from "node:util";

import { type Bus, connect, type EnsureRoomOptions, type Logger, type Message, type Room, UnibusError } from "unibus";
import { TestCluster } from "unibus/testing";

/** The time after which a test counts as hung. */
export const TIMEOUT_MS = 120_000;

export const bin = process.env["BIN"] ?? assert.fail("BIN must name the directory of unibus-node and unibusctl");
export const checkout = process.env["CHECKOUT"] ?? assert.fail("CHECKOUT must name the repository");
export const home = mkdtempSync(join(tmpdir(), "unibus-typescript-"));
export const execute = promisify(execFile);

for (const name of Object.keys(process.env).filter((name) => /^(UNIBUS_|XDG_|CREDENTIALS_DIRECTORY)/.test(name))) {
  Reflect.deleteProperty(process.env, name);
}
process.env["HOME"] = home;

process.env["UNIBUS_TEST_NODE"] = join(bin, "unibus-node");
const cluster = await TestCluster.start({ home, devOptions: [] });
delete process.env["UNIBUS_TEST_NODE"];
const pid = Number.parseInt(readFileSync(join(home, "dev/n1/pid"), "utf8"));

/** The admin's connection. */
export const bus = await connect("dev");

after(async () => {
  await cluster.close();
  rmSync(home, { recursive: true });
});

/** Declares a test that fails if it hangs. */
export function check(name: string, body: (context: TestContext) => Promise<void>): void {
  test(name, { timeout: TIMEOUT_MS }, body);
}

export async function ctl(...args: string[]): Promise<string> {
  return (await execute(join(bin, "unibusctl"), args, { cwd: home })).stdout;
}

let rooms = 0;

export function newRoom(options?: EnsureRoomOptions, owner: Bus = bus): Promise<Room> {
  return owner.ensureRoom(`test.room${++rooms}`, options);
}

/** Creates a service, and connects as it with a bundle in the environment. */
export async function newService(name: string): Promise<Bus> {
  process.env["UNIBUS_CREDENTIALS"] = (await ctl("service", "new", name, "--out", "-")).trim();
  try {
    return await connect();
  } finally {
    delete process.env["UNIBUS_CREDENTIALS"];
  }
}

export async function stored(room: Room): Promise<Message[]> {
  const messages = [];
  for await (const message of room.messages({ start: "earliest", untilEnd: true })) {
    messages.push(message);
  }
  return messages;
}

export async function storedTexts(room: Room): Promise<string[]> {
  return (await stored(room)).map((message) => message.text);
}

/** Returns the error of a call that must fail. */
export async function failure(call: Promise<unknown>): Promise<UnibusError> {
  const error = await call.then(
    () => assert.fail("the call has succeeded"),
    (error: unknown) => error,
  );
  assert.ok(error instanceof UnibusError, String(error));
  return error;
}

/** Runs `work` while the node answers nothing. */
export async function duringOutage(work: () => Promise<void>): Promise<void> {
  process.kill(pid, "SIGSTOP");
  try {
    // The other threads go on answering until the main one has taken the signal.
    while (!readFileSync(`/proc/${pid}/status`, "utf8").includes("T (stopped)")) {
      await setTimeout(5);
    }
    await work();
  } finally {
    process.kill(pid, "SIGCONT");
  }
}

/** Returns a promise and the function that resolves it. */
export function latch(): { opened: Promise<void>; open: () => void } {
  let open = (): void => undefined;
  const opened = new Promise<void>((resolve) => (open = resolve));
  return { opened, open };
}

/** Waits for a condition. */
export async function until(condition: () => boolean | Promise<boolean>): Promise<void> {
  const deadline = performance.now() + TIMEOUT_MS;
  while (!(await condition())) {
    assert.ok(performance.now() < deadline, `still false: ${String(condition)}`);
    await setTimeout(20);
  }
}

/** Returns a logger and the lines that it gets, each with its level. */
export function recorder(): { logger: Logger; lines: string[] } {
  const lines: string[] = [];
  const at = (level: string) => (message: string) => lines.push(`${level} ${message}`);
  return { logger: { info: at("info"), warn: at("warn"), error: at("error") }, lines };
}

/** Serves a room until its bus is closed, and returns once requests can arrive. */
export function startService(room: Room, handler: Parameters<Room["serve"]>[0]): Promise<void> {
  return new Promise((onReady, reject) => {
    room.serve(handler, { onReady, onError: () => undefined }).catch(reject);
  });
}
