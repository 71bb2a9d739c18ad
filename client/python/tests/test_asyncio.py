"""The API for asyncio. The conformance suite adds faults of the cluster."""

import asyncio
import gc
import io
import os
import pickle
import time
from datetime import datetime, timedelta, timezone

import pytest
from support import bodies, ctl, in_loop, raises

import unibus


@in_loop
async def test_a_message_is_read_as_it_was_published_and_stored_once_per_id(room):
    async with unibus.connect("dev") as bus:
        found = await bus.room(room.subject)
        first = await found.publish("grüße", id="a", headers={"unibus-thread": "t"})
        again = await found.publish("grüße", id="a", headers={"unibus-thread": "t"})
        [message] = [message async for message in found.messages(start="earliest", until_end=True)]
        await found.publish(bytearray(b"answer"), reply_to=message)
        [answer] = [message async for message in found.messages(start=first.sequence + 1, until_end=True)]

    assert (first.duplicate, again) == (False, unibus.Ack(first.sequence, True))
    assert (first.content, again.content) == (None, "same")
    assert (message.subject, message.user, message.body.decode()) == (room.subject, "admin", "grüße")
    assert abs(datetime.now(timezone.utc) - message.time) < timedelta(minutes=5)
    assert answer.headers == {"unibus-thread": "t", "unibus-reply-to": str(first.sequence)}
    assert "grüße" not in repr(message)


@in_loop
async def test_rooms_are_found_listed_and_removed_and_keep_their_policy(cluster):
    async with unibus.connect() as bus:
        with raises("ROOM_NOT_FOUND") as raised:
            await bus.room("life.a")
        assert (raised.value.retry, raised.value.happened) == ("never", "none")

        room = await bus.ensure_room("life.a")
        with pytest.raises(unibus.Error, match="different policy"):
            await bus.ensure_room("life.a", encrypted=False)
        assert [(found.subject, found.encrypted) for found in await bus.rooms("life.>")] == [("life.a", True)]

        await room.add_member("bob", "reader")
        assert unibus.Member("bob", "reader") in await room.members()
        await room.remove_member("bob")
        assert await room.members() == [unibus.Member("admin", "admin"), unibus.Member("recovery", "admin")]
        await room.remove()
        assert await bus.rooms("life.>") == []


@in_loop
async def test_a_subscription_stands_after_entering_and_survives_a_cancelled_read(room):
    async with unibus.connect() as bus:
        async with bus.messages(room.subject) as messages:
            with pytest.raises(asyncio.TimeoutError):
                await asyncio.wait_for(anext(messages), 0.05)
            room.publish(b"after")
            assert (await anext(messages)).body == b"after"
        assert [message async for message in messages] == []


@in_loop
async def test_more_publishes_than_the_window_holds_keep_their_order_and_close_waits_for_all(plain):
    sent = [b"%d" % number for number in range(5000)]
    async with unibus.connect() as bus:
        room = await bus.room(plain.subject)
        acks = asyncio.gather(*map(room.publish, sent))
        await asyncio.sleep(0)
        await bus.close(60)

    assert len(await acks) == len(sent)
    assert bodies(plain) == sent


@in_loop
async def test_enqueue_waits_while_the_window_is_full_and_sends_nothing_if_cancelled_there(cluster, plain):
    async with unibus.connect() as bus:
        room = await bus.room(plain.subject)
        await room.publish(b"x")
        with cluster.stopped():
            pending = [await room.enqueue(b"x") for _ in range(4096)]
            with pytest.raises(asyncio.TimeoutError):
                await asyncio.wait_for(room.enqueue(b"cancelled"), 0.1)
            pending.pop().cancel()
        await asyncio.gather(*pending)
        await room.publish(b"last")

    assert bodies(plain) == [b"x"] * 4097 + [b"last"]


@in_loop
async def test_a_full_room_does_not_hold_up_other_rooms(plain, room):
    plain.publish(bytes(2048))
    ctl("policy", "quota", plain.subject, "--room-bytes", "1KiB")
    async with unibus.connect() as bus:
        full = await bus.room(plain.subject)
        other = await bus.room(room.subject)
        pending = [await full.enqueue(b"x") for _ in range(4096)]
        blocked = asyncio.ensure_future(full.enqueue(b"last"))
        await asyncio.sleep(0)

        await other.publish(b"y")

        assert not blocked.done()
        ctl("policy", "quota", plain.subject, "--room-bytes", "none")
        await asyncio.gather(*pending, await blocked)


@in_loop
async def test_closing_ends_running_calls_and_refuses_later_ones(cluster, room):
    bus = await unibus.connect()
    found = await bus.room(room.subject)
    reading = asyncio.ensure_future(anext(found.messages()))
    with cluster.stopped():
        pending = await found.enqueue(b"lost?")
        with raises("OUTCOME_UNKNOWN"):
            await bus.close(0.1)

    with raises("OUTCOME_UNKNOWN") as raised:
        await pending
    assert raised.value.happened == "unknown"
    for call in (reading, found.publish(b""), bus.rooms()):
        with raises("INVALID", "connect again"):
            await call
    with raises("OUTCOME_UNKNOWN", "no answer after"):
        await bus.close()


