"""The values that calls return and that handlers get."""

import warnings
from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import datetime, timedelta, timezone
from typing import Literal

from ._engine import Fields, Item, fields_of
from ._errors import Error, UncheckedBodyWarning

Body = bytes | bytearray | memoryview | str
Headers = Mapping[str, str]
Role = Literal["reader", "member", "admin"]
Comparison = Literal["same", "different", "unknown"]

EPOCH = datetime.fromtimestamp(0, timezone.utc)

# Python shows a warning once for each text and line, so these texts name no message.
UNCHECKED_FILE = "the message is a file, so its body is empty; check `file` first and call `get_file`"
UNCHECKED_FAILURE = "the service has failed, so the body is no answer; use `Room.call`, or check `failed` first"


def time_of(time_ms: int) -> datetime:
    return EPOCH + timedelta(milliseconds=time_ms)


@dataclass(frozen=True, slots=True)
class Ack:
    """The acknowledgement of a publish."""

    sequence: int
    duplicate: bool
    """True if the room already had this message, which is then not stored again."""
    content: Comparison | None = field(default=None, compare=False)
    """How the message compares with the first one under its id; None if the id is new.

    It is "unknown" also for a stored message whose id the room may have forgotten early. The SDK logs a warning for
    "different" and "unknown".
    """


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
    """True if the room already had this id. `sequence` is then that of the earlier message, and `size` is 0."""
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
    """The limits beyond which a room deletes its oldest messages. None means no limit."""

    age: float | None = None
    """The age of a message, in seconds."""
    bytes: int | None = None
    messages: int | None = None


class Message:
    """A message of a room. `unibus.testing` constructs messages and jobs for unit tests."""

    __slots__ = (
        "_body",
        "_file",
        "_is_content_optional",
        "_obstacle",
        "_repeated",
        "_room_id",
        "_time_ms",
        "encrypted",
        "error",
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
        pairs = fields["headers"]
        self.headers: dict[str, str] = dict(pairs) if pairs else {}
        """The headers. A repeated one has its last value."""
        self.error: Error | None = Error(**fields["unreadable"]) if "unreadable" in fields else None
        """The reason why the message cannot be decrypted or verified, or None if it is readable."""
        self._room_id: str = fields["room_id"]
        self._time_ms: int = fields["time_ms"]
        self._body = body
        self._repeated: list[list[str]] | None = pairs if pairs and len(self.headers) < len(pairs) else None
        self._file = File(**fields["file"]) if "file" in fields else None
        self._obstacle: str | Error | None = UNCHECKED_FILE if self._file and len(body) != self._file.size else None
        """The warning or the error for a program that reads the body."""
        self._is_content_optional = self._obstacle is not None
        """True if a look at `file` removes the obstacle, because the program may download the file itself."""

    @property
    def body(self) -> bytes:
        """The content. Raises `error` if the message is unreadable.

        The body of a job that is a file is the file's content, or raises if that is not loaded; see `Consumer.run`.
        The body of any other file is empty, and reading it warns unless `file` was checked.
        """
        if self.error is not None:
            raise self.error.with_traceback(None)
        if self._obstacle is not None:
            if isinstance(self._obstacle, Error):
                raise self._obstacle.with_traceback(None)
            warnings.warn(self._obstacle, UncheckedBodyWarning, stacklevel=2)
        return self._body

    @property
    def file(self) -> File | None:
        """The file that `get_file` fetches with this message's sequence, if there is one."""
        if self._is_content_optional:
            self._obstacle = None
        return self._file

    @file.setter
    def file(self, file: File | None) -> None:
        self._file = file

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

    def __init__(self, fields: Fields, body: bytes, deliveries: int) -> None:
        super().__init__(fields, body)
        self.deliveries = deliveries
        """The number of deliveries, including this one."""


class Reply(Message):
    """The answer to a request."""

    __slots__ = ("_failed",)

    def __init__(self, fields: Fields, body: bytes, failed: bool) -> None:
        super().__init__(fields, body)
        self._failed = failed
        if failed:
            self._obstacle = UNCHECKED_FAILURE
            self._is_content_optional = False

    @property
    def failed(self) -> bool:
        """True if the service's handler has failed. The body then describes the failure."""
        if self._obstacle == UNCHECKED_FAILURE:
            self._obstacle = None
        return self._failed

    @failed.setter
    def failed(self, failed: bool) -> None:
        self._failed = failed


def ack_of(kind: int, text: bytes) -> Ack:
    """Returns the result of a publish, or raises its error."""
    fields = fields_of(kind, text)
    return Ack(fields["sequence"], fields["duplicate"], fields.get("content"))


def job_of(item: Item) -> Job:
    fields, body = item
    job = Job(fields["message"], body, fields["deliveries"])
    note_content_error(job, fields)
    return job


def note_content_error(message: Message, item: Fields) -> None:
    """Makes the body raise if the message's file was to be loaded and is not."""
    if error := item.get("content_error"):
        message._obstacle = Error(**error)
        message._is_content_optional = item.get("content_optional", False)
