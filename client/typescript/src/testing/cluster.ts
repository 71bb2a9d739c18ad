import { type ChildProcessByStdio, spawn } from "node:child_process";
import { mkdtempSync } from "node:fs";
import { tmpdir } from "node:os";
import { join, resolve } from "node:path";
import { createInterface } from "node:readline";
import type { Readable, Writable } from "node:stream";

import { nothing } from "../call.js";
import { invalid } from "../errors.js";
import { Sandbox } from "./sandbox.js";

/** The variable in which `globalSetup` describes its cluster to the processes of the test files. */
const SHARED = "UNIBUS_TEST_CLUSTER";

/**
 * Runs a program, prints its log if it fails, and removes the folder `$0`. The program ends with its standard input,
 * and so with this process. Only another process can clean up after SIGKILL, or in Jest, which hides the exit event.
 */
const SCRIPT = `trap : INT TERM HUP; "$@" 2>"$0/log" || tail -n 20 "$0/log"; rm -rf "$0"`;

/** The pipes of a child are sockets, which Node's types do not say. */
type Handle = NodeJS.RefCounted;

let shared: Promise<TestCluster> | undefined;

/** Returns a new sandbox in the cluster of `globalSetup`, or else in one that all tests of this process share. */
export async function sandbox(): Promise<Sandbox> {
  const description = process.env[SHARED];
  return description ? new Sandbox(description) : (await (shared ??= TestCluster.start())).sandbox();
}

/** Starts the cluster that `sandbox` uses in this process, and in all processes that it starts later. */
export async function globalSetup(): Promise<void> {
  process.env[SHARED] ||= (await (shared ??= TestCluster.start())).description;
}

/** The options of `TestCluster.start`. */
export interface TestClusterOptions {
  /**
   * A home directory in which the cluster keeps its folder `dev` and its admin's profile `dev`, so that a test can run
   * `unibusctl` with it. The caller removes it.
   */
  home?: string;
  /** Options of `unibus-node dev`, in place of `--shards 1`. */
  devOptions?: readonly string[];
}

/** A real cluster of one node in a temporary folder. It does not keep the process running, and ends with it. */
export class TestCluster implements AsyncDisposable {
  /** @internal The line that the cluster has printed when it was ready. */
  description = "";

  readonly #program = process.env["UNIBUS_TEST_NODE"] || "unibus-node";
  readonly #child: ChildProcessByStdio<Writable & Handle, Readable & Handle, null>;
  readonly #lines: AsyncIterator<string, unknown>;
  readonly #ended: Promise<unknown>;
  #waits = 0;

  private constructor({ home, devOptions = ["--shards", "1"] }: TestClusterOptions) {
    const folder = mkdtempSync(resolve(tmpdir(), "unibus-"));
    const files = resolve(home ?? folder);
    const inherited = Object.entries(process.env).filter(([name]) => !name.startsWith("UNIBUS_"));
    const homes = { XDG_CONFIG_HOME: join(files, ".config"), XDG_DATA_HOME: join(files, ".local/share") };
    const env = { ...Object.fromEntries(inherited), ...homes };
    const options = ["--json", "--control", "--nodes", "1", "--dir", join(files, "dev"), ...devOptions];
    const args = ["-c", SCRIPT, folder, this.#program, "dev", ...options];
    const child = spawn("/bin/sh", args, { env, stdio: ["pipe", "pipe", "ignore"] });

    this.#child = child as ChildProcessByStdio<Writable & Handle, Readable & Handle, null>;
    this.#lines = createInterface({ input: child.stdout })[Symbol.asyncIterator]();
    this.#ended = new Promise((resolve) => child.on("exit", resolve).on("error", resolve));
    // A failed write shows as a missing answer.
    this.#child.stdin.on("error", nothing).unref();
  }

  /** Starts the program that `UNIBUS_TEST_NODE` names, or else `unibus-node` from `PATH`, and waits for the node. */
  static async start(options: TestClusterOptions = {}): Promise<TestCluster> {
    const cluster = new TestCluster(options);
    const remedy = "put the unibus-node of this package's version on PATH, or set UNIBUS_TEST_NODE to its path";
    try {
      cluster.description = await cluster.#answer(`start a test cluster with ${cluster.#program}`, remedy);
    } catch (error) {
      await cluster.close();
      throw error;
    }
    return cluster;
  }

  /** Returns a new sandbox. */
  sandbox(): Sandbox {
    return new Sandbox(this.description);
  }

  /** Begins an outage. The node keeps its data and its address. */
  stopNode(): Promise<void> {
    return this.#control("stop");
  }

  /** Ends an outage, and waits until the node is ready. */
  startNode(): Promise<void> {
    return this.#control("start");
  }

  /** Stops the node and removes its folder. */
  async close(): Promise<void> {
    this.#child.stdin.end();
    await this.#hold(this.#ended);
  }

  [Symbol.asyncDispose](): Promise<void> {
    return this.close();
  }

  async #control(verb: string): Promise<void> {
    this.#child.stdin.write(`${verb} n1\n`);
    await this.#answer(`${verb} the node of the test cluster`, "start another TestCluster");
  }

  /** Returns the next line of JSON. Any other text is the log of a cluster that has failed. */
  async #answer(step: string, remedy: string): Promise<string> {
    const log = [];
    for (let line = await this.#hold(this.#lines.next()); !line.done; line = await this.#hold(this.#lines.next())) {
      log.push(line.value);
      if (line.value.startsWith('{"error"')) {
        break;
      }
      if (line.value.startsWith("{") && line.value.includes('"nodes":')) {
        return line.value;
      }
    }
    // Test runners print only the message of an error.
    throw invalid(`${step}: ${log.join("\n") || "the program has ended"}; ${remedy}`, remedy);
  }

  /** Keeps the process running until the promise is settled. */
  async #hold<T>(promise: Promise<T>): Promise<T> {
    const handles = [this.#child, this.#child.stdout];
    this.#waits += 1;
    handles.forEach((handle) => void handle.ref());
    try {
      return await promise;
    } finally {
      if (--this.#waits === 0) {
        handles.forEach((handle) => void handle.unref());
      }
    }
  }
}
