// Any number of calls share one listener per signal. Node warns of more than ten, and adds each in linear time.

const watchers = new WeakMap<AbortSignal, Set<() => void>>();

function notify(this: AbortSignal): void {
  for (const watcher of watchers.get(this) ?? []) {
    watcher();
  }
}

/** Calls `watcher` when the signal is aborted, and returns the function that ends the watch. */
export function watch(signal: AbortSignal, watcher: () => void): () => void {
  const all = watchers.get(signal) ?? new Set();
  if (all.size === 0) {
    watchers.set(signal, all);
    signal.addEventListener("abort", notify);
  }
  all.add(watcher);

  return () => {
    if (all.delete(watcher) && all.size === 0) {
      signal.removeEventListener("abort", notify);
    }
  };
}

/** Waits for a promise, but rejects with the result of `error` as soon as the signal is aborted. */
export function abortable<T>(promise: Promise<T>, signal: AbortSignal | undefined, error: () => Error): Promise<T> {
  if (signal === undefined) {
    return promise;
  }
  return new Promise((resolve, reject) => {
    const abort = (): void => {
      reject(error());
    };
    if (signal.aborted) {
      abort();
    }
    void promise.then(resolve, reject).finally(watch(signal, abort));
  });
}
