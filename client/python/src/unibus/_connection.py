"""The calls of one bus, for both APIs.

All logic of the package is written once, as coroutines that await only the abstract methods of this module. In
`_loop`, those methods suspend. In `_threads` they block, so `unibus.sync` can run a coroutine to its end in one step.
"""

from __future__ import annotations

import contextvars
import json
import math
import threading
import time
import weakref
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Coroutine, Generator
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Generic, Protocol, TypeVar

from . import _exit
from ._engine import CLEANUP_TIMEOUT, Buffer, Engine, Frame, Item, Stream, fields_of
from ._errors import Error, Unseen, log, still_closing
from ._requests import encode, extend, milliseconds_or_zero
from ._values import Ack, Message

if TYPE_CHECKING:
    from typing_extensions import Self

    from .opentelemetry import Tracing

T = TypeVar("T")
ResourceT = TypeVar("ResourceT", bound="Resource")
Handler = Callable[[Any], object]
Work = Coroutine[Any, Any, None]

NO_SPAN = nullcontext()


def close_request(timeout: float) -> bytes:
    return encode("close", timeout_ms=milliseconds_or_zero("timeout", timeout))


class Event(Protocol):
    """An event of `asyncio` or of `threading`."""

    def is_set(self) -> bool: ...

    def set(self) -> None: ...


class Answer(ABC):
    """Receives one result, for which any number of callers may wait."""

    frame: Frame | None = None

    @abstractmethod
    def receive(self, kind: int, text: bytes, body: bytes) -> None: ...

    @abstractmethod
    async def wait(self, timeout: float | None) -> None:
        """Waits until `frame` is set, or `timeout` has passed."""

    async def result(self, timeout: float | None = None) -> Item:
        """Returns the result, or raises its error or `TimeoutError`."""
        await self.wait(timeout)
        if self.frame is None:
            raise TimeoutError("the cluster has not answered")
        kind, text, body = self.frame
        return fields_of(kind, text), body


class Items(ABC):
    """The items of a call. The call is cancelled when nothing refers to this object any more."""

    def __init__(
        self, connection: Connection, request: bytes, body: bytes, has_credit: bool, put: Callable[[Frame], None]
    ) -> None:
        connection.check()
        self._connection = connection
        self.stream = Stream(connection.engine, request, body, put, has_credit)
        weakref.finalize(self, self.stream.forget).atexit = False

    @abstractmethod
    async def next(self) -> Item | None:
        """Returns the next item, or None at the end. Cancelling it loses no item."""

    def close(self) -> None:
        self.stream.cancel()


class Task(Protocol):
    """A job or request, as a `Pool` sees it."""

    id: int
    message: Message
    is_job: bool
    is_cancelled: bool

    async def run(self, call_handler: Callable[[Task], Awaitable[object]]) -> None: ...

    def send_parts(self, returned: object) -> object:
        """Sends the parts that a service's generator yields, and returns its result. Any other value passes."""

    async def send_async_parts(self, returned: object) -> object:
        """Like `send_parts`, for an asynchronous generator."""

    def settle_cancelled(self) -> None:
        """Reports that a cancelled handler has ended, so that its job or key may run again in this worker."""


@dataclass(frozen=True, slots=True)
class Duty:
    """The arguments of a worker or service."""

    request: bytes
    handler: Handler
    stop: Event | None
    ready: Event | None
    task_of: Callable[[Stream, Item], Task]


class Pool(ABC):
    """Runs the handlers of one worker or service side by side, and drains its call once `stop` is set.

    A task is taken only when its handler can begin at once. Until then, the library may give it back to the cluster.
    """

    def __init__(self, items: Items, duty: Duty) -> None:
        self.items = items
        self.last_task_at = -math.inf
        """The time of the monotonic clock at which the last job or request was taken."""
        self._handler = duty.handler
        self._stop = duty.stop
        self._task_of = duty.task_of
        self._parallel: int = json.loads(duty.request)["parallel"]
        # Handlers start each other, and must not inherit each other's context variables.
        self._context = contextvars.copy_context()
        self._is_closed = False

    def _drain_if_stopped(self) -> None:
        if (stop := self._stop) is not None and stop.is_set():
            self.items.stream.drain()
            self._stop = None

    def _take(self, buffer: Buffer) -> tuple[Task, int] | None:
        """Begins the next task. Returns it, and the number of further ones to ask for."""
        self._drain_if_stopped()
        stream = self.items.stream
        if (taken := stream.take_task(buffer)) is None:
            return None
        self.last_task_at = time.monotonic()
        return self._task_of(stream, taken[0]), taken[1]

    @abstractmethod
    async def next(self) -> Item | None:
        """Returns the next item of the call."""

    @abstractmethod
    def wake(self) -> None:
        """Has a free handler ask for a task."""

    @abstractmethod
    def running(self) -> list[Message]:
        """Returns the jobs or requests whose handlers have not ended."""

    @abstractmethod
    def abandon(self, task: int) -> None:
        """Gives up a handler that has exceeded its timeout or lost its job. Its task is settled when it ends."""

    @abstractmethod
    async def close(self) -> None: ...


