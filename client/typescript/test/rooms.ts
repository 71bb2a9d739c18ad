import assert from "node:assert/strict";
import { getEventListeners } from "node:events";
import { setTimeout } from "node:timers/promises";
import { inspect } from "node:util";

import { connect, type Start } from "unibus";

import { bus, check, ctl, duringOutage, failure, home, newRoom, newService, stored, storedTexts } from "./cluster.js";

check("a missing profile is named, with a way to get one", async () => {
  const error = await failure(connect("nobody"));

  assert.equal(error.happened, "none");
  assert.match(error.message, /nobody/);
  assert.match(`${error.message} ${error.remedy ?? ""}`, /unibusctl|unibus-node/);
});

check("room only finds, and ensureRoom refuses another policy", async () => {
  const missing = await failure(bus.room("policy.one"));
  assert.deepEqual([missing.code, missing.retry, missing.happened], ["ROOM_NOT_FOUND", "never", "none"]);
  assert.deepEqual(await bus.rooms("policy.>"), []);

  await bus.ensureRoom("policy.one");
  await bus.ensureRoom("policy.one");
  assert.equal((await failure(bus.ensureRoom("policy.one", { private: true }))).code, "ALREADY_EXISTS");
  assert.equal((await failure(bus.ensureRoom("policy.one", { encrypted: false }))).code, "ALREADY_EXISTS");

  const rooms = await bus.rooms("policy.>");
  assert.deepEqual(rooms.map((room) => [room.subject, room.encrypted]), [["policy.one", true]]);
});

check("a message keeps its bytes and headers, and is stored once per id", async () => {
  const room = await newRoom();
  const body = Uint8Array.of(9, 0, 255, 10, 9).subarray(1, 4);
  const headers = [["a", "1"], ["__proto__", "ü"], ["a", "2"]] as const;

  const first = await room.publish(body, { id: "once", headers });
  const second = await room.publish(body, { id: "once", headers });
  await room.publish(new Uint8Array());

  assert.deepEqual([first.duplicate, second.duplicate, second.sequence], [false, true, first.sequence]);
  assert.deepEqual([first.content, second.content], [undefined, "same"]);
  const [message, empty, ...rest] = await stored(room);
  assert.deepEqual([message?.body, empty?.body.length, rest], [Buffer.of(0, 255, 10), 0, []]);
  assert.deepEqual([message?.user, message?.subject, message?.time], [bus.user, room.subject, first.time]);
  assert.deepEqual(message?.rawHeaders, headers);
  assert.deepEqual(Object.entries(message.headers), [["a", "2"], ["__proto__", "ü"]]);
});

check("other content under an id throws unless the first is kept", async () => {
  for (const encrypted of [true, false]) {
    const room = await newRoom({ encrypted });
    const senders = {
      publish: (body: string, options: object) => room.publish(body, options),
      putFile: (body: string, options: object) => room.putFile(Buffer.from(body), { name: "a", ...options }),
    };
    for (const [id, send] of Object.entries(senders)) {
      const first = await send("paid", { id });
      await assert.rejects(send("refunded", { id }), { code: "ID_REUSED" });
      const kept = await send("refunded", { id, keepFirst: true });
      await assert.rejects(send("refunded", { keepFirst: true }), { code: "INVALID" });

      assert.deepEqual([kept.sequence, kept.duplicate, kept.content], [first.sequence, true, "different"]);
    }
    assert.equal((await stored(room)).length, 2);
  }
});

check("logging a message does not show its body", async () => {
  const room = await newRoom();
  await room.publish("door code");

  const messages = await stored(room);

  assert.doesNotMatch(inspect(messages) + JSON.stringify(messages), /door code|Buffer/);
});

