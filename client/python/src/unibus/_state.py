"""Keys, locks and schedules."""

from __future__ import annotations

import builtins
from contextlib import closing
from datetime import datetime
from typing import Literal, TypeVar, final

from ._connection import Connection, Opening, Reader
from ._engine import Fields, Item
from ._entries import Change, Entry, Fence, Removed, Resealed, Schedule, Snapshot, Written, entry_of, written_of
from ._locks import Lock
from ._requests import encode, epoch_ms, milliseconds, milliseconds_or_zero, pairs, to_bytes
from ._values import Body, Headers

Kind = Literal["key", "lock", "schedule"]
EntryT = TypeVar("EntryT", bound=Entry)


def _conditions(if_revision: int | None, fence: Fence | None) -> Fields:
    if fence is not None and not isinstance(fence, Fence):
        raise TypeError(f"fence is of type {type(fence).__name__}; expected a Fence, such as that of a lock")
    return {"if_revision": if_revision, "fence": None if fence is None else (fence.lock, fence.token)}


def _times(after: float | None, at: datetime | None, every: float | None, cron: str | None, zone: str | None) -> Fields:
    """Returns the times of a schedule. The library checks that there is exactly one kind."""
    return {
        "after_ms": milliseconds_or_zero("after", after),
        "at_ms": None if at is None else epoch_ms("at", at),
        "every_ms": milliseconds("every", every),
        "cron": cron,
        "zone": zone,
    }


