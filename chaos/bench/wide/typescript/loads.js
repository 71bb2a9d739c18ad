// The loads. Each prepares its rooms and connections, and returns the part that is timed, which resolves to the number
// of its operations.

import { randomBytes } from "node:crypto";
import { setTimeout as sleep } from "node:timers/promises";

import { CONSUMER, PRODUCER, turn } from "./turn.js";

const IN_FLIGHT_MAX = 1000;
const IN_FLIGHT_BYTES_MAX = 8 << 20;
const WRITTEN_KEYS = 1000;
const READ_KEYS = 100;
const SHARING_WORKERS = 4;
// The length of a warm-up, as a share of the turn.
const WARMUP_SHARE = 0.125;
const TURN_MS = turn.seconds * 1000;

// The start of a program is timed too, so it imports only its own library.
export const { connect } = await import(`./with-${turn.library}.js`);
export const body = randomBytes(turn.size);
let serial = 0;

const numbers = (count) => Array.from({ length: count }, (_, number) => number);

async function withRoom() {
  const a = await connect(PRODUCER);
  await a.create(turn.room);
  return a;
}

async function withKeys(user) {
  const connection = await connect(user);
  await connection.openKeys(turn.room);
  return connection;
}

/**
 * Lets each task make one call after another until the time is over, and at least one. `one` gets the number of its
 * task, and a number that no other call gets. Returns the number of calls.
 */
async function repeat(tasks, durationMs, one) {
  const first = serial;
  const end = performance.now() + durationMs;
  async function run(task) {
    do await one(task, serial++);
    while (performance.now() < end);
  }
  await Promise.all(numbers(tasks).map(run));
  return serial - first;
}

/** Warms an operation up, and returns the load that repeats it. */
async function loop(one) {
  await repeat(turn.tasks, TURN_MS * WARMUP_SHARE, one);
  return () => repeat(turn.tasks, TURN_MS, one);
}

/** Returns a load that repeats `send`, and each time waits until the listener that `listen` starts is called. */
async function roundTrips(listen, send) {
  let arrived;
  await listen(() => arrived());
  return loop(() => Promise.all([new Promise((resolve) => (arrived = resolve)), send()]));
}

/** Returns a load that starts a reader or a worker, and ends with the backlog or the time limit. */
function consume(start) {
  return async () => {
    let seen = 0;
    let finish;
    const finished = new Promise((resolve) => (finish = resolve));
    await start(() => {
      if (++seen === turn.count) finish();
    });
    await Promise.race([finished, sleep(TURN_MS)]);
    return seen;
  };
}

const once = (call) => () => call().then(() => 1);

export const loads = {
  async publish() {
    const a = await withRoom();
    return loop((_, number) => a.publish(turn.room, body, turn.has_ids ? `${turn.name}-${number}` : undefined));
  },

  async rooms() {
    const a = await connect(PRODUCER);
    const names = numbers(turn.tasks).map((task) => `${turn.room}.${task}`);
    await Promise.all(names.map((name) => a.create(name)));
    return loop((task) => a.publish(names[task], body));
  },

  async pipe() {
    const a = await withRoom();
    await a.publish(turn.room, body);
    const window = Math.min(IN_FLIGHT_MAX, IN_FLIGHT_BYTES_MAX / turn.size);
    return async () => {
      const waits = [];
      const count = await repeat(1, TURN_MS, async () => {
        if (waits.length === window) await waits.shift()();
        waits.push(await a.enqueue(turn.room, body));
      });
      await Promise.all(waits.map((wait) => wait()));
      return count;
    };
  },

  async live() {
    const a = await withRoom();
    const b = await connect(CONSUMER);
    return roundTrips((each) => b.read(turn.room, each), () => a.publish(turn.room, body));
  },

  async replay() {
    const b = await connect(CONSUMER);
    return consume((done) => b.read(turn.room, done));
  },

  async work() {
    const b = await connect(CONSUMER);
    return consume((done) => b.work(turn.room, done));
  },

  async relay() {
    const b = await connect(CONSUMER);
    await b.create(turn.name);
    await b.publish(turn.name, body);
    return consume((done) => b.work(turn.room, (job) => b.publish(turn.name, job, `result-${serial++}`).then(done)));
  },

  async share() {
    const workers = await Promise.all(numbers(SHARING_WORKERS).map(() => connect(CONSUMER)));
    const start = (worker, done) => worker.work(turn.room, () => sleep(1000).then(done));
    return consume((done) => Promise.all(workers.map((worker) => start(worker, done))));
  },

  async request() {
    const a = await connect(PRODUCER);
    const b = await connect(CONSUMER);
    await a.createService(turn.room);
    await b.serve(turn.room);
    return loop(() => a.request(turn.room, body));
  },

  async put() {
    const a = await withKeys(PRODUCER);
    return loop((_, number) => a.put(`key${number % WRITTEN_KEYS}`, body));
  },

  async get() {
    const a = await withKeys(PRODUCER);
    await repeat(READ_KEYS, 0, (task) => a.put(`key${task}`, body));
    return loop((_, number) => a.get(`key${number % READ_KEYS}`));
  },

  async watch() {
    const a = await withKeys(PRODUCER);
    const b = await withKeys(CONSUMER);
    return roundTrips((each) => b.watch(each), () => a.put("key", body));
  },

  async upload() {
    const a = await connect(PRODUCER);
    await a.createFiles(turn.room);
    return once(() => a.putFile(turn.room, body));
  },

  async download() {
    const a = await connect(PRODUCER);
    await a.createFiles(turn.room);
    return once(await a.putFile(turn.room, body));
  },
};
