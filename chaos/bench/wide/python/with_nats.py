"""The calls of a load in NATS."""

import asyncio
import os
from collections.abc import Awaitable, Callable

import nats
from nats.aio.client import Client
from nats.aio.msg import Msg
from nats.errors import NoRespondersError
from nats.js.errors import KeyNotFoundError
from nats.js.kv import KeyValue
from nats.js.object_store import ObjectStore
from system import Download, Handler, System, spawn, turn

REPLICAS = 3
FETCH_SIZE = 100
# Longer than any turn.
TIMEOUT_SECONDS = 120
RETRY_SECONDS = 0.02


async def connect(user: str) -> System:
    return Nats(await nats.connect(os.environ["NATS_URL"].split(",")))


class Nats:
    _keys: KeyValue
    _files: ObjectStore

    def __init__(self, connection: Client) -> None:
        self._connection = connection
        self._js = connection.jetstream()

    async def create(self, room: str) -> None:
        await self._js.add_stream(name=room, subjects=[room], num_replicas=REPLICAS)

    async def publish(self, room: str, body: bytes, id: str | None = None) -> None:
        await self._js.publish(room, body, headers={"Nats-Msg-Id": id} if id else None)

    async def enqueue(self, room: str, body: bytes) -> Awaitable[object]:
        return await self._js.publish_async(room, body)

    async def read(self, room: str, each: Callable[[bytes], None]) -> None:
        async def handle(message: Msg) -> None:
            each(message.data)

        await self._js.subscribe(room, cb=handle, ordered_consumer=True)

    async def work(self, room: str, each: Handler) -> None:
        """Runs one handler, which also keeps the order of each key."""
        consumer = await self._js.pull_subscribe(room, turn.name)

        async def run() -> None:
            while True:
                for job in await consumer.fetch(FETCH_SIZE, timeout=TIMEOUT_SECONDS):
                    await each(job.data)
                    await job.ack()

        spawn(run())

    async def create_service(self, room: str) -> None:
        pass

    async def serve(self, room: str) -> None:
        async def echo(request: Msg) -> None:
            await request.respond(request.data)

        await self._connection.subscribe(room, "echo", echo)

    async def request(self, room: str, body: bytes) -> bytes:
        while True:
            try:
                return (await self._connection.request(room, body, timeout=TIMEOUT_SECONDS)).data
            except NoRespondersError:
                # The replier's subscription reaches this server during the warm-up.
                await asyncio.sleep(RETRY_SECONDS)

    async def open_keys(self, room: str) -> None:
        self._keys = await self._js.create_key_value(bucket=room, replicas=REPLICAS)

    async def put(self, key: str, value: bytes) -> None:
        await self._keys.put(key, value)

    async def get(self, key: str) -> bytes | None:
        try:
            return (await self._keys.get(key)).value
        except KeyNotFoundError:
            # The replica that has answered does not have the key yet.
            return None

    async def watch(self, each: Callable[[bytes], None]) -> None:
        watcher = await self._keys.watchall()

        async def follow() -> None:
            async for entry in watcher:
                if entry:
                    each(entry.value)

        spawn(follow())

    async def create_files(self, room: str) -> None:
        self._files = await self._js.create_object_store(bucket=room, replicas=REPLICAS)

    async def put_file(self, room: str, content: bytes) -> Download:
        await self._files.put("file", content)
        return lambda: self._files.get("file")
