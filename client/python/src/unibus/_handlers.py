"""Passes jobs and requests to their handler, and reports to the library how the handler has ended."""

import asyncio
import functools
import inspect
import math
import sys
import threading
import time
from collections.abc import Awaitable, Callable
from contextlib import aclosing, closing, suppress
from typing import Any

from ._connection import Connection, Duty, Event, Handler, Pool, Task
from ._engine import CLEANUP_TIMEOUT, CLOSE_TIMEOUT, DONE, Fields, Item, Stream
from ._errors import DeadLetter, Error, RetryIn, closed, log, warn
from ._requests import encode, pairs, to_bytes
from ._values import Message, Response, job_of

# Seconds after a request in which its caller's next one may arrive directly.
DIRECT_WINDOW = 1.5
# The nodes keep only the beginning of a reason, and refuse a call that is too large.
REASON_CHARS_MAX = 1000


def log_warning(fields: Fields) -> None:
    """Logs a warning of the library, such as one of a job that is unreadable or lost."""
    code = fields.pop("warning")
    warn(code, "%s", Error(**fields))


def verdict_of(error: BaseException) -> DeadLetter | RetryIn | None:
    """Returns the handler's decision on its job, which may be a group of one kind. The longest retry delay wins."""
    if sys.version_info >= (3, 11) and isinstance(error, BaseExceptionGroup):  # noqa: F821
        verdicts = [verdict_of(inner) for inner in error.exceptions]
        if all(isinstance(verdict, DeadLetter) for verdict in verdicts):
            return verdicts[0]
        retries = [verdict for verdict in verdicts if isinstance(verdict, RetryIn)]
        return max(retries, key=lambda retry: retry.seconds) if len(retries) == len(verdicts) else None
    return error if isinstance(error, (DeadLetter, RetryIn)) else None


def text_of(error: BaseException) -> str:
    """Returns the beginning of an exception's text, in valid Unicode. It is empty if `__str__` fails."""
    try:
        return str(error)[:REASON_CHARS_MAX].encode(errors="replace").decode()
    except Exception:  # noqa: BLE001
        return ""


def outcome_of(error: BaseException, is_job: bool = True) -> Fields:
    """Returns the fields that settle a failed task."""
    verdict = verdict_of(error) if is_job else None
    if verdict is None:
        kind = type(error).__name__
        text = text_of(error)
        return {"outcome": "failed", "reason": f"{kind}: {text}" if text else kind}
    reason = text_of(verdict)
    if isinstance(verdict, DeadLetter):
        return {"outcome": "dead", "reason": reason}
    return {"outcome": "failed", "reason": reason, "delay_ms": math.ceil(verdict.seconds * 1000)}


class Delivery:
    """A job or a request whose handler has not ended."""

    def __init__(self, connection: Connection, consumer: str | None, stream: Stream, item: Item) -> None:
        fields, body = item
        self.is_job = consumer is not None
        self.id: int = fields["task"]
        self.message = job_of(item) if self.is_job else Message(fields["message"], body)
        self.is_cancelled = False
        self._stream = stream
        self._reply_headers: list[tuple[str, str]] = []
        operation = "process" if self.is_job else "serve"
        self._span = connection.span(operation, self.message.subject, self.message, consumer)

    async def run(self, call_handler: Callable[[Task], Awaitable[object]]) -> None:
        try:
            with self._span:
                settlement = self._success(await call_handler(self))
            self._stream.send(*settlement)
        except BaseException as error:
            # A cancellation that did not come from the pool has escaped from something that the handler awaited.
            if not (self.is_cancelled and isinstance(error, asyncio.CancelledError)):
                self._fail(error)
            if not isinstance(error, Exception):
                raise

    def send_parts(self, returned: Any) -> object:
        if self.is_job or not inspect.isgenerator(returned):
            return returned
        with closing(returned):
            while not self.is_cancelled:
                try:
                    part = next(returned)
                except StopIteration as end:
                    return end.value
                self._send_part(part)
        raise asyncio.CancelledError

    async def send_async_parts(self, returned: Any) -> object:
        if self.is_job or not inspect.isasyncgen(returned):
            return returned
        async with aclosing(returned):
            async for part in returned:
                self._send_part(part)
                # A generator that never suspends could not be cancelled otherwise.
                await asyncio.sleep(0)
        return None

    def _send_part(self, part: Any) -> None:
        self._stream.send(b'{"op":"part","task":%d}' % self.id, self._body_of(part))

    def _body_of(self, answer: Any) -> bytes:
        """Returns the bytes of an answer or of a part, and keeps its headers for the reply."""
        if isinstance(answer, Response):
            self._reply_headers += pairs(answer.headers)
            answer = answer.body
        return to_bytes(answer)

    def settle_cancelled(self) -> None:
        # The library ignores this if the handler has reported a result of its own.
        self._stream.send(encode("settle", task=self.id, **outcome_of(asyncio.CancelledError())))

    def _success(self, returned: Any) -> tuple[bytes, bytes]:
        """Returns the input that acknowledges the job or answers the request. Raises if `returned` is unusable."""
        body = b""
        if returned is not None:
            if inspect.isawaitable(returned) or inspect.isgenerator(returned) or inspect.isasyncgen(returned):
                kind = type(returned).__name__
                raise TypeError(f"the handler returned a {kind} instead of doing its work; await or exhaust it there")
            if not self.is_job:
                body = self._body_of(returned)
        if self._reply_headers:
            return encode("settle", task=self.id, outcome="done", headers=self._reply_headers), body
        return b'{"op":"settle","task":%d,"outcome":"done"}' % self.id, body

    def _fail(self, error: BaseException) -> None:
        outcome = outcome_of(error, self.is_job)
        reason = outcome["reason"]
        if outcome["outcome"] == "dead":
            warn("HANDLER_FAILED", "%r is given up as a dead letter: %s", self.message, reason)
        elif "delay_ms" in outcome:
            seconds = outcome["delay_ms"] / 1000
            warn("HANDLER_FAILED", "the handler of %r asks for a retry in %g s: %s", self.message, seconds, reason)
        else:
            log.error("the handler of %r has failed", self.message, exc_info=error, extra={"warning": "HANDLER_FAILED"})
        self._stream.send(encode("settle", task=self.id, **outcome))


