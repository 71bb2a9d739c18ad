"""Three nodes from `unibus-node plan` and two users, each on a host of a network, set up as the manual says."""

import http.client
import itertools
import json
import os
import re
import signal
import subprocess
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from network import Network

NODES = ["n1", "n2", "n3"]
NODE_PAIRS = list(itertools.combinations(NODES, 2))
USERS = ["alice", "bob"]
# The defaults of a plan. Each host has its own namespace, so they are always free.
CLIENT_PORT = 7400
PEER_PORT = 7401
ADMIN_PORT = 7402
# Ends a step that hangs; no step of a working cluster comes near it.
TIMEOUT_SECONDS = 120
# Leaders count as settled after this time without an election: several status exchanges between the nodes.
SETTLED_SECONDS = 5


class Failed(Exception):
    """A program failed, or something did not happen in time."""


def wait_for(what: str, holds: Callable[[], object], timeout: float = TIMEOUT_SECONDS) -> float:
    """Waits for a condition, and returns the seconds that it took."""
    begun = time.monotonic()
    while not holds():
        if time.monotonic() - begun > timeout:
            raise Failed(f"waited {timeout:.0f} s for {what}")
        time.sleep(0.2)
    return time.monotonic() - begun


@dataclass
class Program:
    """A started program, whose output goes to files."""

    command: str
    process: subprocess.Popen[bytes]
    output: Path
    errors: Path

    def is_running(self) -> bool:
        return self.process.poll() is None

    def feed(self, data: bytes) -> None:
        assert self.process.stdin
        self.process.stdin.write(data)
        self.process.stdin.flush()

    def finish(self, codes: tuple[int, ...] = (0,)) -> bytes:
        """Closes standard input, waits for one of the exit codes, and returns standard output."""
        # A wait with a timeout polls, which would add up to 50 ms to a measured time.
        watchdog = threading.Timer(TIMEOUT_SECONDS, self.process.kill)
        watchdog.start()
        try:
            self.process.communicate()
        finally:
            watchdog.cancel()
        if self.process.returncode == -signal.SIGKILL:
            raise Failed(f"{self.command}: killed, or still running after {TIMEOUT_SECONDS} s")
        if self.process.returncode not in codes:
            raise Failed(f"{self.command}: exit code {self.process.returncode}: {self.errors.read_text()[-1000:]}")
        return self.output.read_bytes()

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()


@dataclass(frozen=True)
class Room:
    subject: str
    group: str