@final
class State:
    """The keys, locks and schedules of a room. A cancelled or interrupted write may still be applied."""

    def __init__(self, connection: Connection, to: Fields) -> None:
        self._to = to
        self._connection = connection

    def __repr__(self) -> str:
        return f"<State of {self._to['room']}>"

    async def get(self, key: str) -> Entry | None:
        """Returns a key, or None if it is absent. The read is linearizable. Raises if the value is unreadable."""
        return await self._get("key", key)

    async def put(
        self,
        key: str,
        value: Body,
        *,
        ttl: float | None = None,
        keep_expiry: bool = False,
        if_revision: int | None = None,
        fence: Fence | None = None,
    ) -> Written:
        """Sets the value of a key, which expires after `ttl`. Without `ttl`, the key loses any expiry that it had.

        With `keep_expiry`, the key expires at the same time as before, and an absent key raises `CONDITION_FAILED`.
        Raises `CONDITION_FAILED` unless the key has the revision `if_revision`, where 0 means that it is absent.
        Raises `LOCK_LOST` unless the lock of `fence` is still held.
        """
        if not isinstance(keep_expiry, bool):
            raise TypeError(f"keep_expiry is of type {type(keep_expiry).__name__}; expected a bool")
        fields = {"ttl_ms": milliseconds("ttl", ttl), "conditions": _conditions(if_revision, fence)}
        return written_of(await self._call("state_put", value, name=key, keep_expiry=keep_expiry, **fields))

    async def delete(self, key: str, *, if_revision: int | None = None, fence: Fence | None = None) -> Written:
        """Deletes a key, under the same conditions as `put`. An absent key is no error."""
        return await self._delete("key", key, if_revision, fence)

    async def list(self, prefix: str = "") -> Snapshot:
        """Returns the keys that begin with a prefix, as they were at one moment."""
        return Snapshot(*await self._list("key", prefix, Entry))

    def watch(self, prefix: str = "", *, after: int | None = None) -> Watch:
        """Follows the keys that begin with a prefix. With `after`, it continues after the revision of a change."""
        return self._watch("key", prefix, after)

    def lock(
        self, name: str, *, value: Body = b"", ttl: float | None = None, wait: float | None = None
    ) -> Opening[Lock]:
        """Acquires a lock, and holds it until `release`, the end of its `with` block, or the end of the bus.

        It waits without limit, or raises `LOCK_HELD` after `wait`, which may be 0. Others can read `value`, such as
        the address of an elected leader. The lock of a holder that has died is free after `ttl`: 10 to 300 s, by
        default 15 s.
        """
        times = {"ttl_ms": milliseconds("ttl", ttl), "wait_ms": milliseconds_or_zero("wait", wait)}
        request = encode("state_lock", to=self._to, name=name, **times)
        body = to_bytes(value)
        return Opening(lambda: Lock(self._connection, name, request, body)._acquire(), "lock")

    async def holder(self, name: str) -> Entry | None:
        """Returns a lock with its holder's user, token and value, or None if it is free."""
        return await self._get("lock", name)

    async def locks(self, prefix: str = "") -> Snapshot:
        """Returns the held locks that begin with a prefix."""
        return Snapshot(*await self._list("lock", prefix, Entry))

    def watch_locks(self, prefix: str = "", *, after: int | None = None) -> Watch:
        """Follows the locks that begin with a prefix, and so the leader of an election."""
        return self._watch("lock", prefix, after)

    async def break_lock(self, name: str) -> Written:
        """Takes a lock away from its holder, who finds out at the next renewal. The user must manage the room."""
        return await self._delete("lock", name)

    async def schedule(
        self,
        name: str,
        body: Body,
        *,
        after: float | None = None,
        at: datetime | None = None,
        every: float | None = None,
        cron: str | None = None,
        zone: str | None = None,
        headers: Headers | None = None,
        if_revision: int | None = None,
        fence: Fence | None = None,
    ) -> Written:
        """Has the cluster publish a message later, and replaces a schedule of the same name.

        Give one of `after` or `at` for one message, and `every` or `cron` for repeated ones. A cron expression has
        five fields, in UTC or in a `zone` such as `Europe/Berlin`. The conditions are those of `put`.
        """
        times = _times(after, at, every, cron, zone)
        fields = {"times": times, "headers": pairs(headers), "conditions": _conditions(if_revision, fence)}
        return written_of(await self._call("state_schedule", body, name=name, **fields))

    async def unschedule(self, name: str, *, if_revision: int | None = None, fence: Fence | None = None) -> Written:
        """Removes a schedule. An absent one is no error."""
        return await self._delete("schedule", name, if_revision, fence)

    async def schedules(self, prefix: str = "") -> builtins.list[Schedule]:
        """Returns the schedules whose names begin with a prefix."""
        _, schedules = await self._list("schedule", prefix, Schedule)
        return schedules

    async def resume(self, name: str) -> Written | None:
        """Resumes a suspended schedule, with this user as its author. Returns None if it is absent."""
        item = await self._call("state_resume", name=name)
        return written_of(item) if item[0] else None

    async def reseal(self) -> Resealed:
        """Encrypts the keys and this user's schedules again, for the current members only."""
        fields, _ = await self._call("state_reseal")
        return Resealed(**fields)

    async def accept_older(self) -> None:
        """Accepts values that are older than those this client has seen. Call it after a restore of the cluster."""
        await self._call("state_accept_older")

    async def _call(self, op: str, body: Body = b"", /, **fields: object) -> Item:
        return await self._connection.call(encode(op, to=self._to, **fields), to_bytes(body))

    async def _get(self, kind: Kind, name: str) -> Entry | None:
        return entry_of(await self._call("state_get", kind=kind, name=name))

    async def _delete(
        self, kind: Kind, name: str, if_revision: int | None = None, fence: Fence | None = None
    ) -> Written:
        conditions = _conditions(if_revision, fence)
        return written_of(await self._call("state_delete", kind=kind, name=name, conditions=conditions))

    async def _list(self, kind: Kind, prefix: str, entry_type: type[EntryT]) -> tuple[int, builtins.list[EntryT]]:
        request = self._connection.traced(encode("state_list", to=self._to, kind=kind, prefix=prefix))
        entries = []
        with closing(self._connection.items(request, has_credit=True)) as items:
            while item := await items.next():
                entries.append(entry_type(item[0]["entry"], item[1]))
            return items.stream.result["snapshot"], entries

    def _watch(self, kind: Kind, prefix: str, after: int | None) -> Watch:
        return Watch(self._connection, encode("state_watch", to=self._to, kind=kind, prefix=prefix, after=after))


@final
class Watch(Reader[Change]):
    """A `Snapshot`, and then an `Entry` for each put and `Removed` for each removal. A `with` block closes it.

    Another snapshot comes if the watch has fallen far behind, or after a restore. Cancelling a read loses no change.
    """

    def __init__(self, connection: Connection, request: bytes) -> None:
        super().__init__(connection, request)
        # A snapshot comes as one item for each entry, and one for its end.
        self._entries: list[Entry] = []

    def _value_of(self, item: Item) -> Change | None:
        fields, value = item
        if "put" in fields:
            return Entry(fields["put"], value)
        if "removed" in fields:
            return Removed(**fields["removed"])
        if "entry" in fields:
            self._entries.append(Entry(fields["entry"], value))
            return None
        snapshot = Snapshot(fields["snapshot"], self._entries)
        self._entries = []
        return snapshot
