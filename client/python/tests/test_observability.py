"""Connection events, health, counters and traces."""

import asyncio
import io
import queue
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from support import TIMEOUT, example, in_loop, output_of, raises

import unibus
from unibus.opentelemetry import Tracing
from unibus.testing import Sandbox, TestCluster


@in_loop
async def test_both_apis_start_in_an_outage_and_report_it_and_its_end(caplog: pytest.LogCaptureFixture) -> None:
    awaited = asyncio.Queue()
    called = queue.SimpleQueue()

    def use_the_bus_and_fail(event: unibus.ConnectionEvent) -> None:
        called.put((event.kind, blocking.stats().outages))
        raise ZeroDivisionError

    with TestCluster() as cluster, cluster.sandbox() as sandbox:
        credentials = sandbox.credentials()
        cluster.stop_node()
        blocking = sandbox.connect(lazy=True, on_connection=use_the_bus_and_fail)
        async with unibus.connect(credentials=credentials, lazy=True, on_connection=awaited.put) as bus:
            assert (bus.user, bus.state) == (sandbox.user(), "connecting")
            with pytest.raises(TimeoutError):
                await bus.wait_connected(0.01)
            down = await awaited.get()
            health = await bus.health(0.1)
            assert (down.kind, bus.state, bool(health)) == ("disconnected", "disconnected", False)
            assert isinstance(health.error, unibus.Error)
            assert called.get(timeout=TIMEOUT) == ("disconnected", 1)

            cluster.start_node()

            up = await awaited.get()
            assert (up.kind, up.error, bus.state) == ("reconnected", None, "connected")
            assert await bus.health(TIMEOUT)
            assert called.get(timeout=TIMEOUT) == ("reconnected", 1)

    warnings = [record.message for record in caplog.records if (record.name, record.levelname) == ("unibus", "WARNING")]
    assert {down.message, up.message} <= set(warnings)
    assert "OUTAGE" in [getattr(record, "warning", None) for record in caplog.records]
    assert "on_connection has failed" in caplog.text


def test_bad_options_of_connect_are_refused_without_showing_the_bundle(unibus_sandbox: Sandbox) -> None:
    bundle = unibus_sandbox.credentials()
    for options in ({"profile": bundle}, {"credentials": bundle[:-40]}, {"profile": "dev", "credentials": bundle}):
        with raises("INVALID") as raised:
            unibus.sync.connect(**options)
        assert bundle[60:90] not in str(raised.value)
    for options in ({"tracing": True}, {"on_connection": 1}, {"on_connection": asyncio.sleep}):
        with pytest.raises(TypeError, match="expected|pass a"):
            unibus_sandbox.connect(**options)


@pytest.mark.parametrize("how", ["publish", "enqueue", "put_file"])
def test_one_trace_leads_through_a_job_and_a_request_and_has_no_content(unibus_sandbox: Sandbox, how: str) -> None:
    exporter = InMemorySpanExporter()
    provider = TracerProvider()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    bus = unibus_sandbox.connect(tracing=Tracing(provider))
    orders = bus.ensure_room(unibus_sandbox.subject("orders"))
    prices = bus.ensure_room(unibus_sandbox.subject("prices"), stored=False)
    stop = threading.Event()

    with provider.get_tracer("test").start_as_current_span("checkout"):
        if how == "publish":
            orders.publish("order", id="order-17")
        elif how == "enqueue":
            orders.enqueue("order", id="order-17").result()
        else:
            orders.put_file(io.BytesIO(b"order"), name="order", id="order-17")
    with ThreadPoolExecutor(1) as pool:
        pool.submit(prices.serve, lambda request: {}[request.body], stop=stop)
        try:
            consumer = orders.consumer("w", deliveries_max=1)
            consumer.run(lambda job: prices.call("secret", headers=job.headers, timeout=60), until_empty=True)
        finally:
            stop.set()

    spans = {span.name.split()[0]: span for span in exporter.get_finished_spans()}
    chain = [spans[name] for name in ("checkout", "send", "process", "request", "serve")]
    assert [span.parent.span_id for span in chain[1:]] == [span.context.span_id for span in chain[:-1]]
    assert [span.kind.name for span in chain[1:]] == ["PRODUCER", "CONSUMER", "CLIENT", "SERVER"]
    assert [span.attributes.get("error.type") for span in chain[1:]] == [None, *["ServiceError"] * 2, "KeyError"]
    assert spans["process"].attributes["messaging.consumer.group.name"] == "w"
    assert [span.attributes["messaging.operation.type"] for span in chain[1:]] == ["send", "process"] * 2
    assert [span.attributes.get("messaging.message.id") for span in chain[1:]] == ["order-17", None, None, None]
    [stored] = [message.sequence for message in orders.messages(start="earliest", until_end=True)]
    sequences = [span.attributes.get("messaging.unibus.message.sequence") for span in chain[1:]]
    assert sequences == [None if how == "enqueue" else stored, stored, None, None]
    assert not any("secret" in span.to_json() for span in chain)


@pytest.mark.parametrize("encrypted", [True, False])
def test_a_repeat_from_another_trace_is_the_same_content(unibus_sandbox: Sandbox, encrypted: bool) -> None:
    bus = unibus_sandbox.connect(tracing=Tracing(TracerProvider()))
    room = bus.ensure_room(unibus_sandbox.subject("orders"), encrypted=encrypted)

    messages = [room.publish("order", id="message") for _ in range(2)]
    files = [room.put_file(io.BytesIO(b"order"), name="order", id="file") for _ in range(2)]

    assert [ack.content for ack in messages + files] == [None, "same"] * 2


def test_the_example_of_the_guide_runs(unibus_env: Sandbox) -> None:
    assert "published: 0\n" in output_of(example("observability.md", "watched.py"))
