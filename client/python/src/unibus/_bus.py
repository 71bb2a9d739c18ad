"""Buses, rooms and subscriptions."""

from __future__ import annotations

import asyncio
import functools
from collections.abc import AsyncGenerator, Awaitable, Callable, Generator
from contextlib import closing
from datetime import datetime
from typing import TYPE_CHECKING, cast, final

from . import _files, _requests
from ._connection import Connection, Opening, Reader, Resource
from ._consumer import Consumer
from ._engine import CLOSE_TIMEOUT, Fields, Item
from ._errors import Cut, Error, ServiceError
from ._files import PathOrFile
from ._handlers import run_handlers
from ._loop import LoopConnection
from ._monitor import ConnectionEvent, ConnectionState, Health, Monitor, Stats, error_of
from ._requests import Start, count, encode, epoch_ms, milliseconds, milliseconds_or_zero, pairs, to_bytes
from ._state import State
from ._values import Ack, Body, File, Headers, Member, Message, Reply, Response, Retention, Role, StoredFile

if TYPE_CHECKING:
    from .opentelemetry import Tracing

Part = Body | Response
Answer = Part | None
PlainAnswer = Answer | Generator[Part, None, Answer]


def connect(
    profile: str | None = None,
    *,
    timeout: float | None = None,
    credentials: str | None = None,
    lazy: bool = False,
    on_connection: Callable[[ConnectionEvent], object] | None = None,
    tracing: Tracing | None = None,
) -> Opening[Bus]:
    """Signs in with a profile or with the bundle `credentials`, or else with the environment or the default profile.

    `timeout` is the time for which this call and each later one is retried while the cluster is unavailable.
    With `lazy`, the call returns without waiting for the cluster, and the bus connects in the background.
    `on_connection` is told of outages and recoveries, which also go to the logger `unibus`.
    A `with` block closes the bus at its end.
    """
    return open_bus(LoopConnection, profile, timeout, credentials, lazy, on_connection, tracing)


def open_bus(
    new_connection: Callable[[], Connection],
    profile: str | None,
    timeout: float | None,
    credentials: str | None,
    lazy: bool,
    on_connection: Callable[[ConnectionEvent], object] | None,
    tracing: Tracing | None,
) -> Opening[Bus]:
    if credentials is not None and not isinstance(credentials, str):
        raise TypeError(f"credentials is of type {type(credentials).__name__}; expected the text of a bundle as a str")
    if tracing is not None and not hasattr(tracing, "_span"):
        raise TypeError(f"tracing is of type {type(tracing).__name__}; expected unibus.opentelemetry.Tracing()")
    timeout_ms = milliseconds("timeout", timeout)
    request = encode("connect", profile=profile, credentials=credentials, lazy=lazy, timeout_ms=timeout_ms)

    async def sign_in() -> Bus:
        connection = new_connection()
        try:
            if on_connection is not None:
                connection.check_callback("on_connection", on_connection)
            fields, _ = await connection.call(request)
        except BaseException:
            connection.stop()
            raise

        connection.tracing = tracing
        monitor = Monitor("connecting" if lazy else "connected", on_connection, connection.in_background)
        connection.engine.listen(monitor.receive)
        return Bus(connection, fields["user"], monitor)

    return Opening(sign_in)


