"""Runs an engine on an event loop, which learns of results from the engine's descriptor."""

import asyncio
import contextvars
import functools
import inspect
import queue
import threading
import time
import types
from collections import deque
from collections.abc import Awaitable, Callable, Generator
from concurrent.futures import Future
from typing import Any, TypeAlias

from ._connection import Answer, Connection, Duty, Handler, Items, Pool, T, Task, Work, close_request
from ._engine import CLEANUP_TIMEOUT, MESSAGE_WEIGHT, WINDOW, Frame, Item, Receiver, fields_of, task_buffer
from ._errors import Error, Unseen, log, warn
from ._values import Ack, Message, ack_of

# Python handles Ctrl-C only between calls of the library, so a wait in the main thread lasts at most this long.
INTERRUPT_INTERVAL_MS = 100
# A handler that runs for this many seconds without awaiting has blocked the event loop. asyncio's debug mode agrees.
BLOCKING_MIN = 0.1
# A busy host or a collection of garbage can stall one handler, so only this many in a row are reported.
BLOCKING_HANDLERS_MIN = 3

Inbox: TypeAlias = "queue.SimpleQueue[tuple[Callable[[], object], Future[object]] | None]"


class Background:
    """Runs coroutines as tasks, and refers to these because a loop does so only weakly."""

    def __init__(self) -> None:
        self._tasks: set[asyncio.Task[None]] = set()

    def start(self, work: Work) -> None:
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)


class LoopConnection(Connection):
    """A connection that belongs to the running event loop."""

    def __init__(self) -> None:
        self.loop = asyncio.get_running_loop()
        super().__init__(Background().start)
        # Both are by subject, and have no empty entries.
        self._weights: dict[str, int] = {}
        self._waiting: dict[str, deque[tuple[asyncio.Future[asyncio.Future[Ack]], bytes, bytes]]] = {}
        self._descriptor = self.engine.descriptor()
        # The loop refers to this object until it is closed, so the descriptor outlives its registration.
        self.loop.add_reader(self._descriptor, self._read)

    def _read(self) -> None:
        self.engine.dispatch()
        for room in list(self._waiting):
            while room in self._waiting and self._weights.get(room, 0) < WINDOW:
                self._admit(room)

    def check_caller(self) -> None:
        if asyncio.get_running_loop() is not self.loop:
            remedy = "connect in the event loop that uses the bus, or use unibus.sync"
            raise Error("INVALID", "the bus belongs to another event loop", remedy=remedy)

    def answer(self) -> Answer:
        return LoopAnswer(self)

    def items(self, request: bytes, has_credit: bool = False, body: bytes = b"") -> Items:
        return LoopItems(self, request, body, has_credit)

    def pool(self, duty: Duty) -> Pool:
        if not (isinstance(duty.stop, asyncio.Event | None) and isinstance(duty.ready, asyncio.Event | None)):
            raise TypeError("expected `stop` and `ready` to be of type asyncio.Event")
        return TaskPool(self.items(duty.request), duty)

    def spawn(self, work: Work) -> None:
        self.in_background(work)

    async def blocking(self, function: Callable[[], T]) -> T:
        return await asyncio.to_thread(function)

    async def publish(self, room: str, request: bytes, body: bytes) -> Ack:
        if not self._has_space(room):
            return await (await self.enqueue(room, request, body))
        self.check()
        # The caller gets any failure, so a plain future will do, which asyncio awaits without running Python code.
        return await self._publish(room, request, body, self.loop.create_future())

    def _has_space(self, room: str) -> bool:
        return self._weights.get(room, 0) < WINDOW and room not in self._waiting

    async def enqueue(self, room: str, request: bytes, body: bytes) -> asyncio.Future[Ack]:
        """Begins a publish behind all earlier ones of its room, as soon as the room's window has space."""
        self.check()
        if self._has_space(room):
            return self._publish(room, request, body, AckFuture(self))
        admitted: asyncio.Future[asyncio.Future[Ack]] = self.loop.create_future()
        self._waiting.setdefault(room, deque()).append((admitted, request, body))
        return await admitted

    def _admit(self, room: str) -> None:
        admitted, request, body = self._waiting[room].popleft()
        if not self._waiting[room]:
            del self._waiting[room]
        if not admitted.cancelled():
            admitted.set_result(self._publish(room, request, body, AckFuture(self)))

    def _publish(self, room: str, request: bytes, body: bytes, future: asyncio.Future[Ack]) -> asyncio.Future[Ack]:
        publish = Publish(self, room, len(body) + MESSAGE_WEIGHT, future)
        self.engine.begin(publish, request, body)
        self._weights[room] = self._weights.get(room, 0) + publish.weight
        return future

    def release(self, room: str, weight: int) -> None:
        self._weights[room] -= weight
        if not self._weights[room]:
            del self._weights[room]

    def flush(self) -> None:
        while self._waiting:
            self._admit(next(iter(self._waiting)))

    async def close(self, timeout: float) -> None:
        if self.loop.is_closed() and not (self.is_closing or self.engine.is_closed or self.engine.is_inherited()):
            await asyncio.to_thread(self._close_without_loop, timeout)
        else:
            await super().close(timeout)

    def close_at_exit(self, timeout: float) -> None:
        if self.loop.is_running():
            # The loop belongs to a daemon thread, and may be blocked.
            asyncio.run_coroutine_threadsafe(self.close(timeout), self.loop).result(timeout + CLEANUP_TIMEOUT)
        else:
            self._close_without_loop(timeout)

    def _close_without_loop(self, timeout: float) -> None:
        """Reads the library's results in this thread. No handler can finish, and no future can be completed."""

        def replacement(receiver: Receiver) -> Receiver | None:
            is_wanted = isinstance(receiver, Publish) and not receiver.future.cancelled()
            return OrphanedPublish(self.unseen) if is_wanted else None

        closing = self._closing = self.answer()
        self.engine.is_closed = True
        try:
            for worker in self.workers:
                worker.stream.forget()
            self.engine.replace_receivers(replacement)
            self.engine.begin(closing, close_request(timeout))
            while closing.frame is None and self.engine.dispatch(INTERRUPT_INTERVAL_MS):
                pass
        finally:
            self.engine.stop()
            self.engine.end_calls()
        self._raise_undone(closing)

    def stop(self) -> None:
        self.loop.remove_reader(self._descriptor)
        self.engine.stop()
        self.engine.end_calls()


