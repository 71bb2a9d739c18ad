import assert from "node:assert/strict";
import { mkdtemp, readdir } from "node:fs/promises";
import { join } from "node:path";

import { connect, type ConnectionEvent, type Message } from "unibus";
import { job, message, TestCluster } from "unibus/testing";

import { bin, check, failure, home, recorder, until } from "./cluster.js";
import { run } from "./process.js";

process.env["UNIBUS_TEST_NODE"] = join(bin, "unibus-node");

check("a constructed job has the given fields, and hands its replies to the test", async () => {
  const replies: Message[] = [];
  const headers = { "unibus-thread": "t" };
  const made = job("ping", { subject: "chat.a", headers, sequence: 7, deliveries: 3, onReply: (r) => replies.push(r) });

  await made.reply("pong");

  assert.deepEqual([made.text, made.subject, made.deliveries, made.signal.aborted], ["ping", "chat.a", 3, false]);
  assert.deepEqual([replies[0]?.text, { ...replies[0]?.headers }], ["pong", { ...headers, "unibus-reply-to": "7" }]);
  assert.throws(() => message("x", { deliveries: 2 } as never), { code: "INVALID" });
});

check("a test cluster and its folder go when the tests end, are killed, or find no program", async () => {
  const cases = [
    ["end", {}, 0, /^$/],
    ["kill", {}, "SIGKILL", /^$/],
    ["end", { UNIBUS_TEST_NODE: "absent-node" }, 1, /absent-node.*not found.*PATH.*UNIBUS_TEST_NODE/],
  ] as const;
  for (const [end, variables, expectedCode, expectedOutput] of cases) {
    const TMPDIR = await mkdtemp(join(home, "t"));

    const [code, output] = await run("sandbox", end, { TMPDIR, ...variables });

    assert.match(output, expectedOutput);
    assert.equal(code, expectedCode);
    await until(async () => (await readdir(TMPDIR)).length === 0);
  }
});

check("a lazy worker starts during an outage, which is reported with its end", async () => {
  await using cluster = await TestCluster.start();
  await using box = cluster.sandbox();
  await using other = cluster.sandbox();
  const first = await box.connect();
  await (await first.ensureRoom(box.subject("jobs"))).publish("kept");
  await first.close();
  const stranger = await other.connect();
  assert.deepEqual(await stranger.rooms(), []);
  await stranger.close();
  await cluster.stopNode();
  const { logger, lines } = recorder();
  const kinds: string[] = [];
  const onConnection = ({ kind }: ConnectionEvent): Promise<never> => {
    kinds.push(kind);
    return Promise.reject(new Error("a broken listener"));
  };

  const bus = await box.connect("app", { lazy: true, logger, onConnection });
  assert.equal(bus.state, "connecting");
  const done: string[] = [];
  const working = bus.consumer(box.subject("jobs"), "w").run(({ text }) => done.push(text), { untilEmpty: true });
  await until(() => bus.state === "disconnected");
  assert.equal((await bus.health({ timeout: 200 })).ok, false);
  await cluster.startNode();
  await working;
  await until(() => kinds.includes("reconnected"));

  assert.deepEqual([done, kinds[0], (await bus.health({ timeout: 60_000 })).ok], [["kept"], "disconnected", true]);
  const logged = lines.join("\n");
  assert.match(logged, /^warn unibus: \[OUTAGE\] the cluster is unavailable[^]*a broken listener[^]*available again/);
  assert.equal((await bus.stats()).jobsDone, 1);
});

check("the users of a sandbox share only the rooms under its prefix", async () => {
  await using cluster = await TestCluster.start();
  await using box = cluster.sandbox();
  const api = await box.connect("api");
  const worker = await box.connect("worker");
  const share = async (subject: string): Promise<unknown> => {
    await (await api.ensureRoom(subject)).addMember(await box.user("worker"));
    return (await worker.room(subject)).publish("order");
  };

  await share(box.subject("orders"));
  assert.equal((await failure(share("outside"))).code, "FORBIDDEN");
});

check("wrong options of connect are refused without quoting the credentials", async () => {
  const calls = [
    connect({ credentials: "door code" }),
    connect({ credentials: "" }),
    connect({ credentials: null as never }),
    connect("dev", { credentials: "door code" }),
    connect({ logger: {} as never }),
    connect({ tracing: true as never }),
    connect(null as never),
  ];

  for (const error of await Promise.all(calls.map(failure))) {
    assert.equal(error.happened, "none");
    assert.doesNotMatch(error.message, /door code/);
  }
});
