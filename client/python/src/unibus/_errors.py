"""The exceptions of the package, and its log."""

import copy
import logging
from typing import Literal

log = logging.getLogger("unibus")

# The nodes delay a job for at most this many seconds.
DELAY_MAX = 7 * 24 * 3600


def warn(code: str, text: str, *arguments: object) -> None:
    """Logs a warning whose record has its stable code in the attribute `warning`."""
    log.warning(text, *arguments, extra={"warning": code}, stacklevel=2)


class Error(Exception):
    """An error of a node or of the client."""

    code: str
    """The kind of error, such as `ROOM_NOT_FOUND`. docs/reference/errors.md lists the codes."""
    message: str
    retry: Literal["never", "safe", "after_repair", "same_id"]
    """The condition under which the call may be repeated."""
    happened: Literal["none", "unknown"]
    """`none` if the call had no effect, and `unknown` if it may have had one."""
    remedy: str | None
    """Advice for a person, unless the message has it."""
    refusal: str | None
    """The reason why a message or value cannot be decrypted, if the error is about one."""
    revision: int | None
    """For `CONDITION_FAILED`: the entry's current revision, or 0 if it is absent."""

    def __init__(
        self,
        code: str,
        message: str,
        retry: Literal["never", "safe", "after_repair", "same_id"] = "never",
        happened: Literal["none", "unknown"] = "none",
        remedy: str | None = None,
        refusal: str | None = None,
        revision: int | None = None,
    ) -> None:
        super().__init__(code, message)
        self.code = code
        self.message = message
        self.retry = retry
        self.happened = happened
        self.remedy = remedy
        self.refusal = refusal
        self.revision = revision

    def __str__(self) -> str:
        text = f"{self.message} [{self.code}]"
        return f"{text}; {self.remedy}" if self.remedy else text


class Cut(Error):
    """A restore of the cluster has lost messages that a subscription had delivered. The subscription can go on."""

    sequence: int
    """The sequence at which the room continues."""
    subject: str
    """The subject of the room."""

    def __init__(self, sequence: int, message: str, subject: str = "") -> None:
        remedy = "discard what you derived from the lost messages, and iterate over the same subscription again"
        super().__init__("OUT_OF_RANGE", message, "after_repair", remedy=remedy)
        # Unpickling passes these to the constructor.
        self.args = (sequence, message, subject)
        self.sequence = sequence
        self.subject = subject


class ServiceError(Exception):
    """Raised by a request whose service's handler has failed. The bus has worked, so this is no `Error`."""

    def __init__(self, subject: str, reason: str) -> None:
        super().__init__(subject, reason)
        self.subject = subject
        self.reason = reason
        """The service's description of the failure, such as `ValueError: bad invoice 7`."""

    def __str__(self) -> str:
        return f"request to {self.subject}: the service has failed: {self.reason}"


class DeadLetter(Exception):
    """Raised by a worker's handler to give its job up."""

    def __init__(self, reason: str) -> None:
        super().__init__(reason)


class RetryIn(Exception):
    """Raised by a worker's handler to have its job delivered again after `seconds`, or after 7 days if that is sooner.

    The delivery counts towards `deliveries_max`.
    """

    def __init__(self, seconds: float, reason: str = "the handler asked for a retry") -> None:
        if not isinstance(seconds, (int, float)):
            raise TypeError(f"RetryIn: seconds is of type {type(seconds).__name__}; expected a number")
        if not isinstance(reason, str):
            raise TypeError(f"RetryIn: reason is of type {type(reason).__name__}; expected a str")
        if not seconds >= 0:
            raise Error("INVALID", f"RetryIn: seconds is {seconds}; expected 0 or more")
        super().__init__(seconds, reason)
        self.seconds = min(seconds, DELAY_MAX)
        self.reason = reason

    def __str__(self) -> str:
        return self.reason


class Unseen:
    """Counts the enqueued messages of a bus that have failed, and whose answers the program has not asked for."""

    def __init__(self) -> None:
        # There are two counts, so that the thread that adds needs no lock.
        self._added = 0
        self._removed = 0
        self._first: Error | None = None
        self._reported: Error | None = None

    def add(self, error: Error) -> None:
        if self._added <= self._removed:
            self._first = error
        self._added += 1

    def remove(self) -> None:
        self._removed += 1

    def __len__(self) -> int:
        return max(0, self._added - self._removed)

    def check(self) -> None:
        count = len(self)
        if self._reported is None and count > 0 and (first := self._first) is not None:
            message = f"close: {count} of the enqueued messages failed, for example with: {first.message}"
            # Other messages may be stored, so only a refusal keeps its code.
            code = "OUTCOME_UNKNOWN" if first.retry == "safe" and first.code != "DISK_FULL" else first.code
            self._reported = Error(code, message, first.retry, "unknown", first.remedy)
            if first.retry == "safe":
                self._reported.retry = "same_id"
        if self._reported is not None:
            raise copy.copy(self._reported)


def closed() -> Error:
    """Returns the error of a call on a closed bus."""
    return Error("INVALID", "the bus is closed", remedy="connect again")


def still_closing() -> Error:
    """Returns the error of a `close` whose timeout is over before an earlier one has its result."""
    message = "close: an earlier `close` still waits for handlers, or for messages that may or may not be stored"
    return Error("OUTCOME_UNKNOWN", message, "same_id", "unknown", "close the bus again to wait for the result")


def unanswered() -> Error:
    """Returns the error of a call that had no answer when its bus was closed."""
    remedy = "check whether the call took effect before you repeat it; a publish with an id is safe to repeat"
    return Error("OUTCOME_UNKNOWN", "the bus was closed before the answer came", "same_id", "unknown", remedy)
