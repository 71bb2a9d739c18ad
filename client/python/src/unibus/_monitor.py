"""The state of a connection: its events, its health and its counters."""

import inspect
from collections.abc import Callable
from dataclasses import dataclass
from typing import Literal

from ._connection import Work
from ._engine import Fields
from ._errors import Error, log, warn

ConnectionState = Literal["connecting", "connected", "disconnected"]


@dataclass(frozen=True, slots=True)
class ConnectionEvent:
    """The beginning, continuation or end of an outage, or the first connection of a lazy bus."""

    kind: Literal["connected", "disconnected", "still_disconnected", "reconnected"]
    down: float
    """The duration of the outage so far, in seconds."""
    error: Error | None
    message: str
    """The line that is logged."""


@dataclass(frozen=True, slots=True)
class Health:
    """The result of a health check. As a condition, it stands for `ok`."""

    ok: bool
    latency: float
    """The duration of the check, in seconds."""
    error: Error | None

    def __bool__(self) -> bool:
        return self.ok


@dataclass(frozen=True, slots=True)
class Stats:
    """The counters of a bus since `connect`."""

    state: ConnectionState
    published: int
    """The messages and files that were handed over for sending."""
    received: int
    """The messages of subscriptions."""
    jobs_done: int
    jobs_failed: int
    requests: int
    retries: int
    """The attempts at a node that have failed."""
    outages: int


def error_of(fields: Fields) -> Error | None:
    return Error(**fields["error"]) if fields["error"] else None


class Monitor:
    """Keeps the state of a connection, passes its events to the program, and logs them and the library's warnings."""

    def __init__(
        self,
        state: ConnectionState,
        callback: Callable[[ConnectionEvent], object] | None,
        in_background: Callable[[Work], None],
    ) -> None:
        self.state = state
        self._callback = callback
        self._in_background = in_background

    def receive(self, item: Fields) -> None:
        # The callback and the log's handlers may use the bus, and so must not hold up the reading of its results.
        if "warning" in item:
            self._in_background(self._warn(item["warning"], item["message"]))
            return
        fields = item["event"]
        event = ConnectionEvent(fields["kind"], fields["down_ms"] / 1000, error_of(fields), fields["message"])
        self.state = "connected" if event.kind in ("connected", "reconnected") else "disconnected"
        self._in_background(self._report(event, is_warning=fields["level"] != "info"))

    async def _warn(self, code: str, message: str) -> None:
        warn(code, "%s", message)

    async def _report(self, event: ConnectionEvent, is_warning: bool) -> None:
        if is_warning:
            warn("OUTAGE", "%s", event.message)
        else:
            log.info("%s", event.message)
        try:
            if self._callback is not None and inspect.isawaitable(returned := self._callback(event)):
                await returned
        except Exception:  # noqa: BLE001
            log.exception("on_connection has failed for the event %s", event.kind)
