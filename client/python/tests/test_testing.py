"""The support for the tests of programs."""

import os
import re
import subprocess
import sys
from pathlib import Path
from unittest import mock

import pytest
from support import CHECKOUT, TIMEOUT, bodies, example, program, raises, wait_until

import unibus
from unibus import testing


def test_the_tests_of_the_guide_pass_beside_a_foreign_profile_and_leave_the_home_empty(tmp_path: Path) -> None:
    (tmp_path / "test_orders.py").write_text(example("testing.md", "test_orders.py"))
    home = tmp_path / "home"
    home.mkdir()
    environment = os.environ | {"HOME": str(home), "UNIBUS_PROFILE": "production"}

    subprocess.run([sys.executable, "-m", "pytest"], cwd=tmp_path, env=environment, timeout=TIMEOUT, check=True)

    assert list(home.iterdir()) == []


def test_the_users_of_a_sandbox_share_rooms_that_no_other_sandbox_sees(unibus_cluster: testing.TestCluster) -> None:
    with unibus_cluster.sandbox() as one, unibus_cluster.sandbox() as other:
        room = one.connect().ensure_room(one.subject("orders"))
        room.add_member(one.user("bob"))
        room.publish("secret")

        assert bodies(one.connect("bob").room(room.subject)) == [b"secret"]
        assert other.connect().rooms() == []

    with raises("INVALID", "closed"):
        room.members()


def test_a_room_outside_the_prefix_is_refused_as_in_production(unibus_sandbox: testing.Sandbox) -> None:
    room = unibus_sandbox.connect().ensure_room(f"outside.{unibus_sandbox.prefix}")
    room.add_member(unibus_sandbox.user("bob"))

    with raises("FORBIDDEN", "grant add"):
        unibus_sandbox.connect("bob").room(room.subject).publish("order")


def test_a_cluster_ends_with_a_killed_process_although_its_forked_child_lives() -> None:
    source = """
        import json, unibus.testing
        cluster = unibus.testing.TestCluster()
        if os.fork() == 0:
            sys.exit()
        os.wait()
        if os.fork() == 0:
            print(json.loads(cluster._ready)["nodes"][0]["pid"], cluster._directory)
        sys.stdin.read()
    """
    with program(source) as ran:
        pid, directory = ran.stdout.readline().split()
        assert Path(directory).exists()
        assert Path(f"/proc/{pid}/exe").exists()

        ran.kill()

        wait_until(lambda: not Path(f"/proc/{pid}/exe").exists())
        wait_until(lambda: not Path(directory).exists())


def test_a_missing_or_failing_node_is_explained(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    node = tmp_path / "node"
    monkeypatch.setenv("UNIBUS_TEST_NODE", str(node))
    with raises("INVALID", f"UNIBUS_TEST_NODE is {node}"):
        testing.TestCluster()

    node.write_text('#!/bin/sh\necho "no space in $XDG_DATA_HOME" >&2')
    node.chmod(0o755)
    with raises("UNREACHABLE", "no space in") as raised:
        testing.TestCluster()
    assert not Path(raised.value.message.partition("no space in ")[2]).exists()


def test_constructed_values_have_the_given_fields() -> None:
    job = testing.job("ä", subject="a.b", headers={"k": "v"}, user="bob", sequence=7, deliveries=3)
    assert (job.body, job.subject, job.user, job.sequence, job.deliveries) == ("ä".encode(), "a.b", "bob", 7, 3)
    assert (job.headers, job.header_values("k"), job.file, job.error) == ({"k": "v"}, ["v"], None, None)
    assert testing.message(file=unibus.File("a", 9)).file == unibus.File("a", 9)
    assert testing.job("abc", file=unibus.File("a", 3)).body == b"abc"
    with raises("INVALID", "get_file"):
        _ = testing.job(file=unibus.File("a", 3)).body


def test_a_mock_of_a_blocking_room_blocks_and_checks_its_arguments() -> None:
    room = mock.create_autospec(unibus.sync.Room, instance=True)
    room.call.return_value = testing.reply("42")
    assert room.call("price?", timeout=1).body == b"42"
    with pytest.raises(TypeError):
        room.publish("a", unknown=1)


def test_the_package_has_the_version_of_the_workspace() -> None:
    assert unibus.__version__ == re.search(r'\nversion = "(.*)"', (CHECKOUT / "Cargo.toml").read_text())[1]
