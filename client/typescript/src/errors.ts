/** Says whether a failed call may be repeated. `same_id` means only with the message id of the first attempt. */
export type Retry = "never" | "safe" | "after_repair" | "same_id";

/** Says whether a failed call took effect: certainly not, or possibly. */
export type Happened = "none" | "unknown";

/** The fields of an error, as the library reports them. */
export interface Failure {
  code: string;
  message: string;
  retry: Retry;
  happened: Happened;
  remedy?: string | null | undefined;
  refusal?: string | null | undefined;
  revision?: number | undefined;
  warning?: string | undefined;
}

/** @internal A warning of a worker or service, as the library reports it. */
export type Warning = Failure & { warning: string };

/** The error of a call. A cancelled call has the code `CANCELLED` and the name `AbortError`. */
export class UnibusError extends Error {
  /** A code of the error reference, such as `ROOM_NOT_FOUND`. */
  readonly code: string;
  readonly retry: Retry;
  readonly happened: Happened;
  /** Advice for a person, if there is any beyond the message. */
  readonly remedy: string | undefined;
  /** The reason why a message or a value cannot be read, such as `WITHHELD`. Other errors have none. */
  readonly refusal: string | undefined;
  /** For `CONDITION_FAILED`: the entry's current revision, or 0 if it is absent. */
  readonly revision?: number | undefined;
  /** For a warning that `onError` gets: its stable code, such as `JOB_LOST`. Errors have none. */
  readonly warning?: string | undefined;

  constructor(failure: Failure, options?: { cause?: unknown }) {
    super(failure.message, options);
    this.name = failure.code === "CANCELLED" ? "AbortError" : "UnibusError";
    this.code = failure.code;
    this.retry = failure.retry;
    this.happened = failure.happened;
    this.remedy = failure.remedy ?? undefined;
    this.refusal = failure.refusal ?? undefined;
    this.revision = failure.revision;
    this.warning = failure.warning;
  }
}

/** A handler throws this to give its job up. */
export class DeadLetter extends Error {
  override name = "DeadLetter";
}

/** The error of `Room.call` if the service's handler has failed. The handler may have done a part of its work. */
export class ServiceError extends Error {
  override name = "ServiceError";
  /** The service's description of the failure, such as `RangeError: bad invoice 7`. */
  readonly reason: string;

  constructor(subject: string, reason: string) {
    super(`request to ${subject}: the service has failed: ${reason}`);
    this.reason = reason;
  }
}

/** Returns the error for a call that was refused before it began. */
export function invalid(message: string, remedy: string): UnibusError {
  return new UnibusError({ code: "INVALID", message, retry: "never", happened: "none", remedy });
}

/** Returns the error for a call whose signal was aborted. */
export function cancelled(step: string, happened: Happened, cause: unknown): UnibusError {
  return new UnibusError({ code: "CANCELLED", message: `${step}: cancelled`, ...interrupted(happened) }, { cause });
}

/** Returns the error for a call that came after `close`, or that `close` has ended. */
export function closed(step: string, happened: Happened): UnibusError {
  const message = `${step}: the connection is closed`;
  if (happened === "none") {
    return invalid(message, "connect again, or close the bus only after its last call");
  }
  return new UnibusError({ code: "OUTCOME_UNKNOWN", message, ...interrupted(happened) });
}

function interrupted(happened: Happened): Pick<Failure, "retry" | "happened" | "remedy"> {
  return happened === "none"
    ? { happened, retry: "safe", remedy: "repeat the call if you still need it" }
    : { happened, retry: "same_id", remedy: "check whether the call took effect before you repeat it" };
}
