import assert from "node:assert/strict";
import { cp, mkdir, readFile, symlink, writeFile } from "node:fs/promises";
import { dirname, join } from "node:path";

import { checkout, check, execute, home } from "./cluster.js";
import { run } from "./process.js";

/** An addon whose `abiVersion` returns 999. It declares the functions of Node that it calls, and so needs no header. */
const FUTURE_ADDON = `
int napi_create_uint32(void *, unsigned, void **);
int napi_create_function(void *, const char *, long, void *(*)(void *, void *), void *, void **);
int napi_set_named_property(void *, void *, const char *, void *);

static void *version(void *env, void *info) {
  void *number;
  napi_create_uint32(env, 999, &number);
  return number;
}

void *napi_register_module_v1(void *env, void *exports) {
  void *function;
  napi_create_function(env, 0, 0, version, 0, &function);
  napi_set_named_property(env, exports, "abiVersion", function);
  return exports;
}
`;

async function compile(name: string, source: string): Promise<string> {
  const library = join(home, `${name}.so`);
  await writeFile(join(home, `${name}.c`), source);
  await execute("cc", ["-shared", "-fPIC", "-o", library, join(home, `${name}.c`)]);
  return library;
}

check("a library of another version, or one that is no addon, is refused with a remedy", async () => {
  const cases = [
    [await compile("future", FUTURE_ADDON), /ABI version 2, but it has ABI version 999[^]*VERSION_SKEW/],
    [await compile("plain", "int unibus_open;"), /plain\.so: expected libunibus as a Node addon/],
    [join(home, "absent.so"), /absent\.so: expected libunibus as a Node addon/],
  ] as const;

  for (const [library, expected] of cases) {
    const [code, output] = await run("idle", "any", { UNIBUS_LIBRARY: library });

    assert.equal(code, 1);
    assert.match(output, expected);
    assert.match(output, /unset UNIBUS_LIBRARY/);
  }
});

check("the installed package is private, and has no dependency and no install script", async () => {
  const text = await readFile(new URL("../package.json", import.meta.resolve("unibus")), "utf8");
  const manifest = JSON.parse(text) as { private: boolean; version: string; scripts: object; dependencies?: object };

  assert.deepEqual([manifest.private, manifest.dependencies], [true, undefined]);
  assert.deepEqual(Object.keys(manifest.scripts), ["prepack"]);
  assert.ok((await readFile(join(checkout, "Cargo.toml"), "utf8")).includes(`\nversion = "${manifest.version}"\n`));
});

check("npm pack takes the library that cargo builds, and stops if cargo fails", async () => {
  const source = join(home, "clone/client/typescript");
  for (const path of ["src", "package.json", "prepack.js", "tsconfig.json", "../../LICENSE"]) {
    await cp(join(checkout, "client/typescript", path), join(source, path), { recursive: true });
  }
  await symlink(join(process.cwd(), "node_modules"), join(source, "node_modules"));

  // A small addon stands in for the library, and a script for cargo.
  const built = await compile("libunibus", FUTURE_ADDON.replace("999", "2"));
  const cargo = join(home, "tools/cargo");
  await mkdir(dirname(cargo));
  const pack = async (script: string): Promise<string> => {
    await writeFile(cargo, `#!/bin/sh\n${script}\n`, { mode: 0o755 });
    const env = { ...process.env, PATH: `${dirname(cargo)}:${process.env["PATH"] ?? ""}` };
    return (await execute("npm", ["pack", "--offline", "--no-update-notifier"], { cwd: source, env })).stdout;
  };

  await assert.rejects(pack("exit 101"), /install Rust, or set UNIBUS_LIBRARY/);
  const output = await pack(`echo "$PWD $*" >"$HOME/cargo.log"; echo '{"filenames": ["${built}"]}'`);

  assert.match(await readFile(join(home, "cargo.log"), "utf8"), /\/clone build --release --locked -p unibus-c /);
  const tarball = join(source, output.trim().split("\n").at(-1) ?? "");
  const packed = await execute("tar", ["-xOf", tarball, "package/dist/unibus.node"], { encoding: "buffer" });
  assert.ok(packed.stdout.equals(await readFile(built)));
});
