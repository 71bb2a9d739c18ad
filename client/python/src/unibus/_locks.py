"""Held locks."""

from __future__ import annotations

from collections import deque
from typing import final

from ._connection import Connection, Resource
from ._engine import ITEM, Receiver, fields_of
from ._entries import Fence
from ._errors import Error


class Stages:
    """Passes the results of a call to one receiver each. Those that are left when the call ends get its last result."""

    def __init__(self, connection: Connection, *receivers: Receiver) -> None:
        # A connection stops when it is collected, which would end the renewal of a lock that the program relies on.
        self._connection = connection
        self._waiting = deque(receivers)

    def receive(self, kind: int, text: bytes, body: bytes) -> None:
        for _ in range(1 if kind == ITEM else len(self._waiting)):
            self._waiting.popleft().receive(kind, text, body)


@final
class Lock(Resource):
    """A held lock, which the library renews until it is released or the bus is closed.

    A holder that is paused can outlive its lock without noticing. Only a write with `fence` is safe against that.
    """

    token: int
    """The fencing token. It is higher than that of every earlier holder."""

    def __init__(self, connection: Connection, name: str, request: bytes, value: bytes) -> None:
        connection.check()
        self.name = name
        self._connection = connection
        self._engine = connection.engine
        self._is_released = False
        self._acquired = connection.answer()
        self._lost = connection.answer()
        self._ended = connection.answer()
        stages = Stages(connection, self._acquired, self._lost, self._ended)
        self._call = self._engine.begin(stages, request, value)

    async def _acquire(self) -> Lock:
        try:
            fields, _ = await self._acquired.result()
        except BaseException:
            self._engine.cancel(self._call)
            raise
        self.token = fields["token"]
        return self

    @property
    def fence(self) -> Fence:
        """The condition for a write that this lock is still held."""
        return Fence(self.name, self.token)

    def __repr__(self) -> str:
        return f"<Lock {self.name!r}>"

    @property
    def held(self) -> bool:
        """False once the lock is lost or released."""
        return not (self._is_released or self._lost.frame or self._engine.is_inherited())

    async def wait_lost(self, timeout: float | None = None) -> bool:
        """Waits until the lock is lost or released, and returns false if it is still held after `timeout`."""
        self._engine.check_process()
        await self._lost.wait(timeout)
        return not self.held

    async def release(self) -> None:
        """Releases the lock. Raises `LOCK_LOST` if it was lost before. Releasing again has the same result."""
        await self._leave(None, None)

    async def _leave(self, error: BaseException | None, timeout: float | None) -> None:
        if self._engine.is_inherited():
            return
        self._connection.check_caller()
        lost = self._lost.frame
        self._is_released = True
        self._engine.send(self._call, b'{"op":"release"}')

        # The call may have ended with the bus, and would report that instead of the loss.
        if lost is not None and lost[0] == ITEM:
            raise Error(**fields_of(*lost[:2])["lost"])
        await self._ended.result(timeout)
