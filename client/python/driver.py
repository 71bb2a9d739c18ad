"""The conformance driver of the Python package. docs/internals/conformance.md specifies its protocol."""

import asyncio
import json
import sys
import time
from base64 import b64decode, b64encode
from collections import deque
from typing import Any

import unibus

Fields = dict[str, Any]

# A line holds a body of up to 1 MiB in base64, and tests of the limit send more.
LINE_BYTES_MAX = 16 << 20


def write(request: Fields, **fields: object) -> None:
    print(json.dumps({"id": request["id"], **fields}), flush=True)


def seconds(request: Fields, name: str) -> Any:
    return request[name] / 1000 if request.get(name) is not None else None


def describe(message: unibus.Message) -> Fields:
    fields = {name: getattr(message, name) for name in ("subject", "sequence", "user", "headers")}
    try:
        return fields | {"body": b64encode(message.body).decode()}
    except unibus.Error as error:
        return fields | {"unreadable": error.code}


class Driver:
    """Has a method `do_OP` for each operation, which returns the fields of `ok`."""

    bus: unibus.Bus

    def __init__(self) -> None:
        self.rooms: dict[str, unibus.Room] = {}
        self.tasks: dict[int, asyncio.Task[None]] = {}
        self.stops: dict[int, asyncio.Event] = {}

    async def run(self) -> None:
        lines = asyncio.StreamReader(LINE_BYTES_MAX)
        await asyncio.get_running_loop().connect_read_pipe(lambda: asyncio.StreamReaderProtocol(lines), sys.stdin)
        async for line in lines:
            request = json.loads(line)
            self.tasks[request["id"]] = asyncio.create_task(self.answer(request))

    async def answer(self, request: Fields) -> None:
        try:
            write(request, ok=await getattr(self, f"do_{request['op']}")(request) or {})
        except unibus.Error as error:
            names = ("code", "message", "retry", "happened", "remedy")
            write(request, error={name: getattr(error, name) for name in names})
        except (asyncio.CancelledError, Exception) as error:  # noqa: BLE001
            code = "CANCELLED" if isinstance(error, asyncio.CancelledError) else type(error).__name__
            fields = {"code": code, "message": repr(error), "retry": "same_id", "happened": "unknown", "remedy": None}
            write(request, error=fields)
        finally:
            del self.tasks[request["id"]]
            self.stops.pop(request["id"], None)

    async def room(self, request: Fields) -> unibus.Room:
        if request["room"] not in self.rooms:
            await self.do_room(request)
        return self.rooms[request["room"]]

    def keep(self, room: unibus.Room) -> Fields:
        self.rooms[room.subject] = room
        return {"subject": room.subject, "encrypted": room.encrypted}

    async def do_connect(self, request: Fields) -> Fields:
        self.bus = await unibus.connect(request.get("profile"), timeout=seconds(request, "timeout_ms"))
        self.rooms.clear()
        return {"user": self.bus.user}

    async def do_close(self, request: Fields) -> None:
        await self.bus.close(seconds(request, "timeout_ms"))

    async def do_cancel(self, request: Fields) -> None:
        if stop := self.stops.get(request["target"]):
            stop.set()
        elif task := self.tasks.get(request["target"]):
            task.cancel()

    async def do_room(self, request: Fields) -> Fields:
        return self.keep(await self.bus.room(request["room"]))

    async def do_ensure_room(self, request: Fields) -> Fields:
        policy = {name: request[name] for name in ("encrypted", "stored", "signed", "share_history")}
        return self.keep(await self.bus.ensure_room(request["room"], **policy))

    async def do_list_rooms(self, request: Fields) -> Fields:
        return {"subjects": [room.subject for room in await self.bus.rooms(request["filter"])]}

    async def do_remove_room(self, request: Fields) -> None:
        await (await self.room(request)).remove()

    async def do_members(self, request: Fields) -> Fields:
        members = await (await self.room(request)).members()
        return {"members": [{"user": member.user, "role": member.role} for member in members]}

    async def do_add_member(self, request: Fields) -> None:
        await (await self.room(request)).add_member(request["user"], request["role"])

    async def do_remove_member(self, request: Fields) -> None:
        await (await self.room(request)).remove_member(request["user"])

    async def do_publish(self, request: Fields) -> Fields:
        room = await self.room(request)
        ack = await room.publish(
            b64decode(request["body"]), id=request.get("message_id"), headers=request.get("headers")
        )
        return {"sequence": ack.sequence, "duplicate": ack.duplicate}

    async def do_publish_many(self, request: Fields) -> Fields:
        room = await self.room(request)
        prefix = request["prefix"].encode()
        pending: deque[asyncio.Future[unibus.Ack]] = deque()
        began = time.monotonic()
        try:
            for number in range(request["count"]):
                if len(pending) >= request["in_flight"]:
                    await pending.popleft()
                pending.append(await room.enqueue((b"%s-%d" % (prefix, number)).ljust(request["size"], b".")))
            while pending:
                await pending.popleft()
        finally:
            for answer in pending:
                answer.cancel()
        return {"seconds": time.monotonic() - began}

    async def do_subscribe(self, request: Fields) -> Fields:
        count = 0
        subscription = self.bus.messages(request["filter"], start=request["start"], until_end=request["until_end"])
        async with subscription:
            write(request, item={"ready": True})
            while True:
                try:
                    async for message in subscription:
                        count += 1
                        if not request.get("quiet"):
                            write(request, item={"message": describe(message)})
                        if request.get("delay_ms"):
                            await asyncio.sleep(seconds(request, "delay_ms"))
                    return {"count": count}
                except unibus.Cut as cut:
                    write(request, item={"cut": {"sequence": cut.sequence}})

    async def do_work(self, request: Fields) -> None:
        async def handle(job: unibus.Job) -> None:
            fields = {"subject": job.subject, "sequence": job.sequence, "deliveries": job.deliveries}
            write(request, item={"job": fields | {"body": b64encode(job.body).decode()}})
            await asyncio.sleep(seconds(request, "delay_ms") or 0)
            if job.body.startswith(b"raise"):
                raise RuntimeError(f"cannot handle {job.body!r}")
            if job.body.startswith(b"dead"):
                raise unibus.DeadLetter("the job asks for it")
            if job.body.startswith(b"hang"):
                await asyncio.Event().wait()

        stop = self.stops.setdefault(request["id"], asyncio.Event())
        consumer = self.bus.consumer(
            request["filter"],
            request["consumer"],
            ack_wait=seconds(request, "ack_wait_ms"),
            retry=seconds(request, "retry_ms"),
            deliveries_max=request["deliveries_max"],
        )
        await consumer.run(handle, parallel=request["parallel"], timeout=seconds(request, "timeout_ms"), stop=stop)

    async def do_serve(self, request: Fields) -> None:
        async def upper(message: unibus.Message) -> bytes:
            if message.body.startswith(b"raise"):
                raise RuntimeError(f"cannot answer {message.body!r}")
            return message.body.upper()

        async def announce() -> None:
            await ready.wait()
            write(request, item={"ready": True})

        stop = self.stops.setdefault(request["id"], asyncio.Event())
        ready = asyncio.Event()
        announcing = asyncio.create_task(announce())
        try:
            await (await self.room(request)).serve(upper, parallel=request["parallel"], stop=stop, ready=ready)
        finally:
            announcing.cancel()

    async def do_request(self, request: Fields) -> Fields:
        room = await self.room(request)
        reply = await room.request(b64decode(request["body"]), timeout=seconds(request, "timeout_ms"))
        return {"body": b64encode(reply.body).decode(), "failed": reply.failed}

    async def do_put_file(self, request: Fields) -> Fields:
        stored = await (await self.room(request)).put_file(request["path"], name=request["name"])
        return {"sequence": stored.sequence, "size": stored.size}

    async def do_get_file(self, request: Fields) -> Fields:
        file = await (await self.room(request)).get_file(request["sequence"], request["path"])
        return {"name": file.name, "size": file.size}


if __name__ == "__main__":
    asyncio.run(Driver().run())
