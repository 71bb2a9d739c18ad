// Three nodes, a console and a browser, under a home of their own.

import { execFile, spawn } from "node:child_process";
import { once } from "node:events";
import { mkdtempSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { createInterface } from "node:readline";
import { promisify } from "node:util";

import { chromium } from "playwright-core";

/** Time limit of every wait. It is generous, because other checks share the machine. */
export const TIMEOUT_MS = 120_000;

export class Stage {
  home = mkdtempSync(join(tmpdir(), "unibus-console-"));
  processes = [];
  /** The errors that the browser has logged. */
  errors = [];
  options = {
    cwd: this.home,
    env: {
      PATH: `${process.env.BIN}:${process.env.PATH}`,
      HOME: this.home,
      XDG_CONFIG_HOME: join(this.home, "config"),
      XDG_DATA_HOME: join(this.home, "data"),
    },
  };

  /** Runs a function on a new stage, and removes the stage afterwards. */
  static async with(play) {
    const stage = new Stage();
    try {
      await stage.#startCluster();
      stage.browser = await chromium.launch({ executablePath: process.env.CHROMIUM });
      await play(stage);
    } finally {
      await stage.browser?.close();
      for (const child of stage.processes.reverse()) await stage.stop(child);
      rmSync(stage.home, { recursive: true, force: true });
    }
  }

  /** Runs a script in which `unibusctl` is called `u`, and returns its standard output. It must succeed. */
  async sh(script) {
    const shell = `set -euo pipefail; exec </dev/null; u() { unibusctl "$@"; }; ${script}`;
    return (await promisify(execFile)("bash", ["-c", shell], this.options)).stdout;
  }

  /** Starts a command in the background. */
  start(command) {
    const child = spawn("bash", ["-c", `exec ${command}`], { ...this.options, stdio: ["ignore", "pipe", "ignore"] });
    child.stdout.resume();
    this.processes.push(child);
    return child;
  }

  async stop(child) {
    if (child.exitCode === null && child.kill("SIGTERM")) await once(child, "exit");
  }

  async #startCluster() {
    const options = { ...this.options, stdio: ["pipe", "pipe", "inherit"] };
    this.dev = spawn("unibus-node", ["dev", "--json", "--control", "--dir", "dev"], options);
    this.processes.push(this.dev);
    this.answers = createInterface({ input: this.dev.stdout })[Symbol.asyncIterator]();
    await this.#readNodes();
  }

  async #readNodes() {
    const { done, value } = await this.answers.next();
    const { error, nodes } = done ? { error: "it has ended" } : JSON.parse(value);
    if (error) throw new Error(`unibus-node dev: ${error}`);
    this.nodes = nodes;
  }

  /** Runs a command of `dev`, such as `kill n1` or `start n1`, and waits until it is done. */
  async control(command) {
    this.dev.stdin.write(`${command}\n`);
    await this.#readNodes();
  }

  /** The process id of a node. */
  pid(node) {
    return this.nodes.find(({ name }) => name === node).pid;
  }

  /** Starts a console, and returns a page that is signed in. */
  async signIn(settings = {}) {
    this.console = this.start("unibusctl console");
    const link = await lineOf(this.console, /^http:/);
    const context = await this.browser.newContext({ viewport: { width: 1360, height: 850 }, ...settings });
    context.setDefaultTimeout(TIMEOUT_MS);
    context.on("console", (message) => {
      if (message.type() === "error") this.errors.push(`${message.location().url}: ${message.text()}`);
    });
    context.on("weberror", (error) => this.errors.push(String(error.error())));
    context.on("request", (request) => {
      if (new URL(request.url()).origin !== new URL(link).origin) this.errors.push(`requested ${request.url()}`);
    });

    const page = await context.newPage();
    await page.goto(link);
    await page.waitForURL(/\/overview$/);
    this.root = page.url().replace(/overview$/, "");
    return page;
  }
}

/** Waits for the first line of a program's output that matches. */
async function lineOf(child, pattern) {
  for await (const line of createInterface({ input: child.stdout })) {
    if (!pattern.test(line)) continue;
    // Leaving the loop pauses the stream, and a full pipe would stop the program.
    setImmediate(() => child.stdout.resume());
    return line;
  }
  throw new Error(`${child.spawnargs.at(-1)} has ended before it printed ${pattern}`);
}
