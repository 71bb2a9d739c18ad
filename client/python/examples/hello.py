import asyncio

import unibus


async def main() -> None:
    async with unibus.connect() as bus:
        room = await bus.ensure_room("hello.python")  # encrypted
        ack = await room.publish("hello", id="greeting-1")
        print("stored at sequence", ack.sequence)
        async for message in room.messages(start="earliest", until_end=True):
            print(f"{message.user}: {message.body.decode()}")


asyncio.run(main())
