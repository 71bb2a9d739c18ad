"""The calls of a load in unibus. This also runs with the SDK of the last release, so it uses only what both have."""

import asyncio
import io
import os
from collections.abc import Awaitable, Callable

import unibus
from system import CONSUMER, PRODUCER, Download, Handler, System, spawn, turn


async def connect(user: str) -> System:
    return Unibus(await unibus.connect(credentials=os.environ[f"BUNDLE_{user}"]), user)


class Unibus:
    _state: unibus.State

    def __init__(self, bus: unibus.Bus, user: str) -> None:
        self._bus = bus
        self._user = user
        self._rooms: dict[str, unibus.Room] = {}

    async def _room(self, name: str) -> unibus.Room:
        if name not in self._rooms:
            self._rooms[name] = await self._bus.room(name)
        return self._rooms[name]

    async def create(self, room: str, is_stored: bool = True) -> None:
        """The consumer joins the producer's rooms, except for the many with a dot in their name."""
        self._rooms[room] = await self._bus.ensure_room(room, stored=is_stored, encrypted=not turn.is_plaintext)
        if self._user == PRODUCER and "." not in room:
            await self._rooms[room].add_member(CONSUMER)

    async def publish(self, room: str, body: bytes, id: str | None = None) -> None:
        await (await self._room(room)).publish(body, id=id)

    async def enqueue(self, room: str, body: bytes) -> Awaitable[object]:
        return await self._rooms[room].enqueue(body)

    async def read(self, room: str, each: Callable[[bytes], None]) -> None:
        messages = await (await self._room(room)).messages(start="earliest").__aenter__()

        async def follow() -> None:
            async for message in messages:
                each(message.body)

        spawn(follow())

    async def work(self, room: str, each: Handler) -> None:
        async def handle(job: unibus.Job) -> None:
            await each(job.body)

        consumer = (await self._room(room)).consumer(turn.name, key="key" if turn.has_keys else None)
        spawn(consumer.run(handle, parallel=turn.tasks))

    async def create_service(self, room: str) -> None:
        await self.create(room, is_stored=False)

    async def serve(self, room: str) -> None:
        async def echo(request: unibus.Message) -> bytes:
            return request.body

        ready = asyncio.Event()
        spawn((await self._room(room)).serve(echo, parallel=turn.tasks, ready=ready))
        await ready.wait()

    async def request(self, room: str, body: bytes) -> bytes:
        return (await self._rooms[room].call(body)).body

    async def open_keys(self, room: str) -> None:
        if self._user == PRODUCER:
            await self.create(room)
        self._state = await (await self._room(room)).state()

    async def put(self, key: str, value: bytes) -> None:
        await self._state.put(key, value)

    async def get(self, key: str) -> bytes | None:
        entry = await self._state.get(key)
        assert entry
        return entry.value

    async def watch(self, each: Callable[[bytes], None]) -> None:
        changes = aiter(self._state.watch(""))
        # The snapshot comes first.
        await anext(changes)

        async def follow() -> None:
            async for change in changes:
                assert isinstance(change, unibus.Entry)
                each(change.value)

        spawn(follow())

    async def create_files(self, room: str) -> None:
        await self.create(room)

    async def put_file(self, room: str, content: bytes) -> Download:
        stored = await self._rooms[room].put_file(io.BytesIO(content), name="file")
        return lambda: self._rooms[room].get_file(stored.sequence, io.BytesIO())