class LoopAnswer(Answer):
    """Each caller waits for a future of its own, so that cancelling one leaves the result to the others."""

    def __init__(self, connection: LoopConnection) -> None:
        self._connection = connection
        self._waiters: list[asyncio.Future[None]] = []

    def receive(self, kind: int, text: bytes, body: bytes) -> None:
        self.frame = (kind, text, body)
        for waiter in self._waiters:
            if not waiter.done():
                waiter.set_result(None)

    async def wait(self, timeout: float | None) -> None:
        if self.frame is not None:
            return
        self._connection.check_caller()
        waiter = self._connection.loop.create_future()
        self._waiters.append(waiter)
        try:
            await (waiter if timeout is None else asyncio.wait([waiter], timeout=timeout))
        finally:
            self._waiters.remove(waiter)


class AckFuture(asyncio.Future[Ack]):
    """The future of a publish. Its failure is left for `close` to report until the program asks for the answer."""

    def __init__(self, connection: LoopConnection) -> None:
        super().__init__(loop=connection.loop)
        self._unseen = connection.unseen
        self._is_seen = False
        self._is_counted = False

    def set_exception(self, error: type | BaseException, /) -> None:
        super().set_exception(error)
        if not self._is_seen and isinstance(error, Error):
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

    def __init__(self, connection: LoopConnection, room: str, weight: int, future: asyncio.Future[Ack]) -> None:
        self._room = room
        self._connection = connection
        self.future = future
        self.weight = weight

    def receive(self, kind: int, text: bytes, body: bytes) -> None:
        self._connection.release(self._room, self.weight)
        if self.future.cancelled():
            return
        try:
            self.future.set_result(ack_of(kind, text))
        except Error as error:
            self.future.set_exception(error.with_traceback(None))


