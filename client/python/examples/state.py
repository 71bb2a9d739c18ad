import asyncio

import unibus


async def main() -> None:
    async with unibus.connect() as bus:
        room = await bus.ensure_room("state.python")
        state = await room.state()

        written = await state.put("limit", "10")
        await state.put("limit", "20", if_revision=written.revision)
        async with state.lock("migration") as lock:
            await state.put("schema", "7", fence=lock.fence)
        for entry in (await state.list()).entries:
            print(entry.name, "is", entry.value.decode())

        async with room.messages() as messages:
            await state.schedule("reminder", "time is up", after=0.1)
            print((await anext(messages)).body.decode())


asyncio.run(main())
