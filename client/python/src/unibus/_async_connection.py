"""Runs an engine on an event loop, which learns of results from the engine's descriptor."""

import asyncio
import inspect
import weakref
from collections import Counter, deque
from collections.abc import Callable, Generator
from typing import Any

from . import _requests, _tasks
from ._engine import CLEANUP_TIMEOUT, MESSAGE_WEIGHT, WINDOW, Engine, Frame, Item, Stream, fields_of
from ._errors import Error, Unseen, log, still_closing
from ._values import Ack


class Connection:
    """The calls of one bus."""

    def __init__(self) -> None:
        self.loop = asyncio.get_running_loop()
        self.engine = Engine()
        self.unseen = Unseen()
        self._closing: asyncio.Future[Frame] | None = None
        # Both are by subject, and have no empty entries.
        self._weights: Counter[str] = Counter()
        self._waiting: dict[str, deque[tuple[asyncio.Future[asyncio.Future[Ack]], bytes, bytes]]] = {}
        self._descriptor = self.engine.descriptor()
        # The loop refers to this object until it is closed, so the descriptor outlives its registration.
        self.loop.add_reader(self._descriptor, self._read)
        weakref.finalize(self, self.engine.stop).atexit = False

    def _read(self) -> None:
        self.engine.dispatch()
        for room in list(self._waiting):
            while room in self._waiting and self._weights[room] < WINDOW:
                self._admit(room)

    def check_loop(self) -> None:
        if asyncio.get_running_loop() is not self.loop:
            remedy = "connect in the event loop that uses the bus, or use unibus.sync"
            raise Error("INVALID", "the bus belongs to another event loop", remedy=remedy)

    def check(self) -> None:
        self.engine.check()
        self.check_loop()

    async def call(self, request: bytes, body: bytes = b"") -> Item:
        """Makes a call that has one result."""
        self.check()
        answer = Answer(self.loop)
        call = self.engine.begin(answer, request, body)
        try:
            kind, text, body = await answer.future
        finally:
            self.engine.cancel(call)
        return fields_of(kind, text), body

    async def enqueue(self, room: str, request: bytes, body: bytes) -> asyncio.Future[Ack]:
        """Begins a publish behind all earlier ones of its room, as soon as the room's window has space."""
        self.check()
        if self._weights[room] < WINDOW and room not in self._waiting:
            return self._publish(room, request, body)
        admitted: asyncio.Future[asyncio.Future[Ack]] = self.loop.create_future()
        self._waiting.setdefault(room, deque()).append((admitted, request, body))
        return await admitted

    def _admit(self, room: str) -> None:
        admitted, request, body = self._waiting[room].popleft()
        if not self._waiting[room]:
            del self._waiting[room]
        if not admitted.cancelled():
            admitted.set_result(self._publish(room, request, body))

    def _publish(self, room: str, request: bytes, body: bytes) -> asyncio.Future[Ack]:
        publish = Publish(self, room, len(body) + MESSAGE_WEIGHT)
        self.engine.begin(publish, request, body)
        self._weights[room] += publish.weight
        return publish.future

    def release(self, room: str, weight: int) -> None:
        self._weights[room] -= weight
        if not self._weights[room]:
            del self._weights[room]

    async def close(self, timeout: float) -> None:
        request = _requests.close(timeout)
        if self.engine.is_inherited() or (self.engine.is_closed and self._closing is None):
            return
        if self._closing is None and self.loop.is_closed():
            self.engine.warn_of_unanswered()
            self.engine.stop()
            return

        if self._closing is None:
            self.check_loop()
            answer = Answer(self.loop)
            self._closing = answer.future
            await self._flush(request, answer)
        elif not self._closing.done():
            self.check_loop()
            await asyncio.wait([self._closing], timeout=timeout)
        if not self._closing.done():
            raise still_closing()
        fields_of(*self._closing.result()[:2])
        self.unseen.check()

    async def _flush(self, request: bytes, answer: "Answer") -> None:
        self.engine.is_closed = True
        try:
            while self._waiting:
                self._admit(next(iter(self._waiting)))
            self.engine.begin(answer, request)
            # Unlike a plain `await`, this leaves the future to other callers of `close` if it is cancelled.
            await asyncio.wait([answer.future])
        finally:
            self.stop()

    def stop(self) -> None:
        """Ends all calls at once."""
        self.loop.remove_reader(self._descriptor)
        self.engine.stop()
        self.engine.end_calls()


