// The state of a connection: its events, its health and its counters.

import { format } from "node:util";

import { Call, nothing } from "./call.js";
import type { Engine } from "./engine.js";
import { type Failure, UnibusError } from "./errors.js";

/** A bus is `"connecting"` only if it is lazy, until it has connected or reported an outage. */
export type ConnectionState = "connecting" | "connected" | "disconnected";

/** A change of the connection. A failover that takes less than five seconds causes no event. */
export interface ConnectionEvent {
  /** `"connected"` is the first connection of a lazy bus. `"still_disconnected"` comes once a minute. */
  readonly kind: "connected" | "disconnected" | "still_disconnected" | "reconnected";
  /** Milliseconds since the outage began. */
  readonly down: number;
  /** The cause of an outage that continues. */
  readonly error: UnibusError | undefined;
  /** The line that the logger gets. */
  readonly message: string;
}

export interface Health {
  /** True if the cluster has a quorum and accepts the credentials. */
  readonly ok: boolean;
  /** Milliseconds that the check took. */
  readonly latency: number;
  readonly error: UnibusError | undefined;
}

/** Counters since `connect`. */
export interface Stats {
  readonly state: ConnectionState;
  /** Messages and files that were handed over for publishing. */
  readonly published: number;
  /** Messages of subscriptions. */
  readonly received: number;
  /** Jobs whose acknowledgement the cluster has recorded. */
  readonly jobsDone: number;
  /** Deliveries whose failure the cluster has recorded. */
  readonly jobsFailed: number;
  /** Requests that were begun. */
  readonly requests: number;
  /** Attempts that failed at a node. */
  readonly retries: number;
  /** Events of the kind `"disconnected"`. */
  readonly outages: number;
}

type DescribedStats = Omit<Stats, "jobsDone" | "jobsFailed"> & { jobs_done: number; jobs_failed: number };

interface DescribedEvent extends Pick<ConnectionEvent, "kind" | "message"> {
  down_ms: number;
  error: Failure | null;
  level: "warning" | "info";
}

/** @internal */
export function toHealth({ ok, latency_ms, error }: { ok: boolean; latency_ms: number; error?: Failure }): Health {
  return { ok, latency: latency_ms, error: error ? new UnibusError(error) : undefined };
}

/** @internal */
export function toStats({ jobs_done, jobs_failed, ...others }: DescribedStats): Stats {
  return { ...others, jobsDone: jobs_done, jobsFailed: jobs_failed };
}

/** @internal Logs a connection's warnings and events, and passes the events on, without keeping the program running. */
export function followEvents(engine: Engine, listener: (event: ConnectionEvent) => unknown): void {
  const report = async ({ kind, down_ms, error, level, message }: DescribedEvent): Promise<void> => {
    if (level === "info") {
      engine.log("info", message);
    } else {
      engine.warn("OUTAGE", message);
    }
    try {
      await listener({ kind, down: down_ms, error: error ? new UnibusError(error) : undefined, message });
    } catch (failure) {
      engine.log("error", format("onConnection failed:", failure));
    }
  };
  const call = new Call(engine, {
    step: "follow the connection",
    request: { op: "events" },
    happened: "none",
    item: (item: { event: DescribedEvent } | { warning: string; message: string }) => {
      if ("event" in item) {
        void report(item.event);
      } else {
        engine.warn(item.warning, item.message);
      }
    },
    result: nothing,
  });
  call.hold(false);
  call.result.catch(nothing);
}
