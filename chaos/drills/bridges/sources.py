"""The real servers with their bridges, set up as the guide prints them, and the traps of each."""

import asyncio
import io
import json
import logging
import os
import shutil
import signal
import subprocess
import threading
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path

import nats
import psycopg
import unibus.sync
from nats.js import JetStreamContext
from nats.js.api import RetentionPolicy
from paho.mqtt import publish
from restored import RestoredCluster
from stage import TIMEOUT, Process, blocks, cleanup, expect_output, free_port, listens, service, shell, until

# Part of topics, subjects and payloads. It must be on no node's disk.
PRIVATE = "only-for-members"
# `publish.multiple` logs a complaint after its own disconnect.
logging.getLogger("paho").addHandler(logging.NullHandler())


class Source(ABC):
    """A server, its bridge, and the payloads that went in and came out."""

    server: Process
    port: int

    def __init__(self, bus: unibus.sync.Bus, subject: str, command: str) -> None:
        self.name = type(self).__name__
        self.acknowledged: list[bytes] = []
        self.arrived: list[bytes] = []
        self.origins: dict[bytes, object] = {}
        self.subject = subject
        self.command = command
        self.bridge = service(f"{self.name}-bridge", command)
        threading.Thread(target=self._read, args=[bus.room(subject)], daemon=True).start()

    def _read(self, room: unibus.sync.Room) -> None:
        # Closing the bus ends the subscription. After any earlier error, `drain` misses messages.
        with suppress(unibus.Error):
            for message in room.messages(start="earliest"):
                assert message.encrypted
                content = io.BytesIO()
                if message.file:
                    room.get_file(message.sequence, content)
                line, _, payload = (content.getvalue() or message.body).partition(b"\n")
                self.origins[payload] = json.loads(line)
                self.arrived.append(payload)

    @abstractmethod
    def _write(self, payloads: list[bytes]) -> None:
        """Returns once the server has acknowledged all payloads."""

    @abstractmethod
    def check_traps(self) -> None: ...

    def send(self, payloads: list[bytes]) -> None:
        self._write(payloads)
        self.acknowledged += payloads

    def send_numbered(self, count: int) -> None:
        self.send([f"{PRIVATE} {len(self.acknowledged) + offset}".encode() for offset in range(count)])

    def until(self, expectation: str, condition: Callable[[], object]) -> None:
        """Waits, and meanwhile restarts the bridge as a service manager would."""

        def supervised() -> object:
            self.bridge.supervise()
            return condition()

        until(f"{self.name}: {expectation}", supervised)

    def drain(self) -> None:
        """Waits for all acknowledged payloads. The timeout applies to each, because a busy machine copies slowly."""
        while missing := set(self.acknowledged) - set(self.arrived):
            self.until(f"one of {len(missing)} missing payloads arrives", lambda: not missing.isdisjoint(self.arrived))

    def compare(self) -> None:
        assert self.arrived == self.acknowledged, f"{self.name}: expected each payload once, in order"

    def check_copy_of_deployment(self, staging: str) -> None:
        """Runs this bridge in another cluster, with the same rooms and the live source. It must refuse to start."""
        copy = self._start_copy(staging)
        assert copy.child.wait(TIMEOUT) != 0 and "has no key" in copy.log.read_text(), copy.log.read_text()

    def _start_copy(self, staging: str) -> Process:
        # The first word names the service's credentials, in whose place the other cluster's admin runs the bridge.
        program = self.command.split(maxsplit=1)[1]
        return Process(f"{self.name}-staging", f"{staging}; {program}")

    def check_rehearsal(self, restored: RestoredCluster) -> None:
        """Runs this bridge in a restored cluster while a live message waits. It must refuse to start."""
        self.bridge.kill()
        self.send([b"during the rehearsal"])
        copy = self._start_in(restored)
        assert copy.child.wait(TIMEOUT) != 0 and "was restored" in copy.log.read_text(), copy.log.read_text()
        assert b"during the rehearsal" not in restored.bodies(self.subject), f"{self.name}: the rehearsal has a message"

    def check_takeover(self, restored: RestoredCluster) -> None:
        """The restored cluster replaces the lost one, and gets the messages that have waited at the source."""
        self.bridge.kill()
        waiting = [b"after the loss %d." % number for number in range(3)]
        self.send(waiting)
        self._claim_again(restored)
        self.bridge = self._start_in(restored)
        self.until("the restored room has the messages", lambda: waiting[-1] in restored.bodies(self.subject))
        bodies = restored.bodies(self.subject)
        assert [bodies.count(payload) for payload in waiting] == [1, 1, 1], f"{self.name}: expected each payload once"
        self.bridge.kill()

    def _claim_again(self, restored: RestoredCluster) -> None:
        """Runs the command that the bridge prints."""
        refused = self._start_in(restored)
        assert refused.child.wait(TIMEOUT) != 0
        shell(f"{restored.admin}; {refused.log.read_text().rpartition('run as an admin: ')[2]}")

    def _start_in(self, restored: RestoredCluster) -> Process:
        return service(f"{self.name}-restored", f"{restored.service}; {self.command}")

    def kill_server(self) -> None:
        self.server.kill()

    def await_server(self) -> None:
        self.server.supervise()
        until(f"port {self.port} is open", lambda: listens(self.port))


