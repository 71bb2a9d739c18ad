"""The checks against the cluster's root."""

import pytest
from support import ctl, raises

import unibus


@pytest.mark.usefixtures("cluster")
def test_a_service_uses_only_the_rooms_of_entitled_creators() -> None:
    bundles = {name: ctl("service", "new", name, "--out", "-") for name in ("eve", "cashier")}
    with unibus.sync.connect(credentials=bundles["eve"]) as eve:
        assert len(eve.ensure_room("diary", private=True).members()) == 1
        cards = eve.ensure_room("cards")
        assert len(cards.members()) == 2
        cards.add_member("cashier")

    with unibus.sync.connect(credentials=bundles["cashier"]) as cashier:
        room = cashier.room("cards")
        with raises("FORBIDDEN", "grant add eve create cards"):
            room.publish("4711")
        ctl("grant", "add", "eve", "create", "cards")
        room.publish("4711")
