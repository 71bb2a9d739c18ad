"""Copies MQTT messages to one room, and the commands of another room to MQTT. Both can repeat.

Usage: mqtt.py TOPIC_FILTER EVENT_ROOM COMMAND_ROOM [COMMAND_TOPIC...]
"""

import asyncio
import json
import os
import sys
import time

from paho.mqtt.client import Client, ConnectFlags, MQTTMessage, MQTTv5
from paho.mqtt.enums import CallbackAPIVersion
from paho.mqtt.packettypes import PacketTypes
from paho.mqtt.properties import Properties
from paho.mqtt.reasoncodes import ReasonCode
from paho.mqtt.subscribeoptions import SubscribeOptions
from storing import own_setting, store

import unibus

COMMAND_LIFETIME_SECONDS = 300
SESSION_NEVER_EXPIRES = 0xFFFFFFFF
# The fixed header (at most 5), the topic's length (2), the packet id (2) and the expiry property (6).
PUBLISH_OVERHEAD_BYTES = 15


class Broker:
    """One connection of a lasting session. paho's thread only fills queues, so it can always send keep-alives."""

    def __init__(self, client_id: str) -> None:
        self.messages: asyncio.Queue[MQTTMessage] = asyncio.Queue()
        self.answers: asyncio.Queue[ReasonCode] = asyncio.Queue()
        self.disconnected = asyncio.Event()
        self.packet_bytes_max = sys.maxsize

        # After a reconnect, the packet id of a queued message could acknowledge another message.
        self.client = Client(
            CallbackAPIVersion.VERSION2, client_id, protocol=MQTTv5, manual_ack=True, reconnect_on_failure=False
        )
        post = asyncio.get_running_loop().call_soon_threadsafe

        def answer(
            _client: Client, _data: None, _packet: object, code: ReasonCode | list[ReasonCode], _: object
        ) -> None:
            post(self.answers.put_nowait, code[0] if isinstance(code, list) else code)

        def connect(_client: Client, _: None, flags: ConnectFlags, code: ReasonCode, limits: Properties | None) -> None:
            if not code.is_failure and not flags.session_present:
                print(
                    f"warning: the MQTT broker had no session for {client_id}. Unless this is the bridge's first "
                    "start, the messages since its last connection are lost; check the broker's persistence",
                    file=sys.stderr,
                )
            self.packet_bytes_max = getattr(limits, "MaximumPacketSize", sys.maxsize)
            post(self.answers.put_nowait, code)

        def receive(_client: Client, _data: None, message: MQTTMessage) -> None:
            post(self.messages.put_nowait, message)

        def disconnect(*_: object) -> None:
            post(self.disconnected.set)

        self.client.on_connect = connect
        self.client.on_subscribe = answer
        self.client.on_publish = answer
        self.client.on_message = receive
        self.client.on_disconnect = disconnect

    async def subscribe(self, topic_filter: str) -> None:
        self.client.username_pw_set(os.environ.get("MQTT_USER"), os.environ.get("MQTT_PASSWORD"))
        if authority := os.environ.get("MQTT_CA"):
            self.client.tls_set(authority)
        session = Properties(PacketTypes.CONNECT)  # type: ignore[no-untyped-call]
        session.SessionExpiryInterval = SESSION_NEVER_EXPIRES
        self.client.connect(
            os.environ["MQTT_HOST"], int(os.environ["MQTT_PORT"]), clean_start=False, properties=session
        )
        self.client.loop_start()
        if (code := await self.answers.get()).is_failure:
            raise ConnectionError(f"connect to the MQTT broker: {code}")

        options = SubscribeOptions(qos=1, noLocal=True, retainHandling=SubscribeOptions.RETAIN_SEND_IF_NEW_SUB)
        self.client.subscribe(topic_filter, options=options)
        if (code := await self.answers.get()) != "Granted QoS 1":
            raise ConnectionError(f"subscribe to {topic_filter} with QoS 1: {code}")
        print("subscribed to", topic_filter, flush=True)

    async def watch(self) -> None:
        await self.disconnected.wait()
        raise ConnectionError("the connection to the MQTT broker has ended")


async def copy_events(broker: Broker, room: unibus.Room) -> None:
    while True:
        message = await broker.messages.get()
        await store(room, {"topic": message.topic}, bytes(message.payload))
        broker.client.ack(message.mid, message.qos)


async def copy_commands(broker: Broker, room: unibus.Room, topics: tuple[str, ...]) -> None:
    async def send(job: unibus.Job) -> None:
        if job.file:
            raise unibus.DeadLetter("a file is not a command")
        line, _, payload = job.body.partition(b"\n")
        try:
            topic = json.loads(line)["topic"]
        except (ValueError, KeyError, TypeError, RecursionError):
            raise unibus.DeadLetter("the first line is not JSON with a topic") from None
        if topic not in topics:
            raise unibus.DeadLetter("the topic is not listed")
        # The broker would end the connection at every delivery of this command.
        if PUBLISH_OVERHEAD_BYTES + len(topic.encode()) + len(payload) > broker.packet_bytes_max:
            raise unibus.DeadLetter("the command is too large for the MQTT broker")
        seconds_left = int(job.time.timestamp() + COMMAND_LIFETIME_SECONDS - time.time())
        if seconds_left <= 0:
            raise unibus.DeadLetter("the command is too old")

        expiry = Properties(PacketTypes.PUBLISH)  # type: ignore[no-untyped-call]
        expiry.MessageExpiryInterval = seconds_left
        broker.client.publish(topic, payload, qos=1, properties=expiry)
        # One command is in flight at a time, so the next answer belongs to this one.
        if (code := await broker.answers.get()).is_failure:
            raise unibus.DeadLetter(f"the MQTT broker answered: {code}")

    await room.consumer("mqtt", ack_wait=5).run(send, in_order=True)


async def main(topic_filter: str, event_room: str, command_room: str, *topics: str) -> None:
    async with unibus.connect() as bus:
        events = await bus.room(event_room)
        commands = await bus.room(command_room)
        broker = Broker(await own_setting(bus, events, "MQTT_CLIENT_ID"))

        async def copy() -> None:
            await broker.subscribe(topic_filter)
            await asyncio.gather(copy_events(broker, events), copy_commands(broker, commands, topics))

        await asyncio.gather(copy(), broker.watch())


asyncio.run(main(*sys.argv[1:]))
