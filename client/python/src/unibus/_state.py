"""The values and requests of keys, locks and schedules, which both APIs share."""

import weakref
from collections import deque
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Literal

from ._engine import ITEM, Engine, Fields, Frame, Item, Receiver, fields_of
from ._errors import Error
from ._requests import Headers, encode, epoch_ms, milliseconds, pairs
from ._values import EPOCH

Kind = Literal["key", "lock", "schedule"]


def _time(time_ms: int | None) -> datetime | None:
    return None if time_ms is None else EPOCH + timedelta(milliseconds=time_ms)


@dataclass(frozen=True, slots=True)
class Fence:
    """The condition of a write that a lock of the same room is still held with this token."""

    lock: str
    token: int


@dataclass(frozen=True, slots=True)
class Written:
    """The result of a write."""

    revision: int
    """The revision of the change, or 0 if there was nothing to delete."""
    due: datetime | None
    """The time at which the key expires, or the schedule fires first."""


class Entry:
    """A key, a held lock or a schedule."""

    __slots__ = ("_due_ms", "_time_ms", "_value", "error", "name", "revision", "user")

    def __init__(self, fields: Fields, value: bytes) -> None:
        self.name: str = fields["name"]
        self.revision: int = fields["revision"]
        """The revision of the last change. For a lock this is the fencing token."""
        self.user: str = fields["user"]
        self.error: Error | None = Error(**fields["unreadable"]) if "unreadable" in fields else None
        """The reason why the value cannot be decrypted or verified, or None if it is readable."""
        self._time_ms: int = fields["time_ms"]
        self._due_ms: int | None = fields["due_ms"]
        self._value = value

    @property
    def value(self) -> bytes:
        """The value, or the body of a schedule's messages. Raises `error` if it is unreadable."""
        if self.error is not None:
            raise self.error.with_traceback(None)
        return self._value

    @property
    def time(self) -> datetime:
        """The time of the last change, in UTC."""
        return EPOCH + timedelta(milliseconds=self._time_ms)

    @property
    def due(self) -> datetime | None:
        """The time at which a key or lock expires, or a schedule fires next."""
        return _time(self._due_ms)

    def __repr__(self) -> str:
        # The value may be a secret, and a repr ends up in logs.
        return f"<{type(self).__name__} {self.name!r} at revision {self.revision} from {self.user}>"


class Schedule(Entry):
    """A message that the cluster publishes later, once or repeatedly."""

    __slots__ = ("firings", "headers", "suspended")

    def __init__(self, fields: Fields, value: bytes) -> None:
        super().__init__(fields, value)
        self.headers: dict[str, str] = dict(fields["headers"])
        self.firings: int = fields["firings"]
        """The number of messages that it has published since it was put."""
        self.suspended: str | None = fields["suspended"]
        """The reason why it has stopped firing. Putting it again resumes it."""


@dataclass(frozen=True, slots=True)
class Snapshot:
    """Entries as they were at one revision. In a watch, they replace all that the program knew."""

    revision: int
    entries: list[Entry]
    """In the order of their names, including the unreadable ones."""


@dataclass(frozen=True, slots=True)
class Removed:
    """The removal of an entry."""

    name: str
    revision: int
    user: str | None
    """The user who removed the entry, or None if it has expired."""


Change = Snapshot | Entry | Removed


def written_of(item: Item) -> Written:
    return Written(item[0]["revision"], _time(item[0]["due_ms"]))


def entry_of(item: Item) -> Entry | None:
    fields, value = item
    return Entry(fields["entry"], value) if fields else None


class Changes:
    """Makes changes of the items of a watch, in which a snapshot is one item for each entry and one for its end."""

    def __init__(self) -> None:
        self._entries: list[Entry] = []

    def take(self, item: Item) -> Change | None:
        fields, value = item
        if "put" in fields:
            return Entry(fields["put"], value)
        if "removed" in fields:
            return Removed(**fields["removed"])
        if "entry" in fields:
            self._entries.append(Entry(fields["entry"], value))
            return None
        snapshot = Snapshot(fields["snapshot"], self._entries)
        self._entries = []
        return snapshot


