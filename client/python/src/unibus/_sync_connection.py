"""Runs an engine for programs with threads. One thread of the package waits for results, and wakes their callers.

The reading thread shares none of these locks with callers, so Ctrl-C and signal handlers may interrupt a caller.
"""

import inspect
import threading
import weakref
from collections.abc import Callable
from contextlib import suppress
from queue import Empty, SimpleQueue
from typing import Any

from . import _requests, _tasks
from ._engine import DONE, MESSAGE_WEIGHT, WINDOW, Engine, Frame, Item, Stream, fields_of
from ._errors import Error, Unseen, log, still_closing
from ._values import Ack

# Stopping an engine ends the wait at once, so this only has to be long.
POLL_MS = 60_000
# A thread cannot wait for a queue and an event together, so a worker looks at `stop` after this many seconds.
STOP_INTERVAL = 0.1


def _read(engine: Engine) -> None:
    try:
        while engine.dispatch(POLL_MS):
            pass
    finally:
        engine.stop()
        engine.end_calls()


class Window:
    """Limits the unanswered publishes of one room."""

    def __init__(self) -> None:
        # Publishers take turns to add to `sent`, and only the reading thread adds to `_answered`.
        self.turn = threading.RLock()
        self.sent = 0
        self._answered = 0
        self._is_waiting = False
        self._wakeups: SimpleQueue[None] = SimpleQueue()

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


class Connection:
    """The calls of one bus. The engine stops when nothing refers to this object any more."""

    def __init__(self) -> None:
        self.engine = Engine()
        self.unseen = Unseen()
        weakref.finalize(self, self.engine.stop).atexit = False
        # A window lives as long as a publish refers to it.
        self._windows: weakref.WeakValueDictionary[str, Window] = weakref.WeakValueDictionary()
        self._new_window = threading.RLock()
        self._first_close = threading.RLock()
        self._closing: SharedAnswer | None = None
        self._reader = threading.Thread(target=_read, args=[self.engine], name="unibus-results", daemon=True)
        self._reader.start()

    def call(self, request: bytes, body: bytes = b"") -> Item:
        """Makes a call that has one result."""
        self.engine.check()
        answer = Answer()
        call = self.engine.begin(answer, request, body)
        try:
            kind, text, body = answer.frames.get()
        finally:
            self.engine.cancel(call)
        return fields_of(kind, text), body

    def enqueue(self, room: str, request: bytes, body: bytes, is_awaited: bool = False) -> "Pending":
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

    def close(self, timeout: float) -> None:
        request = _requests.close(timeout)
        if self.engine.is_inherited():
            return
        closing = SharedAnswer()
        try:
            with self._first_close:
                if not self.engine.is_closed:
                    self._closing = closing
                    self.engine.is_closed = True
                    self.engine.begin(closing, request)
            if self._closing is None:
                return
            # The library ends the first call at its timeout.
            frame = self._closing.wait(None if self._closing is closing else timeout)
        finally:
            if self._closing is closing:
                self.stop()
        if frame is None:
            raise still_closing()
        fields_of(*frame[:2])
        self.unseen.check()

    def stop(self) -> None:
        """Ends all calls at once."""
        self.engine.stop()
        self._reader.join()


class Answer:
    """Receives the only result of a call."""

    weight = 0

    def __init__(self) -> None:
        self.frames: SimpleQueue[Frame] = SimpleQueue()

    def receive(self, kind: int, text: bytes, body: bytes) -> None:
        self.frames.put((kind, text, body))


class SharedAnswer:
    """Receives a result for which several threads wait, or a thread and its own signal handler."""

    weight = 0

    def __init__(self) -> None:
        self._frame: Frame | None = None
        self._wakeups: SimpleQueue[None] = SimpleQueue()

    def receive(self, kind: int, text: bytes, body: bytes) -> None:
        self._frame = (kind, text, body)
        self._wakeups.put(None)

    def wait(self, timeout: float | None) -> Frame | None:
        """Returns the result, or None after `timeout`."""
        if self._frame is None:
            with suppress(Empty):
                self._wakeups.put(self._wakeups.get(timeout=timeout))
        return self._frame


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
        fields = fields_of(*publish.answer)
        return Ack(fields["sequence"], fields["duplicate"])


class Items:
    """The items of a call. The call is cancelled when nothing refers to this object any more."""

    def __init__(self, connection: Connection, request: bytes, has_credit: bool = False) -> None:
        connection.engine.check()
        self._connection = connection
        self._frames: SimpleQueue[Frame] = SimpleQueue()
        self._taking = threading.RLock()
        self.stream = Stream(connection.engine, request, self._frames.put, has_credit)
        weakref.finalize(self, self.stream.forget).atexit = False

    def next(self, timeout: float | None = None) -> Item | None:
        """Returns the next item, or None at the end. Raises `Empty` after `timeout`."""
        self._connection.engine.check_process()
        frame = self._frames.get(timeout=timeout)
        with self._taking:
            return self.stream.take(frame)

    def close(self) -> None:
        self.stream.cancel()


class Pool:
    """The threads of a handler. A `ThreadPoolExecutor` would keep the program from ending while a handler hangs."""

    def __init__(self, handler: Callable[[Any], object]) -> None:
        self.running: dict[int, _tasks.Task] = {}
        self._handler = handler
        self._tasks: SimpleQueue[_tasks.Task | None] = SimpleQueue()
        self._threads = 0

    def start(self, task: _tasks.Task) -> None:
        self.running[task.id] = task
        if len(self.running) > self._threads:
            threading.Thread(target=self._work, name="unibus-handler", daemon=True).start()
            self._threads += 1
        self._tasks.put(task)

    def _work(self) -> None:
        while task := self._tasks.get():
            # The task leaves `running` before it is settled, so that the next one finds this thread free.
            try:
                try:
                    returned = self._handler(task.message)
                finally:
                    del self.running[task.id]
                task.finish(returned)
            except BaseException as error:  # noqa: BLE001
                task.fail(error)

    def close(self) -> None:
        for _ in range(self._threads):
            self._tasks.put(None)


def run_handlers(
    connection: Connection,
    request: bytes,
    handler: Callable[[Any], object],
    stop: threading.Event | None,
    ready: threading.Event | None,
    *,
    is_worker: bool,
) -> None:
    """Runs a worker or a service, whose handlers have threads of their own."""
    _tasks.check_handler(handler)
    if inspect.iscoroutinefunction(handler):
        raise TypeError("the handler is an `async def`; pass a plain function, or use unibus instead of unibus.sync")
    items = Items(connection, request)
    pool = Pool(handler)
    try:
        while True:
            if stop is not None and stop.is_set():
                items.stream.drain()
                stop = None
            try:
                item = items.next(None if stop is None else STOP_INTERVAL)
            except Empty:
                continue
            if item is None:
                return

            fields = item[0]
            if "task" in fields:
                pool.start(_tasks.Task(items.stream, item, is_worker))
            elif late := pool.running.get(fields.get("abandoned", 0)):
                log.warning("the handler of %r has exceeded its timeout, and its result will be ignored", late.message)
            elif "warning" in fields:
                _tasks.log_warning(fields["warning"])
            elif "ready" in fields and ready is not None:
                ready.set()
    finally:
        items.close()
        pool.close()