class Connection(ABC):
    """The engine of one bus, which stops when nothing refers to this object any more."""

    def __init__(self, in_background: Callable[[Work], None]) -> None:
        self.engine = Engine()
        self.unseen = Unseen()
        self.tracing: Tracing | None = None
        self.in_background = in_background
        """Begins coroutines in the order of the calls. It has no reference to this object."""
        self.workers: set[Items] = set()
        """The calls of the workers and services that are running."""
        self._first_close = threading.RLock()
        self._closing: Answer | None = None
        _exit.register(self)

    @abstractmethod
    def answer(self) -> Answer: ...

    @abstractmethod
    def items(self, request: bytes, has_credit: bool = False, body: bytes = b"") -> Items: ...

    @abstractmethod
    def pool(self, duty: Duty) -> Pool: ...

    @abstractmethod
    def spawn(self, work: Work) -> None:
        """Runs a coroutine beside the caller, with a copy of the caller's context variables."""

    @abstractmethod
    def close_at_exit(self, timeout: float) -> None:
        """Does what `close` does, in the thread that ends the program."""

    @abstractmethod
    async def publish(self, room: str, request: bytes, body: bytes) -> Ack: ...

    @abstractmethod
    async def blocking(self, function: Callable[[], T]) -> T:
        """Calls a function that reads or writes a local file."""

    @abstractmethod
    def stop(self) -> None:
        """Ends all calls at once."""

    def flush(self) -> None:
        """Begins the publishes that wait for their window, and for which `close` has to wait too."""

    def check_caller(self) -> None:
        """Raises if the caller cannot wait for results of this connection."""

    def check(self) -> None:
        """Raises unless a call may begin."""
        self.engine.check()
        self.check_caller()

    def check_callback(self, name: str, callback: object) -> None:
        if not callable(callback):
            raise TypeError(f"{name} is of type {type(callback).__name__}; expected a function")

    def span(
        self,
        operation: str,
        subject: str,
        message: Message | None = None,
        consumer: str | None = None,
        id: str | None = None,
    ) -> AbstractContextManager[None]:
        return NO_SPAN if self.tracing is None else self.tracing._span(operation, subject, message, consumer, id)

    def traced(self, request: bytes) -> bytes:
        """Adds the current trace context to a request."""
        return request if self.tracing is None else extend(request, self.tracing._current())

    async def call(self, request: bytes, body: bytes = b"", timeout: float | None = None) -> Item:
        """Makes a call that has one result."""
        self.check()
        answer = self.answer()
        call = self.engine.begin(answer, self.traced(request), body)
        try:
            return await answer.result(timeout)
        finally:
            self.engine.cancel(call)

    @property
    def is_closing(self) -> bool:
        """True from the first `close` on. The handlers that it waits for may still make calls."""
        return self._closing is not None

    @property
    def has_ended(self) -> bool:
        """True if `close` has nothing to wait for."""
        return self.engine.is_closed if self._closing is None else self._closing.frame is not None

    async def close(self, timeout: float) -> None:
        request = close_request(timeout)
        if self.engine.is_inherited():
            return

        closing = self.answer()
        try:
            with self._first_close:
                if self._closing is None and not self.engine.is_closed:
                    self.check_caller()
                    self._closing = closing
                    # The library lets running handlers finish first, and refuses their calls only after that.
                    self.engine.is_closed = not self.workers
                    self.flush()
                    self.engine.begin(closing, request)
            if self._closing is None:
                return
            # The library ends the first call at its timeout.
            await self._closing.wait(None if self._closing is closing else timeout)
        finally:
            if self._closing is closing:
                self.stop()
        self._raise_undone(self._closing)

    def _raise_undone(self, closing: Answer) -> None:
        if closing.frame is None:
            raise still_closing()
        fields_of(*closing.frame[:2])
        self.unseen.check()


class Resource(ABC):
    """An object that `with` closes."""

    @abstractmethod
    async def _leave(self, error: BaseException | None, timeout: float | None) -> None:
        """Closes the object after a block, which may have raised `error`."""

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        if kind is None:
            await self._leave(None, None)
            return
        # An error of closing must neither hide the exception nor delay Ctrl-C for long.
        try:
            await self._leave(error, CLEANUP_TIMEOUT)
        except (Error, TimeoutError) as failure:
            log.error("%r was not closed cleanly: %s", self, failure)


class Opening(Generic[ResourceT]):
    """The result of a call that can be awaited, or entered with `async with`."""

    def __init__(self, open: Callable[[], Awaitable[ResourceT]], single_use: str | None = None) -> None:
        """`single_use` is the name of a call whose result may be entered only once."""
        self._open = open
        self._single_use = single_use
        self._is_entered = False

    def __await__(self) -> Generator[Any, None, ResourceT]:
        return self._open().__await__()

    async def __aenter__(self) -> ResourceT:
        # Tasks that shared this object would close each other's resources.
        if self._is_entered and (call := self._single_use):
            raise Error("INVALID", f"this request for a {call} was used before", remedy=f"call `{call}` for each block")
        self._is_entered = True
        self._resource = await self
        return self._resource

    async def __aexit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        await self._resource.__aexit__(kind, error, traceback)


class Reader(Resource, Generic[T]):
    """Iterates over the values in the items of a call."""

    def __init__(self, connection: Connection, request: bytes) -> None:
        self._items = connection.items(request, has_credit=True)

    @abstractmethod
    def _value_of(self, item: Item) -> T | None:
        """Returns the value that an item completes, if any."""

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> T:
        while item := await self._items.next():
            if (value := self._value_of(item)) is not None:
                return value
        raise StopAsyncIteration

    def close(self) -> None:
        """Ends the call and the iteration."""
        self._items.close()

    async def _leave(self, error: BaseException | None, timeout: float | None) -> None:
        self.close()