def _conditions(if_revision: int | None, fence: Fence | None) -> Fields:
    if fence is not None and not isinstance(fence, Fence):
        raise TypeError(f"fence is of type {type(fence).__name__}; expected a Fence, such as that of a lock")
    return {"if_revision": if_revision, "fence": None if fence is None else (fence.lock, fence.token)}


def _milliseconds_or_zero(name: str, seconds: float | None) -> int | None:
    return 0 if seconds == 0 else milliseconds(name, seconds)


class BaseState:
    """The requests on the state of a room."""

    def __init__(self, to: Fields) -> None:
        self._to = to

    def __repr__(self) -> str:
        return f"<State of {self._to['room']}>"

    def _get(self, kind: Kind, name: str) -> bytes:
        return encode("state_get", to=self._to, kind=kind, name=name)

    def _list(self, kind: Kind, prefix: str) -> bytes:
        return encode("state_list", to=self._to, kind=kind, prefix=prefix)

    def _watch(self, kind: Kind, prefix: str, after: int | None) -> bytes:
        return encode("state_watch", to=self._to, kind=kind, prefix=prefix, after=after)

    def _put(self, key: str, ttl: float | None, if_revision: int | None, fence: Fence | None) -> bytes:
        conditions = _conditions(if_revision, fence)
        return encode("state_put", to=self._to, name=key, ttl_ms=milliseconds("ttl", ttl), conditions=conditions)

    def _delete(self, kind: Kind, name: str, if_revision: int | None = None, fence: Fence | None = None) -> bytes:
        return encode("state_delete", to=self._to, kind=kind, name=name, conditions=_conditions(if_revision, fence))

    def _lock(self, name: str, ttl: float | None, wait: float | None) -> bytes:
        times = {"ttl_ms": milliseconds("ttl", ttl), "wait_ms": _milliseconds_or_zero("wait", wait)}
        return encode("state_lock", to=self._to, name=name, **times)

    def _schedule(
        self, name: str, times: Fields, headers: Headers | None, if_revision: int | None, fence: Fence | None
    ) -> bytes:
        fields = {"times": times, "headers": pairs(headers), "conditions": _conditions(if_revision, fence)}
        return encode("state_schedule", to=self._to, name=name, **fields)


def times(after: float | None, at: datetime | None, every: float | None, cron: str | None, zone: str | None) -> Fields:
    """Returns the times of a schedule. The library checks that there is exactly one kind."""
    if at is not None and not isinstance(at, datetime):
        raise TypeError(f"at is of type {type(at).__name__}; expected a datetime")
    return {
        "after_ms": _milliseconds_or_zero("after", after),
        "at_ms": None if at is None else epoch_ms(at),
        "every_ms": milliseconds("every", every),
        "cron": cron,
        "zone": zone,
    }


class Stages:
    """Passes the results of a call to one receiver each. Those that are left when the call ends get its last result."""

    weight = 0

    def __init__(self, *receivers: Receiver) -> None:
        self._waiting = deque(receivers)

    def receive(self, kind: int, text: bytes, body: bytes) -> None:
        for _ in range(1 if kind == ITEM else len(self._waiting)):
            self._waiting.popleft().receive(kind, text, body)


class BaseLock:
    """The call that acquires a lock and holds it. It is cancelled when nothing refers to this object any more."""

    token: int
    """The fencing token. It is higher than that of every earlier holder."""

    def __init__(self, engine: Engine, name: str, request: bytes, value: bytes, stages: Stages) -> None:
        self.name = name
        self._engine = engine
        self._is_released = False
        self._call = engine.begin(stages, request, value)
        self._cancel = weakref.finalize(self, engine.cancel, self._call)
        self._cancel.atexit = False

    @property
    def fence(self) -> Fence:
        """The condition for a write that this lock is still held."""
        return Fence(self.name, self.token)

    def __repr__(self) -> str:
        return f"<Lock {self.name!r}>"

    def _begin_release(self, lost: Frame | None) -> None:
        """Raises if the lock is lost. The call may have ended with the bus, and would report that instead."""
        self._is_released = True
        self._engine.send(self._call, b'{"op":"release"}')
        if lost is not None and lost[0] == ITEM:
            raise Error(**fields_of(*lost[:2])["lost"])
