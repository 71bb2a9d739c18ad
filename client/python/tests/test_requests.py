"""A replier that leaves in an orderly way costs no request, although its caller asks it directly."""

import signal

import pytest
from support import TIMEOUT, program, raises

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

    with raises("OVERLOADED"):
        room.call("second", timeout=REFUSAL_TIMEOUT)


def test_no_request_goes_to_a_removed_member(bus: Bus) -> None:
    room = room_with_bob(bus, "rpc.ending.removal")
    with program(SERVICE, room.subject, "close") as service:
        room.call("first", timeout=TIMEOUT)
        room.remove_member("bob")

        with raises("OVERLOADED"):
            room.call("second", timeout=REFUSAL_TIMEOUT)
        service.kill()