check("a subscription begins at the latest message, a sequence or a time", async () => {
  const room = await newRoom();
  await room.publish("old");
  await setTimeout(20);
  const middle = await room.publish("middle");
  const first = async (start: Start): Promise<string | undefined> => {
    await using messages = room.messages({ start });
    return (await messages.next()).value?.text;
  };

  await using live = room.messages();
  await live.ready();
  await room.publish("new");

  assert.equal((await live.next()).value?.text, "new");
  assert.deepEqual([await first(middle.sequence), await first(middle.time)], ["middle", "middle"]);
});

check("enqueued messages keep their order, and a late reader gets more than one window of them", async () => {
  const room = await newRoom({ encrypted: false });
  const bodies = Array.from({ length: 5000 }, (_, number) => String(number).padEnd(600, "."));

  for (const body of bodies) {
    await room.enqueue(body);
  }
  await room.publish("last");

  assert.deepEqual(await storedTexts(room), [...bodies, "last"]);
});

check("a full room does not hold up other rooms", async () => {
  const full = await newRoom({ encrypted: false });
  const other = await newRoom({ encrypted: false });
  await full.publish(Buffer.alloc(2048));
  await ctl("policy", "quota", full.subject, "--room-bytes", "1KiB");
  const enqueued = Promise.all(Array.from({ length: 4500 }, () => full.enqueue("x")));

  await (await other.enqueue("y")).ack();

  await ctl("policy", "quota", full.subject, "--room-bytes", "none");
  await Promise.all((await enqueued).map((pending) => pending.ack()));
});

check("enqueue waits while too many bytes are in flight", async () => {
  await using own = await connect("dev");
  const room = await newRoom({ encrypted: false }, own);
  const body = Buffer.alloc(512 * 1024);

  await duringOutage(async () => {
    for (let count = 1; count < 32; count++) {
      await room.enqueue(body);
    }
    const error = await failure(room.enqueue(body, { signal: AbortSignal.timeout(100) }));
    assert.deepEqual([error.code, error.happened], ["CANCELLED", "unknown"]);
  });

  await (await room.enqueue("after")).ack();
});

check("an unreadable message throws from its body, and the iteration continues", async () => {
  const room = await newRoom();
  await using late = await newService("late");
  await room.publish("before");
  assert.equal(await room.addMember("late", { role: "reader" }), 1);
  await room.publish("after");

  const [before, after] = await stored(await late.room(room.subject));

  assert.equal(before?.error?.code, "FORBIDDEN");
  assert.ok(before.error.refusal === "NOT_SHARED" && before.error.remedy);
  assert.throws(() => before.body, before.error);
  assert.equal(after?.text, "after");
});

check("members are listed, and a removed one loses the room", async () => {
  const room = await newRoom();
  await using guest = await newService("visitor");

  await room.addMember("visitor");
  assert.deepEqual(await room.members(), [
    { user: "admin", role: "admin" },
    { user: "recovery", role: "admin" },
    { user: "visitor", role: "member" },
  ]);
  await room.removeMember("visitor");

  assert.equal((await failure(guest.room(room.subject))).code, "ROOM_NOT_FOUND");
});

check("a reply names its message and stays in its thread", async () => {
  const room = await newRoom();
  const { sequence } = await room.publish("ping", { headers: { "unibus-thread": "net" } });

  for await (const message of bus.messages(room.subject, { start: "earliest" })) {
    await message.reply("pong");
    break;
  }

  const answer = (await stored(room))[1];
  assert.deepEqual({ ...answer?.headers }, { "unibus-thread": "net", "unibus-reply-to": String(sequence) });
});

check("nothing that was meant for an encrypted room goes into its plaintext successor", async () => {
  const room = await newRoom();
  await room.publish("first");
  const viaRoom = (await stored(room))[0];
  await using filtered = bus.messages(room.subject, { start: "earliest" });
  const viaFilter = (await filtered.next()).value;
  assert.ok(viaRoom && viaFilter);
  await room.remove();
  const successor = await bus.ensureRoom(room.subject, { encrypted: false });

  await failure(room.publish("secret"));
  await failure(room.publish("secret"));
  await failure(room.call("secret"));
  await failure(room.putFile(Buffer.from("secret"), { name: "secret" }));
  await failure(viaRoom.reply("secret"));
  await failure(viaFilter.reply("secret"));

  assert.deepEqual(await stored(successor), []);
});

