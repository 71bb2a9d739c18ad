"""Lockers that increment a counter. Each increment is a process that reads the counter, and writes it under a fence."""

import itertools
import json
import signal
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from faults import Faults
from parts import Figure
from wan_cluster import USERS, Cluster, Failed, Program, Room, wait_for

INCREMENTS_EACH = 2
# Each fifth locker runs under `unibusctl lock`, and the others use the Go SDK.
COMMAND_EVERY = 5
# The name and the time to live are the same in `chaos/drills/state/client/increment.go`.
LOCK = "counter"
TTL_SECONDS = 10
# Several times as long as all lockers need on the longest link.
DEADLINE_SECONDS = 1200
# The exit codes of `unibusctl lock` for a lock that was not acquired, and for one that was lost.
UNAVAILABLE = 5
LOST = 6


def events_of(program: Program) -> list[dict[str, Any]]:
    """The complete lines that a client has printed so far."""
    return [json.loads(line) for line in program.output.read_text().split("\n")[:-1]]


def has_printed(program: Program, kind: str) -> bool:
    return any(event["Kind"] == kind for event in events_of(program))


def is_alive(pid: int) -> bool:
    """Whether a process runs a client. A zombie has no command line."""
    try:
        return b"increment" in Path(f"/proc/{pid}/cmdline").read_bytes()
    except OSError:
        return False


class Lockers:
    def __init__(self, cluster: Cluster, client: Path, room: Room, faults: Faults) -> None:
        self._cluster = cluster
        self._client = client
        self._room = room
        self._faults = faults
        self._programs: list[Program] = []
        self._commands: list[Program] = []
        self._aborted = threading.Event()
        self._deadline = time.monotonic() + DEADLINE_SECONDS
        # Lockers that meet a mishap between their first read and its write, by number.
        self._mishaps: dict[int, Callable[[int, Program], None]] = {
            0: self._die,
            1: self._die,
            2: self._die,
            3: self._stall,
            4: self._stall,
            COMMAND_EVERY: self._die,
            2 * COMMAND_EVERY: self._lose_network,
        }

    def abort(self) -> None:
        self._aborted.set()

    def run(self, number: int) -> None:
        """Runs a locker until its increments are acknowledged."""
        if mishap := self._mishaps.get(number):
            mishap(number, self._hold(number))
        for _ in range(INCREMENTS_EACH):
            self._increment(number)

    def judge(self, watcher: Program) -> Iterator[Figure]:
        """Compares the lockers' reports with all values that the counter has had."""
        changes = [event for event in events_of(watcher) if event.get("Key") == "count"]
        values = [tuple(map(int, change["Value"].split())) for change in changes]
        events = [event for program in self._programs for event in events_of(program)]

        def reported(kind: str) -> set[tuple[int, ...]]:
            return {(event["Count"], event["Token"]) for event in events if event["Kind"] == kind}

        possible = reported("sent") - reported("fenced")
        steps = list(itertools.pairwise([(0, 0), *values]))
        yield Figure("acknowledged increments", len(reported("written")))
        yield Figure("value of the counter", values[-1][0], at_least=len(reported("written")))
        yield Figure("lost updates", sum(new[0] != old[0] + 1 for old, new in steps), at_most=0)
        yield Figure("tokens that did not rise", sum(new[1] <= old[1] for old, new in steps), at_most=0)
        yield Figure("acknowledged, but not stored", len(reported("written") - set(values)), at_most=0)
        yield Figure("stored, but refused or not sent", len(set(values) - possible), at_most=0)
        yield Figure("holders that met a mishap", len(self._mishaps))
        yield Figure("writes that a fence refused", len(reported("fenced")), at_least=2)

        def has_outlived_lock(command: Program) -> bool:
            return any(
                other["Token"] > last["Token"] and other["Time"] < last["Time"]
                for last in events_of(command)[-1:]
                for other in events
            )

        yield Figure("commands that outlived their lock", sum(map(has_outlived_lock, self._commands)), at_most=0)
        yield Figure("processes left", sum(map(is_alive, {event["Process"] for event in events})), at_most=0)

        # A release can be lost in a fault. Log time may run an eighth slower, and the command needs time to start.
        probe = self._cluster.start("bob", f"unibusctl lock {self._room.subject}/{LOCK} --wait 15s -- /bin/true")
        probe.finish((0, UNAVAILABLE))
        yield Figure("locks left", probe.process.returncode != 0, at_most=0)

    def _start(self, number: int, action: str) -> Program:
        is_command = number % COMMAND_EVERY == 0
        command = f"{self._client} {action} {self._room.subject}"
        if is_command:
            # With `timeout` in between, the client is a grandchild, which a signal to the command alone would miss.
            guard = f"unibusctl lock {self._room.subject}/{LOCK} --ttl {TTL_SECONDS}s --wait {DEADLINE_SECONDS}s"
            command = f"{guard} -- timeout --foreground --signal KILL 300 {command}"
        program = self._cluster.start(self._host(number), command)
        self._programs.append(program)
        if is_command:
            self._commands.append(program)
        return program

    def _host(self, number: int) -> str:
        return USERS[number % len(USERS)]

    def _wait(self, program: Program, kind: str | None = None) -> None:
        """Waits until a program has printed a kind of event, or has ended without a fault of its own."""
        while program.is_running():
            if kind and has_printed(program, kind):
                return
            if self._aborted.wait(0.2) or time.monotonic() > self._deadline:
                raise Failed(f"{program.command}: still running at the end")
        program.finish((0, UNAVAILABLE, LOST))

    def _increment(self, number: int) -> None:
        while True:
            program = self._start(number, "increment")
            self._wait(program)
            if has_printed(program, "written"):
                return

    def _hold(self, number: int) -> Program:
        """Returns a locker that has read the counter, and waits for a signal before it writes."""
        while True:
            program = self._start(number, "increment-later")
            self._wait(program, "read")
            if program.is_running():
                return program

    def _die(self, _: int, holder: Program) -> None:
        holder.kill()

    def _stall(self, number: int, holder: Program) -> None:
        """Pauses a holder until a successor has written. Only the fence can then prevent a lost update."""
        holder.process.send_signal(signal.SIGSTOP)
        self._increment(number)
        holder.process.send_signal(signal.SIGUSR1)
        holder.process.send_signal(signal.SIGCONT)
        self._wait(holder)

    def _lose_network(self, number: int, holder: Program) -> None:
        with self._faults.cut_off(self._host(number)):
            pid = events_of(holder)[0]["Process"]
            wait_for("a command without a network to be stopped", lambda: not is_alive(pid), TTL_SECONDS)
        holder.finish((LOST,))
