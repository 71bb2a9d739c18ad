"""The client of unibus for asyncio. `unibus.sync` has the same API for programs with threads.

    async with unibus.connect("dev") as bus:
        room = await bus.ensure_room("ops.jobs")
        await room.publish(b"hello")

All durations are in seconds.
"""

from importlib import import_module
from typing import TYPE_CHECKING

from . import sync
from ._async_bus import Bus, Consumer, Room, Subscription, connect
from ._async_state import Lock, State, Watch
from ._errors import Cut, DeadLetter, Error, RetryIn
from ._state import Change, Entry, Fence, Removed, Schedule, Snapshot, Written
from ._values import Ack, File, Job, Member, Message, Reply, StoredFile

__all__ = [
    "Ack",
    "Bus",
    "Change",
    "Client",
    "Consumer",
    "Cut",
    "DeadLetter",
    "Entry",
    "Error",
    "Fence",
    "File",
    "Job",
    "Lock",
    "Member",
    "Message",
    "Removed",
    "Reply",
    "RetryIn",
    "Room",
    "Schedule",
    "Snapshot",
    "State",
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
else:

    def __getattr__(name: str) -> object:
        """Returns a name of the single-file binding. It loads the library, and so is imported only on demand."""
        if name not in {"Client", "UnibusError", "c", "library", "opened", "pointer", "taken", "text"}:
            raise AttributeError(f"module 'unibus' has no attribute {name!r}")
        return getattr(import_module("unibus._bundle.client.c.unibus"), name)
