const { DeadLetter } = require("unibus");
const { job, sandbox } = require("unibus/testing");

function ship(order) {
  if (order.text === "") {
    throw new DeadLetter("empty order");
  }
}

test("an empty order is given up", () => {
  expect(() => ship(job(""))).toThrow(DeadLetter);
});

test("the worker leaves only the empty order", async () => {
  const box = await sandbox();
  const bus = await box.connect();
  const room = await bus.ensureRoom(box.subject("orders"));
  await room.publish("tea");
  await room.publish("");

  const consumer = room.consumer("shipping");
  await consumer.run(ship, { untilEmpty: true });

  expect(await consumer.backlog()).toMatchObject({ undelivered: 0, running: 0, waiting: 0, dead: 1 });
  await box.close();
});