class Mqtt(Source):
    TOPIC = f"home/Küche 1:{PRIVATE}"

    def __init__(self, bus: unibus.sync.Bus) -> None:
        settings, setup, command, trial, output = blocks("From MQTT")
        self._start_server(settings)
        shell(setup)
        super().__init__(bus, "home.events", command)
        until("the bridge has subscribed", lambda: "subscribed to" in self.bridge.log.read_text())
        expect_output(trial, output)
        self.acknowledged.append(b"21.5")

        # The lamp has a lasting session, and prints the expiry and the payload of each command.
        lamp = 'mosquitto_sub -h "$MQTT_HOST" -p "$MQTT_PORT" -V 5 -c -i lamp -q 1 -t "home/+/set" -F "command %E %x"'
        shell(f"{lamp} -E")
        self.lamp = Process("lamp", lamp)
        self.command_room = bus.room("home.commands")
        [trial] = blocks("To MQTT")
        shell(trial)
        self.commands = [b"ON"]

    def _start_server(self, settings: str) -> None:
        self.port = free_port()
        os.environ.update(MQTT_HOST="127.0.0.1", MQTT_PORT=str(self.port), MQTT_CA="mqtt.crt")
        os.environ.update(MQTT_USER="bridge", MQTT_PASSWORD=os.urandom(8).hex())
        shell("""
            openssl req -x509 -newkey rsa:2048 -nodes -keyout mqtt.key -out mqtt.crt -subj /CN=mqtt \
              -addext subjectAltName=IP:127.0.0.1
            umask 077
            printf '%s\n' '--cafile mqtt.crt' '-u device' "-P $MQTT_PASSWORD" | tee .config/mosquitto_{pub,sub}
            printf '%s\n' {bridge,device}":$MQTT_PASSWORD" >passwords
            mosquitto_passwd -U passwords
            printf '%s\n' 'topic home/#' 'user device' 'topic home/#' \
              'user bridge' 'topic read home/#' 'topic write home/lamp/set' >acl
        """)
        settings = settings.replace("/var/lib/mosquitto", str(Path.cwd()))
        Path("mosquitto.conf").write_text(
            f"{settings}user root\nallow_anonymous true\npassword_file passwords\nacl_file acl\nset_tcp_nodelay true\n"
            f"listener {self.port} 127.0.0.1\ncertfile mqtt.crt\nkeyfile mqtt.key\n"
        )
        self.server = Process("mosquitto", "mosquitto -c mosquitto.conf")
        self.await_server()

    def _write(self, payloads: list[bytes], qos: int = 1, retain: bool = False) -> None:
        messages = [(self.TOPIC, payload, qos, retain) for payload in payloads]
        publish.multiple([*messages], "127.0.0.1", self.port, tls={"ca_certs": "mqtt.crt"})

    def send_commands(self, payloads: list[bytes]) -> None:
        for answer in [self.command_room.enqueue(b'{"topic": "home/lamp/set"}\n' + payload) for payload in payloads]:
            answer.result(TIMEOUT)
        self.commands += payloads

    def received_commands(self) -> list[bytes]:
        self.lamp.supervise()
        lines = [line.split(" ") for line in self.lamp.log.read_text().split("\n")[:-1] if line.startswith("command ")]
        assert all(0 < int(expiry) <= 300 for _, expiry, _ in lines)
        return [bytes.fromhex(payload) for _, _, payload in lines]

    def drain(self) -> None:
        super().drain()
        self.until("all commands have arrived", lambda: set(self.commands) <= set(self.received_commands()))

    def compare(self) -> None:
        # An echo of a command would be an event that nobody has sent.
        assert set(self.arrived) == set(self.acknowledged), "expected only the events that were sent"
        assert list(dict.fromkeys(self.received_commands())) == self.commands, "expected the commands in order"

    def kill_server(self) -> None:
        # Mosquitto acknowledges before it saves, as the guide says. It logs each save before it writes.
        saves = self._saves()
        until("Mosquitto has saved", lambda: self._saves() >= saves + 2)
        self.server.kill()

    def _saves(self) -> int:
        return self.server.log.read_text().count("Saving in-memory database")

    def check_traps(self) -> None:
        self._write([b"retained"], retain=True)
        self.acknowledged.append(b"retained")
        # These outnumber the messages in flight, so the broker has the acknowledgements of the first three.
        self.send([b"same", b"same"])
        self.send_numbered(50)
        self.drain()
        assert self.origins[b"same"] == {"topic": self.TOPIC}

        # The backlog exceeds Mosquitto's default queue of 1,000.
        self.bridge.kill()
        self._write([b"QoS 0"], qos=0)
        self.acknowledged.append(b"QoS 0")
        self.send_numbered(1100)
        self.command_room.publish(b'{"topic": "home/lamp/set"}\nexpired', ttl=1)
        last = "unibusctl sub home.commands --from earliest --until-end --raw | tail -c 7"
        until("the command has expired", lambda: "expired" not in shell(last))
        self.drain()
        self.send_numbered(1)
        self.drain()
        assert self.arrived.count(b"retained") == 1
        assert self.arrived.count(b"same") == 2
        assert self.bridge.log.read_text().count("had no session") == 1, "expected a warning at the first start only"

        self.command_room.put_file(io.BytesIO(bytes(2 << 20)), name="oversized")
        for body in [b"", b"\xff", b"[]", b'{"topic": "home/door/set"}\nOPEN', b'{"topic": "home/fan/set"}\nFAST']:
            self.command_room.publish(body)
        self.send_commands([b"after the refused commands"])
        self.drain()
        dead_letters = shell("unibusctl consumer dead list home.commands mqtt --owner mqtt-bridge")
        for reason, count in {"a file": 1, "not JSON": 3, "not listed": 1, "Not authorized": 1}.items():
            assert dead_letters.count(reason) == count, dead_letters


