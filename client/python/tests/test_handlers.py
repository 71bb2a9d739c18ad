"""Handlers that outlive their delivery, and the verdicts of handlers."""

import asyncio
import sys

import pytest
from support import ctl, in_loop, wait_until

import unibus
from unibus._loop import TaskPool
from unibus.sync import Room


def publish_two_of_one_key(room: Room) -> None:
    for body in ("old", "new"):
        room.publish(body, headers={"key": "7"})


def test_a_key_waits_for_a_thread_that_has_exceeded_its_timeout(plain: Room, caplog: pytest.LogCaptureFixture) -> None:
    publish_two_of_one_key(plain)
    events = []

    def handle(job: unibus.Job) -> None:
        events.append(b"+" + job.body)
        if job.body == b"old":
            wait_until(lambda: "still runs" in caplog.text or b"+new" in events)
        events.append(b"-" + job.body)

    plain.consumer("w", key="key", deliveries_max=1).run(handle, parallel=2, timeout=3, until_empty=True)

    assert events == [b"+old", b"-old", b"+new", b"-new"]


@in_loop
async def test_a_key_waits_for_the_cleanup_of_a_cancelled_handler(
    plain: Room, caplog: pytest.LogCaptureFixture
) -> None:
    publish_two_of_one_key(plain)
    events = []

    async def handle(job: unibus.Job) -> None:
        events.append(b"+" + job.body)
        try:
            if job.body == b"old":
                await asyncio.Event().wait()
        finally:
            while "still runs" not in caplog.text and b"+new" not in events:
                await asyncio.sleep(0.05)
            events.append(b"-" + job.body)

    async with unibus.connect() as bus:
        consumer = bus.consumer(plain.subject, "w", key="key", deliveries_max=1)
        await consumer.run(handle, parallel=2, timeout=3, until_empty=True)

    assert events == [b"+old", b"-old", b"+new", b"-new"]


@in_loop
async def test_a_handler_that_is_cancelled_before_it_begins_frees_its_job(plain: Room, monkeypatch) -> None:
    plain.publish("job")
    start = TaskPool.start
    deliveries = []

    def start_late(pool: TaskPool, task) -> None:
        start(pool, task)
        if task.message.deliveries == 1:
            # The loop stands still beyond the timeout, and then finds the item that abandons the task.
            wait_until(lambda: not plain.consumer("w").backlog().running)
            pool.items._connection.engine.dispatch()

    async def handle(job: unibus.Job) -> None:
        deliveries.append(job.deliveries)

    monkeypatch.setattr(TaskPool, "start", start_late)
    async with unibus.connect() as bus:
        await bus.consumer(plain.subject, "w", retry=2).run(handle, timeout=3, until_empty=True)

    assert deliveries == [2]


@in_loop
async def test_a_handler_whose_job_is_lost_is_cancelled(plain: Room, caplog: pytest.LogCaptureFixture) -> None:
    plain.publish("job")
    events = []

    async def handle(job: unibus.Job) -> None:
        events.append("begun")
        if len(events) == 1:
            ctl("consumer", "reset", plain.subject, "w", "--to", "earliest", "--yes")
            try:
                await asyncio.Event().wait()
            except asyncio.CancelledError:
                events.append("cancelled")
                raise

    async with unibus.connect() as bus:
        await bus.consumer(plain.subject, "w", ack_wait=4).run(handle, until_empty=True)

    assert events == ["begun", "cancelled", "begun"]
    assert "was taken from this worker" in caplog.text


@pytest.mark.skipif(sys.version_info < (3, 11), reason="exception groups came with Python 3.11")
def test_a_group_of_one_kind_of_verdict_counts_as_that_verdict(plain: Room) -> None:
    group = ExceptionGroup  # noqa: F821
    errors = {
        b"dead": group("", [unibus.DeadLetter("first"), group("", [unibus.DeadLetter("second")])]),
        b"retry": group("", [unibus.RetryIn(0, "soon"), unibus.RetryIn(0.1, "later")]),
        b"mixed": group("", [unibus.DeadLetter("no use"), KeyError("secret")]),
    }

    def handle(job: unibus.Job) -> None:
        raise errors[job.body]

    for body in errors:
        plain.publish(body)
    consumer = plain.consumer("w", deliveries_max=2, retry=0.05)
    consumer.run(handle, until_empty=True)

    found = [(dead.reason, dead.deliveries) for dead in consumer.dead_letters()]
    assert found == [("first", 1), ("later", 2), ("ExceptionGroup", 2)]


def test_a_huge_reason_is_cut(plain: Room) -> None:
    reason = "x" * 5_000_000
    consumer = plain.consumer("w", deliveries_max=1)

    def handle(job: unibus.Job) -> None:
        raise unibus.DeadLetter(reason) if job.body == b"dead" else unibus.RetryIn(0, reason)

    plain.publish("batch")
    with consumer.fetch(1, wait=30) as batch:
        batch.dead_letter(reason=reason)
    plain.publish("dead")
    plain.publish("retry")
    consumer.run(handle, until_empty=True)

    assert [dead.reason for dead in consumer.dead_letters()] == [reason[:200]] * 3
