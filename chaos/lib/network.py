"""Hosts with distance, loss and limited bandwidth between them, on one machine.

A host is a thread in a network namespace of its own: the sockets and programs that the thread starts are on that host.
Its only interface besides loopback is a tun device, and a router process carries packets between those devices, so
TCP and QUIC meet the same links and no packet leaves the machine. The namespaces have no names and end with this
program.
"""

import ctypes
import fcntl
import heapq
import multiprocessing
import os
import random
import select
import shutil
import signal
import socket
import struct
import subprocess
import time
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from multiprocessing.connection import Connection
from multiprocessing.reduction import recv_handle, send_handle
from typing import TypeVar

T = TypeVar("T")
Pair = tuple[str, str]

# From linux/sched.h and linux/if_tun.h.
CLONE_NEWNET = 0x40000000
TUNSETIFF = 0x400454CA
IFF_TUN_NO_PI = 0x1001

MTU = 1500
SOURCE = slice(12, 16)
DESTINATION = slice(16, 20)
# A link drops packets that would wait longer than this, as a router with a common buffer size does.
QUEUE_SECONDS = 0.1
# Packets read from one host before the others get their turn.
BURST = 64


class Unavailable(Exception):
    """This machine lacks a tool or a right."""


@dataclass(frozen=True)
class Link:
    """The path between two hosts. Loss and bandwidth apply to each direction."""

    round_trip_ms: float
    loss_percent: float
    mbit: float


class Host:
    """A network namespace with one public address."""

    def __init__(self, number: int, behind_nat: bool) -> None:
        # 198.18.0.0/15 is reserved for benchmarks. The private address is the public one with its halves swapped,
        # so translating between them changes no checksum.
        self.address = f"198.18.10.{number}"
        self.local_address = f"10.{number}.198.18" if behind_nat else self.address
        self._thread = ThreadPoolExecutor(1)
        self.tun = self.call(self._set_up)

    def call(self, function: Callable[[], T]) -> T:
        """Runs a brief function on this host."""
        return self._thread.submit(function).result()

    def tcp_socket(self) -> socket.socket:
        return self.call(socket.socket)

    def sent_bytes(self) -> int:
        """Bytes of all IP packets that this host has sent to others."""

        def read() -> int:
            with open("/proc/thread-self/net/dev") as table:
                return next(int(row.split(":")[1].split()[8]) for row in table if "uplink:" in row)

        return self.call(read)

    def _set_up(self) -> int:
        if ctypes.CDLL(None, use_errno=True).unshare(CLONE_NEWNET) != 0:
            raise Unavailable(f"a network namespace needs root: {os.strerror(ctypes.get_errno())}")
        try:
            tun = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
            fcntl.ioctl(tun, TUNSETIFF, struct.pack("16sH22x", b"uplink", IFF_TUN_NO_PI))
        except OSError as error:
            raise Unavailable(f"/dev/net/tun: {error.strerror}") from error
        # The device's queue holds a second of packets, so a router that waits for a core loses none.
        commands = f"""link set lo up
            link set uplink mtu {MTU} txqueuelen 8192 up
            address add {self.local_address} dev uplink
            route add default dev uplink congctl cubic
        """
        subprocess.run(["ip", "-batch", "-"], input=commands.strip(), text=True, check=True)
        return tun


class Network:
    """Hosts and their links. Packets between hosts without a link vanish."""

    def __init__(self, names: Iterable[str], behind_nat: list[str]) -> None:
        for tool, package in [("ip", "iproute2"), ("setpriv", "util-linux")]:
            if not shutil.which(tool):
                raise Unavailable(f"{tool} ({package}) is not installed")
        self.hosts = {name: Host(number, name in behind_nat) for number, name in enumerate(names, 1)}
        self._links: dict[Pair, Link | None] = {}

        self._control, theirs = multiprocessing.Pipe()
        addresses = {name: (host.address, host.local_address) for name, host in self.hosts.items()}
        self._router = multiprocessing.get_context("spawn").Process(target=route, args=(theirs, addresses), daemon=True)
        self._router.start()
        theirs.close()
        for host in self.hosts.values():
            send_handle(self._control, host.tun, self._router.pid)
            os.close(host.tun)

    def close(self) -> None:
        self._control.close()
        self._router.join()

    def connect(self, pair: Pair, link: Link | None) -> None:
        """Sets a link; it is in force when this returns."""
        self._links[pair] = link
        self._links[pair[1], pair[0]] = link
        self._control.send(self._links)
        self._control.recv()

    def link(self, pair: Pair) -> Link:
        link = self._links[pair]
        assert link, f"{pair} are not connected"
        return link

    def round_trip_ms(self, pair: Pair) -> float:
        return self.link(pair).round_trip_ms

    def pairs_of(self, host: str) -> list[Pair]:
        return [pair for pair in self._links if pair[0] == host]

    @contextmanager
    def replaced(self, pairs: Iterable[Pair], link: Link | None) -> Iterator[None]:
        """Replaces links for a while; None cuts them."""
        before = {pair: self._links[pair] for pair in pairs}
        for pair in before:
            self.connect(pair, link)
        try:
            yield
        finally:
            for pair, usual in before.items():
                self.connect(pair, usual)


