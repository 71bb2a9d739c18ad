"""The way of jobs to their handlers, handlers that outlive their delivery, and the verdicts of handlers."""

import asyncio
import contextvars
import sys
import threading

import pytest
from support import ctl, in_loop, wait_until

import unibus
from unibus._engine import Stream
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


def publish_numbers(room: Room, count: int) -> None:
    for pending in [room.enqueue(str(number)) for number in range(count)]:
        pending.result()


def run_worker(api: str, room: Room, handler, **options) -> None:
    async def main() -> None:
        async with unibus.connect() as bus:
            await bus.consumer(room.subject, "w").run(handler, until_empty=True, **options)

    if api == "sync":
        room.consumer("w").run(handler, until_empty=True, **options)
    else:
        asyncio.run(main())


@pytest.mark.parametrize("api", ["async", "sync"])
def test_the_library_wakes_a_worker_once_for_many_quick_jobs(plain: Room, monkeypatch, api: str) -> None:
    publish_numbers(plain, 2000)
    receive = Stream.receive
    frames = []
    done = []
    monkeypatch.setattr(Stream, "receive", lambda *frame: (frames.append(frame), receive(*frame)))

    run_worker(api, plain, lambda job: done.append(int(job.body)))

    assert sorted(done) == list(range(2000))
    assert len(frames) < 200


@pytest.mark.parametrize("api", ["async", "sync"])
def test_the_jobs_behind_a_blocked_handler_go_to_another_worker_and_run_once(plain: Room, api: str) -> None:
    publish_numbers(plain, 200)
    done = []

    def record(job: unibus.Job) -> None:
        done.append((int(job.body), job.deliveries))

    def others_are_done() -> bool:
        plain.consumer("w").run(record, until_empty=True)
        return len(done) >= 199

    def handle(job: unibus.Job) -> None:
        if job.body == b"50":
            wait_until(others_are_done)
        record(job)

    run_worker(api, plain, handle)

    assert sorted(done) == [(number, 1) for number in range(200)]


def test_quick_jobs_let_the_loop_turn_and_share_no_context(plain: Room) -> None:
    publish_numbers(plain, 300)
    last = contextvars.ContextVar("last", default=None)
    turned = [True]
    seen = []

    async def handle(job: unibus.Job) -> None:
        seen.append((last.get(), turned.pop()))
        last.set(job.body)
        asyncio.get_running_loop().call_soon(turned.append, True)

    run_worker("async", plain, handle)

    assert seen == [(None, True)] * 300


@pytest.mark.parametrize("api", ["async", "sync"])
def test_large_and_small_jobs_share_a_few_threads(plain: Room, api: str) -> None:
    bodies = [bytes([number]) * (100_000 if number % 3 else 1) for number in range(30)]
    for body in bodies:
        plain.publish(body)
    done = []

    run_worker(api, plain, lambda job: done.append((job.body, threading.current_thread())), parallel=3)

    assert sorted(body for body, _ in done) == bodies
    assert len({thread for _, thread in done}) <= 3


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
        b"mixed": group("both", [unibus.DeadLetter("no use"), KeyError("secret")]),
    }

    def handle(job: unibus.Job) -> None:
        raise errors[job.body]

    for body in errors:
        plain.publish(body)
    consumer = plain.consumer("w", deliveries_max=2, retry=0.05)
    consumer.run(handle, until_empty=True)

    found = [(dead.reason, dead.deliveries) for dead in consumer.dead_letters()]
    assert found == [("first", 1), ("later", 2), ("ExceptionGroup: both (2 sub-exceptions)", 2)]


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
