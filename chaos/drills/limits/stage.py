"""What a trial runs on: a folder, the real programs, and a cluster of one node, which starts when it is first needed."""

import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterable
from contextlib import ExitStack
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import IO, Any

from dev_cluster import DevCluster
from outcomes import Failed, Refused
from page import MIB, MINIMUM_MEMORY, RECOMMENDED_MEMORY, ROOT
from rpc import Node, User
from watchdog import Watchdog

PROGRAMS = Path(os.environ["BIN"]).resolve()
START_SECONDS = 30
# The exit codes of a refusal. The last is for credentials. A panic has 101, and an abort a signal.
REFUSAL_CODES = (1, 2, 4)


@dataclass(frozen=True)
class Setup:
    # The caps on the memory of the node and of each other program, in bytes.
    node_memory: int = MINIMUM_MEMORY
    program_memory: int = MINIMUM_MEMORY
    # Under a root of trust, users and devices change only through the access log, which `rpc` does not write.
    has_root: bool = True


USUAL = Setup()
# For trials that keep many things on the node at once.
LARGE = Setup(node_memory=RECOMMENDED_MEMORY)
WITHOUT_ROOT = Setup(has_root=False)
# The TOML parser of `apply` builds a tree of the whole file. limits.md states this bound.
APPLY = Setup(program_memory=1536 * MIB)


def free_ports() -> str:
    """Returns the lines of cluster.toml that give a node ports of its own."""
    find = [sys.executable, str(ROOT / "chaos/lib/free-port.py")]
    return "".join(f"{name}_port = {subprocess.check_output(find, text=True)}" for name in ("peer", "client", "admin"))


