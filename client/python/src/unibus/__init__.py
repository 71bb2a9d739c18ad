"""The client of unibus for asyncio. `unibus.sync` has the same API for programs with threads.

    async with unibus.connect("dev") as bus:
        room = await bus.ensure_room("ops.jobs")
        await room.publish(b"hello")

All durations are in seconds.
"""

from importlib import import_module
from typing import TYPE_CHECKING

from . import sync
from ._bus import Bus, Parts, Room, Subscription, connect
from ._consumer import Backlog, Batch, Consumer, DeadJob, DeadLetters
from ._entries import Change, Entry, Fence, Removed, Resealed, Schedule, Snapshot, Written
from ._errors import Cut, DeadLetter, Error, RetryIn, ServiceError
from ._locks import Lock
from ._monitor import ConnectionEvent, Health, Stats
from ._state import State, Watch
from ._values import Ack, File, Job, Member, Message, Reply, Response, Retention, StoredFile

__all__ = [
    "Ack",
    "Backlog",
    "Batch",
    "Bus",
    "Change",
    "Client",
    "ConnectionEvent",
    "Consumer",
    "Cut",
    "DeadJob",
    "DeadLetter",
    "DeadLetters",
    "Entry",
    "Error",
    "Fence",
    "File",
    "Health",
    "Job",
    "Lock",
    "Member",
    "Message",
    "Parts",
    "Removed",
    "Reply",
    "Resealed",
    "Response",
    "Retention",
    "RetryIn",
    "Room",
    "Schedule",
    "ServiceError",
    "Snapshot",
    "State",
    "Stats",
    "StoredFile",
    "Subscription",
    "UnibusError",
    "Watch",
    "Written",
    "connect",
    "sync",
]

if TYPE_CHECKING:
    from ._bundle.client.c.unibus import Client, UnibusError

    __version__: str
else:

    def __getattr__(name: str) -> object:
        """Returns the names that are costly to import: the version, and those of the single-file binding."""
        if name == "__version__":
            metadata = import_module("importlib.metadata")
            try:
                return metadata.version("unibus")
            except metadata.PackageNotFoundError:
                return "0+uninstalled"
        if name not in {"Client", "UnibusError", "c", "library", "opened", "pointer", "taken", "text"}:
            raise AttributeError(f"module 'unibus' has no attribute {name!r}")
        return getattr(import_module("unibus._bundle.client.c.unibus"), name)
