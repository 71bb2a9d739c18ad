"""Drives one client in Go, Python or TypeScript.

A client takes a `Turn` as JSON in its only argument. It prepares the load, warms it up, and prints a line. For each line
of its input it then runs the load, and prints the number of operations and their seconds. It ends with its input.
"""

import json
import subprocess
from dataclasses import asdict, dataclass

from clusters import Cluster, Failed, cpu_seconds, end, watchdog
from results import Measurement


@dataclass(frozen=True)
class Turn:
    """The parameters of a load. It ends after `seconds`, or earlier after `count` operations unless that is 0."""

    # The client's library: unibus, nats or etcd.
    library: str
    load: str
    room: str
    # A name that is new in the cluster, for a consumer, a second room and the prefix of ids.
    name: str
    size: int
    tasks: int
    has_ids: bool
    has_keys: bool
    count: int
    seconds: float
    is_plaintext: bool
    gate_url: str = ""
    gate_token: str = ""

    def command(self, cluster: Cluster, language: str) -> list[str]:
        return [*cluster.client_command(language), json.dumps(asdict(self))]


class Client:
    """A client that is ready once it is constructed."""

    def __init__(self, cluster: Cluster, language: str, turn: Turn) -> None:
        self._process = cluster.start(turn.command(cluster, language), stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        self.pid = self._process.pid
        self._read()

    def close(self) -> None:
        end(self._process)

    def measure(self, servers: list[int]) -> Measurement:
        """Runs the load once, and counts the CPU time of the client and of these servers."""
        client_before = cpu_seconds([self.pid])
        servers_before = cpu_seconds(servers)
        print(file=self._process.stdin, flush=True)
        count, seconds = self._read().split()
        client_cpu = cpu_seconds([self.pid]) - client_before
        server_cpu = cpu_seconds(servers) - servers_before
        if not int(count):
            raise Failed("no operation has finished within the time limit; raise --seconds")
        return Measurement(int(count), float(seconds), client_cpu, server_cpu)

    def _read(self) -> str:
        assert self._process.stdout
        with watchdog(self._process):
            line: str = self._process.stdout.readline()
        if not line:
            raise Failed(f"the client exited with {self._process.wait()}")
        return line
