"""Moves the rows of the PostgreSQL table `outbox` to a room. Usage: outbox.py ROOM"""

import asyncio
import sys

import psycopg
from storing import own_setting, store

import unibus


async def main(subject: str) -> None:
    async with unibus.connect() as bus:
        room = await bus.room(subject)
        address = await own_setting(bus, room, "OUTBOX_DATABASE")
        database = await psycopg.AsyncConnection.connect(address, autocommit=True)
        while True:
            rows = await database.execute("SELECT position, id, payload FROM outbox ORDER BY position LIMIT 100")
            async for position, id, payload in rows:
                await store(room, {"id": str(id)}, payload, str(id))
                await database.execute("DELETE FROM outbox WHERE position = %s AND id = %s", [position, id])
            if rows.rowcount == 0:
                await asyncio.sleep(0.2)


asyncio.run(main(*sys.argv[1:]))
