// The calls of a load in NATS.

import { setTimeout as sleep } from "node:timers/promises";

import { jetstream } from "@nats-io/jetstream";
import { Kvm } from "@nats-io/kv";
import { Objm } from "@nats-io/obj";
import * as nats from "@nats-io/transport-node";

import { follow, turn } from "./turn.js";

const REPLICAS = 3;
const REQUEST_TIMEOUT_MS = 10_000;
const RETRY_MS = 20;

/** Returns a connection whose `read`, `work`, `serve` and `watch` resolve once they have begun. */
export async function connect() {
  const connection = await nats.connect({ servers: process.env.NATS_URL.split(",") });
  const js = jetstream(connection);
  const manager = await js.jetstreamManager();
  let keys;
  let files;

  async function handleAll(jobs, each) {
    for await (const job of jobs) {
      await each(job.data);
      job.ack();
    }
  }

  return {
    create: (name) => manager.streams.add({ name, subjects: [name], num_replicas: REPLICAS }),
    publish: (name, body, msgID) => js.publish(name, body, { msgID }),
    async enqueue(name, body) {
      const pending = js.publish(name, body);
      return () => pending;
    },
    async read(name, each) {
      const reader = await js.consumers.get(name);
      follow(await reader.consume(), (message) => each(message.data));
    },
    /** Runs one handler, which also keeps the order of each key. */
    async work(name, each) {
      await manager.consumers.add(name, { durable_name: turn.name, ack_policy: "explicit" });
      const worker = await js.consumers.get(name, turn.name);
      handleAll(await worker.consume(), each);
    },

    async createService() {},
    async serve(name) {
      connection.subscribe(name, { queue: "echo", callback: (_, request) => request.respond(request.data) });
    },
    async request(name, body) {
      for (;;) {
        try {
          return await connection.request(name, body, { timeout: REQUEST_TIMEOUT_MS });
        } catch (error) {
          // The replier's subscription reaches this server during the warm-up.
          if (!(error.cause instanceof nats.NoRespondersError)) throw error;
          await sleep(RETRY_MS);
        }
      }
    },

    async openKeys(name) {
      keys = await new Kvm(connection).create(name, { replicas: REPLICAS });
    },
    put: (key, value) => keys.put(key, value),
    get: (key) => keys.get(key),
    async watch(each) {
      follow(await keys.watch(), each);
    },

    async createFiles(name) {
      files = await new Objm(connection).create(name, { replicas: REPLICAS });
    },
    async putFile(_, content) {
      await files.putBlob({ name: "file" }, content);
      return async () => follow((await files.get("file")).data, () => {});
    },
  };
}