@final
class Bus(Resource):
    """A connection to a cluster. It belongs to the process and the event loop that made it."""

    def __init__(self, connection: Connection, user: str, monitor: Monitor) -> None:
        self._connection = connection
        self._monitor = monitor
        self.user = user
        """The name of the user who is signed in."""

    def __repr__(self) -> str:
        return f"<Bus of {self.user}>"

    async def room(self, subject: str) -> Room:
        """Finds a room, and never creates one."""
        fields, _ = await self._connection.call(encode("room", room=subject))
        return Room(self._connection, fields)

    async def ensure_room(
        self,
        subject: str,
        *,
        encrypted: bool = True,
        stored: bool | None = None,
        signed: bool | None = None,
        share_history: bool | None = None,
        private: bool = False,
        retention: Retention | None = None,
        work_queue: bool | None = None,
        id_window: float | None = None,
    ) -> Room:
        """Creates a room unless it exists. An existing room must match `encrypted` and the settings that you pass.

        Unless you pass them, a new room is `stored`, is not `signed`, and has no limits of `retention`.

        A `private` room does not get the cluster's spare admin, who could read it. A `work_queue` deletes each job that
        all its consumers have finished. Without that option, a new room is none, and an existing one may be either.

        `id_window` is the time for which the room remembers a message id, from 120 seconds to the default of a day.
        """
        policy = {"encrypted": encrypted, "stored": stored, "signed": signed, "share_history": share_history}
        limits = _requests.retention(retention)
        settings = {"retention": limits, "work_queue": work_queue, "id_window_ms": milliseconds("id_window", id_window)}
        request = encode("ensure_room", room=subject, private=private, **settings, **policy)
        fields, _ = await self._connection.call(request)
        return Room(self._connection, fields)

    async def rooms(self, filter: str | None = None) -> list[Room]:
        """Returns the rooms that the user may read, or those among them that match a filter such as `ops.>`."""
        fields, _ = await self._connection.call(encode("list_rooms", filter=filter))
        return [Room(self._connection, room) for room in fields["rooms"]]

    def messages(
        self, filter: str, *, start: Start = "latest", after: str | None = None, until_end: bool = False
    ) -> Subscription:
        """Subscribes to all rooms that match a filter, as `Room.messages` does. `after` allows no wildcard."""
        request = _requests.subscribe(filter, start, after, until_end)
        return Subscription(self._connection, request)

    def consumer(
        self,
        filter: str,
        name: str,
        *,
        owner: str | None = None,
        start: Start = "earliest",
        key: str | None = None,
        ack_wait: float | None = None,
        retry: float | None = None,
        deliveries_max: int | None = None,
        unacked_max: int | None = None,
        rate: str | None = None,
    ) -> Consumer:
        """Describes a work queue over all rooms that match a filter. `run` creates it at `start` unless it exists.

        An existing consumer keeps its position, and the settings that are not given here. `rate`, such as "10/s"
        or "600/m", limits the deliveries in each room for all workers together, and "none" removes the limit.
        `unacked_max` limits the unacknowledged jobs in each room, also for all workers together; one gets half.

        `owner` chooses among several consumers with one name. Such a consumer is neither created nor changed.
        """
        settings = _requests.consumer_settings(start, key, ack_wait, retry, deliveries_max, unacked_max, rate)
        return Consumer(self._connection, {"filter": filter, "consumer": name, "owner": owner}, settings)

    @property
    def state(self) -> ConnectionState:
        """The state after the last connection event, or `disconnected` once the bus is closed."""
        return "disconnected" if self._connection.engine.is_closed else self._monitor.state

    async def health(self, timeout: float = 2) -> Health:
        """Checks that the cluster has a quorum and accepts the credentials. It does not raise in an outage."""
        fields, _ = await self._connection.call(encode("health", timeout_ms=milliseconds("timeout", timeout)))
        return Health(fields["ok"], fields["latency_ms"] / 1000, error_of(fields))

    async def stats(self) -> Stats:
        """Returns the counters of this bus, without asking the cluster."""
        fields, _ = await self._connection.call(encode("stats"))
        return Stats(**fields)

    async def wait_connected(self, timeout: float | None = None) -> None:
        """Waits for the first connection of a lazy bus. Raises if it is refused, and `TimeoutError` after `timeout`."""
        await self._connection.call(encode("wait_connected"), timeout=timeout)

    async def close(self, timeout: float = CLOSE_TIMEOUT) -> None:
        """Lets running handlers finish, waits for the publishes in flight, releases the locks, and ends all calls.

        Raises `OUTCOME_UNKNOWN` if a job or a publish has not ended after `timeout`, and the error of an enqueued
        message whose answer nobody has asked for. The bus is closed in any case, and closing again waits for the same
        result. The end of the program closes the bus too, and exits with the code 1 if that fails.
        """
        await self._connection.close(timeout)

    async def __aexit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        # `sys.exit()` reports success, so it must wait and fail as the normal end of the block does.
        if isinstance(error, SystemExit) and not error.code:
            await self.close()
        else:
            await super().__aexit__(kind, error, traceback)

    async def _leave(self, error: BaseException | None, timeout: float | None) -> None:
        await (self.close() if timeout is None else self.close(timeout))


