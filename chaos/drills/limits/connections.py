"""The limits of connections, streams, pages and tokens."""

import copy
import select
import socket
import ssl
import struct
import threading
from collections import deque
from contextlib import suppress
from dataclasses import replace
from itertools import cycle
from typing import Any

from outcomes import Failed, Refused
from page import KIB, value
from rpc import User, path_of
from stage import LARGE, WITHOUT_ROOT, Stage
from trials import Add, cuts, fills, refuses

# The types of HTTP/2 frames, and the flag that ends a stream's headers.
HEADERS, RST_STREAM, SETTINGS, PING, GOAWAY = 1, 3, 4, 6, 7
END_HEADERS = 4


def on_new_connection(user: User) -> User:
    moved = copy.copy(user)
    moved.channel = user.node.connect()
    return moved


def add_connections(stage: Stage, numbers: range) -> None:
    # The admin has the first connection.
    for _ in range(max(numbers.start, 1), numbers.stop):
        user = on_new_connection(stage.admin)
        try:
            user.call("WhoAmI")
        except (Failed, Refused):
            user.channel.close()
            raise


def open_tls(stage: Stage) -> ssl.SSLSocket:
    """Opens a connection to the node without a gRPC library."""
    context = ssl.create_default_context(cafile=stage.node.ca)
    context.set_alpn_protocols(["h2"])
    host, port = stage.node.address.split(":")
    return context.wrap_socket(socket.create_connection((host, int(port)), 20), server_hostname=host)


def subscribe(user: User) -> Any:
    return user.subscribe(filter="plain", start={"latest": {}}, heartbeat_ms=60_000)


@fills("CONNECTIONS_MAX", "closed at once", replace(LARGE, has_root=False))
def connections(stage: Stage) -> Add:
    # `unibus-node dev` does not pass this setting on, and only its clusters have a root here.
    stage.environment["UNIBUS_NODE_LIMITS_USER_CONNECTIONS"] = str(value("CONNECTIONS_MAX"))

    def add(numbers: range) -> None:
        try:
            add_connections(stage, numbers)
        except Failed as failure:
            # A full node spends no handshake on a connection. The admin's first one shows that the node is alive.
            stage.admin.call("WhoAmI")
            raise Refused(f"the connection was closed at once: {failure}") from None

    return add


@fills("CONNECTIONS_PER_USER_MAX", "has 64 connections")
def connections_of_a_user(stage: Stage) -> Add:
    return lambda numbers: add_connections(stage, numbers)


@fills("NOT_SIGNED_IN_MAX", "closed at once")
def connections_without_sign_in(stage: Stage) -> Add:
    def add(numbers: range) -> None:
        try:
            for _ in numbers:
                stage.enter_context(open_tls(stage))
        except (ConnectionError, ssl.SSLEOFError) as error:
            stage.admin.call("WhoAmI")
            raise Refused(f"the connection was closed at once: {error}") from None

    assert stage.admin
    return add


def relay_from(stage: Stage, source: str) -> str:
    """Returns an address that passes one connection on to the node, from the loopback address `source`."""
    listener = stage.enter_context(socket.create_server(("127.0.0.1", 0)))
    host, port = stage.node.address.split(":")

    def relay() -> None:
        with (
            suppress(OSError),
            listener.accept()[0] as client,
            socket.create_connection((host, int(port)), source_address=(source, 0)) as node,
        ):
            for end in (client, node):
                end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, True)
            while data := (sender := select.select([client, node], [], [])[0][0]).recv(64 * KIB):
                (node if sender is client else client).sendall(data)

    threading.Thread(target=relay, daemon=True).start()
    return f"127.0.0.1:{listener.getsockname()[1]}"


def add_challenges(stage: Stage, source_count: int, weight: int) -> Add:
    """Asks for challenges from so many addresses, and then answers the oldest. Each counts as `weight` items."""
    sources = [copy.copy(stage.admin) for _ in range(source_count)]
    for number, source in enumerate(sources):
        source.channel = stage.node.connect(relay_from(stage, f"127.0.0.{number + 2}"))
        source.call("WhoAmI")
    turns = cycle(sources)
    challenges: deque[Any] = deque()

    def add(numbers: range) -> None:
        challenges.extend(next(turns).call("Challenge") for _ in numbers[::weight])
        stage.admin.sign_in(challenge=challenges.popleft())
        # The answer has freed a place.
        challenges.append(next(turns).call("Challenge"))

    return add


