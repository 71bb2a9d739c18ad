"""Copies a stream of NATS JetStream to a room, in order. Usage: jetstream.py STREAM ROOM"""

import asyncio
import json
import os
import sys
from contextlib import suppress
from datetime import datetime, timedelta

import nats
from nats.js import JetStreamContext
from nats.js.api import ConsumerConfig, DeliverPolicy, RetentionPolicy
from nats.js.errors import NotFoundError
from storing import own_setting, store

import unibus

# nats-py rounds the time of a delivered message, and truncates that of a fetched one.
TIME_TOLERANCE = timedelta(microseconds=2)


class Place:
    """The last message of a stream that a room has. It is kept in a key of that room."""

    def __init__(self, state: unibus.State, stream: str, entry: unibus.Entry | None) -> None:
        self.state = state
        self.stream = stream
        self.revision = entry.revision if entry else 0
        saved = json.loads(entry.value) if entry else None
        self.sequence: int = saved["sequence"] if saved else 0
        self.time = datetime.fromisoformat(saved["time"]) if saved else None

    @classmethod
    async def load(cls, room: unibus.Room, stream: str) -> "Place":
        state = await room.state()
        return cls(state, stream, await state.get(f"jetstream/{stream}"))

    async def start(self, streams: JetStreamContext, subject: str) -> ConsumerConfig:
        """Returns a temporary consumer that begins after this place."""
        if self.time is None:
            # An earlier version of this bridge kept its place in a durable consumer, which is only read here.
            with suppress(NotFoundError):
                earlier = await streams.consumer_info(self.stream, "unibus-" + subject.replace(".", "~"))
                self.sequence = earlier.ack_floor.stream_seq if earlier.ack_floor else 0
                print(f"starting after message {self.sequence}, the place of the consumer {earlier.name}", flush=True)
        elif not await self._is_in_stream(streams, self.time):
            # A stream that was restored or created again reuses its sequences, but not its times.
            return ConsumerConfig(deliver_policy=DeliverPolicy.BY_START_TIME, opt_start_time=self.time)
        return ConsumerConfig(deliver_policy=DeliverPolicy.BY_START_SEQUENCE, opt_start_seq=self.sequence + 1)

    async def _is_in_stream(self, streams: JetStreamContext, time: datetime) -> bool:
        try:
            found = await streams.get_msg(self.stream, self.sequence)
        except NotFoundError:
            return False
        return found.time is not None and abs(found.time - time) <= TIME_TOLERANCE

    async def save(self, sequence: int, time: datetime) -> None:
        """Moves the place to a stored message. Raises if another bridge or a restore has changed the key."""
        if 0 < self.sequence < sequence - 1:
            warning = f"warning: {self.stream} has deleted the messages {self.sequence + 1} to {sequence - 1}"
            print(warning, "before they were copied", file=sys.stderr, flush=True)
        value = json.dumps({"sequence": sequence, "time": time.isoformat()})
        self.revision = (await self.state.put(f"jetstream/{self.stream}", value, if_revision=self.revision)).revision
        self.sequence = sequence
        self.time = time

    async def check(self) -> None:
        """Exits if the key has changed, so that the next start continues from there."""
        entry = await self.state.get(f"jetstream/{self.stream}")
        if (entry.revision if entry else 0) != self.revision:
            sys.exit(f"the key jetstream/{self.stream} was changed by another bridge, a user or a restore; start again")


async def main(stream: str, subject: str) -> None:
    async with unibus.connect() as bus:
        room = await bus.room(subject)
        user, password = os.environ.get("NATS_USER"), os.environ.get("NATS_PASSWORD")
        source = await nats.connect(os.environ["NATS_URL"], user=user, password=password, allow_reconnect=False)
        streams = source.jetstream()
        # Work queues and interest streams keep a message only for the consumers that exist.
        keeps_messages = (await streams.stream_info(stream)).config.retention == RetentionPolicy.LIMITS
        if keeps_messages and not os.environ.get("NATS_CONSUMER"):
            place = await Place.load(room, stream)
            config = await place.start(streams, subject)
        else:
            place = None
            config = ConsumerConfig(durable_name=await own_setting(bus, room, "NATS_CONSUMER"))

        inbox = await source.subscribe(source.new_inbox())
        # With one unacknowledged message at a time, no message overtakes one that is delivered again.
        config = config.evolve(deliver_subject=inbox.subject, max_ack_pending=1, ack_wait=5)
        consumer = await streams.add_consumer(stream, config)
        while True:
            try:
                message = await inbox.next_msg(timeout=5)
            except asyncio.TimeoutError:
                await streams.consumer_info(stream, consumer.name)  # raises if the consumer or the connection is gone
                if place:
                    await place.check()
                continue
            stored = message.metadata
            id = f"{stream}/{stored.sequence.stream}/{stored.timestamp.timestamp()}"
            await store(room, {"subject": message.subject, "headers": message.headers or {}}, message.data, id)
            if place:
                await place.save(stored.sequence.stream, stored.timestamp)
            await message.ack()


asyncio.run(main(*sys.argv[1:]))
