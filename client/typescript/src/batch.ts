import { type Abortable, callable, known, text, wrong } from "./arguments.js";
import { admit, Call, nothing } from "./call.js";
import type { Engine } from "./engine.js";
import { cancelled, invalid, type Warning } from "./errors.js";
import { type Notice, refuseGenerator, retryDelay, shortReason, verdictOfJob } from "./handlers.js";
import { Job, type Respond } from "./message.js";
import { abortable } from "./signals.js";

export interface DeadLetterOptions extends Abortable {
  /** The text that a dead letter shows. */
  reason?: string | undefined;
}

export interface RetryOptions extends DeadLetterOptions {
  /** Milliseconds before the next delivery, which waits for at most 7 days. The default is the consumer's delay. */
  delay?: number | undefined;
}

/** No arguments mean all open jobs. `undefined` does not, because it is the result of a search that found nothing. */
type Selection<Options> = [] | [jobs: Job | Iterable<Job>, options?: Options];

/** @internal Begins the call that takes jobs and then renews their leases. */
export async function fetchBatch(
  engine: Engine,
  { step, request, respond }: { step: string; request: object; respond: Respond },
  signal: AbortSignal | undefined,
): Promise<Batch> {
  admit(engine, step, signal);
  const tasks = new Map<Job, number>();
  const controller = new AbortController();
  let complete: () => void;
  const completed = new Promise<void>((resolve) => (complete = resolve));
  const item = (notice: Notice, body: Buffer): void => {
    if ("task" in notice) {
      tasks.set(new Job(notice, body, respond, controller), notice.task);
    } else if ("warning" in notice) {
      engine.warn(notice.warning.warning, notice.warning.message);
    } else if ("ready" in notice) {
      complete();
    }
  };
  const call = new Call(engine, { step, request, happened: "unknown", item, result: nothing });
  const abort = (reason: unknown): void => controller.abort(reason);
  call.result.then(abort, abort);

  try {
    await abortable(Promise.race([completed, call.result]), signal, () => cancelled(step, "unknown", signal?.reason));
  } catch (error) {
    // The library may have handed jobs over already, and would count their deliveries.
    call.send({ op: "drain" });
    call.fail(error);
    throw error;
  }
  call.hold(false);
  return new Batch(engine, tasks);
}

/** Records which jobs the program's loops over a batch have left unfinished. */
class Loops {
  /** For each loop, the jobs whose turn has not ended. */
  #unfinished: Set<Job>[] = [];

  /** Makes `for...of` over an array of jobs, its `values()` or its `entries()` count as a loop. */
  watch(jobs: Job[]): Job[] {
    const values = { value: () => this.#loop(jobs, (job) => job) };
    const entries = { value: () => this.#loop(jobs, (job, index) => [index, job]) };
    return Object.defineProperties(jobs, { [Symbol.iterator]: values, values, entries });
  }

  reset(): void {
    this.#unfinished = [];
  }

  hasLeft(job: Job): boolean {
    return this.#unfinished.some((jobs) => jobs.has(job));
  }

  /** The turn of a job ends when the loop asks for the next one. */
  *#loop<T>(jobs: Job[], select: (job: Job, index: number) => T): Generator<T, undefined> {
    const order = jobs.slice();
    const unfinished = new Set(order);
    this.#unfinished.push(unfinished);
    for (const [index, job] of order.entries()) {
      yield select(job, index);
      unfinished.delete(job);
    }
  }
}

/**
 * Jobs that the program settles itself. Their leases are renewed until then, or until the `timeout` of `fetch`. Each
 * method takes one job or several, by default all open ones, and resolves once the cluster has recorded the result.
 */
export class Batch implements Iterable<Job>, AsyncDisposable {
  /** All jobs, including the settled ones. It is empty if none has arrived in time. */
  readonly jobs: readonly Job[];

  readonly #engine: Engine;
  /** The library's task of each job that is not settled. */
  readonly #open: Map<Job, number>;
  readonly #loops = new Loops();

  /** @internal */
  constructor(engine: Engine, tasks: Map<Job, number>) {
    this.jobs = this.#loops.watch([...tasks.keys()]);
    this.#engine = engine;
    this.#open = tasks;
  }

  /** The jobs that are not settled yet. */
  get open(): readonly Job[] {
    return this.#loops.watch([...this.#open.keys()]);
  }

  /** Acknowledges jobs. */
  async ack(...given: Selection<Abortable>): Promise<void> {
    const [jobs, options = {}] = this.#select(given);
    await this.#settle(jobs, { outcome: "done" }, known(options, "signal").signal);
  }

