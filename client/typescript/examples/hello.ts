import { connect } from "unibus";

const bus = await connect();
const room = await bus.ensureRoom("hello.typescript");
const ack = await room.publish("hello", { id: "greeting-1" });
console.log(`stored at sequence ${ack.sequence}`);

for await (const message of room.messages({ start: "earliest", untilEnd: true })) {
  console.log(`${message.user}: ${message.text}`);
}
await bus.close();
