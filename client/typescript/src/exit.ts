// Closes the open buses when the program ends, and makes the program fail if that loses messages.
//
// This happens in the event `exit`. `beforeExit` would allow asynchronous work, but `process.exit` skips it, and test
// runners and serverless hosts go on using a bus after it.

/** Closes a bus within `timeout` milliseconds without the event loop, and returns true if no message is lost. */
export type CloseAtExit = (timeout: number) => boolean;

/** The default number of milliseconds that `close` and the end of the program wait for running work. */
export const CLOSE_TIMEOUT_MS = 10_000;
/** The least time that `close` gives the library, whose publishers need up to 200 ms to end even when they are idle. */
const FLUSH_MIN_MS = 300;

const open = new Set<CloseAtExit>();

/** Returns the timeout for the library's `close`, given a deadline by `performance.now()`. */
export function timeLeft(deadline: number): number {
  return Math.max(Math.ceil(deadline - performance.now()), FLUSH_MIN_MS);
}

function closeAll(code: number): void {
  const deadline = performance.now() + CLOSE_TIMEOUT_MS;
  for (const close of open) {
    if (!close(timeLeft(deadline)) && code === 0) {
      process.exitCode = 1;
    }
  }
}

/** Calls `close` at the end of the program, unless the returned function is called before. */
export function atExit(close: CloseAtExit): () => void {
  if (open.size === 0) {
    process.on("exit", closeAll);
  }
  open.add(close);
  return () => {
    if (open.delete(close) && open.size === 0) {
      process.off("exit", closeAll);
    }
  };
}
