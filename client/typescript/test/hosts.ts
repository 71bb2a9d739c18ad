// Uses the package from CommonJS, tsc, esbuild and Jest, in the project that the drill `sdks` has installed.

import assert from "node:assert/strict";
import { copyFile, mkdtemp, readdir, writeFile } from "node:fs/promises";
import { createRequire } from "node:module";
import { join, resolve } from "node:path";

import { DeadLetter } from "unibus";

import { bin, check, checkout, execute, home, TIMEOUT_MS, until } from "./cluster.js";

/** A CommonJS project that has no OpenTelemetry. */
const project = resolve("../hosts");
const PROGRAM = `
import { connect } from "unibus";
import { job } from "unibus/testing";
connect({ timeout: 60000 }).then((bus) => console.log(job(bus.user).text));
`;

async function run(program: string, args: string[], variables = {}): Promise<string> {
  const env = { ...process.env, ...variables };
  const { stdout, stderr } = await execute(program, args, { cwd: project, env, timeout: TIMEOUT_MS });
  return stdout + stderr;
}

/** Runs a file as Node.js before 20.19 does, which cannot `require` an ES module. */
function node(file: string): Promise<string> {
  const flags = ["--no-experimental-require-module"].filter((flag) => process.allowedNodeEnvironmentFlags.has(flag));
  return run(process.execPath, [...flags, file]);
}

check("import and require give the same classes", () => {
  assert.equal((createRequire(import.meta.url)("unibus") as { DeadLetter: unknown }).DeadLetter, DeadLetter);
  return Promise.resolve();
});

for (const module of ["commonjs", "node16"]) {
  check(`a program that tsc compiles with --module ${module} runs as CommonJS`, async () => {
    await writeFile(join(project, `${module}.ts`), PROGRAM);
    const types = ["--typeRoots", resolve("node_modules/@types"), "--types", "node", "--lib", "es2020"];
    // One check of the package's declarations is enough.
    const options = ["--strict", "--target", "es2020", "--skipLibCheck", String(module === "node16")];

    await run(resolve("node_modules/.bin/tsc"), ["--module", module, ...options, ...types, `${module}.ts`]);

    assert.equal(await node(`${module}.js`), "admin\n");
  });
}

for (const [format, file] of [["cjs", "app.cjs"], ["esm", "app.mjs"]] as const) {
  check(`esbuild's ${format} bundle finds the addon in node_modules or beside itself, or asks for it`, async () => {
    await writeFile(join(project, "app.ts"), PROGRAM);
    const options = ["--bundle", "--platform=node", `--format=${format}`, "--log-level=warning"];
    assert.equal(await run("node_modules/.bin/esbuild", ["app.ts", ...options, `--outfile=out/${file}`]), "");
    assert.equal(await node(`out/${file}`), "admin\n");

    const deployed = await mkdtemp(join(home, "deployed-"));
    await copyFile(join(project, "out", file), join(deployed, file));
    await assert.rejects(node(join(deployed, file)), /copy node_modules\/unibus\/dist\/unibus.node beside the bundle/);

    await copyFile(join(project, "node_modules/unibus/dist/unibus.node"), join(deployed, "unibus.node"));
    assert.equal(await node(join(deployed, file)), "admin\n");
  });
}

check("Jest runs several files in one cluster, ends by itself, and leaves nothing behind", async () => {
  await copyFile(join(checkout, "client/typescript/examples/orders.test.cjs"), join(project, "orders.test.cjs"));
  const TMPDIR = await mkdtemp(join(home, "t"));
  const options = ["--globalSetup=unibus/testing", `--testTimeout=${TIMEOUT_MS}`, `--cacheDirectory=${home}/jest`];
  const variables = { TMPDIR, UNIBUS_TEST_NODE: join(bin, "unibus-node") };

  const output = await run("node_modules/.bin/jest", ["--runInBand", "--no-watchman", ...options], variables);

  assert.match(output, /Tests: +4 passed, 4 total/);
  await until(async () => !(await readdir(TMPDIR)).some((name) => name.startsWith("unibus-")));
});
