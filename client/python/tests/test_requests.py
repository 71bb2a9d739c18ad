"""Repliers that leave, answers in parts, and handlers that block."""

import asyncio
import itertools
import signal
import threading
import time
from collections.abc import AsyncGenerator, Callable, Generator

import pytest
from support import TIMEOUT, program, raises

import unibus
from unibus.sync import Bus, Room

# A direct question must be turned away within this many seconds, also on a busy machine, or its outcome is unknown.
REFUSAL_TIMEOUT = 5

SERVICE = """
    subject, ending = sys.argv[1:]

    async def echo(request):
        return request.body

    async def main():
        ends = asyncio.Event()
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, ends.set)
        bus = await unibus.connect("bob")
        serving = asyncio.create_task((await bus.room(subject)).serve(echo))
        await ends.wait()
        if ending == "cancel":
            serving.cancel()
            await asyncio.wait([serving])
        await bus.close()

    if ending == "exit":
        signal.signal(signal.SIGTERM, lambda *_: sys.exit())
        unibus.sync.connect("bob").room(subject).serve(lambda request: request.body)
    else:
        asyncio.run(main())
"""


def room_with_bob(bus: Bus, subject: str) -> Room:
    room = bus.ensure_room(subject, stored=False)
    room.add_member("bob")
    return room


@pytest.mark.parametrize("ending", ["close", "cancel", "exit"])
def test_no_request_goes_to_a_program_that_has_ended(bus: Bus, ending: str) -> None:
    room = room_with_bob(bus, f"rpc.ending.{ending}")
    with program(SERVICE, room.subject, ending) as service:
        room.call("first", timeout=TIMEOUT)
        service.send_signal(signal.SIGTERM)
        assert service.wait(TIMEOUT) == 0

    with raises("NO_REPLIER"):
        room.call("second", timeout=REFUSAL_TIMEOUT)


def test_no_request_goes_to_a_removed_member(bus: Bus) -> None:
    room = room_with_bob(bus, "rpc.ending.removal")
    with program(SERVICE, room.subject, "close") as service:
        room.call("first", timeout=TIMEOUT)
        room.remove_member("bob")

        with raises("NO_REPLIER"):
            room.call("second", timeout=REFUSAL_TIMEOUT)
        service.kill()


def test_a_killed_replier_costs_no_timeout(bus: Bus) -> None:
    room = room_with_bob(bus, "rpc.ending.killed")
    with program(SERVICE, room.subject, "close") as service:
        room.call("first", timeout=TIMEOUT)
        room.call("second", timeout=TIMEOUT)
        service.kill()
        service.wait()

        with raises("NO_REPLIER"):
            room.call("third", timeout=TIMEOUT, fail_fast=True)


def test_a_generator_streams_its_answer_to_a_thread(bus: Bus) -> None:
    room = bus.ensure_room("rpc.parts.threads", stored=False)
    seen = threading.Event()
    stop = threading.Event()

    def count(request: unibus.Message) -> Generator[str | unibus.Response, None, str]:
        yield "one "
        seen.wait(TIMEOUT)
        yield unibus.Response("two ", {"model": "small"})
        return "three"

    service = threading.Thread(target=lambda: room.serve(count, stop=stop))
    service.start()
    try:
        parts = room.call_in_parts("count", timeout=TIMEOUT)
        assert next(parts) == b"one "
        seen.set()
        assert b"".join(parts) == b"two three"
        assert parts.reply is not None
        assert (parts.reply.body, parts.reply.headers["model"]) == (b"one two three", "small")
    finally:
        stop.set()
        service.join()


async def answer_in_words(room):
    async def spell(request):
        for word in request.body.split():
            yield word.upper() + b" "

    await room.serve(spell)


async def print_answer(room):
    async for part in room.call_in_parts("one two three", timeout=60):
        print(part.decode(), end="", flush=True)


def test_the_guide_streams_its_words(bus: Bus, capsys: pytest.CaptureFixture[str]) -> None:
    room = bus.ensure_room("rpc.parts.words", stored=False)
    room.add_member("bob")

    async def main() -> None:
        async with unibus.connect("bob") as other:
            opened = await other.room(room.subject)
            serving = asyncio.create_task(answer_in_words(opened))
            await print_answer(opened)
            serving.cancel()
            await asyncio.wait([serving])

    asyncio.run(main())

    assert capsys.readouterr().out == "ONE TWO THREE "


def test_an_endless_generator_is_ended_at_the_limit_of_an_answer(bus: Bus) -> None:
    subject = bus.ensure_room("rpc.parts.endless", stored=False).subject

    async def main() -> None:
        ended = asyncio.Event()

        async def endless(request: unibus.Message) -> AsyncGenerator[bytes, None]:
            try:
                for part in itertools.repeat(bytes(50_000)):
                    yield part
            finally:
                ended.set()

        async with unibus.connect("bob") as other:
            room = await other.room(subject)
            serving = asyncio.create_task(room.serve(endless))
            with pytest.raises(unibus.ServiceError, match="exceeds"):
                async for _ in room.call_in_parts("go", timeout=TIMEOUT):
                    pass
            await asyncio.wait_for(ended.wait(), TIMEOUT)
            serving.cancel()
            await asyncio.wait([serving])

    bus.room(subject).add_member("bob")
    asyncio.run(main())


def run_jobs(bus: Bus, subject: str, handler: Callable[[unibus.Job], object], count: int) -> None:
    """Runs an asyncio worker with one handler for each job."""
    room = bus.ensure_room(subject)
    room.add_member("bob")
    for number in range(count):
        room.publish(str(number))

    async def main() -> None:
        async with unibus.connect("bob") as other:
            await other.consumer(subject, "workers").run(handler, parallel=count, until_empty=True)

    asyncio.run(main())


def test_plain_handlers_of_an_asyncio_worker_run_side_by_side(bus: Bus) -> None:
    everybody = threading.Barrier(8)

    run_jobs(bus, "jobs.blocking.plain", lambda job: everybody.wait(TIMEOUT), 8)

    assert not everybody.broken


def test_an_async_handler_that_blocks_is_reported_once(bus: Bus, caplog: pytest.LogCaptureFixture) -> None:
    async def block(job: unibus.Job) -> None:
        time.sleep(0.15)  # noqa: ASYNC251

    run_jobs(bus, "jobs.blocking.async", block, 8)

    assert sum("parallel=8 runs one at a time" in record.getMessage() for record in caplog.records) == 1
