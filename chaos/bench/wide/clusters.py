"""Three servers of each system, and the programs that run beside them.

The script `run` has created a network namespace for this process, so the ports of the peers are always free.
"""

import os
import subprocess
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import Any

import wan_cluster
from dev_cluster import DevCluster
from network import Link, Network
from rows import ETCD, GO, LAST, NATS_FSYNC, PYTHON, UNIBUS

NODES = range(3)
# Ends a program that hangs. No step of a working cluster comes near it.
TIMEOUT_SECONDS = 120
Process = subprocess.Popen[str]


class Failed(Exception):
    """A program has failed, or has not answered in time."""


def cpu_seconds(pids: Iterable[int]) -> float:
    """Returns the CPU time of processes, from the clocks of clock_getcpuclockid(3). /proc counts in steps of 10 ms."""
    return sum(time.clock_gettime(~pid << 3 | 2) for pid in pids)


def end(process: Process) -> None:
    with process:
        process.kill()


@contextmanager
def watchdog(process: Process) -> Iterator[None]:
    """Kills a process that hangs. A wait with a timeout would poll, and so add to a measured time."""
    timer = threading.Timer(TIMEOUT_SECONDS, process.kill)
    timer.start()
    try:
        yield
    finally:
        timer.cancel()


class Cluster(ExitStack):
    """The servers of one system in a new folder. `programs` is the folder that the script `run` has filled."""

    def __init__(self, system: str, programs: Path) -> None:
        super().__init__()
        self.system = system
        self.programs = programs
        self.build = LAST if system == LAST else UNIBUS
        self.bin = programs / self.build / "bin"
        self.home = Path(self.enter_context(tempfile.TemporaryDirectory(prefix="unibus-wide-")))
        self.pids: list[int] = []
        # The number of messages that each room holds at least.
        self.stored: Counter[str] = Counter()
        self.environment = {
            "HOME": str(self.home),
            "PATH": f"{self.bin}:{os.environ['PATH']}",
            "PYTHONPATH": str(programs / self.build / "python"),
            "PYTHONPYCACHEPREFIX": str(programs / "bytecode"),
            "UNIBUS_LIBRARY": str(self.bin / "libunibus.so"),
        }

    def start_servers(self) -> None:
        raise NotImplementedError

    def client_command(self, language: str) -> list[str]:
        if language == GO:
            return [str(self.programs / self.build / "go-client")]
        if language == PYTHON:
            return [str(self.programs / "python/bin/python"), str(Path(__file__).parent / "python/client.py")]
        return [str(self.programs / "node"), str(self.programs / "typescript" / self.build / "client.js")]

    def start(self, command: list[str], **files: Any) -> Process:
        """Starts a program that ends with the cluster at the latest."""
        process = self._on_host(
            lambda: subprocess.Popen(command, env=self.environment, cwd=self.home, text=True, **files)
        )
        self.callback(end, process)
        return process

    def call(self, command: list[str], **files: Any) -> str:
        """Runs a program to its end, and returns its output unless `files` redirect it."""
        files = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE} | files
        process = self.start(command, **files)
        with watchdog(process):
            output, errors = process.communicate()
        if process.returncode:
            raise Failed(f"{' '.join(command[:3])} exited with {process.returncode}: {errors[-1000:]}")
        return output

    def _on_host(self, start: Callable[[], Process]) -> Process:
        return start()

    def _start_server(self, command: list[str]) -> None:
        self.pids.append(self.start(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL).pid)