class Cluster:
    def __init__(self, network: Network, binaries: Path, folder: Path) -> None:
        self.network = network
        self.folder = folder
        self.nodes: dict[str, Program] = {}
        # Variables that each later program of a host gets.
        self.environments: dict[str, dict[str, str]] = {host: {} for host in network.hosts}
        self._binaries = binaries
        self._programs: list[Program] = []
        self._numbers = itertools.count()

    def close(self) -> None:
        for program in self._programs:
            program.kill()

    def start(self, host: str, command: str) -> Program:
        """Starts a program on a host. The words of `command` contain no spaces."""
        name, *arguments = command.split()
        stem = self.folder / f"{next(self._numbers):03}-{host}-{arguments[0]}"
        output = stem.with_suffix(".out")
        errors = stem.with_suffix(".err")
        # The kernel ends the program even if this one is killed.
        words = ["setpriv", "--pdeathsig", "KILL", str(self._binaries / name), *arguments]
        env = {key: value for key, value in os.environ.items() if key == "PATH" or key.startswith("UNIBUS_NODE_")}
        env["HOME"] = str(self.folder / host)
        env.update(self.environments[host])
        with output.open("wb") as out, errors.open("wb") as err:
            process = self.network.hosts[host].call(
                lambda: subprocess.Popen(words, cwd=self.folder, env=env, stdin=subprocess.PIPE, stdout=out, stderr=err)
            )
        program = Program(command, process, output, errors)
        self._programs.append(program)
        return program

    def ctl(self, arguments: str, user: str = "alice") -> bytes:
        return self.start(user, f"unibusctl {arguments}").finish()

    def ctl_json(self, arguments: str) -> Any:
        return json.loads(self.ctl(f"{arguments} --json"))

    def start_node(self, node: str) -> None:
        self.nodes[node] = self.start(node, f"unibus-node run --config plan/{node}/node.toml")

    def form(self) -> None:
        """Plans and starts the nodes; alice becomes the admin and creates the root, and bob becomes a member."""
        addresses = {node: self.network.hosts[node].address for node in NODES}
        tables = [f'[[node]]\nname = "{node}"\nhost = "{addresses[node]}"\ndata_dir = "data"\n' for node in NODES]
        (self.folder / "cluster.toml").write_text("\n".join(tables))
        self.start("alice", "unibus-node plan cluster.toml --out plan").finish()
        for node in NODES:
            self.start_node(node)
        self.wait_ready()

        seeds = " ".join(f"--node {address}:{CLIENT_PORT}" for address in addresses.values())
        for user in USERS:
            self.ctl(f"identity new {user}", user)
            self.ctl(f"profile add {user} --identity {user}.identity --ca plan/n1/client-ca.crt {seeds}", user)
        self.start("n1", "unibus-node admin add --config plan/n1/node.toml --key alice.pub").finish()
        self.ctl("trust init --yes")
        self.ctl("user add bob --key bob.pub")
        self.ctl("whoami", "bob")

    def wait_ready(self) -> None:
        try:
            wait_for("the nodes to be ready", lambda: all(self._get(n, "/readyz").startswith("ready") for n in NODES))
        except Failed as failure:
            raise Failed(f"{failure}: {[self._get(node, '/readyz') for node in NODES]}") from None

    def settle(self) -> None:
        """Waits until every group is led by its preferred node, and stays there."""

        def is_settled() -> bool:
            before = self.terms()
            time.sleep(SETTLED_SECONDS)
            groups = self.ctl_json("group list")["groups"]
            return all(group["leader"] == group["preferred"] for group in groups) and self.terms() == before

        wait_for("the leaders to settle", is_settled)

    def create_room(self, subject: str, flags: str = "") -> Room:
        return Room(subject, f"s{self.ctl_json(f'room create {subject} {flags}')['shard']}")

    def roles(self, room: Room) -> list[str]:
        """The leader of a room's shard, its nearer follower, and its farther one."""
        leaders: list[str] = []

        def has_one_leader() -> bool:
            leaders[:] = [node for node in NODES if f"n{self._metric(node, 'leader').get(room.group)}" == node]
            return len(leaders) == 1

        wait_for(f"a leader of {room.group}", has_one_leader)
        followers = [node for node in NODES if node not in leaders]
        return leaders + sorted(followers, key=lambda node: self.network.round_trip_ms((leaders[0], node)))

    def terms(self) -> int:
        """The sum of all groups' Raft terms, which grows with every election."""
        seen = [self._metric(node, "term") for node in NODES]
        if not all(seen):
            raise Failed("a node does not report its terms")
        return sum(max(terms[group] for terms in seen) for group in seen[0])

    def applied(self, node: str, room: Room) -> int:
        return self._metric(node, "applied_index").get(room.group, 0)

    def clock_offsets(self, node: str) -> list[float]:
        """The seconds by which the other nodes' clocks are ahead, as a node has measured them."""
        pattern = r"^unibus_peer_clock_offset_seconds{[^}]*} (\S+)"
        return [float(value) for value in re.findall(pattern, self._get(node, "/metrics"), re.MULTILINE)]

    def _metric(self, node: str, name: str) -> dict[str, int]:
        pattern = rf'^unibus_group_{name}{{[^}}]*group="(\w+)"[^}}]*}} (\d+)'
        return {group: int(value) for group, value in re.findall(pattern, self._get(node, "/metrics"), re.MULTILINE)}

    def _get(self, node: str, path: str) -> str:
        """The answer of a node's admin port; empty while the node starts."""
        if not self.nodes[node].is_running():
            raise Failed(f"{node} has ended: {self.nodes[node].errors.read_text()[-1000:]}")
        connection = http.client.HTTPConnection("127.0.0.1", ADMIN_PORT, timeout=TIMEOUT_SECONDS)
        try:
            self.network.hosts[node].call(connection.connect)
            connection.request("GET", path)
            return connection.getresponse().read().decode()
        except ConnectionError:
            return ""
        finally:
            connection.close()
