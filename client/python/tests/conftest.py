"""Runs one node for all tests, under a temporary home directory."""

import itertools
import os
import re
import signal
import subprocess
from collections.abc import Iterator

import pytest
from support import BIN, Cluster, ctl, wait_until

import unibus

numbers = itertools.count()


@pytest.fixture(scope="session")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """A cluster with the profiles `dev` and `bob`."""
    home = tmp_path_factory.mktemp("home")
    for name in [name for name in os.environ if name.startswith(("UNIBUS_", "XDG_", "CREDENTIALS_"))]:
        del os.environ[name]
    os.environ["HOME"] = str(home)

    output = home / "dev.out"
    with output.open("w") as file:
        dev = subprocess.Popen([BIN / "unibus-node", "dev", "--nodes", "1"], cwd=home, stdout=file, stderr=file)
    try:
        wait_until(lambda: "Ctrl-C" in output.read_text() or dev.poll() is not None)
        assert dev.poll() is None, output.read_text()
        started = Cluster(home, re.findall(r"127\.0\.0\.1:\d+", ctl("profile", "show"))[0])
        ctl("identity", "new", "bob", cwd=home)
        ctl("user", "add", "bob", "--key", home / "bob.pub")
        ctl("profile", "add", "bob", "--identity", home / "bob.identity", "--ca", started.ca, "--node", started.address)
        ctl("--profile", "bob", "whoami")
        yield started
    finally:
        dev.send_signal(signal.SIGINT)
        dev.wait()


@pytest.fixture(scope="session")
def bus(cluster: Cluster) -> Iterator[unibus.sync.Bus]:
    with unibus.sync.connect() as bus:
        yield bus


@pytest.fixture
def room(bus: unibus.sync.Bus) -> unibus.sync.Room:
    """A new encrypted room."""
    return bus.ensure_room(f"test.room{next(numbers)}")


@pytest.fixture
def plain(bus: unibus.sync.Bus) -> unibus.sync.Room:
    """A new plaintext room, for the tests of many messages."""
    return bus.ensure_room(f"test.room{next(numbers)}", encrypted=False)
