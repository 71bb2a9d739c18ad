"""Batches, dead letters, and bodies that are not the content."""

import asyncio
import contextvars
import io
import json
import time

import pytest
from support import TIMEOUT, ctl, in_loop, raises, wait_until

import unibus
from unibus.sync import Consumer, Room
from unibus.testing import Sandbox


def consumer_with(room: Room, jobs: int) -> Consumer:
    for number in range(jobs):
        room.publish(str(number))
    return room.consumer("w", retry=3600, ack_wait=600)


def test_a_batch_settles_each_job_once(room: Room) -> None:
    consumer = consumer_with(room, 4)

    with consumer.fetch(10, wait=30) as batch:
        room.publish("later")
        assert consumer.backlog() == unibus.Backlog(undelivered=1, running=4, waiting=0, dead=0)
        batch.retry(batch[0], delay=3600)
        batch.dead_letter(batch[1:3], "bad")
        with raises("INVALID", "settled already"):
            batch.dead_letter([batch[3], batch[0]])
        with raises("INVALID", "0 or more"):
            batch.retry(delay=-1)
        for change in (batch.dead_letter, batch.ack, consumer.drop_dead):
            with pytest.raises(TypeError, match="None"):
                change(None)
        batch.ack()

    assert consumer.backlog() == unibus.Backlog(undelivered=1, running=0, waiting=1, dead=2)
    first, second = consumer.dead_letters()
    assert (first.message.body, first.reason, first.deliveries, second.message.body) == (b"1", "bad", 1, b"2")
    assert [consumer.drop_dead([]), consumer.drop_dead([first.sequence]), consumer.retry_dead()] == [0, 1, 1]
    assert list(consumer.dead_letters()) == []


@pytest.mark.parametrize("order", [iter, reversed])
@pytest.mark.parametrize("settles", [False, True])
@pytest.mark.parametrize("turns", [0, 1, 2, 3])
def test_a_loop_that_is_left_early_releases_its_job_and_the_later_ones(plain: Room, order, settles, turns) -> None:
    consumer = consumer_with(plain, 3)
    left = {b"0", b"1", b"2"}

    with consumer.fetch(10, wait=30) as batch:
        assert {job.body for job in batch} == left
        for turn, job in enumerate(order(batch)):
            if turn == turns:
                break
            left.remove(job.body)
            if settles:
                batch.ack(job)

    with consumer.fetch(10, wait=30 if left else 0) as rest:
        assert [(job.body, job.deliveries) for job in rest] == [(body, 1) for body in sorted(left)]
    assert consumer.backlog() == unibus.Backlog(undelivered=0, running=0, waiting=0, dead=0)


def test_a_batch_warns_if_its_result_comes_too_late(plain: Room, caplog: pytest.LogCaptureFixture) -> None:
    consumer = consumer_with(plain, 1)

    with consumer.fetch(1, wait=30) as batch:
        for _ in batch:
            ctl("consumer", "reset", plain.subject, "w", "--to", "earliest", "--yes")

    assert "was taken from this worker" in caplog.text
    assert "JOB_LOST" in [getattr(record, "warning", None) for record in caplog.records]
    assert consumer.backlog().undelivered == 1


@pytest.mark.parametrize(("use", "left"), [("nothing", 3), ("peek", 3), ("index", 2), ("whole loop", 0)])
def test_a_batch_acknowledges_no_job_that_has_had_no_turn(plain: Room, use: str, left: int) -> None:
    consumer = consumer_with(plain, 3)

    with consumer.fetch(10, wait=30) as batch:
        assert batch[0] in batch
        if use == "peek":
            next(iter(batch))
        elif use == "whole loop":
            batch.ack([job for job in batch if job.body == b"0"])
        elif use == "index":
            batch.ack(batch[0])

    with consumer.fetch(10, wait=30 if left else 0) as rest:
        assert [job.deliveries for job in rest] == [1] * left
    assert consumer.backlog() == unibus.Backlog(undelivered=0, running=0, waiting=0, dead=0)


@in_loop
async def test_a_fetch_that_is_cancelled_before_the_program_has_its_jobs_uses_up_no_delivery(plain: Room) -> None:
    async with unibus.connect() as bus:
        consumer = bus.consumer(plain.subject, "w", deliveries_max=1, ack_wait=600)
        await consumer.ensure()
        plain.publish("job")
        fetching = asyncio.ensure_future(consumer.fetch(1, wait=30))
        await asyncio.sleep(0)

        # The loop stands still while the library takes the job and hands it over.
        wait_until(lambda: plain.consumer("w").backlog().running)
        time.sleep(0.5)  # noqa: ASYNC251
        fetching.cancel()
        await asyncio.wait([fetching])

        async with consumer.fetch(1, wait=30) as batch:
            assert (fetching.cancelled(), [(job.body, job.deliveries) for job in batch]) == (True, [(b"job", 1)])


