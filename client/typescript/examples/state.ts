import { connect } from "unibus";

const bus = await connect();
const room = await bus.ensureRoom("state.typescript");
const state = await room.state();

const written = await state.put("limit", "10");
await state.put("limit", "20", { ifRevision: written.revision });
const lock = await state.lock("migration");
try {
  await state.put("schema", "7", { fence: lock.fence });
} finally {
  await lock.release();
}
for (const entry of (await state.list()).entries) {
  console.log(`${entry.name} is ${entry.text}`);
}

const messages = room.messages();
await messages.ready();
await state.schedule("reminder", "time is up", { after: 100 });
console.log((await messages.next()).value?.text);
await bus.close();
