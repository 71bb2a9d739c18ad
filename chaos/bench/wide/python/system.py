"""The parameters of a load, and the calls that it makes."""

import asyncio
import json
import os
import sys
import traceback
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, Protocol

# The service `a` creates the rooms and publishes, and `b` reads, works and replies.
PRODUCER = "a"
CONSUMER = "b"


class Turn:
    """The fields of the argument that this client uses."""

    library: str
    load: str
    room: str
    name: str
    size: int
    tasks: int
    has_ids: bool
    has_keys: bool
    count: int
    seconds: float
    is_plaintext: bool


turn = Turn()
vars(turn).update(json.loads(sys.argv[1]))
Handler = Callable[[bytes], Awaitable[None]]
Download = Callable[[], Awaitable[object]]


class System(Protocol):
    """One connection. `read`, `work`, `serve` and `watch` return once they have begun."""

    async def create(self, room: str) -> None: ...
    async def publish(self, room: str, body: bytes, id: str | None = None) -> None: ...
    async def enqueue(self, room: str, body: bytes) -> Awaitable[object]: ...
    async def read(self, room: str, each: Callable[[bytes], None]) -> None: ...
    async def work(self, room: str, each: Handler) -> None: ...

    async def create_service(self, room: str) -> None: ...
    async def serve(self, room: str) -> None: ...
    async def request(self, room: str, body: bytes) -> bytes: ...

    async def open_keys(self, room: str) -> None: ...
    async def put(self, key: str, value: bytes) -> None: ...
    async def get(self, key: str) -> bytes | None: ...
    async def watch(self, each: Callable[[bytes], None]) -> None: ...

    async def create_files(self, room: str) -> None: ...
    async def put_file(self, room: str, content: bytes) -> Download: ...


# The event loop keeps only weak references to its tasks.
background: list[asyncio.Task[None]] = []


def spawn(coroutine: Coroutine[Any, Any, None]) -> None:
    """Runs a coroutine in the background. Its failure ends the program."""

    def exit_if_failed(task: asyncio.Task[None]) -> None:
        if not task.cancelled() and (error := task.exception()):
            traceback.print_exception(error)
            os._exit(1)

    background.append(asyncio.create_task(coroutine))
    background[-1].add_done_callback(exit_if_failed)