class Room:
    """A room that `Bus.room`, `ensure_room` or `rooms` has found. It never stands for a later one with its subject."""

    def __init__(self, connection: Connection, fields: Fields) -> None:
        self._connection = connection
        self._fields = fields
        self._subject: str = fields["subject"]
        self._to = {"room": self.subject, "room_id": fields["room_id"], "encrypted": self.encrypted}
        # Most publishes have no options, and share this request.
        self._plain_publish = encode("publish", to=self._to)
        # Most callers pass the same options each time, so the last request without headers is kept with them.
        self._last_request: tuple[object, bytes] = (None, b"")

    @property
    def subject(self) -> str:
        """The name of the room."""
        return self._subject

    @property
    def encrypted(self) -> bool:
        """True if the nodes cannot read the messages. This object then never sends any in plaintext."""
        return bool(self._fields["encrypted"])

    def __repr__(self) -> str:
        return f"<Room {self.subject}, {'encrypted' if self.encrypted else 'plaintext'}>"

    async def publish(
        self,
        body: Body,
        *,
        id: str | None = None,
        keep_first: bool = False,
        headers: Headers | None = None,
        ttl: float | None = None,
        delay: float | None = None,
        at: datetime | None = None,
        reply_to: Message | None = None,
    ) -> Ack:
        """Publishes a message, and returns once a majority of the nodes has stored it.

        A cancelled or interrupted publish may still be stored. The room stores each `id` once, so repeating is safe.
        Other content under a known `id` raises `ID_REUSED`, unless `keep_first` says that the first message counts.
        `reply_to` makes the message an answer to another one of this room, in that message's thread.

        With `delay` in seconds, or a time `at`, the cluster holds the message and publishes it then. It has at most
        64 KiB and no `ttl`, and keeps no order with other messages. With an `id`, a repeat has no effect, even if the
        message was published or cancelled since.
        """
        request = self._publish(id, keep_first, headers, ttl, delay, at, reply_to)
        connection = self._connection
        if connection.tracing is None:
            return await connection.publish(self._subject, request, to_bytes(body))
        with connection.span("send", self._subject, id=id):
            ack = await connection.publish(self._subject, connection.traced(request), to_bytes(body))
            connection.tracing._stored(ack.sequence)
            return ack

    async def enqueue(
        self,
        body: Body,
        *,
        id: str | None = None,
        keep_first: bool = False,
        headers: Headers | None = None,
        ttl: float | None = None,
        delay: float | None = None,
        at: datetime | None = None,
        reply_to: Message | None = None,
    ) -> asyncio.Future[Ack]:
        """Begins a `publish`, and returns the future of its answer. It waits only while too many are in flight.

        The messages of a room are stored in the order of the calls.
        """
        request = self._enqueued(id, keep_first, headers, ttl, delay, at, reply_to)
        return await cast(LoopConnection, self._connection).enqueue(self._subject, request, to_bytes(body))

    def _enqueued(
        self,
        id: str | None,
        keep_first: bool,
        headers: Headers | None,
        ttl: float | None,
        delay: float | None,
        at: datetime | None,
        reply_to: Message | None,
    ) -> bytes:
        request = self._publish(id, keep_first, headers, ttl, delay, at, reply_to)
        if self._connection.tracing is None:
            return request
        with self._connection.span("send", self._subject, id=id):
            return self._connection.traced(request)

    def _publish(
        self,
        id: str | None,
        keep_first: bool,
        headers: Headers | None,
        ttl: float | None,
        delay: float | None,
        at: datetime | None,
        reply_to: Message | None,
    ) -> bytes:
        is_untimed = ttl is None and delay is None and at is None
        if headers is None and is_untimed and reply_to is None and not keep_first:
            return self._plain_publish if id is None else _requests.with_id(self._plain_publish, id)
        listed = pairs(headers)
        question = None
        if reply_to is not None:
            listed = pairs(self._answering(reply_to) | dict(listed))
            question = reply_to.position
        fields = {"headers": listed, "ttl_ms": milliseconds("ttl", ttl), "reply_to": question}
        due = {"delay_ms": milliseconds_or_zero("delay", delay), "at_ms": None if at is None else epoch_ms("at", at)}
        return encode("publish", to=self._to, id=id, keep_first=keep_first, **fields, **due)

    def _answering(self, message: Message) -> dict[str, str]:
        if not isinstance(message, Message):
            raise TypeError(f"reply_to is of type {type(message).__name__}; expected a Message")
        if message.subject != self.subject:
            found = f"publish to {self.subject}: reply_to is a message of {message.subject}"
            raise Error("INVALID", found, remedy="answer in the room of the message")
        if message._room_id != self._fields["room_id"]:
            found = f"publish to {self.subject}: reply_to is from another room with this subject, and one was removed"
            raise Error("ROOM_CLOSED", found, remedy="if the later room may get the answer, publish without reply_to")
        headers = {"unibus-reply-to": str(message.sequence)}
        if "unibus-thread" in message.headers:
            headers["unibus-thread"] = message.headers["unibus-thread"]
        return headers

    def messages(self, *, start: Start = "latest", after: str | None = None, until_end: bool = False) -> Subscription:
        """Subscribes to the room. With `until_end`, iteration ends after the stored messages.

        `after` takes the saved `position` of a message, and resumes behind it instead of at `start`.
        """
        request = _requests.subscribe(self.subject, start, after, until_end, self._to)
        return Subscription(self._connection, request)

    def consumer(
        self,
        name: str,
        *,
        owner: str | None = None,
        start: Start = "earliest",
        key: str | None = None,
        ack_wait: float | None = None,
        retry: float | None = None,
        deliveries_max: int | None = None,
        unacked_max: int | None = None,
        rate: str | None = None,
    ) -> Consumer:
        """Describes a work queue of the room, as `Bus.consumer` does."""
        settings = _requests.consumer_settings(start, key, ack_wait, retry, deliveries_max, unacked_max, rate)
        names = {"filter": self.subject, "consumer": name, "owner": owner, "pinned": self._to}
        return Consumer(self._connection, names, settings)

    async def call(
        self, body: Body, *, headers: Headers | None = None, timeout: float = 10, fail_fast: bool = False
    ) -> Reply:
        """Sends a request to one of the room's services, and returns its reply or raises `ServiceError`.

        If nobody serves the room, it raises `NO_REPLIER`: at once with `fail_fast`, and otherwise after `timeout`.
        """
        request = self._request(headers, timeout, fail_fast, in_parts=False)
        with self._connection.span("request", self.subject):
            fields, answer = await self._connection.call(request, to_bytes(body))
            if fields["failed"]:
                raise ServiceError(self.subject, answer.decode(errors="replace"))
        return Reply(fields["message"], answer)

    def call_in_parts(
        self, body: Body, *, headers: Headers | None = None, timeout: float = 10, fail_fast: bool = False
    ) -> Parts:
        """Sends a request as `call` does, and iterates over the parts of its answer. `timeout` covers all of them."""
        request = self._request(headers, timeout, fail_fast, in_parts=True)
        with self._connection.span("request", self.subject):
            return Parts(self._connection, self._connection.traced(request), to_bytes(body), self.subject)

    def _request(self, headers: Headers | None, timeout: float, fail_fast: bool, in_parts: bool) -> bytes:
        options = {"timeout_ms": milliseconds("timeout", timeout), "fail_fast": fail_fast, "in_parts": in_parts}
        if headers is not None:
            return encode("request", to=self._to, headers=pairs(headers), **options)
        last_options, request = self._last_request
        if options != last_options:
            request = encode("request", to=self._to, **options)
            self._last_request = (options, request)
        return request

    async def serve(
        self,
        handler: Callable[[Message], Awaitable[Answer] | AsyncGenerator[Part, None] | PlainAnswer],
        *,
        parallel: int = 1,
        timeout: float = 3600,
        direct: bool = True,
        stop: asyncio.Event | None = None,
        ready: asyncio.Event | None = None,
    ) -> None:
        """Answers requests with the results of `handler`, and sets `ready` once requests can arrive.

        A handler that is a generator streams its answer: `call_in_parts` gets each yielded part, and `call` their sum.

        If the handler raises, the requester gets the exception's type and text. After `timeout` the request fails, and
        the handler is cancelled unless it runs in a thread. A service stops as `Consumer.run` does.

        With `direct`, consecutive requests skip the search for a free replier. If this process crashes, such a request
        ends with `OUTCOME_UNKNOWN` instead of going to another replier.
        """
        timeout_ms = milliseconds("timeout", timeout)
        handlers = count("parallel", parallel)
        request = encode("serve", to=self._to, parallel=handlers, direct=direct, timeout_ms=timeout_ms)
        await run_handlers(self._connection, request, handler, stop, ready, is_direct=direct)

    async def put_file(
        self,
        source: PathOrFile,
        *,
        name: str | None = None,
        id: str | None = None,
        keep_first: bool = False,
        headers: Headers | None = None,
    ) -> StoredFile:
        """Stores the content of a path or of an open binary file. `name` defaults to the last part of the path.

        After a failure, a seekable file is back where it was. Any other is consumed, so open it again for a retry.
        `id` and `keep_first` are those of `publish`.
        """
        connection = self._connection
        with connection.span("send", self.subject, id=id), _files.reading(source, name) as (content, stored_name):
            fields = {"name": stored_name, "size": content.size, "headers": pairs(headers)}
            request = encode("put_file", to=self._to, id=id, keep_first=keep_first, **fields)
            with closing(connection.items(connection.traced(request))) as upload:
                while await upload.next():
                    upload.stream.write(to_bytes(await connection.blocking(content.read)))
                stored = StoredFile(**upload.stream.result)
            if connection.tracing is not None:
                connection.tracing._stored(stored.sequence)
            return stored

    async def get_file(self, sequence: int, target: PathOrFile) -> File:
        """Fetches the file of a message. A path is created or replaced only once the content is verified.

        An open binary file gets the content as it arrives, so discard it if the call raises.
        """
        request = self._pinned("get_file", sequence=sequence)
        with (
            _files.Download(target) as download,
            closing(self._connection.items(self._connection.traced(request), has_credit=True)) as pieces,
        ):
            while piece := await pieces.next():
                await self._connection.blocking(functools.partial(download.write, piece[1]))
            await self._connection.blocking(download.keep)
            return File(**pieces.stream.result)

    async def state(self) -> State:
        """Opens the keys, locks and schedules of a stored room. Keep the result for further calls."""
        await self._connection.call(encode("state_open", to=self._to))
        return State(self._connection, self._to)

    async def members(self) -> list[Member]:
        """Returns the members of the room."""
        fields, _ = await self._connection.call(self._pinned("members"))
        return [Member(**member) for member in fields["members"]]

    async def add_member(self, user: str, role: Role = "member") -> int:
        """Adds a user, who also gets the room's history if the room shares it or is a work queue.

        Returns the number of earlier messages that stay closed to a new member. An admin opens them with
        `unibusctl room member share ROOM USER --all-history`. Repeating the call completes it, and returns 0.
        """
        fields, _ = await self._connection.call(self._pinned("add_member", user=user, role=role))
        return int(fields["closed_messages"])

    async def remove_member(self, user: str) -> None:
        """Removes a user, who cannot read later messages."""
        await self._connection.call(self._pinned("remove_member", user=user))

    async def remove(self) -> None:
        """Removes the room with all its messages."""
        await self._connection.call(self._pinned("remove_room"))

    def _pinned(self, op: str, **fields: object) -> bytes:
        return encode(op, room=self.subject, pinned=self._to, **fields)


