"""Reports to the library how the handler of a job or request has ended."""

import inspect
import math
from typing import Any

from ._engine import Item, Stream
from ._errors import DeadLetter, Error, RetryIn, log
from ._requests import encode, to_bytes
from ._values import Job, Message


def check_handler(handler: object) -> None:
    if not callable(handler):
        raise TypeError(f"the handler is of type {type(handler).__name__}; expected a function")


def log_warning(fields: dict[str, Any]) -> None:
    """Logs jobs or requests that do not reach the handler."""
    log.warning("%s", Error(**fields))


class Task:
    """A job or a request whose handler has not ended."""

    def __init__(self, stream: Stream, item: Item, is_job: bool) -> None:
        fields, body = item
        self.id: int = fields["task"]
        described = fields["message"]
        self.message = Job(described, body, fields["deliveries"]) if is_job else Message(described, body)
        self._stream = stream
        self._is_job = is_job

    def finish(self, returned: Any) -> None:
        """Acknowledges the job or answers the request. Raises if the handler has returned something unusable."""
        if inspect.isawaitable(returned) or inspect.isgenerator(returned) or inspect.isasyncgen(returned):
            kind = type(returned).__name__
            raise TypeError(f"the handler returned a {kind} instead of doing its work; await or exhaust it there")
        answer = b"" if self._is_job or returned is None else to_bytes(returned)
        self._stream.send(b'{"op":"settle","task":%d,"outcome":"done"}' % self.id, answer)

    def fail(self, error: BaseException) -> None:
        """Reports only the type of an error, because its text may quote an encrypted message."""
        delay_ms = None
        if self._is_job and isinstance(error, DeadLetter):
            outcome = "dead"
            reason = str(error).encode(errors="replace").decode()
            log.warning("%r is given up as a dead letter: %s", self.message, reason)
        elif self._is_job and isinstance(error, RetryIn):
            outcome = "failed"
            reason = str(error).encode(errors="replace").decode()
            delay_ms = math.ceil(error.seconds * 1000)
            log.warning("the handler of %r asks for a retry in %s s: %s", self.message, error.seconds, reason)
        else:
            outcome = "failed"
            reason = type(error).__name__
            log.error("the handler of %r has failed", self.message, exc_info=error)
        self._stream.send(encode("settle", task=self.id, outcome=outcome, reason=reason, delay_ms=delay_ms))
