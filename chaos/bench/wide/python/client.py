"""The Python client of the wide benchmark. ../clients.py describes its argument, input and output."""

import asyncio
import os
import sys
import time

from loads import LOADS, body, connect
from system import PRODUCER, turn


async def main() -> None:
    if turn.load == "cold":
        await (await connect(PRODUCER)).publish(turn.room, body)
    else:
        run = await LOADS[turn.load]()
        print("ready", flush=True)
        while await asyncio.to_thread(sys.stdin.readline):
            begun = time.monotonic()
            count = await run()
            print(count, time.monotonic() - begun, flush=True)
    # An orderly end would wait for the workers.
    os._exit(0)


asyncio.run(main())