class OrphanedPublish:
    """Receives the answer to a publish whose event loop has ended, and leaves a failure for `close` to report."""

    def __init__(self, unseen: Unseen) -> None:
        self._unseen = unseen

    def receive(self, kind: int, text: bytes, body: bytes) -> None:
        try:
            fields_of(kind, text)
        except Error as error:
            self._unseen.add(error.with_traceback(None))


class LoopItems(Items):
    def __init__(self, connection: Connection, request: bytes, body: bytes, has_credit: bool) -> None:
        self._frames: asyncio.Queue[Frame] = asyncio.Queue()
        super().__init__(connection, request, body, has_credit, self._frames.put_nowait)

    async def next(self) -> Item | None:
        self._connection.engine.check_process()
        if not self._frames.empty():
            return self.stream.take(self._frames.get_nowait())
        self._connection.check_caller()
        return self.stream.take(await self._frames.get())


def is_async(handler: Handler) -> bool:
    """Returns true for an `async def`, and for an object whose `__call__` is one."""
    functions = (handler, type(handler).__call__)
    return any(inspect.iscoroutinefunction(it) or inspect.isasyncgenfunction(it) for it in functions)


class HandlerThreads:
    """Calls functions in as many threads as it takes. An executor would let a hung call block the program's exit."""

    def __init__(self) -> None:
        self._inboxes: list[Inbox] = []
        self._idle: deque[Inbox] = deque()

    def call(self, function: Callable[[], object]) -> Future[object]:
        """Calls a function with a copy of the caller's context variables."""
        if not self._idle:
            inbox: Inbox = queue.SimpleQueue()
            threading.Thread(target=self._work, args=[inbox], name="unibus-handler", daemon=True).start()
            self._inboxes.append(inbox)
            self._idle.append(inbox)
        result: Future[object] = Future()
        result.set_running_or_notify_cancel()
        self._idle.pop().put((functools.partial(contextvars.copy_context().run, function), result))
        return result

    def _work(self, inbox: Inbox) -> None:
        while self._call_next(inbox):
            pass

    def _call_next(self, inbox: Inbox) -> bool:
        if (call := inbox.get()) is None:
            return False
        function, result = call
        try:
            try:
                returned = function()
            finally:
                # The next job may come as soon as the result is known, and is to find this thread.
                self._idle.append(inbox)
        except StopIteration as error:
            # A future of asyncio refuses this type.
            result.set_exception(RuntimeError(f"the handler raised {error!r}"))
        except BaseException as error:  # noqa: BLE001
            result.set_exception(error)
        else:
            result.set_result(returned)
        return True

    def close(self) -> None:
        """Ends each thread once its function has returned."""
        for inbox in self._inboxes:
            inbox.put(None)


@types.coroutine
def timed(work: Awaitable[T], on_step: Callable[[float], None]) -> Generator[Any, None, T]:
    """Awaits `work`, and reports the seconds for which each of its steps holds the event loop."""
    steps = work.__await__()
    thrown: BaseException | None = None
    while True:
        begun = time.monotonic()
        try:
            awaited = steps.send(None) if thrown is None else steps.throw(thrown)
        except StopIteration as end:
            result: T = end.value
            return result
        finally:
            thrown = None
            on_step(time.monotonic() - begun)
        try:
            yield awaited
        except BaseException as error:  # noqa: BLE001
            thrown = error


