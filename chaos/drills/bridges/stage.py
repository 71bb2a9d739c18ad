"""Processes and the commands of the guide. Everything runs in the current directory."""

import os
import re
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from pathlib import Path

ROOT = Path(__file__).parents[3]
GUIDE = (ROOT / "docs/guides/bridges.md").read_text()
# Seconds that only a hang exceeds.
TIMEOUT = 180
# The home of all services, which must stay empty.
SERVICE_HOME = Path("service-home").absolute()
cleanup = ExitStack()


def until(expectation: str, condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + TIMEOUT
    while not condition():
        assert time.monotonic() < deadline, f"waited {TIMEOUT} s until {expectation}"
        time.sleep(0.1)


def shell(script: str, user: str | None = None) -> str:
    command = ["bash", "-euo", "pipefail", "-c", script]
    result = subprocess.run(command, input="", capture_output=True, text=True, timeout=TIMEOUT, user=user, check=False)
    assert result.returncode == 0, f"{script}\n{result.stdout}{result.stderr}"
    return result.stdout


def blocks(heading: str) -> list[str]:
    """Returns the code blocks of a section of the guide, apart from copies of files."""
    section = GUIDE.split(f"\n## {heading}\n")[1].split("\n## ")[0]
    return re.findall(r"\n\n```\w+\n(.*?)```", section, re.DOTALL)


def expect_output(script: str, shown: str) -> None:
    printed = shell(script)
    pattern = re.escape(shown.strip()).replace(re.escape("..."), ".*")
    assert re.fullmatch(pattern, printed.strip()), f"{script}printed {printed!r}, but the guide shows {shown!r}"


def free_port() -> int:
    return int(subprocess.check_output([sys.executable, ROOT / "chaos/lib/free-port.py"]))


class Process:
    """A shell command in a process group of its own."""

    def __init__(self, name: str, script: str, user: str | None = None) -> None:
        self.log = Path(f"{name}.log")
        self._script = script
        self._user = user
        cleanup.callback(self.kill)
        self.start()

    def start(self) -> None:
        command = ["bash", "-c", self._script]
        with self.log.open("a") as log:
            self.child = subprocess.Popen(command, stdout=log, stderr=log, user=self._user, start_new_session=True)

    def supervise(self) -> None:
        """Starts the command again if it has ended."""
        if self.child.poll() is not None:
            self.start()

    def signal(self, number: int) -> None:
        if self.child.returncode is None:
            with suppress(ProcessLookupError):
                os.killpg(self.child.pid, number)

    def kill(self) -> None:
        self.signal(signal.SIGKILL)
        self.child.wait()


def service(name: str, script: str) -> Process:
    """Starts a command of the guide without the admin's profile."""
    SERVICE_HOME.mkdir(exist_ok=True)
    return Process(name, f"export HOME={SERVICE_HOME} TMPDIR={SERVICE_HOME}\n{script}")


def listens(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0
