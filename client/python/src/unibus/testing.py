"""Support for the tests of programs: messages for unit tests, and a real cluster for all others.

With pytest, use the fixtures `unibus_sandbox` and `unibus_env`. docs/guides/testing.md has examples.
"""

from __future__ import annotations

import json
import os
import secrets
import shutil
import subprocess
import tempfile
import threading
import time
import weakref
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any, final

from . import sync
from ._engine import CLEANUP_TIMEOUT, Fields
from ._errors import Error
from ._requests import encode, pairs, to_bytes
from ._threads import ThreadConnection, complete
from ._values import Body, File, Headers, Job, Message, Reply

__all__ = ["Sandbox", "TestCluster", "job", "message", "reply"]

# The path of a Unix socket has at most 107 bytes, and the node adds about half of that to the temporary directory.
_TEMPORARY_PATH_MAX = 48
# Runs the cluster until its input ends. The shell then removes the directory, which a killed test could not do.
_SCRIPT = '"$@"; rm -rf -- "$0"'


def _fields(
    subject: str, headers: Headers | None, user: str, sequence: int, file: File | None = None, id: str | None = None
) -> Fields:
    fields = {"subject": subject, "headers": pairs(headers), "user": user, "sequence": sequence, "id": id}
    if file is not None:
        fields["file"] = {"name": file.name, "size": file.size}
    return fields | {"room_id": "", "encrypted": True, "time_ms": time.time_ns() // 1_000_000}


def _loading(content: bytes, file: File | None) -> Fields:
    return {"loaded": file is not None and file.size == len(content)}


def message(
    body: Body = b"",
    *,
    subject: str = "test",
    headers: Headers | None = None,
    user: str = "test",
    sequence: int = 1,
    file: File | None = None,
    id: str | None = None,
) -> Message:
    """Returns a message or a request to pass to a handler. It needs neither a cluster nor the library."""
    content = to_bytes(body)
    return Message(_fields(subject, headers, user, sequence, file, id), content, _loading(content, file))


def job(
    body: Body = b"",
    *,
    subject: str = "test",
    headers: Headers | None = None,
    user: str = "test",
    sequence: int = 1,
    file: File | None = None,
    id: str | None = None,
    deliveries: int = 1,
) -> Job:
    """Returns a job to pass to a worker's handler. With `file`, reading a body of another size raises."""
    content = to_bytes(body)
    return Job(_fields(subject, headers, user, sequence, file, id), content, deliveries, _loading(content, file))


def reply(body: Body = b"", *, headers: Headers | None = None, user: str = "test") -> Reply:
    """Returns a reply for a mock of `Room.call`. For a failed service, let the mock raise `ServiceError`."""
    return Reply(_fields("test", headers, user, 1), to_bytes(body))


def _neutral_environment() -> dict[str, str]:
    """Returns the environment without the variables that choose a cluster or configure a node."""
    kept = ("UNIBUS_LIBRARY", "UNIBUS_TEST_NODE")
    return {name: value for name, value in os.environ.items() if name in kept or not name.startswith("UNIBUS_")}


def _find_node() -> str:
    named = os.environ.get("UNIBUS_TEST_NODE")
    if program := shutil.which(named or "unibus-node"):
        return program
    found = f"UNIBUS_TEST_NODE is {named}, which is no program" if named else "found no unibus-node on the PATH"
    remedy = "set UNIBUS_TEST_NODE to the path of unibus-node, or unset it and put unibus-node on the PATH"
    raise Error("INVALID", f"start a test cluster: {found}", remedy=remedy)


@final
class TestCluster:
    """A cluster of one node in a temporary directory. It ends with `close`, and with this process at the latest.

    The program is `$UNIBUS_TEST_NODE`, or else `unibus-node` on the PATH. `dev_options` are options of
    `unibus-node dev`, in place of `--shards 1`. With `home`, the cluster keeps its folder `dev` and its admin's
    profile `dev` in that home directory, so that a test can run `unibusctl` with it. The caller removes it.
    """

    # Without this, pytest would look for tests in the class.
    __test__ = False

    def __init__(self, *, home: Path | None = None, dev_options: Sequence[str] = ("--shards", "1")) -> None:
        program = _find_node()
        parent = None if len(tempfile.gettempdir()) <= _TEMPORARY_PATH_MAX else "/tmp"
        self._directory = Path(tempfile.mkdtemp(prefix="unibus-", dir=parent))
        cleanup = ExitStack()
        cleanup.callback(shutil.rmtree, self._directory, ignore_errors=True)
        self._close = weakref.finalize(self, cleanup.close)

        files = (home or self._directory).absolute()
        homes = {"XDG_CONFIG_HOME": str(files / ".config"), "XDG_DATA_HOME": str(files / ".local/share")}
        command = [program, "dev", "--json", "--control", "--nodes", "1", "--dir", str(files / "dev"), *dev_options]
        try:
            self._log = cleanup.enter_context((self._directory / "log").open("a+", errors="replace"))
            self._process = subprocess.Popen(
                ["/bin/sh", "-c", _SCRIPT, self._directory, *command],
                env=_neutral_environment() | homes,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=self._log,
                bufsize=0,
                # The shell must outlive a signal to the test's process group.
                start_new_session=True,
            )
            # This closes the standard input, which ends the cluster, and then waits.
            cleanup.callback(self._process.communicate)
            _clusters.add(self)
            self._ready = self._read("start a test cluster")
        except BaseException:
            self.close()
            raise

    def sandbox(self) -> Sandbox:
        """Returns new users and subjects for one test."""
        return Sandbox(self)

    def stop_node(self) -> None:
        """Begins an outage. It affects all sandboxes, so give such a test a cluster of its own."""
        self._control("stop")

    def start_node(self) -> None:
        """Starts the node again with its data and address, and waits until it is ready."""
        self._control("start")

    def close(self) -> None:
        """Stops the node and removes its data."""
        self._close()

    def __enter__(self) -> TestCluster:
        return self

    def __exit__(self, *details: object) -> None:
        self.close()

    def _control(self, command: str) -> None:
        step = f"{command} the node of a test cluster"
        if self._process.stdin is None or self._process.stdin.closed:
            raise Error("INVALID", f"{step}: the cluster is closed, or belongs to the parent process")
        with suppress(BrokenPipeError):
            self._process.stdin.write(f"{command} n1\n".encode())
        self._read(step)

    def _read(self, step: str) -> str:
        assert self._process.stdout is not None
        line = self._process.stdout.readline().decode()
        if not line.startswith("{"):
            self._log.seek(0)
            log = self._log.read().strip()
            raise Error("UNREACHABLE", f"{step}: `unibus-node dev` has not answered, and has logged: {log}")
        if error := json.loads(line).get("error"):
            raise Error("UNREACHABLE", f"{step}: {error}")
        return line


_clusters: weakref.WeakSet[TestCluster] = weakref.WeakSet()


def _disown_clusters() -> None:
    """Keeps a forked child from removing a cluster, and from keeping one alive."""
    for cluster in _clusters:
        cluster._close.detach()
        if cluster._process.stdin is not None:
            cluster._process.stdin.close()


os.register_at_fork(after_in_child=_disown_clusters)


@final
class Sandbox:
    """The users and subjects of one test.

    Its users are services with the grant `create PREFIX.>`, and see no room of another test.
    """

    def __init__(self, cluster: TestCluster) -> None:
        self.prefix = f"t{secrets.token_hex(6)}"
        """The first part of the sandbox's subjects and user names."""
        self._cluster = cluster
        self._users: dict[str, dict[str, str]] = {}
        self._adding = threading.Lock()
        self._buses: list[sync.Bus] = []

    def subject(self, name: str) -> str:
        """Returns `name`, which may be a filter, below the sandbox's prefix."""
        return f"{self.prefix}.{name}"

    def user(self, name: str = "app") -> str:
        """Returns the full name of a user, for `add_member`. Each user is created at the first mention."""
        return self._ensure_user(name)["user"]

    def credentials(self, user: str = "app") -> str:
        """Returns the bundle of a user, for `connect(credentials=)`."""
        return self._ensure_user(user)["credentials"]

    def environment(self, user: str = "app") -> dict[str, str]:
        """Returns the environment for a child process whose `connect()` is to sign in as a user."""
        return _neutral_environment() | {"UNIBUS_CREDENTIALS": self.credentials(user)}

    def connect(self, user: str = "app", **options: Any) -> sync.Bus:
        """Returns a blocking bus that is closed with the sandbox. The options are those of `unibus.connect`."""
        bus = sync.connect(credentials=self.credentials(user), **options)
        self._buses.append(bus)
        return bus

    def close(self) -> None:
        """Closes the buses of `connect`, and ignores their errors."""
        while self._buses:
            with suppress(Error):
                self._buses.pop().close(CLEANUP_TIMEOUT)

    def __enter__(self) -> Sandbox:
        return self

    def __exit__(self, *details: object) -> None:
        self.close()

    def _ensure_user(self, name: str) -> dict[str, str]:
        with self._adding:
            if name not in self._users:
                request = encode("test_user", cluster=self._cluster._ready, prefix=self.prefix, name=name)
                connection = ThreadConnection()
                try:
                    self._users[name], _ = complete(connection.call(request))
                finally:
                    connection.stop()
            return self._users[name]