  /** Has jobs delivered again. After its last delivery, a job becomes a dead letter. */
  async retry(...given: Selection<RetryOptions>): Promise<void> {
    const [jobs, options = {}] = this.#select(given);
    const { reason = "the worker asked for a retry", delay, signal } = known(options, "reason", "delay", "signal");
    const delay_ms = delay === undefined ? delay : retryDelay("delay", delay);
    await this.#settle(jobs, { outcome: "failed", reason: shortReason(text("reason", reason)), delay_ms }, signal);
  }

  /** Gives jobs up. */
  async deadLetter(...given: Selection<DeadLetterOptions>): Promise<void> {
    const [jobs, options = {}] = this.#select(given);
    const { reason = "the worker gave the job up", signal } = known(options, "reason", "signal");
    await this.#settle(jobs, { outcome: "dead", reason: shortReason(text("reason", reason)) }, signal);
  }

  /** Returns jobs to the queue without counting their delivery. */
  async release(...given: Selection<Abortable>): Promise<void> {
    const [jobs, options = {}] = this.#select(given);
    await this.#settle(jobs, { outcome: "release" }, known(options, "signal").signal);
  }

  /**
   * Calls the handler, unless the batch is empty, and settles the jobs that it leaves open as a worker would: they are
   * acknowledged if it returns. If it throws, they are retried or given up, and the error is thrown again.
   *
   * If the handler leaves a `for...of` loop over `jobs`, the batch or `open` early, the job at which it has left and
   * those behind it are retried instead. Destructuring, as in `[first] = jobs`, is such a loop.
   */
  async process(handler: (jobs: readonly Job[]) => unknown): Promise<void> {
    callable("handler", handler);
    if (this.jobs.length === 0) {
      return;
    }
    const done = this.#process(handler);
    // The library's `close` releases the jobs of a batch without waiting for them.
    const worker = { drain: () => done.catch(nothing), running: () => [...this.#open.keys()], abandon: nothing };
    this.#engine.workers.add(worker);
    await done.finally(() => this.#engine.workers.delete(worker));
  }

  [Symbol.iterator](): Iterator<Job> {
    return this.jobs.values();
  }

  /** Fails the open jobs, because it does not learn whether one of them has made its block throw. */
  async [Symbol.asyncDispose](): Promise<void> {
    const held = this.open.filter((job) => !job.signal.aborted);
    await this.retry(held, { reason: "the batch ended without a result for the job" });
  }

  #select<Options>(given: Selection<Options>): [Iterable<Job>, Options | undefined] {
    if (given.length === 0) {
      return [this.open, undefined];
    }
    const [jobs, options] = given;
    if (jobs instanceof Job) {
      return [[jobs], options];
    }
    if (!(Symbol.iterator in Object(jobs))) {
      throw wrong("jobs", "a job or a list of jobs, such as `batch.open`", jobs);
    }
    return [jobs, options];
  }

  async #process(handler: (jobs: readonly Job[]) => unknown): Promise<void> {
    this.#loops.reset();
    try {
      refuseGenerator(await handler(this.jobs));
    } catch (error) {
      // The jobs are delivered again even if this fails, and the program needs the handler's error.
      await this.#settle(this.open, verdictOfJob(error)).catch(nothing);
      throw error;
    }
    await this.ack(this.open.filter((job) => !this.#loops.hasLeft(job)));
    await this.retry(this.open, { reason: "a loop over the batch was left before the job was done" });
  }

  async #settle(jobs: Iterable<Job>, verdict: object, signal?: AbortSignal): Promise<void> {
    const step = "settle jobs of a batch";
    const chosen = [...new Set(jobs)];
    const tasks = chosen.map((job) => this.#open.get(job));
    if (tasks.includes(undefined)) {
      throw invalid(`${step}: a job is settled already, or is not of this batch`, "settle each job once");
    }
    if (tasks.length === 0) {
      return;
    }

    // The signal ends only the wait. A cancelled call could leave leases renewed for jobs that nobody can settle.
    admit(this.#engine, step, signal);
    const request = { op: "settle_jobs", tasks, ...verdict };
    const result = ({ warnings }: { warnings: Warning[] }): void => {
      for (const warning of warnings) {
        this.#engine.warn(warning.warning, warning.message);
      }
    };
    const call = new Call(this.#engine, { step, request, happened: "unknown", result });
    chosen.forEach((job) => this.#open.delete(job));
    await abortable(call.result, signal, () => cancelled(step, "unknown", signal?.reason));
  }
}
