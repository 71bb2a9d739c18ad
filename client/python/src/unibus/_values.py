"""The values that calls return and that handlers get."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import datetime, timedelta, timezone
from typing import Literal

from ._engine import Fields, Item, fields_of
from ._errors import Error

Body = bytes | bytearray | memoryview | str
Headers = Mapping[str, str]
Role = Literal["reader", "member", "admin"]
Comparison = Literal["same", "different", "unknown"]

EPOCH = datetime.fromtimestamp(0, timezone.utc)


def time_of(time_ms: int) -> datetime:
    return EPOCH + timedelta(milliseconds=time_ms)


@dataclass(frozen=True, slots=True)
class Ack:
    """The acknowledgement of a publish."""

    sequence: int
    """The message's number in its room; 0 for a delayed message."""
    duplicate: bool
    """True if the room already had this message, which is then not stored again."""
    content: Comparison | None = field(default=None, compare=False)
    """How the message compares with the first one under its id; None if the id is new.

    It is "different" only with `keep_first`. "unknown" is logged as a warning.
    """
    schedule: str | None = None
    """The name under which a delayed message waits. `State.unschedule` cancels it."""
    due: datetime | None = None
    """The time at which a delayed message is published, or the first one with its id."""


@dataclass(frozen=True, slots=True)
class File:
    """The description of a file. Its sender chooses the name, so check it before you use it as a path."""

    name: str
    size: int


@dataclass(frozen=True, slots=True)
class StoredFile:
    """The acknowledgement of an upload."""

    sequence: int
    size: int
    duplicate: bool = False
    """True if the room already had this id. `sequence` is then that of the earlier message."""
    content: Comparison | None = field(default=None, compare=False)
    """How the file compares with the first one under its id, as for `Ack.content`."""


@dataclass(frozen=True, slots=True)
class Response:
    """The result of a service's handler that has headers."""

    body: Body = field(repr=False)
    headers: Headers | None = None


@dataclass(frozen=True, slots=True)
class Member:
    """A member of a room."""

    user: str
    role: Role


@dataclass(frozen=True, slots=True, kw_only=True)
class Retention:
    """The limits beyond which a room deletes its oldest messages. None gives a new room no limit, and matches any.

    At its limit of `bytes` or `messages`, a work queue deletes nothing, and makes its publishers wait.
    """

    age: float | None = None
    """The age of a message, in seconds."""
    bytes: int | None = None
    messages: int | None = None


class Message:
    """A message of a room. `unibus.testing` constructs messages and jobs for unit tests."""

    __slots__ = (
        "_body",
        "_content_error",
        "_repeated",
        "_room_id",
        "_time_ms",
        "encrypted",
        "error",
        "file",
        "headers",
        "id",
        "position",
        "sequence",
        "subject",
        "user",
    )

    def __init__(self, fields: Fields, body: bytes, loading: Fields | None = None) -> None:
        """`loading` is the item of a job or dead letter, which says whether `body` is the content of its file."""
        self.subject: str = fields["subject"]
        self.sequence: int = fields["sequence"]
        self.position: str | None = fields.get("position")
        """The text to save for `messages(after=)`. Only the stored messages of subscriptions and workers have one."""
        self.user: str = fields["user"]
        self.id: str | None = fields.get("id")
        """The id that the sender gave. Users choose ids independently, so a key for another system is `(user, id)`.

        The messages of a signed room have none.
        """
        self.encrypted: bool = fields["encrypted"]
        """True if the message came from an encrypted room."""
        pairs = fields["headers"]
        self.headers: dict[str, str] = dict(pairs) if pairs else {}
        """The headers. A repeated one has its last value."""
        self.error: Error | None = Error(**fields["unreadable"]) if "unreadable" in fields else None
        """The reason why the message cannot be decrypted or verified, or None if it is readable."""
        self._room_id: str = fields["room_id"]
        self._time_ms: int = fields["time_ms"]
        self._body = body
        self._repeated: list[list[str]] | None = pairs if pairs and len(self.headers) < len(pairs) else None
        self.file = File(**fields["file"]) if "file" in fields else None
        """The file that `get_file` fetches with this message's sequence, if there is one."""
        self._content_error = None if self.file is None else self._why_not_loaded(loading or {})

    def _why_not_loaded(self, loading: Fields) -> Error | None:
        if loading.get("loaded"):
            return None
        if error := loading.get("content_error"):
            return Error(**error)
        found = f"read the body of {self.subject}/{self.sequence}: the message is a file, whose content is not loaded"
        return Error("INVALID", found, remedy="check `file` first, and fetch the content with `get_file`")

    @property
    def body(self) -> bytes:
        """The content. Raises `error` if the message is unreadable.

        It also raises for a file, unless a job or dead letter has loaded the file's content; see `Consumer.run`.
        """
        if (error := self.error or self._content_error) is not None:
            raise error.with_traceback(None)
        return self._body

    def header_values(self, name: str) -> list[str]:
        """Returns all values of a header, in the sender's order."""
        return [value for found, value in self._repeated or self.headers.items() if found == name]

    @property
    def time(self) -> datetime:
        """The time at which the cluster took the message, in UTC."""
        return time_of(self._time_ms)

    def __repr__(self) -> str:
        # The body may be a secret, and a repr ends up in logs.
        return f"<{type(self).__name__} {self.sequence} of {self.subject} from {self.user}>"


class Job(Message):
    """A message that a consumer has delivered to a worker."""

    __slots__ = ("deliveries",)

    def __init__(self, fields: Fields, body: bytes, deliveries: int, loading: Fields | None = None) -> None:
        super().__init__(fields, body, loading)
        self.deliveries = deliveries
        """The number of deliveries, including this one."""


class Reply(Message):
    """The answer to a request."""

    __slots__ = ()


def ack_of(kind: int, text: bytes) -> Ack:
    """Returns the result of a publish, or raises its error."""
    fields = fields_of(kind, text)
    due = time_of(fields["due_ms"]) if "due_ms" in fields else None
    return Ack(fields["sequence"], fields["duplicate"], fields.get("content"), fields.get("schedule"), due)


def job_of(item: Item) -> Job:
    fields, body = item
    return Job(fields["message"], body, fields["deliveries"], fields)