class TaskPool(Pool):
    """Runs each handler in an asyncio task. A plain function that must run beside others gets a thread too."""

    def __init__(self, items: Items, duty: Duty) -> None:
        super().__init__(items, duty)
        self._loop = asyncio.get_running_loop()
        self._buffer = task_buffer()
        self._needs_threads = self._parallel > 1 and not is_async(duty.handler)
        self._handler_threads = HandlerThreads()
        self._threads: dict[int, Future[object]] = {}
        self._watches_blocking = self._parallel > 1
        self._blocking_in_a_row = 0
        self._starting: set[asyncio.Task[None]] = set()
        """The asyncio tasks that will ask for a job or request in their first step."""
        self._running: dict[int, tuple[Task, asyncio.Task[None]]] = {}
        self._draining = asyncio.create_task(self._drain(duty.stop)) if isinstance(duty.stop, asyncio.Event) else None
        # The way through the queue of items would take one more turn of the loop.
        items.stream.on_tasks = self.wake

    async def _drain(self, stop: asyncio.Event) -> None:
        await stop.wait()
        self.items.stream.drain()

    async def next(self) -> Item | None:
        return await self.items.next()

    def wake(self) -> None:
        if not self._is_closed:
            self._starting.add(self._context.copy().run(self._loop.create_task, self._run_next()))

    async def _run_next(self) -> None:
        running: Any = asyncio.current_task()
        if running not in self._starting:
            # The loop starts tasks eagerly, and a chain of them would never let it turn.
            await asyncio.sleep(0)
        self._starting.remove(running)
        if (taken := self._take(self._buffer)) is None:
            return

        task, further = taken
        self._running[task.id] = (task, running)
        running.set_name(repr(task.message))
        for _ in range(further - len(self._starting)):
            self.wake()
        try:
            await task.run(self._call_handler)
        finally:
            if task.is_job and self._loop.is_running():
                self.wake()

    async def _call_handler(self, task: Task) -> object:
        try:
            return await (self._call_watched(task) if self._watches_blocking else self._call(task))
        finally:
            self._running.pop(task.id, None)
            self._threads.pop(task.id, None)

    async def _call(self, task: Task) -> object:
        if self._needs_threads:
            thread = self._handler_threads.call(lambda: task.send_parts(self._handler(task.message)))
            self._threads[task.id] = thread
            returned = await asyncio.wrap_future(thread)
            del self._threads[task.id]
        else:
            returned = self._handler(task.message)
        if returned is not None and inspect.isawaitable(returned):
            returned = await returned
        if returned is None or isinstance(returned, bytes):
            return returned
        return await task.send_async_parts(task.send_parts(returned))

    async def _call_watched(self, task: Task) -> object:
        """Calls the handler, and says once if it keeps the others from running. No thread can mend an `async def`."""
        longest = 0.0

        def note_step(seconds: float) -> None:
            nonlocal longest
            longest = max(longest, seconds)

        try:
            return await timed(self._call(task), note_step)
        finally:
            self._blocking_in_a_row = self._blocking_in_a_row + 1 if longest >= BLOCKING_MIN else 0
            if self._watches_blocking and self._blocking_in_a_row >= BLOCKING_HANDLERS_MIN:
                self._watches_blocking = False
                found = "the handler of %r has blocked the event loop for %.1f s, so parallel=%d runs one at a time"
                remedy = "make it a plain `def`, which runs in threads, or pass blocking calls to `asyncio.to_thread`"
                log.error(f"{found}; {remedy}", task.message, longest, self._parallel)

    def running(self) -> list[Message]:
        return [task.message for task, _ in self._running.values()]

    def abandon(self, task: int) -> None:
        if task in self._running:
            late = self._cancel(task)
            text = "the handler of %s has exceeded its timeout or lost its job, and is cancelled"
            warn("HANDLER_FAILED", text, late.get_name())

    def _cancel(self, id: int) -> asyncio.Task[None]:
        task, running = self._running.pop(id)
        task.is_cancelled = True
        # A thread cannot be cancelled, and keeps its job until it returns.
        (self._threads.get(id) or running).add_done_callback(lambda _: task.settle_cancelled())
        running.cancel()
        return running

    async def close(self) -> None:
        self._is_closed = True
        self._handler_threads.close()
        left = [*self._starting, *(self._cancel(task) for task in list(self._running))]
        if self._draining is not None:
            self._draining.cancel()
            left.append(self._draining)
        if left:
            await asyncio.wait(left, timeout=CLEANUP_TIMEOUT)