def call_nats(action: Callable[[JetStreamContext], Awaitable[object]]) -> None:
    async def connected() -> None:
        async with await nats.connect(os.environ["NATS_URL"], connect_timeout=TIMEOUT) as connection:
            await action(connection.jetstream(timeout=TIMEOUT))

    asyncio.run(connected())


class JetStream(Source):
    SUBJECT = f"orders.{PRIVATE}"

    def __init__(self, bus: unibus.sync.Bus) -> None:
        setup, command, trial, output, _ = blocks("From NATS JetStream")
        self.port = free_port()
        os.environ["NATS_URL"] = f"nats://127.0.0.1:{self.port}"
        Path("nats.conf").write_text(f"listen: 127.0.0.1:{self.port}\nmax_payload: 8MB\njetstream {{store_dir: js}}\n")
        self.server = Process("nats-server", "nats-server -c nats.conf")
        self.await_server()
        self._create_stream()
        call_nats(lambda streams: streams.publish("orders.new", b"order 17"))

        shell(setup)
        super().__init__(bus, "nats.orders", command)
        expect_output(trial, output)
        self.acknowledged.append(b"order 17")

    def _create_stream(self) -> None:
        call_nats(lambda streams: streams.add_stream(name="ORDERS", subjects=["orders.>"]))

    def _write(self, payloads: list[bytes]) -> None:
        async def write(streams: JetStreamContext) -> None:
            for payload in payloads:
                await streams.publish(self.SUBJECT, payload, headers={"Status": "paid"})

        call_nats(write)

    def check_copy_of_deployment(self, staging: str) -> None:
        """The other cluster gets messages that the stopped live bridge has yet to copy, and so must the live room."""
        self.bridge.kill()
        self.send([b"while staging runs"])
        copy = self._start_copy(staging)
        last = f"{staging}; unibusctl sub nats.orders --from earliest --until-end --raw | tail -c 30 | tr -cd 'a-z '"
        until("the staging room has the message", lambda: "while staging runs" in shell(last))
        copy.kill()

    def check_rehearsal(self, restored: RestoredCluster) -> None:
        """The stream keeps its messages, so both clusters get them."""
        self.bridge.kill()
        self.send([b"during the rehearsal"])
        copy = self._start_in(restored)
        until("the restored room has the message", lambda: b"during the rehearsal" in restored.bodies(self.subject))
        copy.kill()

    def _claim_again(self, restored: RestoredCluster) -> None:
        """This bridge has no claim, and continues without a step of the operator."""

    def _check_upgrade(self) -> None:
        """A room without a place continues where the durable consumer of an earlier version has stopped."""
        setup, command, trial, *_ = (
            block.replace("nats.orders", "nats.old").replace("nats-bridge", "old-bridge").replace("ORDERS", "OLD")
            for block in blocks("From NATS JetStream")
        )

        async def copy_first_as_before(streams: JetStreamContext) -> None:
            await streams.add_stream(name="OLD", subjects=["old"])
            for payload in (b"copied before", b"waiting"):
                await streams.publish("old", payload)
            [first] = await (await streams.pull_subscribe("old", durable="unibus-nats~old")).fetch(1)
            await first.ack_sync()

        call_nats(copy_first_as_before)
        shell(setup)
        upgraded = service("old-bridge", command)
        expect_output(trial, '{"subject": "old", "headers": {}}\nwaiting')
        upgraded.kill()

    def check_traps(self) -> None:
        self._check_upgrade()

        # A room whose subject differs only in punctuation gets the messages that the first bridge has acknowledged.
        setup, command, trial, output, _ = (
            block.replace("nats.orders", "nats-orders").replace("nats-bridge", "second-bridge")
            for block in blocks("From NATS JetStream")
        )
        shell(setup)
        second_bridge = service("second-bridge", command)
        expect_output(trial, output)
        second_bridge.kill()

        # Without its place, the bridge copies the whole stream again, and the room must recognise every message.
        self.bridge.kill()
        shell("unibusctl kv delete nats.orders jetstream/ORDERS")
        self.send([b"after the replay"])
        self.drain()
        assert self.origins[b"after the replay"] == {"subject": self.SUBJECT, "headers": {"Status": "paid"}}

        # This message looks like a heartbeat of the server.
        headers = {"Status": "100", "Description": "Continue"}
        call_nats(lambda streams: streams.publish(self.SUBJECT, b"", headers=headers))
        self.acknowledged.append(b"")
        self.send_numbered(1)
        self.drain()
        assert self.origins[b""] == {"subject": self.SUBJECT, "headers": headers}

        # A new stream uses the same sequences for other messages.
        call_nats(lambda streams: streams.delete_stream("ORDERS"))
        self._create_stream()
        self.send_numbered(3)


