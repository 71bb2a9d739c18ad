"""Copies a stream of NATS JetStream to a room, in order. Usage: jetstream.py STREAM ROOM"""

import asyncio
import os
import sys

import nats
from nats.js.api import ConsumerConfig
from storing import store

import unibus


async def main(stream: str, subject: str) -> None:
    async with unibus.connect() as bus:
        room = await bus.room(subject)
        user, password = os.environ.get("NATS_USER"), os.environ.get("NATS_PASSWORD")
        source = await nats.connect(os.environ["NATS_URL"], user=user, password=password, allow_reconnect=False)
        # NATS forbids dots in this name. No subject contains a tilde, so each room has its own consumer.
        name = "unibus-" + subject.replace(".", "~")
        inbox = await source.subscribe(source.new_inbox())
        # With one unacknowledged message at a time, no message overtakes one that is delivered again.
        config = ConsumerConfig(durable_name=name, deliver_subject=inbox.subject, max_ack_pending=1, ack_wait=5)
        await source.jetstream().add_consumer(stream, config)
        while True:
            try:
                message = await inbox.next_msg(timeout=5)
            except asyncio.TimeoutError:
                await source.jetstream().consumer_info(stream, name)  # raises if the consumer or the connection is gone
                continue
            stored = message.metadata
            id = f"{stream}/{stored.sequence.stream}/{stored.timestamp.timestamp()}"
            await store(room, {"subject": message.subject, "headers": message.headers or {}}, message.data, id)
            await message.ack()


asyncio.run(main(*sys.argv[1:]))