def test_until_empty_fails_on_a_paused_consumer_with_only_a_retry_left(plain: Room) -> None:
    consumer = consumer_with(plain, 1)
    with consumer.fetch(1, wait=30) as batch:
        batch.retry()
    ctl("consumer", "pause", plain.subject, "w")

    with raises("FORBIDDEN", "the consumer is paused, and 1 of its jobs are not delivered"):
        consumer.run(lambda _: None, until_empty=True)


def test_a_program_creates_a_work_queue_with_retention_and_a_limit_of_unacknowledged_jobs(bus: unibus.sync.Bus) -> None:
    retention = unibus.Retention(age=3600, bytes=1 << 20, messages=100)
    room = bus.ensure_room("test.queue", retention=retention, work_queue=True)

    info = json.loads(ctl("room", "info", room.subject, "--json"))
    limits = {"max_age_ms": 3_600_000, "max_bytes": 1 << 20, "max_messages": 100, "until_acked": True}
    assert info["policy"]["retention"] == limits
    assert bus.ensure_room(room.subject, retention=retention).subject == room.subject
    with raises("ALREADY_EXISTS", "is a work queue"):
        bus.ensure_room(room.subject, retention=retention, work_queue=False)
    assert bus.ensure_room(room.subject, retention=unibus.Retention(age=3600)).subject == room.subject
    with raises("ALREADY_EXISTS", "--retain-age 60000ms"):
        bus.ensure_room(room.subject, retention=unibus.Retention(age=60))
    with raises("INVALID", "retention.bytes"):
        bus.ensure_room(room.subject, retention=unibus.Retention(bytes=0))
    with pytest.raises(TypeError, match="unibus.Retention"):
        bus.ensure_room(room.subject, retention={"bytes": 1})

    room.consumer("w", start="latest", unacked_max=4).ensure()
    for body in "abc":
        room.publish(body)
    with room.consumer("w").fetch(3, wait=30) as batch:
        assert [job.body for job in batch] == [b"a", b"b"]


def test_an_exception_fails_the_open_jobs_of_a_batch_with_its_type_and_text(room: Room) -> None:
    room.publish("job")
    consumer = room.consumer("w", deliveries_max=1)

    with pytest.raises(KeyError), consumer.fetch(1, wait=30):
        raise KeyError("secret")

    wait_until(lambda: consumer.backlog().dead)
    assert [dead.reason for dead in consumer.dead_letters()] == ["KeyError: 'secret'"]


def test_an_interrupted_or_closed_batch_is_released_without_counting_a_delivery(plain: Room) -> None:
    consumer = consumer_with(plain, 1)

    with pytest.raises(KeyboardInterrupt), consumer.fetch(1, wait=30):
        raise KeyboardInterrupt
    with unibus.sync.connect() as own:
        held = own.consumer(plain.subject, "w").fetch(1, wait=30)

    with consumer.fetch(1, wait=30) as batch:
        assert (len(held), [job.deliveries for job in batch]) == (1, [1])
    assert not consumer.fetch(1, wait=0)


def test_a_cancelled_or_dropped_batch_counts_its_deliveries(plain: Room) -> None:
    plain.publish("poison")
    consumer = plain.consumer("w", deliveries_max=2, retry=0.1, ack_wait=600)

    with pytest.raises(asyncio.CancelledError), consumer.fetch(1, wait=30):
        raise asyncio.CancelledError
    deliveries = [job.deliveries for job in consumer.fetch(1, wait=30)]

    assert deliveries == [2]
    wait_until(lambda: consumer.backlog().dead)
    assert [dead.reason for dead in consumer.dead_letters()] == ["the batch ended without a result for the job"]


def test_a_file_above_the_limit_fails_its_job_and_its_dead_letter_has_the_content(room: Room) -> None:
    room.put_file(io.BytesIO(b"content"), name="a", headers={"unibus-gate": "hook/h"})
    consumer = room.consumer("w", deliveries_max=1)

    consumer.run(lambda job: job.body, content_max=6, until_empty=True)

    assert [dead.message.body for dead in consumer.dead_letters()] == [b"content"]
    with raises("INVALID", "found 7 bytes, expected at most 6"):
        _ = next(consumer.dead_letters(content_max=6)).message.body


