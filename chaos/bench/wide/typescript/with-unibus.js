// The calls of a load in unibus. This also runs with the SDK of the last release, so it uses only what both have.

import * as unibus from "unibus";

import { CONSUMER, follow, PRODUCER, turn } from "./turn.js";

/** Returns a connection whose `read`, `work`, `serve` and `watch` resolve once they have begun. */
export async function connect(user) {
  const bus = await unibus.connect({ credentials: process.env[`BUNDLE_${user}`] });
  const rooms = {};
  const room = async (name) => (rooms[name] ??= await bus.room(name));
  let state;

  /** The consumer joins the producer's rooms, except for the many with a dot in their name. */
  async function ensure(name, stored) {
    rooms[name] = await bus.ensureRoom(name, { stored, encrypted: !turn.is_plaintext });
    if (user === PRODUCER && !name.includes(".")) await rooms[name].addMember(CONSUMER);
  }

  return {
    create: (name) => ensure(name, true),
    publish: async (name, body, id) => (await room(name)).publish(body, { id }),
    async enqueue(name, body) {
      const pending = await rooms[name].enqueue(body);
      return () => pending.ack();
    },
    async read(name, each) {
      const messages = (await room(name)).messages({ start: "earliest" });
      await messages.ready();
      follow(messages, (message) => each(message.body));
    },
    async work(name, each) {
      const consumer = (await room(name)).consumer(turn.name, turn.has_keys ? { key: "key" } : {});
      consumer.run((job) => each(job.body), { parallel: turn.tasks });
    },

    createService: (name) => ensure(name, false),
    async serve(name) {
      const service = await room(name);
      await new Promise((onReady) => service.serve((request) => request.body, { parallel: turn.tasks, onReady }));
    },
    request: async (name, body) => (await rooms[name].call(body)).body,

    async openKeys(name) {
      if (user === PRODUCER) await ensure(name, true);
      state = await (await room(name)).state();
    },
    put: (key, value) => state.put(key, value),
    get: async (key) => (await state.get(key)).value,
    // The snapshot comes first.
    watch: (each) =>
      new Promise((ready) => follow(state.watch(""), (change) => (change.type === "put" ? each() : ready()))),

    createFiles: (name) => ensure(name, true),
    async putFile(name, content) {
      const { sequence } = await rooms[name].putFile(content, { name: "file" });
      return () => follow(rooms[name].streamFile(sequence), () => {});
    },
  };
}
