"""Measures one row on one cluster."""

import os
import resource
import subprocess
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass, replace
from pathlib import Path

from clients import Client, Turn
from clusters import TIMEOUT_SECONDS, Cluster, Failed, UnibusCluster, cpu_seconds, end
from results import Measurement
from rows import GO, LARGE, LAST, NATS, NATS_FSYNC, ROWS, SHELL, UNIBUS, Row

# The servers count as idle once they all use less than this share of a core during one look.
IDLE_CORES = 0.3
LOOK_SECONDS = 0.03
LOOKS_MAX = 100
# About the rate of `pub --lines`, which gets its whole input at once.
LINES_PER_SECOND = 100_000
# The time that perf needs to attach to all threads.
PERF_START_SECONDS = 1
LIBRARIES = {LAST: UNIBUS, NATS_FSYNC: NATS}


@dataclass(frozen=True)
class Turns:
    """Gives turns to clusters that run side by side."""

    clusters: dict[str, Cluster]
    seconds: float
    is_plaintext: bool
    # The folder for profiles, if they are wanted.
    perf: Path | None

    def measure(self, cluster: Cluster, language: str, row: Row) -> Measurement:
        if row.load == "disk":
            return self._measure_space(cluster, row)
        self.fill(cluster, row)
        turn = self.turn(cluster, language, row)
        if row.load == "cold":
            return self._measure_starts(cluster, language, turn)
        if language == SHELL:
            return self._measure_lines(cluster, turn)

        with ExitStack() as stack:
            servers = list(cluster.pids)
            if row.load == "gate":
                pid, turn = stack.enter_context(gate(cluster, turn))
                servers.append(pid)
            client = stack.enter_context(closing(Client(cluster, language, turn)))
            self.settle()
            if self.perf:
                path = self.perf / f"{language}-{row.name}-{cluster.system}.data"
                stack.enter_context(profile(path, [client.pid, *servers]))
            found = client.measure(servers)
        if not row.backlog:
            cluster.stored[turn.room] += found.count
        return found

    def turn(self, cluster: Cluster, language: str, row: Row) -> Turn:
        backlog = row.backlog
        return Turn(
            library=LIBRARIES.get(cluster.system, cluster.system),
            load=row.load,
            room=backlog.room if backlog else row.name,
            name=f"{language}-{row.name}",
            size=row.size,
            tasks=row.tasks,
            has_ids=row.has_ids,
            has_keys=row.has_keys,
            count=backlog.count or max(1, int(backlog.per_second * self.seconds)) if backlog else 0,
            seconds=row.seconds or self.seconds,
            is_plaintext=self.is_plaintext,
        )

    def create(self, cluster: Cluster, room: str) -> None:
        """Creates a room. The Go client waits until the cluster is ready for that."""
        turn = replace(self.turn(cluster, GO, ROWS["cold"]), load="create", room=room)
        cluster.call(turn.command(cluster, GO))

    def fill(self, cluster: Cluster, row: Row) -> None:
        """Publishes the messages that are missing from a row's backlog."""
        turn = self.turn(cluster, GO, row)
        missing = turn.count - cluster.stored[turn.room]
        if row.backlog and missing > 0:
            self._publish(cluster, replace(turn, load=row.backlog.load, count=missing))

    def settle(self) -> None:
        """Waits for the writes and the other work that earlier turns have left, so that the next one does not pay."""
        os.sync()
        pids = [pid for cluster in self.clusters.values() for pid in cluster.pids]
        for _ in range(LOOKS_MAX):
            before = cpu_seconds(pids)
            time.sleep(LOOK_SECONDS)
            if cpu_seconds(pids) - before < IDLE_CORES * LOOK_SECONDS:
                return

    def _publish(self, cluster: Cluster, turn: Turn) -> Measurement:
        with closing(Client(cluster, GO, replace(turn, tasks=1, seconds=TIMEOUT_SECONDS))) as client:
            found = client.measure(cluster.pids)
        cluster.stored[turn.room] += found.count
        return found

    def _measure_space(self, cluster: Cluster, row: Row) -> Measurement:
        assert isinstance(cluster, UnibusCluster)
        assert row.backlog
        turn = replace(self.turn(cluster, GO, row), load=row.backlog.load)
        before = cluster.segment_bytes()
        found = self._publish(cluster, turn)
        # A node writes its files in pieces of this size.
        self._publish(cluster, replace(turn, size=LARGE, count=1))
        self.settle()
        stored = cluster.segment_bytes() - before - LARGE
        if stored < found.count * row.size:
            raise Failed(f"n1 has written {stored} bytes, expected at least the {found.count} bodies")
        return replace(found, stored_bytes=stored)

    def _measure_starts(self, cluster: Cluster, language: str, turn: Turn) -> Measurement:
        publish = ["unibusctl", "pub", turn.room, "x" * turn.size]
        command = publish if language == SHELL else turn.command(cluster, language)
        # The first start fills the caches.
        cluster.call(command)
        self.settle()
        found = time_program(cluster, command, 1)
        while found.seconds < turn.seconds:
            found += time_program(cluster, command, 1)
        return found

    def _measure_lines(self, cluster: Cluster, turn: Turn) -> Measurement:
        if turn.load == "sublines":
            self.settle()
            options = f"--from earliest --lines --count {turn.count}"
            return time_program(cluster, ["unibusctl", "sub", turn.room, *options.split()], turn.count)

        self.create(cluster, turn.room)
        count = max(1, int(LINES_PER_SECOND * turn.seconds))
        path = cluster.home / "lines"
        path.write_text(("x" * turn.size + "\n") * count)
        self.settle()
        found = time_program(cluster, ["unibusctl", "pub", turn.room, "--lines"], count, path)
        cluster.stored[turn.room] += count
        return found


def time_program(cluster: Cluster, command: list[str], count: int, given: Path = Path(os.devnull)) -> Measurement:
    """Times a program that does `count` operations, from its start to its end."""

    def cpu_of_children() -> float:
        used = resource.getrusage(resource.RUSAGE_CHILDREN)
        return used.ru_utime + used.ru_stime

    client_before = cpu_of_children()
    servers_before = cpu_seconds(cluster.pids)
    begun = time.monotonic()
    with given.open() as file:
        cluster.call(command, stdin=file, stdout=subprocess.DEVNULL)
    seconds = time.monotonic() - begun
    return Measurement(count, seconds, cpu_of_children() - client_before, cpu_seconds(cluster.pids) - servers_before)


@contextmanager
def gate(cluster: Cluster, turn: Turn) -> Iterator[tuple[int, Turn]]:
    """Runs a gate. Yields its process id, and the turn with its address and a token."""
    config = f"{turn.name}.toml"
    (cluster.home / config).write_text('listen = "127.0.0.1:0"\n')
    command = ["unibusctl", "gate", "--config", config]
    token = cluster.call([*command, "token", "bench", "--publish", ">"]).strip()
    process = cluster.start(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL)
    try:
        assert process.stdout
        yield process.pid, replace(turn, gate_url=process.stdout.readline().strip(), gate_token=token)
    finally:
        end(process)


@contextmanager
def profile(path: Path, pids: list[int]) -> Iterator[None]:
    path.parent.mkdir(parents=True, exist_ok=True)
    command = ["perf", "record", "--quiet", "-F", "1999", "-g", "-o", str(path), "-p", ",".join(map(str, pids))]
    with subprocess.Popen(command) as perf:
        try:
            time.sleep(PERF_START_SECONDS)
            yield
        finally:
            perf.terminate()
