"""The part that all bridges share."""

import io
import json
import os
import sys

import unibus

BODY_BYTES_MAX = 1 << 20


async def own_setting(room: unibus.Room, name: str) -> str:
    """Returns a setting that no other cluster may share, because its holder takes the source's messages.

    It is a key of the room, so a copy of the deployment does not bring it along. The variable of the same name takes
    its place for a bridge that cannot read keys.
    """
    if value := os.environ.get(name):
        return value
    entry = await (await room.state()).get(name)
    if not entry or not entry.value.strip():
        sys.exit(
            f"{room.subject} has no key {name}, which says whose messages this bridge takes at its source; choose a "
            f"value that no other cluster uses, and run: unibusctl kv put {room.subject} {name} VALUE"
        )
    return entry.value.decode().strip()


async def store(room: unibus.Room, origin: dict[str, object], payload: bytes, id: str | None = None) -> None:
    """Returns once a majority of the nodes has the payload, after a line of JSON that describes its origin."""
    body = json.dumps(origin).encode() + b"\n" + payload
    if len(body) <= BODY_BYTES_MAX:
        await room.publish(body, id=id)
    else:
        await room.put_file(io.BytesIO(body), name="payload", id=id)
