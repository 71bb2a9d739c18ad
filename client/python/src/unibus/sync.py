"""The client of unibus for programs with threads or greenlets. It has the API of `unibus`, with calls that block.

    with unibus.sync.connect("dev") as bus:
        bus.ensure_room("ops.jobs").publish(b"hello")

All durations are in seconds. Messages, errors and other values are those of `unibus`.
"""

# This module has no logic. Each object wraps its namesake of `unibus`, which has a connection that blocks.

from __future__ import annotations

import functools
import inspect
import threading
from collections.abc import Awaitable, Callable
from datetime import datetime
from typing import TYPE_CHECKING, Any, Concatenate, Generic, ParamSpec, TypeVar, cast, final

from . import _bus, _consumer, _locks, _state
from ._connection import Reader, Resource
from ._entries import Change, Fence
from ._monitor import ConnectionEvent, ConnectionState
from ._requests import to_bytes
from ._threads import Pending, ThreadConnection, complete
from ._values import Body, Headers, Job, Message, Reply

if TYPE_CHECKING:
    from typing_extensions import Self

    from .opentelemetry import Tracing

__all__ = [
    "Batch",
    "Bus",
    "Consumer",
    "DeadLetters",
    "Lock",
    "Parts",
    "Pending",
    "Room",
    "State",
    "Subscription",
    "Watch",
    "connect",
]

_P = ParamSpec("_P")
_T = TypeVar("_T")
_Inner = TypeVar("_Inner")
_Resource = TypeVar("_Resource", bound=Resource)


class _Wrapper(Generic[_Inner]):
    def __init__(self, inner: _Inner) -> None:
        self._inner = inner

    def __repr__(self) -> str:
        return repr(self._inner)


class _Closing(_Wrapper[_Resource]):
    def __enter__(self) -> Self:
        complete(self._inner.__aenter__())
        return self

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        complete(self._inner.__aexit__(kind, error, traceback))


class _Iterator(_Closing[Reader[_T]]):
    def __init__(self, inner: Reader[_T]) -> None:
        super().__init__(inner)
        self._items = inner._items

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> _T:
        try:
            return complete(self._inner.__anext__())
        except StopAsyncIteration:
            raise StopIteration from None

    def close(self) -> None:
        """Ends the call and the iteration, also from another thread."""
        self._items.close()


def _blocking(method: Callable[Concatenate[Any, _P], Awaitable[_T]]) -> Callable[Concatenate[Any, _P], _T]:
    """Returns the blocking form of a method, with the same parameters and documentation."""

    @functools.wraps(method)
    def call(self: Any, /, *arguments: _P.args, **options: _P.kwargs) -> _T:
        return complete(method(self._inner, *arguments, **options))

    return call


def _returning(
    wrapper: Callable[[Any], _T], method: Callable[Concatenate[Any, _P], Any]
) -> Callable[Concatenate[Any, _P], _T]:
    """Like `_blocking`, for a method whose result needs a wrapper too. The method need not be a coroutine."""

    @functools.wraps(method)
    def call(self: Any, /, *arguments: _P.args, **options: _P.kwargs) -> _T:
        result = method(self._inner, *arguments, **options)
        return wrapper(complete(result) if hasattr(result, "__await__") else result)

    vars(call)["__signature__"] = inspect.signature(method).replace(return_annotation=wrapper.__name__)
    return call


def _forward(method: Callable[..., Awaitable[None]], self: _Wrapper[Any], **arguments: object) -> None:
    """Calls a method that is declared again here, because its handler and events have other types."""
    complete(method(self._inner, **arguments))


@final
class Subscription(_Iterator[Message]):
    __doc__ = _bus.Subscription.__doc__


@final
class Parts(_Iterator[bytes]):
    __doc__ = _bus.Parts.__doc__

    @property
    def reply(self) -> Reply | None:
        """The whole reply with its headers, once the iteration has reached the end."""
        return cast(_bus.Parts, self._inner).reply


@final
class Watch(_Iterator[Change]):
    __doc__ = _state.Watch.__doc__


@final
class DeadLetters(_Iterator[_consumer.DeadJob]):
    __doc__ = _consumer.DeadLetters.__doc__


@final
class Lock(_Closing[_locks.Lock]):
    __doc__ = _locks.Lock.__doc__

    def __init__(self, inner: _locks.Lock) -> None:
        super().__init__(inner)
        self.name = inner.name
        self.token = inner.token

    @property
    def fence(self) -> Fence:
        """The condition for a write that this lock is still held."""
        return self._inner.fence

    @property
    def held(self) -> bool:
        """False once the lock is lost or released."""
        return self._inner.held

    wait_lost = _blocking(_locks.Lock.wait_lost)
    release = _blocking(_locks.Lock.release)


@final
class State(_Wrapper[_state.State]):
    __doc__ = _state.State.__doc__

    get = _blocking(_state.State.get)
    put = _blocking(_state.State.put)
    delete = _blocking(_state.State.delete)
    list = _blocking(_state.State.list)
    watch = _returning(Watch, _state.State.watch)
    lock = _returning(Lock, _state.State.lock)
    holder = _blocking(_state.State.holder)
    locks = _blocking(_state.State.locks)
    watch_locks = _returning(Watch, _state.State.watch_locks)
    break_lock = _blocking(_state.State.break_lock)
    schedule = _blocking(_state.State.schedule)
    unschedule = _blocking(_state.State.unschedule)
    schedules = _blocking(_state.State.schedules)
    resume = _blocking(_state.State.resume)
    reseal = _blocking(_state.State.reseal)
    accept_older = _blocking(_state.State.accept_older)


