"""The part that all bridges share."""

import io
import json
import os
import sys

import unibus

BODY_BYTES_MAX = 1 << 20
CLAIMS_ROOM = "bridges"


async def position_of(bus: unibus.Bus, sequence: int) -> str | None:
    """Returns the position of a claim's message, or None if it is deleted. A restore changes it; a restart does not."""
    room = await bus.room(CLAIMS_ROOM)
    try:
        async with room.messages(start=sequence, until_end=True) as messages:
            async for message in messages:
                return message.position if message.sequence == sequence else None
    except unibus.Error as error:
        if error.code != "OUT_OF_RANGE":
            raise
    return None


async def own_setting(bus: unibus.Bus, room: unibus.Room, name: str) -> str:
    """Returns a setting that no other cluster may share, because its holder takes the source's messages.

    It is a key of the room, so a copy of the deployment does not bring it along. A restore copies the key, but changes
    the position that `claim.py` has saved in it. The variable of the same name takes its place for a bridge that cannot
    read keys.
    """
    if value := os.environ.get(name):
        return value
    command = f"python claim.py {room.subject} {name}"
    entry = await (await room.state()).get(name)
    if not entry:
        sys.exit(
            f"{room.subject} has no key {name}, which says whose messages this bridge takes at its source; choose a "
            f"value that no other cluster uses, and run as an admin: {command} VALUE"
        )
    try:
        claim = json.loads(entry.value)
        value, sequence, position = claim["value"], claim["sequence"], claim["position"]
    except (ValueError, KeyError, TypeError):
        sys.exit(f"the key {name} of {room.subject} was not written by claim.py; run as an admin: {command} VALUE")
    if not position or await position_of(bus, sequence) != position:
        sys.exit(
            f"the key {name} of {room.subject} was claimed before this cluster was restored, or the room {CLAIMS_ROOM} "
            "has lost its message. In a rehearsal, add a VALUE that no other cluster uses to the following command. "
            f"If this is the live cluster, run as an admin: {command}"
        )
    return str(value)


async def store(room: unibus.Room, origin: dict[str, object], payload: bytes, id: str | None = None) -> None:
    """Returns once a majority of the nodes has the payload, after a line of JSON that describes its origin."""
    body = json.dumps(origin).encode() + b"\n" + payload
    if len(body) <= BODY_BYTES_MAX:
        await room.publish(body, id=id)
    else:
        await room.put_file(io.BytesIO(body), name="payload", id=id)