class WorkQueue(Source):
    """A stream that deletes acknowledged messages, on the server of `JetStream`."""

    def __init__(self, bus: unibus.sync.Bus) -> None:
        setup, command, _, _, claim = (
            block.replace("nats.orders", "nats.jobs").replace("nats-bridge", "jobs-bridge").replace("ORDERS", "JOBS")
            for block in blocks("From NATS JetStream")
        )
        retention = RetentionPolicy.WORK_QUEUE
        call_nats(lambda streams: streams.add_stream(name="JOBS", subjects=["jobs"], retention=retention))
        shell(setup + claim)
        super().__init__(bus, "nats.jobs", command)

    def _write(self, payloads: list[bytes]) -> None:
        async def write(streams: JetStreamContext) -> None:
            for payload in payloads:
                await streams.publish("jobs", payload)

        call_nats(write)

    def check_traps(self) -> None:
        # A key that was set by hand has no position, so a restore could not be noticed.
        self.bridge.kill()
        shell("unibusctl kv put nats.jobs NATS_CONSUMER unibus-live")
        self.bridge.start()
        assert self.bridge.child.wait(TIMEOUT) != 0 and "not written by claim.py" in self.bridge.log.read_text()
        shell("python claim.py nats.jobs NATS_CONSUMER unibus-live")


