"""The Python service of the drill: shop.py LEDGER

It places an order every second, and appends each acknowledged order to the file LEDGER. It also stores one receipt for
each invoice, and prints the name of every invoice that it is given.
"""

import asyncio
import signal
import sys
import time
from typing import TextIO

import unibus


async def place_orders(bus: unibus.Bus, ledger: TextIO, stop: asyncio.Event) -> None:
    while not stop.is_set():
        name = f"order-{time.time_ns()}"
        try:
            # The subject is looked up each time, because its room is removed and restored.
            orders = await bus.room("shop.orders")
            await orders.publish(name, id=name)
            print(name, file=ledger, flush=True)
        except unibus.Error as error:
            print(f"{name}: {error}", file=sys.stderr)
        await asyncio.sleep(1)


async def main(ledger: TextIO) -> None:
    stop = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stop.set)
    async with unibus.connect() as bus:
        invoices = await bus.room("shop.invoices")
        receipts = await bus.room("shop.receipts")

        async def store_receipt(invoice: unibus.Job) -> None:
            name = invoice.body.decode()
            print(name, flush=True)
            await receipts.publish(name, id=name)

        await asyncio.gather(
            place_orders(bus, ledger, stop),
            invoices.consumer("receipts").run(store_receipt, parallel=4, stop=stop),
        )


if __name__ == "__main__":
    with open(sys.argv[1], "a") as file:
        asyncio.run(main(file))
