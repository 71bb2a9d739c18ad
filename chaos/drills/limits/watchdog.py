"""Enforces the caps on memory and time, by killing the processes of a trial."""

import os
import re
import signal
import threading
import time
from contextlib import suppress
from pathlib import Path

from page import MIB

# The longest trials take about two minutes on two idle cores.
TRIAL_SECONDS = 900
POLL_SECONDS = 0.02


def peak_memory(pid: int) -> int:
    """Returns the largest resident size that a process has had, in bytes, or 0 if it has ended."""
    with suppress(OSError):
        if found := re.search(r"VmHWM:\s+(\d+) kB", Path(f"/proc/{pid}/status").read_text()):
            return int(found[1]) << 10
    return 0


class Watchdog:
    """Watches resident memory. A limit on address space would count what the allocator reserves and never uses."""

    def __init__(self) -> None:
        self.violation = ""
        self._watched: dict[int, tuple[str, int]] = {}
        self._peaks: dict[str, int] = {}
        self._deadline = time.monotonic() + TRIAL_SECONDS
        self._lock = threading.Lock()
        self._is_done = threading.Event()
        threading.Thread(target=self._run, daemon=True).start()

    def watch(self, pid: int, name: str, cap: int) -> None:
        with self._lock:
            self._watched[pid] = (name, cap)

    def forget(self, pid: int) -> None:
        with self._lock:
            del self._watched[pid]

    def finish(self) -> None:
        self._is_done.set()
        self._check()
        with self._lock:
            self._watched.clear()

    def describe_peaks(self) -> str:
        return "".join(f", {name} {peak // MIB} MiB" for name, peak in self._peaks.items() if peak)

    def _run(self) -> None:
        while not self._is_done.wait(POLL_SECONDS):
            self._check()

    def _check(self) -> None:
        with self._lock:
            for pid, (name, cap) in self._watched.items():
                peak = peak_memory(pid)
                self._peaks[name] = max(peak, self._peaks.get(name, 0))
                if peak > cap:
                    self._kill(pid, f"{name} took {peak // MIB} MiB, expected at most {cap // MIB}")
                elif peak and time.monotonic() > self._deadline:
                    self._kill(pid, f"the trial took more than {TRIAL_SECONDS} s")

    def _kill(self, pid: int, violation: str) -> None:
        self.violation = self.violation or violation
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)