def keep_alive(connection: Connection, until: float) -> None:
    """Keeps the process and a connection alive, so that the library can refuse an ended service's direct requests."""
    if (left := until - time.monotonic()) > 0 and not connection.engine.is_closed:
        timer = threading.Timer(left, lambda: connection)
        timer.daemon = False
        # No thread can start once the interpreter shuts down.
        with suppress(RuntimeError):
            timer.start()


class Worker:
    """A running worker or service.

    It starts its handlers from a task or thread of its own. The caller of `run` or `serve` only waits, so cancelling
    or interrupting that caller loses no job, and its signal handler may close the bus.
    """

    def __init__(self, connection: Connection, pool: Pool, ready: Event | None) -> None:
        self.items = pool.items
        self.ended = connection.answer()
        self.error: BaseException | None = None
        """The reason why the call has failed, once it has ended."""
        self._connection = connection
        self._pool = pool
        self._ready = ready
        self._is_ready = False

    async def dispatch(self) -> None:
        """Passes the items of the call on until it ends, and then cancels the handlers that are left."""
        try:
            while item := await self._pool.next():
                self._take(item)
        except (Exception, asyncio.CancelledError) as error:  # noqa: BLE001
            self.error = error
        self.items.close()
        try:
            await self._pool.close()
        finally:
            self.ended.receive(DONE, b"{}", b"")

    def _take(self, item: Item) -> None:
        fields = item[0]
        if "tasks" in fields:
            self._pool.wake()
        elif "abandoned" in fields:
            self._pool.abandon(fields["abandoned"])
        elif "warning" in fields:
            log_warning(fields["warning"])
        elif "ready" in fields:
            self._is_ready = True
            if self._ready is not None:
                self._ready.set()

    async def finish(self) -> None:
        """Gives the running handlers as long as `close` would. Cancelling or interrupting this gives them up."""
        if not self._is_ready:
            # No handler runs yet, and during an outage the library would drain only after its retries.
            self.items.close()
            return
        try:
            self.items.stream.drain()
            await self.ended.wait(CLOSE_TIMEOUT)
        finally:
            if self.ended.frame is None:
                for message in self._pool.running():
                    warn("HANDLER_FAILED", "the handler of %r is given up, because its worker was cancelled", message)
                self.items.close()
                await self.ended.wait(CLEANUP_TIMEOUT)
        # A bus that is closed meanwhile ends the call with an error, and reports unfinished work itself.
        if isinstance(self.error, Error) and not self._connection.is_closing:
            log.error("a cancelled worker or service has failed: %s", self.error)


async def run_handlers(
    connection: Connection,
    request: bytes,
    handler: Handler,
    stop: Event | None,
    ready: Event | None,
    consumer: str | None = None,
    is_direct: bool = False,
) -> None:
    """Runs a worker of `consumer`, or else a service."""
    connection.check_callback("the handler", handler)
    if connection.is_closing:
        raise closed()

    pool = connection.pool(Duty(request, handler, stop, ready, functools.partial(Delivery, connection, consumer)))
    worker = Worker(connection, pool, ready)
    try:
        connection.workers.add(worker.items)
        connection.spawn(worker.dispatch())
        await worker.ended.wait(None)
    except GeneratorExit:
        # The event loop has ended, so nothing can be awaited.
        raise
    except BaseException:
        await worker.finish()
        raise
    finally:
        connection.workers.discard(worker.items)
        worker.items.stream.forget()
        if is_direct and not worker.items.stream.has_succeeded:
            keep_alive(connection, pool.last_task_at + DIRECT_WINDOW)
    if worker.error is not None:
        raise worker.error
