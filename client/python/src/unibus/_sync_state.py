"""Keys, locks and schedules for programs with threads."""

from __future__ import annotations

import builtins
from contextlib import closing
from datetime import datetime
from typing import final

from . import _state
from ._engine import CLEANUP_TIMEOUT, Fields, fields_of
from ._errors import Error, log
from ._requests import Body, Headers, to_bytes
from ._state import BaseLock, BaseState, Change, Entry, Fence, Schedule, Snapshot, Written, entry_of, written_of
from ._sync_connection import Connection, Items, SharedAnswer


@final
class State(BaseState):
    """The keys, locks and schedules of a room. An interrupted write may still be applied."""

    def __init__(self, connection: Connection, to: Fields) -> None:
        super().__init__(to)
        self._connection = connection

    def get(self, key: str) -> Entry | None:
        """Returns a key, or None if it is absent. The read is linearizable. Raises if the value is unreadable."""
        return entry_of(self._connection.call(self._get("key", key)))

    def put(
        self,
        key: str,
        value: Body,
        *,
        ttl: float | None = None,
        if_revision: int | None = None,
        fence: Fence | None = None,
    ) -> Written:
        """Sets the value of a key, which expires after `ttl`.

        Raises `CONDITION_FAILED` unless the key has the revision `if_revision`, where 0 means that it is absent.
        Raises `LOCK_LOST` unless the lock of `fence` is still held.
        """
        return written_of(self._connection.call(self._put(key, ttl, if_revision, fence), to_bytes(value)))

    def delete(self, key: str, *, if_revision: int | None = None, fence: Fence | None = None) -> Written:
        """Deletes a key, under the same conditions as `put`. An absent key is no error."""
        return written_of(self._connection.call(self._delete("key", key, if_revision, fence)))

    def list(self, prefix: str = "") -> Snapshot:
        """Returns the keys that begin with a prefix, as they were at one moment."""
        entries = []
        with closing(Items(self._connection, self._list("key", prefix), has_credit=True)) as items:
            while item := items.next():
                entries.append(Entry(item[0]["entry"], item[1]))
            return Snapshot(items.stream.result["snapshot"], entries)

    def watch(self, prefix: str = "", *, after: int | None = None) -> Watch:
        """Follows the keys that begin with a prefix. With `after`, it continues after the revision of a change."""
        return Watch(Items(self._connection, self._watch("key", prefix, after), has_credit=True))

    def lock(self, name: str, *, value: Body = b"", ttl: float | None = None, wait: float | None = None) -> Lock:
        """Acquires a lock. Use `with`, or keep the result.

        It waits without limit, or raises `LOCK_HELD` after `wait`, which may be 0. Others can read `value`, such as
        the address of an elected leader. The lock of a holder that has died is free after `ttl`: 10 to 300 s, by
        default 15 s.
        """
        return Lock(self._connection, name, self._lock(name, ttl, wait), to_bytes(value))._acquire()

    def holder(self, name: str) -> Entry | None:
        """Returns a lock with its holder's user, token and value, or None if it is free."""
        return entry_of(self._connection.call(self._get("lock", name)))

    def watch_locks(self, prefix: str = "", *, after: int | None = None) -> Watch:
        """Follows the locks that begin with a prefix, and so the leader of an election."""
        return Watch(Items(self._connection, self._watch("lock", prefix, after), has_credit=True))

    def break_lock(self, name: str) -> Written:
        """Takes a lock away from its holder, who finds out at the next renewal. The user must manage the room."""
        return written_of(self._connection.call(self._delete("lock", name)))

    def schedule(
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
        request = self._schedule(name, _state.times(after, at, every, cron, zone), headers, if_revision, fence)
        return written_of(self._connection.call(request, to_bytes(body)))

    def unschedule(self, name: str, *, if_revision: int | None = None, fence: Fence | None = None) -> Written:
        """Removes a schedule. An absent one is no error."""
        return written_of(self._connection.call(self._delete("schedule", name, if_revision, fence)))

    def schedules(self, prefix: str = "") -> builtins.list[Schedule]:
        """Returns the schedules whose names begin with a prefix."""
        schedules = []
        with closing(Items(self._connection, self._list("schedule", prefix), has_credit=True)) as items:
            while item := items.next():
                schedules.append(Schedule(item[0]["entry"], item[1]))
        return schedules


@final
class Watch:
    """A `Snapshot`, and then an `Entry` for each put and `Removed` for each removal. `with` closes it.

    Another snapshot comes if the watch has fallen far behind, or after a restore.
    """

    def __init__(self, items: Items) -> None:
        self._items = items
        self._changes = _state.Changes()

    def __iter__(self) -> Watch:
        return self

    def __next__(self) -> Change:
        while item := self._items.next():
            if (change := self._changes.take(item)) is not None:
                return change
        raise StopIteration

    def close(self) -> None:
        """Ends the watch and its iteration, also from another thread."""
        self._items.close()

    def __enter__(self) -> Watch:
        return self

    def __exit__(self, *details: object) -> None:
        self.close()


@final
class Lock(BaseLock):
    """A held lock, which the library renews. It is released when the bus is closed or nothing refers to this object.

    A holder that is paused can outlive its lock without noticing. Only a write with `fence` is safe against that.
    """

    def __init__(self, connection: Connection, name: str, request: bytes, value: bytes) -> None:
        connection.engine.check()
        self._connection = connection
        self._acquired = SharedAnswer()
        self._lost = SharedAnswer()
        self._ended = SharedAnswer()
        stages = _state.Stages(self._acquired, self._lost, self._ended)
        super().__init__(connection.engine, name, request, value, stages)

    def _acquire(self) -> Lock:
        try:
            self.token = _fields_of(self._acquired, None)["token"]
        except BaseException:
            self._cancel()
            raise
        return self

    @property
    def held(self) -> bool:
        """False once the lock is lost or released."""
        return not (self._is_released or self._lost.wait(0) or self._engine.is_inherited())

    def wait_lost(self, timeout: float | None = None) -> bool:
        """Waits until the lock is lost or released, and returns false if it is still held after `timeout`."""
        self._engine.check_process()
        self._lost.wait(None if timeout is None else max(0, timeout))
        return not self.held

    def release(self) -> None:
        """Releases the lock. Raises `LOCK_LOST` if it was lost before. Releasing again has the same result."""
        self._release(None)

    def _release(self, timeout: float | None) -> None:
        if not self._engine.is_inherited():
            self._begin_release(self._lost.wait(0))
            _fields_of(self._ended, timeout)

    def __enter__(self) -> Lock:
        return self

    def __exit__(self, kind: type[BaseException] | None, *details: object) -> None:
        if kind is None:
            self.release()
            return
        # An error of releasing must neither hide the exception nor delay Ctrl-C for long.
        try:
            self._release(CLEANUP_TIMEOUT)
        except (Error, TimeoutError) as error:
            log.warning("lock %r was not released: %s", self.name, error)


def _fields_of(answer: SharedAnswer, timeout: float | None) -> Fields:
    frame = answer.wait(timeout)
    if frame is None:
        raise TimeoutError("the cluster has not answered")
    return fields_of(*frame[:2])