def test_a_job_has_its_file_by_default_and_a_larger_one_raises_whatever_the_handler_has_checked(plain: Room) -> None:
    size = (25 << 20) + 1
    plain.put_file(io.BytesIO(b"content"), name="small")
    plain.put_file(io.BytesIO(bytes(size)), name="large")

    def jobs_of(name: str, **options: int) -> list[unibus.Job]:
        jobs = []
        plain.consumer(name).run(jobs.append, until_empty=True, **options)
        return jobs

    small, large = jobs_of("default")
    assert small.body == b"content"
    assert large.file.size == size
    with raises("INVALID", f"found {size} bytes"):
        _ = large.body

    _, large = jobs_of("limited", content_max=7)
    with raises("INVALID", "expected at most 7"):
        _ = (large.file, large.body)
    unloaded = jobs_of("off", content_max=0)
    assert [job.file.name for job in unloaded] == ["small", "large"]
    for job in unloaded:
        with raises("INVALID", "get_file"):
            _ = job.body


def test_a_misplaced_bundle_and_an_unshared_consumer_are_explained(unibus_sandbox: Sandbox) -> None:
    with raises("INVALID", "option `credentials`"):
        unibus.sync.connect(unibus_sandbox.credentials())

    room = unibus_sandbox.connect().ensure_room(unibus_sandbox.subject("jobs"))
    room.add_member(unibus_sandbox.user("bob"))
    room.consumer("w").ensure()
    with raises("FORBIDDEN", "--share"):
        unibus_sandbox.connect("bob").consumer(room.subject, "w", owner=unibus_sandbox.user()).backlog()


def test_a_handler_in_a_thread_sees_the_context_of_run(plain: Room) -> None:
    tenant = contextvars.ContextVar("tenant", default="none")
    tenant.set("acme")
    seen = []

    consumer = consumer_with(plain, 3)
    consumer.run(lambda job: seen.append((tenant.get(), job.body)), prefetch=8, in_order=True, until_empty=True)

    assert seen == [("acme", b"0"), ("acme", b"1"), ("acme", b"2")]


def test_the_body_of_a_file_is_its_content_or_an_error(room: Room) -> None:
    stored = [room.put_file(io.BytesIO(b"content"), name="a", id="once", headers={"k": "v"}) for _ in range(2)]
    [message] = room.messages(start="earliest", until_end=True)

    assert ([file.duplicate for file in stored], message.headers["k"]) == ([False, True], "v")
    assert [file.size for file in stored] == [7, 7]
    assert (message.file.size, message.error) == (7, None)
    with raises("INVALID", "get_file"):
        _ = message.body

    jobs = []
    room.consumer("w").run(jobs.append, content_max=7, until_empty=True)
    assert [job.body for job in jobs] == [b"content"]


@in_loop
async def test_a_failed_service_raises_from_call(cluster: object) -> None:
    async def handle(request: unibus.Message) -> unibus.Response:
        return unibus.Response({b"known": "42"}[request.body], {"unit": "EUR"})

    stop = asyncio.Event()
    async with unibus.connect() as bus:
        room = await bus.ensure_room("rpc.checked", stored=False)
        serving = asyncio.create_task(room.serve(handle, stop=stop))
        answer = await room.call("known", timeout=60)
        with pytest.raises(unibus.ServiceError) as raised:
            await room.call("other", timeout=60)
        stop.set()
        await serving

    assert (answer.body, answer.headers["unit"], raised.value.reason) == (b"42", "EUR", "KeyError: b'other'")


def test_all_values_of_a_repeated_header_are_readable(plain: Room) -> None:
    ctl("pub", plain.subject, "body", "--header", "tag:a", "--header", "tag:b")
    message = next(plain.messages(start="earliest"))
    assert (message.headers["tag"], message.header_values("tag"), message.header_values("x")) == ("b", ["a", "b"], [])


async def store_batch(consumer, insert_rows):
    async with consumer.fetch(100, wait=5) as batch:
        await insert_rows([job.body for job in batch])


def test_the_batch_of_the_guide_stores_messages_and_files(plain: Room) -> None:
    plain.publish("message")
    plain.put_file(io.BytesIO(b"file"), name="rows.csv")
    rows = []

    async def insert_rows(bodies):
        rows.extend(bodies)

    async def store_all():
        async with unibus.connect() as bus:
            while len(rows) < 2:
                await store_batch(bus.consumer(plain.subject, "w"), insert_rows)

    asyncio.run(asyncio.wait_for(store_all(), TIMEOUT))

    assert rows == [b"message", b"file"]


def test_a_program_chooses_the_id_window_of_its_room(bus: unibus.sync.Bus) -> None:
    room = bus.ensure_room("test.window", id_window=600)

    assert json.loads(ctl("room", "info", room.subject, "--json"))["id_window_ms"] == 600_000
    assert bus.ensure_room(room.subject).subject == bus.ensure_room(room.subject, id_window=600).subject
    with raises("ALREADY_EXISTS", "--id-window 120000ms"):
        bus.ensure_room(room.subject, id_window=120)
    with raises("INVALID", "expected 2 minutes to 24 hours"):
        bus.ensure_room(room.subject, id_window=119)
