"""The jobs that need a running program: `loads.py NAME SIZE` runs one, and prints its seconds of processor time."""

import asyncio
import io
import logging
import sys
import time
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack

import unibus

# Calls that run side by side share the node's syncs, which shortens the benchmark.
TASKS = 16
WATCHED_WRITES = 100


async def for_each(count: int, call: Callable[[int], Awaitable[object]]) -> None:
    remaining = iter(range(count))

    async def work() -> None:
        for number in remaining:
            await call(number)

    await asyncio.gather(*[work() for _ in range(TASKS)])


async def visit_room(bus: unibus.Bus, users: list[str]) -> None:
    """Adds and removes each user in turn, so that the room's past grows while its audience does not."""
    room = await bus.room("room")
    for user in users:
        await room.add_member(user)
        await room.publish("added")
        await room.remove_member(user)
        await room.publish("removed")


async def change_members(bus: unibus.Bus, count: int) -> None:
    await visit_room(bus, ["visitor"] * (count // 2))


async def change_first_time_members(bus: unibus.Bus, count: int) -> None:
    await visit_room(bus, [f"u{number}" for number in range(count // 2)])


async def make_dead_letters(bus: unibus.Bus, count: int) -> None:
    consumer = bus.consumer("room", "workers")
    while count:
        async with consumer.fetch(256, wait=5) as batch:
            count -= len(list(batch))
            await batch.dead_letter(reason="a faulty release")


async def publish_in_each_room(bus: unibus.Bus, count: int) -> None:
    rooms = await bus.rooms("team.>")
    await for_each(count, lambda number: rooms[number].publish("job"))


async def put_keys(bus: unibus.Bus, count: int) -> None:
    state = await (await bus.room("room")).state()
    await for_each(count, lambda number: state.put(f"KEY{number}", "value"))


async def watch(bus: unibus.Bus, count: int) -> None:
    state = await (await bus.ensure_room("room")).state()
    async with AsyncExitStack() as stack:
        watches = [await stack.enter_async_context(state.watch()) for _ in range(count)]
        for each in watches:
            await anext(each)
        for number in range(WATCHED_WRITES):
            await state.put("key", str(number))
            for each in watches:
                await anext(each)


async def publish_delayed(bus: unibus.Bus, count: int) -> None:
    room = await bus.ensure_room("room")
    await for_each(count, lambda number: room.publish(str(number), delay=3600))


async def put_small_files(bus: unibus.Bus, count: int) -> None:
    room = await bus.ensure_room("room")
    for number in range(count):
        await room.put_file(io.BytesIO(bytes(1024)), name=str(number))


async def main(name: str, size: int) -> None:
    # The warning about each dead letter would cost more than making it.
    logging.disable()
    async with unibus.connect() as bus:
        began = time.process_time()
        await globals()[name](bus, size)
        print(time.process_time() - began)


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1], int(sys.argv[2])))
