"""Runs an engine for programs with threads. One thread of the package waits for results, and wakes their callers.

The reading thread shares none of these locks with callers, so Ctrl-C and signal handlers may interrupt a caller.
The names of `queue` and `threading` are looked up at each use, because gevent may patch them after the import.
"""

import contextvars
import inspect
import queue
import threading
import time
import weakref
from collections.abc import Awaitable, Callable
from contextlib import suppress

from ._connection import Answer, Connection, Duty, Items, Pool, T, Task, Work
from ._engine import DONE, MESSAGE_WEIGHT, WINDOW, Buffer, Engine, Frame, Item, fields_of, task_buffer
from ._errors import Error, log, warn
from ._values import Ack, Message, ack_of

# Stopping an engine ends the wait at once, so this only has to be long.
POLL_MS = 60_000
# A thread cannot wait for a queue and an event together, so a worker looks at `stop` after this many seconds.
STOP_INTERVAL = 0.1
# A thread that finds one job after another pauses after this many seconds, in case it is a greenlet.
TIME_SLICE = 0.01


def complete(awaitable: Awaitable[T]) -> T:
    """Runs a coroutine of a `ThreadConnection`, which blocks instead of suspending."""
    try:
        awaitable.__await__().send(None)
    except StopIteration as end:
        result: T = end.value
        return result
    raise RuntimeError("unibus.sync cannot await; pass plain functions, or use unibus instead of unibus.sync")


def _start_thread(name: str, work: Work) -> None:
    context = contextvars.copy_context()
    threading.Thread(target=context.run, args=[complete, work], name=name, daemon=True).start()


def _read(engine: Engine, starting_thread: int) -> None:
    try:
        if threading.get_native_id() == starting_thread:
            # This thread is a greenlet, and a wait inside the library would stop all others.
            engine.dispatch_cooperatively()
        else:
            while engine.dispatch(POLL_MS):
                pass
    finally:
        engine.stop()
        engine.end_calls()


class Background:
    """Runs coroutines one after another. They are rare, so no thread is kept between them."""

    def __init__(self) -> None:
        self._last: threading.Thread | None = None

    def start(self, work: Work) -> None:
        def run(previous: threading.Thread | None) -> None:
            if previous is not None:
                previous.join()
            complete(work)

        thread = threading.Thread(target=run, args=[self._last], name="unibus-events", daemon=True)
        try:
            thread.start()
            self._last = thread
        except RuntimeError:
            # The process is exiting or out of threads, and the bus has to go on working.
            work.close()


class Window:
    """Limits the unanswered publishes of one room."""

    def __init__(self) -> None:
        # Publishers take turns to add to `sent`, and only the reading thread adds to `_answered`.
        self.turn = threading.RLock()
        self.sent = 0
        self._answered = 0
        self._is_waiting = False
        self._wakeups: queue.SimpleQueue[None] = queue.SimpleQueue()

    def wait_for_space(self) -> None:
        while self.sent - self._answered >= WINDOW:
            self._is_waiting = True
            # An answer may have come before the flag was set, and then nobody would wake this thread.
            if self.sent - self._answered >= WINDOW:
                self._wakeups.get()

    def release(self, weight: int) -> None:
        self._answered += weight
        if self._is_waiting:
            self._is_waiting = False
            self._wakeups.put(None)


