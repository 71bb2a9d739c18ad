// Jest gives each file its own globals and a copy of `process.env`.

const { readdirSync } = require("node:fs");
const { tmpdir } = require("node:os");
const process = require("node:process");
const { connect, UnibusError } = require("unibus");
const { sandbox } = require("unibus/testing");

test("connect takes the credentials that a test has put into process.env", async () => {
  const box = await sandbox();
  process.env.UNIBUS_CREDENTIALS = await box.credentials();

  const bus = await connect();

  expect(bus.user).toBe(await box.user());
  expect(readdirSync(tmpdir()).filter((name) => name.startsWith("unibus-"))).toHaveLength(1);
  await bus.close();
});

test("calls work with fake timers, and their results with Jest's matchers", async () => {
  jest.useFakeTimers();
  const box = await sandbox();
  const bus = await box.connect();
  const room = await bus.ensureRoom(box.subject("bytes"));
  await room.publish(new Uint8Array([104, 105]));

  const { value } = await room.messages({ start: new Date(1) }).next();

  expect(value.text).toBe("hi");
  expect(await room.members()).toStrictEqual([
    { user: "recovery", role: "admin" },
    { user: bus.user, role: "admin" },
  ]);
  await expect(bus.room(box.subject("absent"))).rejects.toThrow(UnibusError);
  await box.close();
});
