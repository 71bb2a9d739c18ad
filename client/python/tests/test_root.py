"""Tests in a cluster that has a root."""

from pathlib import Path

import pytest
from support import ctl, raises

import unibus
from unibus.testing import TestCluster


@pytest.mark.usefixtures("cluster")
def test_the_root_comes_with_a_bundle(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    with TestCluster(home=tmp_path, dev_options=["--root"]):
        bundles = {name: ctl("service", "new", name, "--out", "-") for name in ("eve", "billing")}
        monkeypatch.setenv("UNIBUS_CREDENTIALS", bundles["eve"])
        with unibus.sync.connect() as eve:
            assert len(eve.ensure_room("diary", private=True).members()) == 1
            cards = eve.ensure_room("cards")
            assert len(cards.members()) == 2
            cards.add_member("billing")

        monkeypatch.setenv("UNIBUS_CREDENTIALS", bundles["billing"])
        with unibus.sync.connect() as billing:
            room = billing.room("cards")
            with raises("FORBIDDEN", "grant add eve create cards"):
                room.publish("4711")
            ctl("--profile", "dev", "grant", "add", "eve", "create", "cards")
            room.publish("4711")