@fills("CHALLENGES_MAX", "nonce|challenge")
def challenges_of_a_node(stage: Stage) -> Add:
    # With eleven addresses, none reaches its own limit.
    return add_challenges(stage, source_count=11, weight=1)


@fills("CHALLENGES_MAX", "nonce|challenge")
def challenges_of_an_address(stage: Stage) -> Add:
    return add_challenges(stage, source_count=1, weight=10)


@fills("USERS_PER_CONNECTION_MAX", "64 users", WITHOUT_ROOT)
def users_of_a_connection(stage: Stage) -> Add:
    shared = stage.node.connect()

    def add(numbers: range) -> None:
        for number in numbers:
            user = stage.admin.add_user(f"u{number}")
            user.channel.close()
            user.channel = shared
            user.call("WhoAmI")

    return add


@cuts("STREAMS_PER_CONNECTION_MAX")
def streams(stage: Stage, count: int) -> int:
    """Begins so many calls without a gRPC library, which would queue them. Returns how many the node keeps open."""

    def frame(kind: int, flags: int, stream: int, payload: bytes = b"") -> bytes:
        return len(payload).to_bytes(3, "big") + struct.pack(">BBI", kind, flags, stream) + payload

    def literal(text: str) -> bytes:
        """Encodes a string of HPACK, of up to 16 kB."""
        rest = len(text) - 127
        return (bytes([len(text)]) if rest < 0 else bytes([127, rest & 127 | 128, rest >> 7])) + text.encode()

    fields = {
        ":method": "POST",
        ":scheme": "https",
        ":path": path_of("WhoAmI"),
        ":authority": stage.node.address,
        "content-type": "application/grpc",
        "authorization": stage.admin.authorization,
    }
    headers = b"".join(b"\0" + literal(name) + literal(text) for name, text in fields.items())

    ended = 0
    with open_tls(stage) as tls, tls.makefile("rb") as answers:
        tls.sendall(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + frame(SETTINGS, 0, 0))
        for first in range(0, count, 512):
            # The answer to the ping follows the resets of the streams before it.
            numbers = range(first, min(first + 512, count))
            requests = b"".join(frame(HEADERS, END_HEADERS, 2 * number + 1, headers) for number in numbers)
            try:
                tls.sendall(requests + frame(PING, 0, 0, bytes(8)))
            except (ssl.SSLEOFError, ConnectionError):
                # The node has ended the connection before it has read all of these requests.
                return first - ended
            kind = None
            while kind != PING:
                head = answers.read(9)
                kind = head[3]
                payload = answers.read(int.from_bytes(head[:3], "big"))
                if kind == GOAWAY:
                    # The node ends a connection that keeps asking, and names the last stream that it has accepted.
                    return (int.from_bytes(payload[:4], "big") + 1) // 2
                ended += kind == RST_STREAM
    return count - ended


@fills("LONG_STREAMS_PER_CONNECTION_MAX", "960 subscriptions")
def subscriptions_of_a_connection(stage: Stage) -> Add:
    assert stage.room
    kept: list[Any] = []
    return lambda numbers: kept.extend(subscribe(stage.admin) for _ in numbers)


@fills("SUBSCRIPTIONS_MAX", "10000 subscriptions", LARGE)
def subscriptions(stage: Stage) -> Add:
    assert stage.room
    users = [
        on_new_connection(stage.admin)
        for _ in range(value("SUBSCRIPTIONS_MAX") // value("LONG_STREAMS_PER_CONNECTION_MAX") + 1)
    ]
    kept: list[Any] = []
    return lambda numbers: kept.extend(subscribe(users[number % len(users)]) for number in numbers)


@refuses("PAGE_MAX", "1000")
def page_size(stage: Stage, count: int) -> None:
    stage.admin.call("ListUsers", page_size=count)


@refuses("TOKEN_LIFETIME_MAX", "900000")
def token_lifetime(stage: Stage, ms: int) -> None:
    stage.admin.sign_in(ms)