@final
class Subscription(Reader[Message]):
    """The messages of a room or filter. A `with` block waits until the subscription stands, and closes it afterwards.

    Iteration raises `Cut` after a restore of the cluster, and can then go on. Cancelling a read loses no message.
    """

    _is_ready = False

    def _value_of(self, item: Item) -> Message | None:
        self._is_ready = True
        fields, body = item
        if "cut" in fields:
            raise Cut(**fields["cut"])
        return Message(fields["message"], body) if "message" in fields else None

    async def __aenter__(self) -> Subscription:
        if not self._is_ready:
            await self._items.next()
            self._is_ready = True
        return self


@final
class Parts(Reader[bytes]):
    """The parts of an answer, which add up to its body. Iteration raises the errors of `Room.call`, also after parts.

    Closing the object gives the request up, although its service goes on.
    """

    def __init__(self, connection: Connection, request: bytes, body: bytes, subject: str) -> None:
        self._items = connection.items(request, body=body)
        self._items.stream.may_have_effect = True
        self._subject = subject
        self.reply: Reply | None = None
        """The whole reply with its headers, once the iteration has reached the end."""

    def _value_of(self, item: Item) -> bytes:
        return item[1]

    async def __anext__(self) -> bytes:
        try:
            return await super().__anext__()
        except StopAsyncIteration:
            stream = self._items.stream
            if not stream.has_succeeded:
                raise
        if stream.result["failed"]:
            raise ServiceError(self._subject, stream.result_body.decode(errors="replace"))
        self.reply = Reply(stream.result["message"], stream.result_body)
        raise StopAsyncIteration
