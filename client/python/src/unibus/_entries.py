"""The values of keys, locks and schedules."""

from dataclasses import dataclass
from datetime import datetime

from ._engine import Fields, Item
from ._errors import Error
from ._values import time_of


def _time(time_ms: int | None) -> datetime | None:
    return None if time_ms is None else time_of(time_ms)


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
        return time_of(self._time_ms)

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


@dataclass(frozen=True, slots=True)
class Resealed:
    """The result of `State.reseal`."""

    keys: int
    schedules: int
    schedules_left: list[str]
    """The schedules that stay as they are, because they are suspended or another user's."""
    unreadable: list[str]
    """The entries that this user cannot read, and so could not encrypt again."""


Change = Snapshot | Entry | Removed


def written_of(item: Item) -> Written:
    return Written(item[0]["revision"], _time(item[0]["due_ms"]))


def entry_of(item: Item) -> Entry | None:
    fields, value = item
    return Entry(fields["entry"], value) if fields else None