@in_loop
async def test_a_second_close_waits_for_the_first(cluster, plain):
    async with unibus.connect() as bus:
        found = await bus.room(plain.subject)
        with cluster.stopped():
            pending = await found.enqueue(b"in flight")
            first = asyncio.create_task(bus.close(60))
            await asyncio.sleep(0)
            with raises("OUTCOME_UNKNOWN", "an earlier `close`"):
                await bus.close(0.1)

    assert pending.done()
    await first
    assert bodies(plain) == [b"in flight"]


@in_loop
async def test_a_second_close_does_not_succeed_after_a_cancelled_one(cluster, plain):
    bus = await unibus.connect()
    found = await bus.room(plain.subject)
    with cluster.stopped():
        (await found.enqueue(b"lost?")).cancel()
        with pytest.raises(asyncio.TimeoutError):
            await asyncio.wait_for(bus.close(), 0.1)
    with raises("OUTCOME_UNKNOWN"):
        await bus.close()


@in_loop
async def test_a_cancelled_upload_rewinds_its_source_after_the_running_read(plain):
    class Slow(io.BytesIO):
        def read(self, size):
            loop.call_soon_threadsafe(upload.cancel)
            time.sleep(0.2)
            return super().read(size)

    loop = asyncio.get_running_loop()
    source = Slow(b"content")
    async with unibus.connect() as bus:
        upload = asyncio.create_task((await bus.room(plain.subject)).put_file(source, name="data"))
        await asyncio.wait([upload])
    await loop.shutdown_default_executor()
    assert (upload.cancelled(), source.tell()) == (True, 0)


@in_loop
async def test_a_job_is_retried_unless_its_handler_returns_and_only_the_type_of_an_error_is_reported(room, caplog):
    delivered = []
    cancelled = []

    async def handle(job):
        delivered.append((job.body, job.deliveries))
        if job.body == b"raise":
            raise KeyError("the secret")
        if job.body == b"dead":
            raise unibus.DeadLetter("not for us")
        if job.body == b"cancel":
            raise asyncio.CancelledError
        if job.body == b"hang":
            try:
                await asyncio.Event().wait()
            finally:
                cancelled.append(job.deliveries)

    for body in (b"good", b"raise", b"dead", b"cancel", b"hang"):
        room.publish(body)
    async with unibus.connect() as bus:
        consumer = bus.consumer(room.subject, "w", retry=0.05, deliveries_max=2)
        stop = asyncio.Event()
        running = asyncio.create_task(consumer.run(handle, parallel=4, timeout=3, stop=stop))
        while len(delivered) < 8:
            await asyncio.sleep(0.05)
        stop.set()
        await running

    twice = [(body, deliveries) for body in (b"raise", b"cancel", b"hang") for deliveries in (1, 2)]
    assert sorted(delivered) == sorted([(b"good", 1), (b"dead", 1), *twice])
    assert cancelled == [1, 2]
    dead = ctl("consumer", "dead", "list", room.subject, "w")
    assert all(reason in dead for reason in ("KeyError", "not for us", "CancelledError"))
    assert "the secret" in dead
    assert "the secret" in caplog.text


@pytest.mark.parametrize("way", ["stop", "cancel", "close"])
@in_loop
async def test_a_stopped_worker_lets_its_handler_finish_and_publish_and_takes_no_other_job(room, plain, way):
    began = asyncio.Event()
    stop = asyncio.Event()

    async def handle(job):
        began.set()
        await asyncio.sleep(0.5)
        await results.publish(job.body)

    room.publish(b"running")
    room.publish(b"next")
    async with unibus.connect() as bus:
        results = await bus.room(plain.subject)
        running = asyncio.create_task(bus.consumer(room.subject, "w", ack_wait=600).run(handle, stop=stop))
        await began.wait()
        if way == "stop":
            stop.set()
            await running
        elif way == "cancel":
            running.cancel()
            await asyncio.wait([running])
            assert running.cancelled()
        else:
            await bus.close(60)
            with raises("INVALID", "connect again"):
                await running

    assert bodies(plain) == [b"running"]
    assert ctl("explain", room.subject, "1", "--consumer", "w").startswith("done")
    assert room.consumer("w").backlog().running == 0


