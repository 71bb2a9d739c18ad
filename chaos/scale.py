#!/usr/bin/env python3
"""Measures what many rooms and many subscribers cost a node, each beside a tenth of that number.

It uses three nodes of `unibus-node dev` from $BIN or target/release, and needs a quiet machine for about 30 minutes.
The exit code is 1 if a cost grows faster than the work.
"""

import argparse
import json
import os
import re
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from dev_cluster import DevCluster

BIN = Path(os.environ.get("BIN", Path(__file__).resolve().parent.parent / "target/release"))
GROWTH = 10
# `bench latency` creates a room for each measurement, and a cluster has at most a million.
SPARE_ROOMS = 100
# A node limits the connections of each user.
SUBSCRIBERS_PER_USER = 1000
# Seconds in which a node writes out what a load has left in memory.
SETTLE_SECONDS = 10
# Several of the subscribers' messages, which come once a second.
CPU_SAMPLE_SECONDS = 4
# Ten times the work may cost ten times as much, and this much more for the machine's noise.
NOISE = 1.2
# Publishing in another room has no more work to do at all.
LATENCY_GROWTH_MAX = 2.0

# Names and values, each as soon as it is measured, so that a later failure does not lose it.
Figures = Iterator[tuple[str, float]]


class Cluster:
    """Three nodes in a folder."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._environment = {"HOME": str(folder), "PATH": os.environ["PATH"]}
        self._dev = DevCluster(BIN, self._folder, self._environment)
        self._clients: list[subprocess.Popen[str]] = []

    def stop(self) -> None:
        """Stops the nodes, and the clients that a failure has left running."""
        for client in self._clients:
            client.kill()
            client.wait()
        self._dev.close()

    def restart_seconds(self) -> float:
        """Stops all nodes, and returns the time from their start until they are ready."""
        self.stop()
        begun = time.monotonic()
        self._dev = DevCluster(BIN, self._folder, self._environment)
        return time.monotonic() - begun

    def start_ctl(self, line: str, service: str = "") -> "subprocess.Popen[str]":
        """Starts `unibusctl` as the admin, or as a service.

        Real services have hosts of their own, so here they get only the processor time that the nodes leave.
        """
        priority = ["chrt", "--idle", "0"] if service else []
        command = [*priority, str(BIN / "unibusctl"), *line.split(), "--json"]
        environment = self._environment | ({"UNIBUS_CREDENTIALS_FILE": f"{service}.credentials"} if service else {})
        client = subprocess.Popen(command, cwd=self._folder, env=environment, stdout=subprocess.PIPE, text=True)
        self._clients.append(client)
        return client

    def ctl(self, line: str) -> Any:
        return report_of(self.start_ctl(line))

    def subscriptions(self) -> int:
        return sum(node["subscriptions"] for node in self.ctl("status")["nodes"])

    def _of_nodes(self, name: str) -> list[str]:
        """A file of /proc for each node."""
        return [Path(f"/proc/{pid}/{name}").read_text() for pid in self._dev.pids()]

    def memory_mib(self) -> float:
        """The resident memory of the node that uses most."""
        return max(int(re.findall(r"VmRSS:\s+(\d+)", table)[0]) for table in self._of_nodes("status")) / 1024

    def cpu_seconds(self) -> float:
        """The processor time that all nodes have used since their start."""
        # The times in user and kernel mode are the 12th and 13th field after the program's name.
        ticks = sum(int(field) for line in self._of_nodes("stat") for field in line.split(")")[-1].split()[11:13])
        return ticks / os.sysconf("SC_CLK_TCK")

    def cores(self) -> float:
        """The processor cores that all nodes use at present."""
        before = self.cpu_seconds()
        time.sleep(CPU_SAMPLE_SECONDS)
        return (self.cpu_seconds() - before) / CPU_SAMPLE_SECONDS

    def disk_mib(self) -> float:
        """The space that the first node takes."""
        return int(subprocess.check_output(["du", "-sm", self._folder / "dev/n1"]).split()[0])

    def latency_ms(self) -> float:
        """The median time of a publish in a new room, at 200 messages a second."""
        runs = [self.ctl("bench latency --rate 200 --for 2s")["latency_us"]["p50"] for _ in range(3)]
        return float(statistics.median(runs)) / 1000

    def bulk_seconds(self) -> float:
        """The time for a million messages of 1 KiB in a new room, which is enough for a snapshot of every group."""
        report = self.ctl("bench publish --size 1024 --publishers 8 --in-flight 128 --count 1000000")
        return 1_000_000 / float(report["messages_per_second"])


def report_of(ctl: "subprocess.Popen[str]") -> Any:
    output, _ = ctl.communicate()
    if ctl.returncode:
        sys.exit(f"{ctl.args!r}: exit code {ctl.returncode}")
    return json.loads(output)


@contextmanager
def new_cluster() -> Iterator[Cluster]:
    with tempfile.TemporaryDirectory(prefix="unibus-scale-") as folder:
        cluster = Cluster(Path(folder))
        try:
            yield cluster
        finally:
            cluster.stop()


def with_rooms(cluster: Cluster, count: int) -> Figures:
    created = cluster.ctl(f"bench rooms --rooms {max(count - SPARE_ROOMS, 1)} --parallel 512")
    time.sleep(SETTLE_SECONDS)
    yield "creation, s", created["duration_ms"] / 1000
    yield "CPU of all nodes for it, s", cluster.cpu_seconds()
    yield "memory, MiB", cluster.memory_mib()
    yield "disk, MiB", cluster.disk_mib()
    yield "publish latency, ms", cluster.latency_ms()
    yield "start, s", cluster.restart_seconds()
    yield "memory after the start, MiB", cluster.memory_mib()
    # The first snapshot after a start writes all rows, and later ones only those that have changed.
    yield "publishing the first GiB, s", cluster.bulk_seconds()
    yield "publishing the second GiB, s", cluster.bulk_seconds()


def with_subscribers(cluster: Cluster, count: int) -> Figures:
    """The subscribers are spread over the nodes, and all get one message a second."""
    shares = {f"reader{at}": min(count - at, SUBSCRIBERS_PER_USER) for at in range(0, count, SUBSCRIBERS_PER_USER)}
    for service in shares:
        cluster.ctl(f"room create {service} --plaintext")
        cluster.ctl(f"service new {service} --room {service}")

    begun = time.monotonic()
    load = "bench fanout --publishers 1 --rate 1 --size 1024 --for 30s --subscribers"
    readers = [cluster.start_ctl(f"{load} {share} --room {service}", service) for service, share in shares.items()]
    while all(reader.poll() is None for reader in readers) and cluster.subscriptions() < count:
        time.sleep(0.2)
    figures = {
        "subscribing, s": time.monotonic() - begun,
        "CPU of all nodes, cores": cluster.cores(),
        "publish latency, ms": cluster.latency_ms(),
        "memory, MiB": cluster.memory_mib(),
    }
    if any(reader.poll() == 0 for reader in readers):
        sys.exit("some subscribers have ended before the measurement did; use a quieter machine")
    for reader in readers:
        report_of(reader)
    yield from figures.items()


def compare(name: str, count: int, measure: Callable[[Cluster, int], Figures]) -> bool:
    """Prints the figures for a tenth of `count` and for all of it. Returns whether none grows too fast."""
    with new_cluster() as cluster:
        tenth = dict(measure(cluster, count // GROWTH))

    print(f"{name:<30}{count // GROWTH:>10,}{count:>11,}{'growth':>8}")
    holds = True
    with new_cluster() as cluster:
        for figure, many in measure(cluster, count):
            few = tenth[figure]
            limit = LATENCY_GROWTH_MAX if "latency" in figure else GROWTH * NOISE
            verdict = "" if many <= limit * few else f"  MISSED: at most {limit:g}"
            print(f"  {figure:<28}{few:>10.2f}{many:>11.2f}{many / few:>8.1f}{verdict}", flush=True)
            holds &= not verdict
    return holds


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rooms", type=int, default=1_000_000, help="0 skips them [%(default)s]")
    parser.add_argument("--subscribers", type=int, default=10_000, help="0 skips them [%(default)s]")
    arguments = parser.parse_args()
    parts = [("subscribers", arguments.subscribers, with_subscribers), ("rooms", arguments.rooms, with_rooms)]
    if any(count < 0 or 0 < count < GROWTH for _, count, _ in parts):
        parser.error(f"expected 0, or numbers of at least {GROWTH}")
    results = [compare(name, count, measure) for name, count, measure in parts if count]
    return 0 if all(results) else 1


if __name__ == "__main__":
    sys.exit(main())
