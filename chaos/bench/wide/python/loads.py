"""The loads. Each prepares its rooms and connections, and returns the part that is timed."""

import asyncio
import importlib
import itertools
import os
import time
from collections import deque
from collections.abc import Awaitable, Callable

from system import CONSUMER, PRODUCER, System, turn

IN_FLIGHT_MAX = 1000
IN_FLIGHT_BYTES_MAX = 8 << 20
WRITTEN_KEYS = 1000
READ_KEYS = 100
SHARING_WORKERS = 4
# The length of a warm-up, as a share of the turn.
WARMUP_SHARE = 0.125

# Returns the number of operations.
Timed = Callable[[], Awaitable[int]]
# Is called with the number of its task, and with a number that no other call gets.
Operation = Callable[[int, int], Awaitable[object]]
body = os.urandom(turn.size)
serials = itertools.count()


async def connect(user: str) -> System:
    # The start of a program is timed too, so it imports only its own library.
    connection: System = await importlib.import_module(f"with_{turn.library}").connect(user)
    return connection


async def with_room() -> System:
    a = await connect(PRODUCER)
    await a.create(turn.room)
    return a


async def with_keys(user: str) -> System:
    connection = await connect(user)
    await connection.open_keys(turn.room)
    return connection


async def repeat(tasks: int, seconds: float, one: Operation) -> int:
    """Lets each task make one call after another until the time is over, and at least one. Returns their number."""
    first = next(serials)
    end = time.monotonic() + seconds

    async def run(task: int) -> None:
        await one(task, next(serials))
        while time.monotonic() < end:
            await one(task, next(serials))

    await asyncio.gather(*map(run, range(tasks)))
    return next(serials) - first - 1


async def loop(one: Operation) -> Timed:
    """Warms an operation up, and returns the load that repeats it."""
    await repeat(turn.tasks, turn.seconds * WARMUP_SHARE, one)
    return lambda: repeat(turn.tasks, turn.seconds, one)


def once(call: Callable[[], Awaitable[object]]) -> Timed:
    async def timed() -> int:
        await call()
        return 1

    return timed


class Backlog:
    """Counts the messages of a reader or a worker."""

    def __init__(self) -> None:
        self._seen = 0
        self._is_over = asyncio.Event()

    def see(self, _: bytes) -> None:
        self._seen += 1
        if self._seen == turn.count:
            self._is_over.set()

    async def handle(self, job: bytes) -> None:
        self.see(job)

    async def drain(self, start: Awaitable[object]) -> int:
        """Starts the reader or the worker, and returns the count at the end of the backlog or of the time limit."""
        await start
        asyncio.get_running_loop().call_later(turn.seconds, self._is_over.set)
        await self._is_over.wait()
        return self._seen


async def publish() -> Timed:
    a = await with_room()
    return await loop(lambda _, serial: a.publish(turn.room, body, f"{turn.name}-{serial}" if turn.has_ids else None))


async def rooms() -> Timed:
    a = await connect(PRODUCER)
    names = [f"{turn.room}.{task}" for task in range(turn.tasks)]
    await asyncio.gather(*map(a.create, names))
    return await loop(lambda task, _: a.publish(names[task], body))


async def pipe() -> Timed:
    a = await with_room()
    await a.publish(turn.room, body)
    window = min(IN_FLIGHT_MAX, IN_FLIGHT_BYTES_MAX // turn.size)
    waits: deque[Awaitable[object]] = deque()

    async def enqueue(*_: int) -> None:
        if len(waits) == window:
            await waits.popleft()
        waits.append(await a.enqueue(turn.room, body))

    async def timed() -> int:
        count = await repeat(1, turn.seconds, enqueue)
        while waits:
            await waits.popleft()
        return count

    return timed


async def live() -> Timed:
    a = await with_room()
    arrived: asyncio.Queue[bytes] = asyncio.Queue()
    await (await connect(CONSUMER)).read(turn.room, arrived.put_nowait)

    async def one(*_: int) -> None:
        acknowledged = await a.enqueue(turn.room, body)
        await arrived.get()
        await acknowledged

    return await loop(one)


async def replay() -> Timed:
    b = await connect(CONSUMER)
    backlog = Backlog()
    return lambda: backlog.drain(b.read(turn.room, backlog.see))


async def work() -> Timed:
    b = await connect(CONSUMER)
    backlog = Backlog()
    return lambda: backlog.drain(b.work(turn.room, backlog.handle))


async def relay() -> Timed:
    b = await connect(CONSUMER)
    await b.create(turn.name)
    await b.publish(turn.name, body)
    backlog = Backlog()

    async def handle(job: bytes) -> None:
        await b.publish(turn.name, job, f"result-{next(serials)}")
        backlog.see(job)

    return lambda: backlog.drain(b.work(turn.room, handle))


async def share() -> Timed:
    workers = [await connect(CONSUMER) for _ in range(SHARING_WORKERS)]
    backlog = Backlog()

    async def handle(job: bytes) -> None:
        await asyncio.sleep(1)
        backlog.see(job)

    return lambda: backlog.drain(asyncio.gather(*(worker.work(turn.room, handle) for worker in workers)))


async def request() -> Timed:
    a = await connect(PRODUCER)
    await a.create_service(turn.room)
    await (await connect(CONSUMER)).serve(turn.room)
    return await loop(lambda *_: a.request(turn.room, body))


async def put() -> Timed:
    a = await with_keys(PRODUCER)
    return await loop(lambda _, serial: a.put(f"key{serial % WRITTEN_KEYS}", body))


async def get() -> Timed:
    a = await with_keys(PRODUCER)
    await repeat(READ_KEYS, 0, lambda task, _: a.put(f"key{task}", body))
    return await loop(lambda _, serial: a.get(f"key{serial % READ_KEYS}"))


async def watch() -> Timed:
    a = await with_keys(PRODUCER)
    arrived: asyncio.Queue[bytes] = asyncio.Queue()
    await (await with_keys(CONSUMER)).watch(arrived.put_nowait)

    async def one(*_: int) -> None:
        await a.put("key", body)
        await arrived.get()

    return await loop(one)


async def upload() -> Timed:
    a = await connect(PRODUCER)
    await a.create_files(turn.room)
    return once(lambda: a.put_file(turn.room, body))


async def download() -> Timed:
    a = await connect(PRODUCER)
    await a.create_files(turn.room)
    return once(await a.put_file(turn.room, body))


LOADS = {
    load.__name__: load
    for load in (publish, rooms, pipe, live, replay, work, relay, share, request, put, get, watch, upload, download)
}
