"""The values that calls return and that handlers get."""

from dataclasses import dataclass
from datetime import datetime, timedelta, timezone
from typing import Literal

from ._engine import Fields, Item
from ._errors import Cut, Error

Role = Literal["reader", "member", "admin"]

EPOCH = datetime.fromtimestamp(0, timezone.utc)


@dataclass(frozen=True, slots=True)
class Ack:
    """The acknowledgement of a publish."""

    sequence: int
    duplicate: bool
    """True if the room already had this message, which is then not stored again."""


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


@dataclass(frozen=True, slots=True)
class Member:
    """A member of a room."""

    user: str
    role: Role


class Message:
    """A message of a room."""

    __slots__ = (
        "_body",
        "_room_id",
        "_time_ms",
        "encrypted",
        "error",
        "file",
        "headers",
        "position",
        "sequence",
        "subject",
        "user",
    )

    def __init__(self, fields: Fields, body: bytes) -> None:
        self.subject: str = fields["subject"]
        self.sequence: int = fields["sequence"]
        self.position: str | None = fields.get("position")
        """The text to save for `messages(after=)`. Only the stored messages of subscriptions and workers have one."""
        self.user: str = fields["user"]
        self.encrypted: bool = fields["encrypted"]
        """True if the message came from an encrypted room."""
        self.headers: dict[str, str] = dict(fields["headers"])
        """The headers. A repeated one has its last value."""
        self.file: File | None = File(**fields["file"]) if "file" in fields else None
        """The file that `get_file` fetches with this message's sequence, if there is one."""
        self.error: Error | None = Error(**fields["unreadable"]) if "unreadable" in fields else None
        """The reason why the message cannot be decrypted or verified, or None if it is readable."""
        self._room_id: str = fields["room_id"]
        self._time_ms: int = fields["time_ms"]
        self._body = body

    @property
    def body(self) -> bytes:
        """The content. Raises `error` if the message is unreadable."""
        if self.error is not None:
            raise self.error.with_traceback(None)
        return self._body

    @property
    def time(self) -> datetime:
        """The time at which the cluster took the message, in UTC."""
        return EPOCH + timedelta(milliseconds=self._time_ms)

    def __repr__(self) -> str:
        # The body may be a secret, and a repr ends up in logs.
        return f"<{type(self).__name__} {self.sequence} of {self.subject} from {self.user}>"


class Job(Message):
    """A message that a consumer has delivered to a worker."""

    __slots__ = ("deliveries",)

    def __init__(self, fields: Fields, body: bytes, deliveries: int) -> None:
        super().__init__(fields, body)
        self.deliveries = deliveries
        """The number of deliveries, including this one."""


class Reply(Message):
    """The answer to a request."""

    __slots__ = ("failed",)

    def __init__(self, fields: Fields, body: bytes, failed: bool) -> None:
        super().__init__(fields, body)
        self.failed = failed
        """True if the service's handler has failed. The body then describes the failure."""


def message_of(item: Item) -> Message | None:
    """Returns the message in an item of a subscription, or None for `ready`. Raises a cut."""
    fields, body = item
    if "cut" in fields:
        raise Cut(**fields["cut"])
    return Message(fields["message"], body) if "message" in fields else None