class UnibusCluster(Cluster):
    """The nodes of `unibus-node dev`, and the services `a` and `b`, which have no disk."""

    def start_servers(self) -> None:
        # An installed node has a worker thread for each core.
        environment = self.environment | {"TOKIO_WORKER_THREADS": str(len(os.sched_getaffinity(0)))}
        dev = DevCluster(self.bin, self.home, environment)
        self.callback(dev.close)
        # Killing the nodes saves the time in which they would hand over their leaderships.
        self.callback(dev.do, "kill n1 n2 n3")
        self.pids = dev.pids()
        self._add_services(lambda arguments: self.call(["unibusctl", *arguments.split()]))

    def segment_bytes(self) -> int:
        return sum(path.stat().st_size for path in self.home.glob("dev/n1/data/**/*.segment"))

    def _add_services(self, as_admin: Callable[[str], str]) -> None:
        # 0.4.0 reaches its best rates only with this policy.
        if "oldest-client" in as_admin("policy --help"):
            as_admin("policy oldest-client 0.4 --yes")
        bundles = {name: as_admin(f"service new {name} --creates > --out -").strip() for name in "ab"}
        self.environment |= {"UNIBUS_CREDENTIALS": bundles["a"], "BUNDLE_a": bundles["a"], "BUNDLE_b": bundles["b"]}


class DistantCluster(UnibusCluster):
    """Nodes that are 80 ms apart and 30 ms from the clients, on the links of the drill `wan`."""

    def start_servers(self) -> None:
        network = self.enter_context(closing(Network(wan_cluster.NODES + wan_cluster.USERS, [])))
        for pair in wan_cluster.NODE_PAIRS:
            network.connect(pair, Link(round_trip_ms=80, loss_percent=0, mbit=20))
        for user in wan_cluster.USERS:
            for node in wan_cluster.NODES:
                network.connect((user, node), Link(round_trip_ms=30, loss_percent=0, mbit=80))
        self._host = network.hosts["alice"]

        nodes = self.enter_context(closing(wan_cluster.Cluster(network, self.bin, self.home)))
        nodes.form()
        nodes.settle()
        self.pids = [node.process.pid for node in nodes.nodes.values()]
        self._add_services(lambda arguments: nodes.ctl(arguments).decode())

    def _on_host(self, start: Callable[[], Process]) -> Process:
        return self._host.call(start)


class NatsCluster(Cluster):
    """NATS JetStream with its defaults, or with an fsync before each acknowledgement."""

    def start_servers(self) -> None:
        has_fsync = self.system == NATS_FSYNC
        address = "127.0.0.2" if has_fsync else "127.0.0.1"
        settings = ", sync_interval: always" if has_fsync else ""
        routes = ", ".join(f"nats://{address}:{6222 + number}" for number in NODES)
        for number in NODES:
            (self.home / f"n{number}.conf").write_text(
                f"server_name: n{number}\nlisten: {address}:{4222 + number}\n"
                f"jetstream {{ store_dir: n{number}{settings} }}\n"
                f'cluster {{ name: bench, listen: "{address}:{6222 + number}", routes: [{routes}] }}\n'
            )
            self._start_server([str(self.programs / "nats-server"), "-c", f"n{number}.conf"])
        self.environment["NATS_URL"] = ",".join(f"nats://{address}:{4222 + number}" for number in NODES)


class EtcdCluster(Cluster):
    """etcd with its defaults, so with fsync and without TLS."""

    def start_servers(self) -> None:
        clients = [f"http://127.0.0.1:{2379 + number}" for number in NODES]
        peers = [f"http://127.0.0.1:{2480 + number}" for number in NODES]
        members = ",".join(f"e{number}={peers[number]}" for number in NODES)
        for number in NODES:
            options = (
                f"--name e{number} --initial-cluster {members} "
                f"--listen-client-urls {clients[number]} --advertise-client-urls {clients[number]} "
                f"--listen-peer-urls {peers[number]} --initial-advertise-peer-urls {peers[number]}"
            )
            self._start_server([str(self.programs / "etcd"), *options.split()])
        self.environment["ETCD_URL"] = ",".join(clients)


def on_loopback(system: str, programs: Path) -> Cluster:
    kind = UnibusCluster if system in (UNIBUS, LAST) else EtcdCluster if system == ETCD else NatsCluster
    return kind(system, programs)
