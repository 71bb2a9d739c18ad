import asyncio
import signal

import unibus


async def main() -> None:
    stop = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stop.set)
    async with unibus.connect() as bus:

        async def answer(message: unibus.Job) -> None:
            # Ignoring answers keeps bots from talking to themselves and to each other.
            if message.file or "unibus-reply-to" in message.headers:
                return
            room = await bus.room(message.subject)
            text = f"{message.user} wrote {len(message.body.split())} words"
            await room.publish(text, reply_to=message, id=f"answer-{message.sequence}", keep_first=True)

        await bus.consumer("talk.>", "answers").run(answer, stop=stop)


asyncio.run(main())