class Answer:
    """Receives the only result of a call."""

    weight = 0

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.future: asyncio.Future[Frame] = loop.create_future()

    def receive(self, kind: int, text: bytes, body: bytes) -> None:
        if not self.future.cancelled():
            self.future.set_result((kind, text, body))


class AckFuture(asyncio.Future[Ack]):
    """The future of a publish. Its failure is left for `close` to report until the program asks for the answer."""

    def __init__(self, connection: Connection) -> None:
        super().__init__(loop=connection.loop)
        self._unseen = connection.unseen
        self._is_seen = False
        self._is_counted = False

    def fail(self, error: Error) -> None:
        self.set_exception(error)
        if not self._is_seen:
            self._is_counted = True
            self._unseen.add(error)

    def _see(self) -> None:
        self._is_seen = True
        if self._is_counted:
            self._is_counted = False
            self._unseen.remove()

    def __await__(self) -> Generator[Any, None, Ack]:
        self._see()
        return super().__await__()

    def result(self) -> Ack:
        self._see()
        return super().result()

    def exception(self) -> BaseException | None:
        self._see()
        return super().exception()


class Publish:
    """Receives the answer to a publish, which holds its share of the window even if nobody waits for it."""

    __slots__ = ("_connection", "_room", "future", "weight")

    def __init__(self, connection: Connection, room: str, weight: int) -> None:
        self._room = room
        self._connection = connection
        self.future = AckFuture(connection)
        self.weight = weight

    def receive(self, kind: int, text: bytes, body: bytes) -> None:
        self._connection.release(self._room, self.weight)
        if self.future.cancelled():
            return
        try:
            fields = fields_of(kind, text)
        except Error as error:
            self.future.fail(error.with_traceback(None))
        else:
            self.future.set_result(Ack(fields["sequence"], fields["duplicate"]))


class Items:
    """The items of a call. The call is cancelled when nothing refers to this object any more."""

    def __init__(self, connection: Connection, request: bytes, has_credit: bool = False) -> None:
        connection.check()
        self._connection = connection
        self._frames: asyncio.Queue[Frame] = asyncio.Queue()
        self.stream = Stream(connection.engine, request, self._frames.put_nowait, has_credit)
        weakref.finalize(self, self.stream.forget).atexit = False

    async def next(self) -> Item | None:
        """Returns the next item, or None at the end. Cancelling it loses no item."""
        self._connection.engine.check_process()
        if self._frames.empty():
            self._connection.check_loop()
        return self.stream.take(await self._frames.get())

    def close(self) -> None:
        self.stream.cancel()


async def run_handlers(
    connection: Connection,
    request: bytes,
    handler: Callable[[Any], object],
    stop: asyncio.Event | None,
    ready: asyncio.Event | None,
    *,
    is_worker: bool,
) -> None:
    """Runs a worker or a service, with an asyncio task for each of its jobs or requests."""
    _tasks.check_handler(handler)
    if not all(event is None or isinstance(event, asyncio.Event) for event in (stop, ready)):
        raise TypeError("expected `stop` and `ready` to be of type asyncio.Event")
    items = Items(connection, request)
    running: dict[int, asyncio.Task[None]] = {}

    async def handle(task: _tasks.Task) -> None:
        try:
            returned = handler(task.message)
            task.finish(await returned if inspect.isawaitable(returned) else returned)
        except asyncio.CancelledError as error:
            # A cancellation that did not come from here has escaped from something that the handler awaited.
            if task.id in running:
                task.fail(error)
            raise
        except BaseException as error:
            task.fail(error)
            if not isinstance(error, Exception):
                raise
        finally:
            running.pop(task.id, None)

    async def drain(stop: asyncio.Event) -> None:
        await stop.wait()
        items.stream.drain()

    draining = [] if stop is None else [asyncio.create_task(drain(stop))]
    try:
        while item := await items.next():
            fields = item[0]
            if "task" in fields:
                task = _tasks.Task(items.stream, item, is_worker)
                running[task.id] = asyncio.create_task(handle(task), name=repr(task.message))
            elif late := running.pop(fields.get("abandoned", 0), None):
                log.warning("the handler of %s has exceeded its timeout, and is cancelled", late.get_name())
                late.cancel()
            elif "warning" in fields:
                _tasks.log_warning(fields["warning"])
            elif "ready" in fields and ready is not None:
                ready.set()
    finally:
        items.close()
        left = [*running.values(), *draining]
        running.clear()
        for unfinished in left:
            unfinished.cancel()
        if left:
            await asyncio.wait(left, timeout=CLEANUP_TIMEOUT)
