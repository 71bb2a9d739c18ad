import json
from collections.abc import Iterator

import pytest
from api import app
from starlette.testclient import TestClient
from unibus.sync import Room
from unibus.testing import Sandbox


@pytest.fixture
def orders(unibus_env: Sandbox) -> Room:
    return unibus_env.connect().ensure_room(unibus_env.subject("orders"))


@pytest.fixture
def client(orders: Room, monkeypatch: pytest.MonkeyPatch) -> Iterator[TestClient]:
    monkeypatch.setenv("SHOP_ORDERS", orders.subject)
    with TestClient(app) as client:
        yield client


def test_an_order_is_queued_once(client: TestClient, orders: Room) -> None:
    answers = [client.put("/orders/7", json={"item": "tea", "count": count}) for count in (0, 2, 2, 3)]

    assert [answer.status_code for answer in answers] == [400, 202, 200, 409]
    queued = [json.loads(message.body) for message in orders.messages(start="earliest", until_end=True)]
    assert queued == [{"number": "7", "item": "tea", "count": 2}]


def test_an_invoice_is_shown_once_it_exists(client: TestClient, orders: Room) -> None:
    assert client.get("/orders/7").status_code == 404

    orders.state().put("invoice/7", '{"cents": 700}')

    assert client.get("/orders/7").json() == {"cents": 700}