class ThreadConnection(Connection):
    """A connection whose coroutines block, and never suspend."""

    def __init__(self) -> None:
        super().__init__(Background().start)
        # A window lives as long as a publish refers to it.
        self._windows: weakref.WeakValueDictionary[str, Window] = weakref.WeakValueDictionary()
        self._new_window = threading.RLock()
        arguments = [self.engine, threading.get_native_id()]
        self._reader = threading.Thread(target=_read, args=arguments, name="unibus-results", daemon=True)
        self._reader.start()

    def answer(self) -> Answer:
        return ThreadAnswer()

    def items(self, request: bytes, has_credit: bool = False, body: bytes = b"") -> "ThreadItems":
        return ThreadItems(self, request, body, has_credit)

    def pool(self, duty: Duty) -> Pool:
        return ThreadPool(self.items(duty.request), duty)

    def spawn(self, work: Work) -> None:
        _start_thread("unibus-worker", work)

    def close_at_exit(self, timeout: float) -> None:
        complete(self.close(timeout))

    def check_callback(self, name: str, callback: object) -> None:
        super().check_callback(name, callback)
        if inspect.iscoroutinefunction(callback) or inspect.isasyncgenfunction(callback):
            raise TypeError(f"{name} is an `async def`; pass a plain function, or use unibus instead of unibus.sync")

    async def blocking(self, function: Callable[[], T]) -> T:
        return function()

    async def publish(self, room: str, request: bytes, body: bytes) -> Ack:
        return self.begin_publish(room, request, body, is_awaited=True).result()

    def begin_publish(self, room: str, request: bytes, body: bytes, is_awaited: bool = False) -> "Pending":
        """Begins a publish as soon as the room's window has space."""
        self.engine.check()
        window = self._windows.get(room)
        if window is None:
            with self._new_window:
                window = self._windows.setdefault(room, Window())
        with window.turn:
            window.wait_for_space()
            publish = Publish(self, window, len(body) + MESSAGE_WEIGHT, is_awaited)
            self.engine.begin(publish, request, body)
            window.sent += publish.weight
        return Pending(publish)

    def stop(self) -> None:
        self.engine.stop()
        self._reader.join()


class ThreadAnswer(Answer):
    """Several threads may wait for the result, or a thread and its own signal handler."""

    def __init__(self) -> None:
        self._wakeups: queue.SimpleQueue[None] = queue.SimpleQueue()

    def receive(self, kind: int, text: bytes, body: bytes) -> None:
        self.frame = (kind, text, body)
        self._wakeups.put(None)

    async def wait(self, timeout: float | None) -> None:
        if self.frame is None:
            with suppress(queue.Empty):
                self._wakeups.put(self._wakeups.get(timeout=None if timeout is None else max(0, timeout)))


class Publish:
    """Receives the answer to a publish, and logs a failure that nobody has asked for."""

    __slots__ = ("answer", "connection", "is_awaited", "is_seen", "unanswered", "weight", "window")

    def __init__(self, connection: Connection, window: Window, weight: int, is_awaited: bool) -> None:
        self.answer: tuple[int, bytes] | None = None
        self.is_seen = False
        self.is_awaited = is_awaited
        self.connection = connection
        self.window = window
        self.weight = weight
        self.unanswered = threading.Lock()
        self.unanswered.acquire()

    def receive(self, kind: int, text: bytes, body: bytes) -> None:
        if kind != DONE and not self.is_awaited:
            try:
                fields_of(kind, text)
            except Error as error:
                self.connection.unseen.add(error.with_traceback(None))
        self.answer = (kind, text)
        self.unanswered.release()
        self.window.release(self.weight)

    def __del__(self) -> None:
        # Ctrl-C can interrupt the constructor before it has set anything.
        answer = getattr(self, "answer", None)
        if answer is not None and answer[0] != DONE and not self.is_seen:
            try:
                fields_of(*answer)
            except Error as error:
                log.error("a publish has failed, and its result was never retrieved: %s", error)


class Pending:
    """The answer to a publish, which may not have come yet."""

    __slots__ = ("_publish",)

    def __init__(self, publish: Publish) -> None:
        self._publish = publish

    def done(self) -> bool:
        """Returns true if `result` would not wait."""
        return self._publish.answer is not None

    def result(self, timeout: float | None = None) -> Ack:
        """Waits for the acknowledgement, or raises the error. After a `TimeoutError`, the publish goes on."""
        publish = self._publish
        while publish.answer is None:
            publish.connection.engine.check_process()
            if not publish.unanswered.acquire(timeout=-1 if timeout is None else max(0, timeout)):
                raise TimeoutError(f"the publish has no answer after {timeout} s, and may still be stored")
            publish.unanswered.release()
        if publish.answer[0] != DONE and not publish.is_awaited and not publish.is_seen:
            publish.connection.unseen.remove()
        publish.is_seen = True
        return ack_of(*publish.answer)