check("neither a room nor a reply reaches a later room with the subject", async () => {
  const room = await newRoom();
  await room.publish("question");
  await using filtered = bus.messages(room.subject, { start: "earliest" });
  const question = (await filtered.next()).value;
  assert.ok(question);
  await room.remove();
  const later = await bus.ensureRoom(room.subject);
  await later.publish("precious");

  const calls = [
    room.call("secret"),
    room.putFile(Buffer.from("secret"), { name: "secret" }),
    room.getFile(1, `${home}/stale`),
    room.messages({ start: "earliest" }).next(),
    room.consumer("w").run(() => undefined, { untilEmpty: true }),
    room.members(),
    room.addMember("admin"),
    room.removeMember("admin"),
    room.remove(),
  ];
  for (const error of await Promise.all(calls.map(failure))) {
    assert.equal(error.code, "ROOM_CLOSED", error.message);
  }
  for (let attempt = 0; attempt < 3; attempt++) {
    await failure(room.publish("secret"));
    await failure(question.reply("secret"));
  }
  assert.deepEqual(await storedTexts(later), ["precious"]);
});

check("wrong arguments are refused without quoting them, and store nothing", async () => {
  const room = await newRoom();
  const calls = [
    room.publish({ secret: "door code" } as never),
    room.publish("x", { ttl: Number.NaN }),
    room.publish("x", "door code" as never),
    room.enqueue("x", { key: "door code" } as never),
    room.remove(AbortSignal.abort() as never),
    room.members(null as never),
    room.publish("x", { headers: { count: 1 } as never }),
    room.publish("x", { id: "\ud800" }),
    room.publish("x", { signal: new AbortController() as never }),
    room.publish(Buffer.alloc(2 * 1024 * 1024)),
    room.enqueue(undefined as never),
    room.addMember("admin", { role: "king" as never }),
    room.consumer("w").run(() => undefined, { parallel: 0 }),
    room.putFile(7 as never, { name: "seven" }),
    bus.ensureRoom("no spaces"),
    bus.ensureRoom("test.flag", { encrypted: "no" as never }),
    bus.messages("a..b").next(),
    connect({ profile: "dev" } as never),
  ];

  for (const error of await Promise.all(calls.map(failure))) {
    assert.deepEqual([error.code, error.happened], ["INVALID", "none"], error.message);
    assert.doesNotMatch(error.message, /door code/);
  }
  assert.throws(() => room.messages({ from: "earliest" } as never), { code: "INVALID", message: /"from"/ });
  assert.throws(() => room.messages({ start: new Date(Number.NaN) }), { code: "INVALID" });
  assert.deepEqual(await stored(room), []);
});

check("a cancelled call says whether it may have happened", async () => {
  const room = await newRoom();
  const controller = new AbortController();
  const { signal } = controller;
  const reading = failure(room.messages({ signal }).next());
  const publishing = failure(room.publish("once", { id: "once", signal }));

  controller.abort("enough");

  const early = await failure(room.publish("never", { signal }));
  assert.deepEqual([early.name, early.happened, early.cause], ["AbortError", "none", "enough"]);
  assert.equal((await reading).code, "CANCELLED");
  assert.deepEqual([(await publishing).happened, (await publishing).retry], ["unknown", "same_id"]);
  await room.publish("once", { id: "once" });
  assert.deepEqual(await storedTexts(room), ["once"]);
});

check("many calls share one listener of their signal, and remove it", async () => {
  const room = await newRoom({ encrypted: false });
  const { signal } = new AbortController();

  const acks = Array.from({ length: 50 }, () => room.publish("x", { signal }));
  assert.equal(getEventListeners(signal, "abort").length, 1);
  await Promise.all(acks);

  assert.equal(getEventListeners(signal, "abort").length, 0);
});
