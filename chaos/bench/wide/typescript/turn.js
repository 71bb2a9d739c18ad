// The parameters of the load, and what the connections of both systems share.

export const turn = JSON.parse(process.argv[2]);

// The service `a` creates the rooms and publishes, and `b` reads, works and replies.
export const PRODUCER = "a";
export const CONSUMER = "b";

/** Calls `each` for every item. If nobody awaits the result, a failure ends the program. */
export async function follow(items, each) {
  for await (const item of items) each(item);
}