class Router:
    """Delays, drops and translates the packets between the tun devices."""

    def __init__(self, tuns: dict[str, int], addresses: dict[str, tuple[str, str]]) -> None:
        self.links: dict[Pair, Link | None] = {}
        self._tuns = tuns
        self._public = {name: socket.inet_aton(public) for name, (public, _) in addresses.items()}
        self._local = {name: socket.inet_aton(local) for name, (_, local) in addresses.items()}
        self._owners = {address: name for name, address in self._public.items()}
        self._busy_until: dict[Pair, float] = {}
        self._in_flight: list[tuple[float, int, bytes]] = []

    def accept(self, sender: str, packet: bytes) -> None:
        receiver = self._owners.get(packet[DESTINATION], "")
        pair = (sender, receiver)
        link = self.links.get(pair)
        if not link or random.random() * 100 < link.loss_percent:
            return
        now = time.monotonic()
        sent = max(now, self._busy_until.get(pair, now)) + len(packet) * 8 / (link.mbit * 1e6)
        if sent - now > QUEUE_SECONDS:
            return
        self._busy_until[pair] = sent
        packet = packet[: SOURCE.start] + self._public[sender] + self._local[receiver] + packet[DESTINATION.stop :]
        heapq.heappush(self._in_flight, (sent + link.round_trip_ms / 2000, self._tuns[receiver], packet))

    def deliver(self) -> float | None:
        """Delivers the packets that are due, and returns the seconds until the next one is."""
        while self._in_flight:
            wait = self._in_flight[0][0] - time.monotonic()
            if wait > 0:
                return wait
            _, tun, packet = heapq.heappop(self._in_flight)
            os.write(tun, packet)
        return None


def route(control: Connection, addresses: dict[str, tuple[str, str]]) -> None:
    """The router process. It ends when `control` is closed."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    # Time that the router waits for a core would count as distance.
    with suppress(PermissionError):
        os.nice(-10)
    tuns = {name: recv_handle(control) for name in addresses}
    senders = {tun: name for name, tun in tuns.items()}
    router = Router(tuns, addresses)
    with suppress(EOFError, ConnectionError):
        while True:
            readable, _, _ = select.select([control.fileno(), *senders], [], [], router.deliver())
            for source in readable:
                if source in senders:
                    with suppress(BlockingIOError):
                        for _ in range(BURST):
                            router.accept(senders[source], os.read(source, MTU))
                else:
                    router.links = control.recv()
                    control.send(None)


def tcp_bytes(sender: Host, receivers: list[Host], seconds: float) -> list[int]:
    """The bytes that one TCP connection to each receiver carries within `seconds`, all at the same time."""
    deadline = time.monotonic() + seconds
    block = os.urandom(1 << 16)

    def carry(receiver: Host) -> int:
        with receiver.tcp_socket() as listener, sender.tcp_socket() as outgoing:
            listener.listen()
            # Closing resets the connection, so that unsent bytes do not load the link afterwards.
            outgoing.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            outgoing.connect((receiver.address, listener.getsockname()[1]))
            outgoing.setblocking(False)
            received = 0
            with listener.accept()[0] as incoming:
                while (left := deadline - time.monotonic()) > 0:
                    readable, writable, _ = select.select([incoming], [outgoing], [], left)
                    if readable:
                        received += len(incoming.recv(len(block)))
                    if writable:
                        outgoing.send(block)
            return received

    with ThreadPoolExecutor(len(receivers)) as pool:
        return list(pool.map(carry, receivers))