class Stage(ExitStack):
    def __init__(self, setup: Setup) -> None:
        super().__init__()
        self.folder = Path(self.enter_context(tempfile.TemporaryDirectory(prefix="limits-")))
        self.environment = {"PATH": f"{PROGRAMS}:{os.environ['PATH']}", "HOME": str(self.folder)}
        self.watchdog = Watchdog()
        self._setup = setup
        self._rooms: list[bytes] = []
        self._names = 0

    def __exit__(self, *details: object) -> None:
        self.watchdog.finish()
        super().__exit__(None, None, None)
        # A killed process also causes other errors, which would hide the reason.
        if self.watchdog.violation:
            raise Failed(self.watchdog.violation)

    def new_name(self) -> str:
        self._names += 1
        return f"n{self._names}"

    @cached_property
    def cluster(self) -> Any:
        """The description of the running cluster. It has one shard, so that all rooms count towards that shard's limits."""
        if not self._setup.has_root:
            return self._start_without_root()
        cluster = DevCluster(PROGRAMS, self.folder, self.environment, "--nodes", "1", "--shards", "1")
        self.callback(cluster.close)
        self.watchdog.watch(cluster.pids()[0], "the node", self._setup.node_memory)
        return cluster.state

    def _start_without_root(self) -> Any:
        ports = free_ports()
        self.run(
            "unibus-node",
            "plan",
            self.write(
                "cluster.toml", f"shards = 1\n[[node]]\nname = 'n1'\nhost = '127.0.0.1'\ndata_dir = 'data'\n{ports}"
            ),
        )
        self._serve(("unibus-node", "run", "--config", "plan/n1/node.toml"), "the node", self._setup.node_memory)
        self.run("unibusctl", "identity", "new", "admin")
        deadline = time.monotonic() + START_SECONDS
        while True:
            try:
                self.run("unibus-node", "admin", "add", "--config", "plan/n1/node.toml", "--key", "admin.pub")
                break
            except Refused:
                if time.monotonic() > deadline:
                    raise
                time.sleep(0.1)

        address = "127.0.0.1:" + ports.split("client_port = ")[1].split()[0]
        identity = self.folder / "admin.identity"
        ca = self.folder / "plan/n1/client-ca.crt"
        self.run("unibusctl", "profile", "add", "admin", "--identity", identity, "--ca", ca, "--node", address)
        self.run("unibusctl", "whoami")
        return {"nodes": [{"client": address}], "ca": ca, "identity": identity}

    @cached_property
    def node(self) -> Node:
        return Node(self, self.cluster["nodes"][0]["client"], Path(self.cluster["ca"]))

    @cached_property
    def admin(self) -> User:
        return User.of_identity(self.node, Path(self.cluster["identity"]))

    @cached_property
    def room(self) -> bytes:
        """The id of the plaintext room `plain`."""
        return self.create_room("plain", "--plaintext")

    def create_room(self, subject: str, *options: str) -> bytes:
        self.ctl("room", "create", subject, *options)
        self._rooms.append(self.admin.call("GetRoom", room={"subject": subject}).room.room_id)
        return self._rooms[-1]

    def contents(self) -> list[tuple[int, int]]:
        """For each room of `create_room`, the numbers that any stored message or key changes."""
        return [
            (
                self.admin.call("GetRoom", room={"room_id": room}).room.head,
                self.admin.call("GetState", room_id=room, kind="STATE_KIND_KEY", name="a").position,
            )
            for room in self._rooms
        ]

    def write(self, name: str, content: str | bytes) -> Path:
        path = self.folder / name
        path.touch(0o600)
        path.write_bytes(content.encode() if isinstance(content, str) else content)
        return path

    def write_padded(self, name: str, text: str, size: int, padding: str = " ") -> Path:
        """Writes a file of `size` bytes that begins with `text`. Beyond 100 MB it is a hole, which takes no disk space."""
        path = self.write(name, text.ljust(min(size, 100_000_000), padding))
        os.truncate(path, size)
        return path

    def ctl(self, *arguments: object, stdin: Path | None = None, **variables: str) -> str:
        """Runs `unibusctl` as the cluster's admin."""
        assert self.cluster
        return self.run("unibusctl", *arguments, stdin=stdin, **variables)

    def apply(self, head: str, lines: Iterable[str]) -> None:
        """Runs `unibusctl apply` with a file that begins with `head`."""
        self.ctl("apply", self.write("org.toml", head + "\n".join(lines)))

    def run(self, *command: object, stdin: Path | None = None, **variables: str) -> str:
        """Runs a program to its end, and returns its output."""
        with open(stdin or os.devnull, "rb") as source:
            process = self._spawn(command, source, subprocess.PIPE, variables)
        self.watchdog.watch(process.pid, str(command[0]), self._setup.program_memory)
        output, errors = process.communicate()
        self.watchdog.forget(process.pid)
        if process.returncode in REFUSAL_CODES:
            raise Refused(errors.decode(errors="replace"))
        if process.returncode:
            raise Failed(f"{command[0]} {command[1]} ended with {process.returncode}: {errors[-500:]!r}")
        return output.decode(errors="replace")

    def start(self, *arguments: object) -> "subprocess.Popen[bytes]":
        """Starts a `unibusctl` that serves until the trial ends."""
        assert self.cluster
        return self._serve(("unibusctl", *arguments), "unibusctl", self._setup.program_memory)

    def _serve(self, command: tuple[object, ...], name: str, cap: int) -> "subprocess.Popen[bytes]":
        log = self.enter_context((self.folder / f"{command[1]}.log").open("wb"))
        process = self.enter_context(self._spawn(command, subprocess.PIPE, log, {}))
        self.callback(process.kill)
        self.watchdog.watch(process.pid, name, cap)
        return process

    def _spawn(
        self, command: tuple[object, ...], stdin: IO[bytes] | int, stderr: IO[bytes] | int, variables: dict[str, str]
    ) -> "subprocess.Popen[bytes]":
        return subprocess.Popen(
            list(map(str, command)),
            cwd=self.folder,
            env=self.environment | variables,
            stdin=stdin,
            stdout=subprocess.PIPE,
            stderr=stderr,
        )
