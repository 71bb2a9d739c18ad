"""Kills, pauses, cuts and clock steps that are aimed at the leader of a room. One fault is in force at a time."""

import glob
import signal
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from network import Pair
from wan_cluster import NODES, Cluster, Failed, Room, wait_for

# Long enough for an election and for many requests on the longest link.
FAULT_SECONDS = 5
CALM_SECONDS = 4
# More than any time to live, and than the time for which a room keeps changes and answers.
ONE_CLOCK_STEP_SECONDS = 2 * 3600
# A step of all clocks counts as time that has passed, so it stays well below the time for which answers are kept.
ALL_CLOCKS_STEP_SECONDS = 30


class Faults:
    """Restarts the nodes with clocks that can be set. Each fault has healed when its method returns."""

    def __init__(self, cluster: Cluster, room: Room) -> None:
        self.count = 0
        self._cluster = cluster
        self._room = room
        self._turn = threading.Lock()

        libraries = glob.glob("/usr/lib/*/faketime/libfaketimeMT.so.1")
        if not libraries:
            raise Failed("libfaketimeMT.so.1 is missing: install the package faketime")
        for node in NODES:
            self._set_clock(node, 0)
            cluster.environments[node] = {
                "LD_PRELOAD": libraries[0],
                "FAKETIME_TIMESTAMP_FILE": str(cluster.folder / f"{node}.clock"),
                "FAKETIME_NO_CACHE": "1",
                "FAKETIME_DONT_FAKE_MONOTONIC": "1",
            }
        self._restart(NODES, 0)
        cluster.wait_ready()

    def kinds(self) -> list[Callable[[], None]]:
        """The faults under which every promise about keys and locks holds."""
        return [
            self.kill_leader,
            self.set_leader_ahead,
            self.pause_leader,
            self.isolate_leader,
            self.set_leader_behind,
            self.cut_one_link,
            self.kill_all,
        ]

    def inject(self, fault: Callable[[], None]) -> None:
        time.sleep(CALM_SECONDS)
        with self._turn:
            fault()
            self._cluster.wait_ready()
        self.count += 1

    @contextmanager
    def cut_off(self, host: str) -> Iterator[None]:
        """Cuts all links of a host, between two other faults."""
        with self._turn, self._cluster.network.replaced(self._cluster.network.pairs_of(host), None):
            yield

    def kill_leader(self) -> None:
        self._restart([self._leader()], FAULT_SECONDS)

    def kill_all(self) -> None:
        self._restart(NODES, 0)

    def pause_leader(self) -> None:
        process = self._cluster.nodes[self._leader()].process
        process.send_signal(signal.SIGSTOP)
        time.sleep(FAULT_SECONDS)
        process.send_signal(signal.SIGCONT)

    def isolate_leader(self) -> None:
        """Leaves alice with the old leader, which could show old values, while bob writes to the new one."""
        leader, *followers = self._cluster.roles(self._room)
        self._cut([("bob", leader)] + [(host, follower) for host in [leader, "alice"] for follower in followers])

    def cut_one_link(self) -> None:
        leader, follower, _ = self._cluster.roles(self._room)
        self._cut([(leader, follower)])

    def set_leader_ahead(self) -> None:
        self._step_clock(self._leader(), ONE_CLOCK_STEP_SECONDS)

    def set_leader_behind(self) -> None:
        self._step_clock(self._leader(), -ONE_CLOCK_STEP_SECONDS)

    def step_all_clocks(self) -> None:
        """Sets all clocks back, and then ahead for good. That ends locks early, so it is not one of `kinds`."""
        for seconds in [-ALL_CLOCKS_STEP_SECONDS, ALL_CLOCKS_STEP_SECONDS]:
            for node in NODES:
                self._set_clock(node, seconds)
            time.sleep(FAULT_SECONDS)

    def _leader(self) -> str:
        return self._cluster.roles(self._room)[0]

    def _restart(self, nodes: list[str], seconds: float) -> None:
        for node in nodes:
            self._cluster.nodes[node].kill()
        time.sleep(seconds)
        for node in nodes:
            self._cluster.start_node(node)

    def _cut(self, pairs: list[Pair]) -> None:
        with self._cluster.network.replaced(pairs, None):
            time.sleep(FAULT_SECONDS)

    def _step_clock(self, node: str, seconds: int) -> None:
        def is_noticed() -> bool:
            return any(abs(offset + seconds) < 60 for offset in self._cluster.clock_offsets(node))

        self._set_clock(node, seconds)
        time.sleep(FAULT_SECONDS)
        wait_for(f"{node} to report that its clock is wrong", is_noticed)
        self._set_clock(node, 0)

    def _set_clock(self, node: str, seconds: int) -> None:
        # The file is replaced atomically, because the node reads it whenever it asks for the time.
        new = self._cluster.folder / f"{node}.clock.new"
        new.write_text(f"{seconds:+}\n")
        new.replace(new.with_suffix(""))
