import asyncio
import signal

import unibus


async def build(job: unibus.Job) -> None:
    order = job.body.decode()
    if not order.startswith("build "):
        raise unibus.DeadLetter("not a build order")
    await asyncio.sleep(0.1)  # stands for the work
    print("built", order.removeprefix("build "))


async def main() -> None:
    stop = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stop.set)
    async with unibus.connect() as bus:
        room = await bus.room("builds.python")
        await room.consumer("builders").run(build, parallel=8, timeout=600, until_empty=True, stop=stop)


asyncio.run(main())