class ThreadItems(Items):
    def __init__(self, connection: Connection, request: bytes, body: bytes, has_credit: bool) -> None:
        self._frames: queue.SimpleQueue[Frame] = queue.SimpleQueue()
        self._taking = threading.RLock()
        super().__init__(connection, request, body, has_credit, self._frames.put)

    async def next(self, timeout: float | None = None) -> Item | None:
        """Returns the next item, or None at the end. Raises `Empty` after `timeout`."""
        self._connection.engine.check_process()
        frame = self._frames.get(timeout=timeout)
        with self._taking:
            return self.stream.take(frame)


class ThreadPool(Pool):
    """The threads of a handler. A `ThreadPoolExecutor` would keep the program from ending while a handler hangs."""

    items: ThreadItems

    def __init__(self, items: ThreadItems, duty: Duty) -> None:
        super().__init__(items, duty)
        # A task enters `_running` under this lock, so a thread counts as free only if it will ask for another one.
        self._lock = threading.Lock()
        self._running: dict[int, Task] = {}
        self._wakeups: queue.SimpleQueue[None] = queue.SimpleQueue()
        self._threads = 0

    async def next(self) -> Item | None:
        while self._stop is not None:
            self._drain_if_stopped()
            with suppress(queue.Empty):
                return await self.items.next(STOP_INTERVAL)
        return await self.items.next()

    def wake(self) -> None:
        with self._lock:
            self._wake()

    def _wake(self) -> None:
        running = self._running
        if self._threads > len(running):
            # One thread is enough, because it wakes the next one if tasks are left.
            if self._wakeups.empty():
                self._wakeups.put(None)
        elif sum(not task.is_cancelled for task in running.copy().values()) < self._parallel:
            self._context.copy().run(_start_thread, "unibus-handler", self._work())
            self._threads += 1

    async def _work(self) -> None:
        buffer = task_buffer()
        while not self._is_closed:
            pause_at = time.monotonic() + TIME_SLICE
            while await self._run_next(buffer):
                if time.monotonic() >= pause_at:
                    time.sleep(0)  # noqa: ASYNC251
                    pause_at = time.monotonic() + TIME_SLICE
            self._wakeups.get()

    async def _run_next(self, buffer: Buffer) -> bool:
        """Runs the handler of the next task, and returns false if there is none."""
        with self._lock:
            if self._is_closed or (taken := self._take(buffer)) is None:
                return False
            task, further = taken
            self._running[task.id] = task
            if further:
                # If the process is out of threads, the pool goes on with those that it has.
                with suppress(RuntimeError):
                    self._wake()
        # The task has reported any exception, and not even `SystemExit` may end a thread that the pool counts on.
        with suppress(BaseException):
            await task.run(self._call_handler)
        return True

    async def _call_handler(self, task: Task) -> object:
        try:
            return task.send_parts(self._handler(task.message))
        finally:
            # The task leaves before it is settled, so that the next one finds this thread free.
            del self._running[task.id]

    def running(self) -> list[Message]:
        return [task.message for task in self._running.copy().values()]

    def abandon(self, task: int) -> None:
        with self._lock:
            if (late := self._running.get(task)) is None:
                return
            late.is_cancelled = True
            self._wake()
        text = "the handler of %r has exceeded its timeout or lost its job, and its result will be ignored"
        warn("HANDLER_FAILED", text, late.message)

    async def close(self) -> None:
        with self._lock:
            self._is_closed = True
            for task in self._running.copy().values():
                task.is_cancelled = True
            for _ in range(self._threads):
                self._wakeups.put(None)
