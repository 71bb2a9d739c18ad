// Runs the guide as printed, by the rules of chaos/drills/manual/run, in a project that has the package installed.

import assert from "node:assert/strict";
import { mkdir, readFile, symlink, writeFile } from "node:fs/promises";
import { basename, join } from "node:path";

import { bin, check, checkout, execute, home, TIMEOUT_MS } from "./cluster.js";

const BLOCK = /(?:<!-- copy of: (\S+) -->\n)?```(\w+)\n([^]*?)```/g;

/** Returns a pattern for these lines in this order, in which `...` stands for any text. */
function pattern(shown: string): RegExp {
  const lines = shown.trim().split("\n");
  const escaped = lines.map((line) => line.replace(/[^\w ]/g, "\\$&").replaceAll("\\.\\.\\.", ".*"));
  return new RegExp(`^${escaped.join("$[^]*?^")}$`, "m");
}

check("the examples of the guide work as printed", async () => {
  const guide = await readFile(join(checkout, "docs/guides/typescript.md"), "utf8");
  const project = join(home, "project");
  await mkdir(project);
  await writeFile(join(project, "package.json"), '{"type": "module"}');
  await symlink(join(process.cwd(), "node_modules"), join(project, "node_modules"));
  const PATH = `${bin}:${process.env["PATH"] ?? ""}`;
  const env = { ...process.env, PATH, npm_config_offline: "true", npm_config_update_notifier: "false" };

  // The first block installs the package, which chaos/drills/sdks/typescript has done.
  const blocks = [...guide.matchAll(BLOCK)].slice(1);
  let output = "";
  let examples = 0;
  for (const [, original, language, content = ""] of blocks) {
    if (original !== undefined) {
      assert.equal(content, await readFile(join(checkout, original), "utf8"));
      await writeFile(join(project, basename(original)), content);
      examples += 1;
    } else if (language === "sh") {
      const script = `trap 'jobs -p | xargs -r kill' EXIT\n${content}`;
      output = (await execute("bash", ["-ec", script], { cwd: project, env, timeout: TIMEOUT_MS / 2 })).stdout;
    } else {
      assert.equal(language, "text", "a sample is no copy of a file, so nothing runs it");
      assert.match(output.replaceAll("\t", " "), pattern(content));
    }
  }
  assert.equal(examples, 4);
});