class Outbox(Source):
    INSERT = "INSERT INTO outbox (payload) VALUES (%s)"

    def __init__(self, bus: unibus.sync.Bus) -> None:
        setup, command, trial, output = blocks("From a PostgreSQL outbox")
        self.port = free_port()
        os.environ.update(PGHOST="127.0.0.1", PGPORT=str(self.port), PGUSER="shop", PGDATABASE="postgres")
        os.environ["PGPASSWORD"] = os.urandom(8).hex()
        user = "nobody" if os.getuid() == 0 else None
        Path("pg").mkdir()
        if user:
            shutil.chown("pg", user)
        # Without a locale, the encoding is SQL_ASCII, for which psycopg returns text as bytes.
        shell('initdb --no-sync --no-locale -U shop -A scram-sha-256 --pwfile <(echo "$PGPASSWORD") pg', user)
        self.server = Process("postgres", "postgres -D pg -h 127.0.0.1 -k '' -c dynamic_shared_memory_type=mmap", user)
        cleanup.callback(self._stop_server)
        self.await_server()

        shell(setup)
        super().__init__(bus, "shop.events", command)
        expect_output(trial, output)
        self.acknowledged.append(b"order 17 is paid")

    def _stop_server(self) -> None:
        """Lets PostgreSQL free its shared memory, which SIGKILL would leave behind."""
        self.server.signal(signal.SIGQUIT)
        self.server.child.wait(TIMEOUT)

    def await_server(self) -> None:
        def is_ready() -> bool:
            # PostgreSQL refuses to start while children of a killed server are left.
            self.server.supervise()
            return subprocess.call(["pg_isready", "--quiet"]) == 0

        until("PostgreSQL is ready", is_ready)

    def _write(self, payloads: list[bytes]) -> None:
        with psycopg.connect() as database:
            database.cursor().executemany(self.INSERT, [[payload] for payload in payloads])

    def check_traps(self) -> None:
        with psycopg.connect() as slow:
            slow.execute(self.INSERT, [b"rolled back"])
            slow.rollback()
            slow.execute(self.INSERT, [b"committed late"])
            self.send_numbered(1)
            self.drain()
        self.acknowledged.append(b"committed late")
        self._await_empty_table()

        # The lock holds the bridge between storing a row and deleting it.
        self.bridge.kill()
        self.send_numbered(1)
        with psycopg.connect() as blocker:
            blocker.execute("LOCK outbox IN SHARE MODE")
            self.drain()
            waiting = "SELECT pg_terminate_backend(pid, 60000) FROM pg_locks WHERE NOT granted"
            until("the deletion is aborted", lambda: blocker.execute(waiting).rowcount)
            self.bridge.kill()
        assert self._rows() == 1
        self._await_empty_table()

        # Another row takes the position of the row that the bridge is about to delete.
        self.bridge.kill()
        shell("psql -c 'TRUNCATE outbox RESTART IDENTITY'")
        self.send_numbered(1)
        with psycopg.connect() as blocker:
            blocker.execute("LOCK outbox IN SHARE MODE")
            self.drain()
            blocker.execute("TRUNCATE outbox RESTART IDENTITY")
            blocker.execute(self.INSERT, [b"same position"])
        self.acknowledged.append(b"same position")
        self.drain()

    def _rows(self) -> int:
        return int(shell("psql -Atc 'SELECT count(*) FROM outbox'"))

    def _await_empty_table(self) -> None:
        self.until("the outbox is empty", lambda: self._rows() == 0)
