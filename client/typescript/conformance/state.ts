// The driver's operations on keys, locks and schedules.

import { once } from "node:events";
import { setFlagsFromString } from "node:v8";
import { runInNewContext } from "node:vm";

import type { Entry, Fence, Snapshot, State, Watch, Written } from "unibus";

/** The fields of these requests. Each operation reads only its own. */
export interface StateRequest {
  op: string;
  after?: number;
  after_ms?: number;
  at_ms?: number;
  body: string;
  cron?: string;
  every_ms?: number;
  fence?: Fence;
  forget?: boolean;
  headers?: Record<string, string>;
  if_revision?: number;
  keep_expiry?: boolean;
  key: string;
  name: string;
  prefix: string;
  ttl_ms?: number;
  value?: string;
  wait_ms?: number;
  zone?: string;
}

type Emit = (item: object) => void;

function describeWrite({ revision, due }: Written): object {
  return { revision, due_ms: due?.getTime() ?? null };
}

function describeEntry(entry: Entry | undefined): object | null {
  if (entry === undefined) {
    return null;
  }
  const content = entry.error ? { unreadable: entry.error.code } : { value: entry.value.toString("base64") };
  return { name: entry.name, user: entry.user, ...describeWrite(entry), ...content };
}

function describeSnapshot({ revision, entries }: Snapshot): object {
  return { revision, entries: entries.map(describeEntry) };
}

async function follow(watch: Watch, emit: Emit): Promise<void> {
  for await (const change of watch) {
    if (change.type === "snapshot") {
      emit({ snapshot: describeSnapshot(change) });
    } else if (change.type === "put") {
      emit({ put: describeEntry(change.entry) });
    } else {
      emit({ removed: { name: change.name, revision: change.revision, user: change.user ?? null } });
    }
  }
}

export function isOnState({ op }: StateRequest): boolean {
  return /^kv_|lock|schedule|holder|reseal|accept_older|resume/.test(op);
}

export async function performOnState(
  state: State,
  request: StateRequest,
  signal: AbortSignal,
  emit: Emit,
): Promise<unknown> {
  const { key, name, prefix, ttl_ms: ttl } = request;
  const value = Buffer.from(request.value ?? "", "base64");
  const conditions = { ifRevision: request.if_revision, fence: request.fence, signal };
  switch (request.op) {
    case "kv_get":
      return { entry: describeEntry(await state.get(key, { signal })) };
    case "kv_put":
      return describeWrite(await state.put(key, value, { ttl, keepExpiry: request.keep_expiry, ...conditions }));
    case "kv_delete":
      return describeWrite(await state.delete(key, conditions));
    case "kv_list":
      return describeSnapshot(await state.list(prefix, { signal }));
    case "kv_watch":
      return follow(state.watch(prefix, { after: request.after, signal }), emit);
    case "lock": {
      const options = { value, ttl, wait: request.wait_ms, signal };
      if (request.forget) {
        await state.lock(name, options);
        setFlagsFromString("--expose-gc");
        runInNewContext("gc()");
        return {};
      }
      await using lock = await state.lock(name, options);
      emit({ held: { token: lock.token } });
      await Promise.race([lock.lost(), once(signal, "abort")]);
      return {};
    }
    case "holder":
      return { entry: describeEntry(await state.holder(name, { signal })) };
    case "watch_locks":
      return follow(state.watchLocks(prefix, { signal }), emit);
    case "break_lock":
      return describeWrite(await state.breakLock(name, { signal }));
    case "schedule": {
      const { after_ms: after, at_ms, every_ms: every, cron, zone, headers } = request;
      const at = at_ms === undefined ? at_ms : new Date(at_ms);
      const options = { after, at, every, cron, zone, headers, signal };
      return describeWrite(await state.schedule(name, Buffer.from(request.body, "base64"), options));
    }
    case "unschedule":
      return describeWrite(await state.unschedule(name, { signal }));
    case "schedules":
      return { entries: (await state.schedules(prefix, { signal })).map(describeEntry) };
    case "locks":
      return { entries: (await state.locks(prefix, { signal })).map(describeEntry) };
    case "reseal":
      return { keys: (await state.reseal({ signal })).keys };
    case "accept_older":
      return state.acceptOlder({ signal });
    case "resume":
      return { revision: (await state.resume(name, { signal }))?.revision ?? 0 };
    default:
      throw new Error(`unknown op ${request.op}`);
  }
}