@pytest.mark.parametrize("way", ["cancel twice", "cancel once", "close"])
@in_loop
async def test_a_handler_that_outlasts_the_stop_is_cancelled_and_acknowledges_nothing(room, monkeypatch, way):
    began = asyncio.Event()
    cancelled = asyncio.Event()

    async def hang(job):
        began.set()
        try:
            await asyncio.Event().wait()
        finally:
            cancelled.set()

    monkeypatch.setattr(unibus._handlers, "CLOSE_TIMEOUT", 600 if way == "cancel twice" else 0.2)
    room.publish(b"job")
    bus = await unibus.connect()
    running = asyncio.create_task(bus.consumer(room.subject, "w", ack_wait=2).run(hang))
    await began.wait()
    if way == "close":
        with raises("OUTCOME_UNKNOWN"):
            await bus.close(0.2)
    else:
        running.cancel()
        await asyncio.sleep(0)
        if way == "cancel twice":
            running.cancel()
    await asyncio.gather(running, return_exceptions=True)

    assert cancelled.is_set()
    if way != "close":
        await bus.close()
    with room.consumer("w").fetch(1, wait=60) as batch:
        assert [job.body for job in batch] == [b"job"]


@in_loop
async def test_a_service_answers_and_tells_the_requester_only_the_type_of_an_error(cluster):
    async def handle(request):
        return {b"text": "TEXT", b"none": None, b"number": 7}[request.body]

    stop = asyncio.Event()
    ready = asyncio.Event()
    async with unibus.connect() as bus:
        room = await bus.ensure_room("rpc.async", stored=False)
        serving = asyncio.create_task(room.serve(handle, parallel=4, stop=stop, ready=ready))
        await ready.wait()
        replies = [await room.call(body, timeout=60) for body in (b"text", b"none")]
        calls = (room.call(body, timeout=60) for body in (b"number", b"secret"))
        failures = await asyncio.gather(*calls, return_exceptions=True)
        stop.set()
        await serving

    assert [reply.body for reply in replies] == [b"TEXT", b""]
    assert failures[0].reason.startswith("TypeError: ")
    assert failures[1].reason.startswith("KeyError: ")


@in_loop
async def test_a_file_arrives_whole_or_leaves_the_target_as_it_was(room, tmp_path):
    content = os.urandom(2_500_000)
    target = tmp_path / "copy"
    target.write_bytes(b"old")
    async with unibus.connect() as bus:
        found = await bus.room(room.subject)
        stored = await found.put_file(io.BytesIO(content), name="a.bin")
        no_file = await found.publish(b"text")

        with pytest.raises(unibus.Error):
            await found.get_file(no_file.sequence, target)
        fetching = asyncio.create_task(found.get_file(stored.sequence, target))
        while not any(file.stat().st_size for file in tmp_path.glob(".*")):
            await asyncio.sleep(0)
        fetching.cancel()
        await asyncio.wait([fetching])
        assert [file.read_bytes() for file in tmp_path.iterdir()] == [b"old"]

        file = await found.get_file(stored.sequence, target)
        message = await anext(found.messages(start="earliest"))

    assert file == message.file == unibus.File("a.bin", len(content))
    assert [file.read_bytes() for file in tmp_path.iterdir()] == [content]


def test_a_bus_refuses_another_event_loop_and_stops_once_it_is_unreachable(cluster):
    async def connect():
        return await unibus.connect()

    gc.collect()
    before = set(unibus._engine._running)
    bus = asyncio.run(connect())
    with raises("INVALID", "another event loop"):
        asyncio.run(bus.rooms())

    del bus
    gc.collect()
    assert unibus._engine._running == before


def test_closing_in_another_event_loop_waits_for_the_messages_of_one_that_has_ended(plain):
    async def enqueue():
        bus = await unibus.connect()
        room = await bus.room(plain.subject)
        for body in (b"first", bytes(2 << 20), b"last"):
            await room.enqueue(body)
        return bus

    bus = asyncio.run(enqueue())
    for _ in range(2):
        with raises("INVALID", "close: 1 of the enqueued"):
            asyncio.run(bus.close(60))

    assert bodies(plain) == [b"first", b"last"]


def test_errors_can_be_passed_between_processes():
    for error in (unibus.Error("INVALID", "no", "safe", remedy="wait"), unibus.Cut(7, "restored")):
        copy = pickle.loads(pickle.dumps(error))
        assert (type(copy), vars(copy), str(copy)) == (type(error), vars(error), str(error))


@in_loop
async def test_close_raises_only_the_failures_that_nobody_has_asked_for(room):
    large = bytes(2 << 20)
    with raises("INVALID", "close: 1 of the enqueued"):
        async with unibus.connect() as bus:
            found = await bus.room(room.subject)
            awaited, gathered, ignored = [await found.enqueue(large) for _ in range(3)]
            await asyncio.wait([awaited, gathered, ignored])
            await asyncio.gather(gathered, return_exceptions=True)
            for call in (awaited, found.publish(large)):
                with raises("INVALID"):
                    await call
    assert ignored.exception().code == "INVALID"


@in_loop
async def test_a_room_does_not_stand_for_a_later_one_with_its_subject(room):
    async with unibus.connect() as bus:
        stale = await bus.room(room.subject)
        await stale.remove()
        await bus.ensure_room(room.subject)
        working = stale.consumer("w").run(print, until_empty=True)
        for call in (stale.publish(b""), anext(stale.messages()), working, stale.remove()):
            with raises("ROOM_CLOSED"):
                await call
