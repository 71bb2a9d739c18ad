// Loads libunibus as an addon. docs/internals/bindings.md specifies its interface.

import { existsSync } from "node:fs";
import { createRequire } from "node:module";
import { dirname, join, resolve } from "node:path";

import { UnibusError } from "./errors.js";
import { moduleFile } from "./location.js";

const ABI_VERSION = 2;

export interface NativeEngine {
  submit(id: number, json: string, body?: Uint8Array): void;
  cancel(id: number): void;
  poll(): Buffer;
  takeTask(id: number, buffer: Buffer): number;
  stop(): void;
}

interface Addon {
  abiVersion(): number;
  Engine: new (wake: () => void) => NativeEngine;
}

let loaded: Addon | undefined;

/** Returns the library that `UNIBUS_LIBRARY` names, or else the one in the package. */
export function addon(): Addon {
  const named = process.env["UNIBUS_LIBRARY"];
  loaded ??= named
    ? load(resolve(named), "unset UNIBUS_LIBRARY, or set it to the libunibus.so of this package's version")
    : load(findPackaged(), "build the package with `npm pack` on this system, which must have glibc (Alpine has not)");
  return loaded;
}

/** Finds the library beside this code. A bundler moves the code, and may have left the library in node_modules. */
function findPackaged(): string {
  const beside = join(dirname(moduleFile), "unibus.node");
  if (existsSync(beside)) {
    return beside;
  }
  try {
    return createRequire(moduleFile).resolve("unibus/unibus.node");
  } catch {
    const message = `load the addon: found neither ${beside} nor the package unibus in a node_modules above it`;
    const remedy = "copy node_modules/unibus/dist/unibus.node beside the bundle, or name it in UNIBUS_LIBRARY";
    throw new UnibusError({ code: "INVALID", message, retry: "after_repair", happened: "none", remedy });
  }
}

/** Loads a library, and refuses it unless it is the addon of this version. */
export function load(path: string, remedy: string): Addon {
  const refusal = (code: string, found: string): UnibusError => {
    const message = `load ${path}: expected libunibus as a Node addon with ABI version ${ABI_VERSION}, but ${found}`;
    return new UnibusError({ code, message, retry: "after_repair", happened: "none", remedy });
  };

  const module: { exports: Partial<Addon> } = { exports: {} };
  try {
    process.dlopen(module, path);
  } catch (error) {
    throw refusal("INVALID", `Node cannot load it: ${(error as Error).message}`);
  }

  const version = module.exports.abiVersion?.();
  if (version === undefined) {
    throw refusal("INVALID", "it is another addon");
  }
  if (version !== ABI_VERSION) {
    throw refusal("VERSION_SKEW", `it has ABI version ${version}`);
  }
  return module.exports as Addon;
}
