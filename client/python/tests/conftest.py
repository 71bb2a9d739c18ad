"""Runs one node for all tests, under a temporary home directory."""

import itertools
import json
import os
from collections.abc import Iterator

import pytest
from support import BIN, Cluster, ctl

import unibus
from unibus.testing import TestCluster

numbers = itertools.count()
os.environ["PATH"] = f"{BIN}{os.pathsep}{os.environ['PATH']}"


@pytest.fixture(scope="session")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """A cluster with the profiles `dev` and `bob`."""
    home = tmp_path_factory.mktemp("home")
    for name in [name for name in os.environ if name.startswith(("UNIBUS_", "XDG_", "CREDENTIALS_"))]:
        del os.environ[name]
    os.environ["HOME"] = str(home)

    with TestCluster(home=home, dev_options=[]):
        [address] = json.loads(ctl("profile", "show", "--json"))["nodes"]
        pid = int((home / "dev/n1/pid").read_text().split()[0])
        started = Cluster(home, address, home / "dev/n1/client-ca.crt", pid)
        ctl("identity", "new", "bob", cwd=home)
        ctl("user", "add", "bob", "--key", home / "bob.pub")
        ctl("profile", "add", "bob", "--identity", home / "bob.identity", "--ca", started.ca, "--node", started.address)
        ctl("--profile", "bob", "whoami")
        yield started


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