@final
class Batch(_Closing[_consumer.Batch], _consumer.JobSequence):
    __doc__ = _consumer.Batch.__doc__

    def __init__(self, inner: _consumer.Batch) -> None:
        super().__init__(inner)
        self._jobs = inner._jobs
        self._loops = inner._loops

    ack = _blocking(_consumer.Batch.ack)
    retry = _blocking(_consumer.Batch.retry)
    dead_letter = _blocking(_consumer.Batch.dead_letter)
    release = _blocking(_consumer.Batch.release)


class Consumer(_Wrapper[_consumer.Consumer]):
    __doc__ = _consumer.Consumer.__doc__

    def run(
        self,
        handler: Callable[[Job], object],
        *,
        parallel: int = 1,
        timeout: float = 3600,
        until_empty: bool = False,
        prefetch: int | None = None,
        in_order: bool = False,
        content_max: int | None = None,
        stop: threading.Event | None = None,
        ready: threading.Event | None = None,
    ) -> None:
        _forward(_consumer.Consumer.run, **locals())

    run.__doc__ = _consumer.Consumer.run.__doc__
    fetch = _returning(Batch, _consumer.Consumer.fetch)
    ensure = _blocking(_consumer.Consumer.ensure)
    backlog = _blocking(_consumer.Consumer.backlog)
    dead_letters = _returning(DeadLetters, _consumer.Consumer.dead_letters)
    retry_dead = _blocking(_consumer.Consumer.retry_dead)
    drop_dead = _blocking(_consumer.Consumer.drop_dead)


class Room(_Wrapper[_bus.Room]):
    __doc__ = _bus.Room.__doc__

    @property
    def subject(self) -> str:
        """The name of the room."""
        return self._inner.subject

    @property
    def encrypted(self) -> bool:
        """True if the nodes cannot read the messages."""
        return self._inner.encrypted

    def serve(
        self,
        handler: Callable[[Message], _bus.PlainAnswer],
        *,
        parallel: int = 1,
        timeout: float = 3600,
        direct: bool = True,
        stop: threading.Event | None = None,
        ready: threading.Event | None = None,
    ) -> None:
        _forward(_bus.Room.serve, **locals())

    def enqueue(
        self,
        body: Body,
        *,
        id: str | None = None,
        keep_first: bool = False,
        headers: Headers | None = None,
        ttl: float | None = None,
        delay: float | None = None,
        at: datetime | None = None,
        reply_to: Message | None = None,
    ) -> Pending:
        # Each API has its own kind of future, and a coroutine would add a fifth to the interpreter's work here.
        room = self._inner
        request = room._enqueued(id, keep_first, headers, ttl, delay, at, reply_to)
        return cast(ThreadConnection, room._connection).begin_publish(room._subject, request, to_bytes(body))

    enqueue.__doc__ = _bus.Room.enqueue.__doc__
    serve.__doc__ = _bus.Room.serve.__doc__
    publish = _blocking(_bus.Room.publish)
    messages = _returning(Subscription, _bus.Room.messages)
    consumer = _returning(Consumer, _bus.Room.consumer)
    call = _blocking(_bus.Room.call)
    call_in_parts = _returning(Parts, _bus.Room.call_in_parts)
    put_file = _blocking(_bus.Room.put_file)
    get_file = _blocking(_bus.Room.get_file)
    state = _returning(State, _bus.Room.state)
    members = _blocking(_bus.Room.members)
    add_member = _blocking(_bus.Room.add_member)
    remove_member = _blocking(_bus.Room.remove_member)
    remove = _blocking(_bus.Room.remove)


@final
class Bus(_Closing[_bus.Bus]):
    """A connection to a cluster. Any thread of the process that made it may use it, and its rooms."""

    def __init__(self, inner: _bus.Bus) -> None:
        super().__init__(inner)
        self._connection = inner._connection
        self.user = inner.user

    @property
    def state(self) -> ConnectionState:
        """The state after the last connection event."""
        return self._inner.state

    def rooms(self, filter: str | None = None) -> list[Room]:
        return [Room(room) for room in complete(self._inner.rooms(filter))]

    rooms.__doc__ = _bus.Bus.rooms.__doc__
    room = _returning(Room, _bus.Bus.room)
    ensure_room = _returning(Room, _bus.Bus.ensure_room)
    messages = _returning(Subscription, _bus.Bus.messages)
    consumer = _returning(Consumer, _bus.Bus.consumer)
    health = _blocking(_bus.Bus.health)
    stats = _blocking(_bus.Bus.stats)
    wait_connected = _blocking(_bus.Bus.wait_connected)
    close = _blocking(_bus.Bus.close)


def connect(
    profile: str | None = None,
    *,
    timeout: float | None = None,
    credentials: str | None = None,
    lazy: bool = False,
    on_connection: Callable[[ConnectionEvent], object] | None = None,
    tracing: Tracing | None = None,
) -> Bus:
    return Bus(complete(_bus.open_bus(ThreadConnection, profile, timeout, credentials, lazy, on_connection, tracing)))


connect.__doc__ = _bus.connect.__doc__
