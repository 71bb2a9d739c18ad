"""Gives the messages of a bridge's source to a room of this cluster. Usage: claim.py ROOM KEY [VALUE]

Without VALUE, the key keeps its value. That lets a restored cluster take the place of the lost one.
"""

import asyncio
import json
import sys
from contextlib import suppress

from storing import CLAIMS_ROOM, position_of

import unibus


async def main(subject: str, name: str, value: str | None = None) -> None:
    async with unibus.connect() as bus:
        state = await (await bus.room(subject)).state()
        if value is None and (entry := await state.get(name)):
            with suppress(ValueError, KeyError, TypeError):
                value = json.loads(entry.value)["value"]
        if not value or not value.strip():
            sys.exit(f"claim {name} for {subject}: found no value; run: python claim.py {subject} {name} VALUE")

        marker = await (await bus.room(CLAIMS_ROOM)).publish(f"{name} of {subject}")
        claim = {"value": value, "sequence": marker.sequence, "position": await position_of(bus, marker.sequence)}
        await state.put(name, json.dumps(claim))
        print(f"{subject} of this cluster has claimed {name}")


asyncio.run(main(*sys.argv[1:]))
