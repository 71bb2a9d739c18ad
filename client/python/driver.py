"""The conformance driver of the Python package. docs/internals/conformance.md specifies its protocol."""

import asyncio
import json
import sys
import time
from base64 import b64decode, b64encode
from collections import deque
from contextlib import suppress
from datetime import datetime, timedelta, timezone
from typing import Any

import unibus

Fields = dict[str, Any]

# A line holds a body of up to 1 MiB in base64, and tests of the limit send more.
LINE_BYTES_MAX = 16 << 20
EPOCH = datetime.fromtimestamp(0, timezone.utc)
MILLISECOND = timedelta(milliseconds=1)


def write(request: Fields, **fields: object) -> None:
    print(json.dumps({"id": request["id"], **fields}), flush=True)


def seconds(request: Fields, name: str) -> Any:
    return request[name] / 1000 if request.get(name) is not None else None


def describe(message: unibus.Message) -> Fields:
    fields = {name: getattr(message, name) for name in ("subject", "sequence", "position", "user", "headers")}
    try:
        return fields | {"body": b64encode(message.body).decode()}
    except unibus.Error as error:
        return fields | {"unreadable": error.code}


def describe_write(written: unibus.Written | unibus.Entry) -> Fields:
    return {"revision": written.revision, "due_ms": written.due and (written.due - EPOCH) // MILLISECOND}


def describe_entry(entry: unibus.Entry) -> Fields:
    fields = describe_write(entry) | {"name": entry.name, "user": entry.user}
    try:
        return fields | {"value": b64encode(entry.value).decode()}
    except unibus.Error as error:
        return fields | {"unreadable": error.code}


def describe_snapshot(snapshot: unibus.Snapshot) -> Fields:
    return {"revision": snapshot.revision, "entries": [describe_entry(entry) for entry in snapshot.entries]}


def conditions(request: Fields) -> Fields:
    fence = request.get("fence")
    return {"if_revision": request.get("if_revision"), "fence": fence and unibus.Fence(**fence)}


async def follow(request: Fields, watch: unibus.Watch) -> None:
    async with watch:
        async for change in watch:
            match change:
                case unibus.Snapshot():
                    write(request, item={"snapshot": describe_snapshot(change)})
                case unibus.Entry():
                    write(request, item={"put": describe_entry(change)})
                case unibus.Removed(name, revision, user):
                    write(request, item={"removed": {"name": name, "revision": revision, "user": user}})


class Driver:
    """Has a method `do_OP` for each operation, which returns the fields of `ok`."""

    bus: unibus.Bus

    def __init__(self) -> None:
        self.rooms: dict[str, unibus.Room] = {}
        self.states: dict[str, unibus.State] = {}
        self.questions: dict[str, unibus.Job] = {}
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
            names = ("code", "message", "retry", "happened", "remedy", "revision")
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

    async def state(self, request: Fields) -> unibus.State:
        if request["room"] not in self.states:
            self.states[request["room"]] = await (await self.room(request)).state()
        return self.states[request["room"]]

    def keep(self, room: unibus.Room) -> Fields:
        self.rooms[room.subject] = room
        return {"subject": room.subject, "encrypted": room.encrypted}

    async def do_connect(self, request: Fields) -> Fields:
        self.bus = await unibus.connect(request.get("profile"), timeout=seconds(request, "timeout_ms"))
        self.rooms.clear()
        self.states.clear()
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

    async def do_reply(self, request: Fields) -> Fields:
        job = self.questions[request["to"]]
        room = await self.room(request)
        answer_id = f"answer-{job.sequence}-{job.time.timestamp()}"
        ack = await room.publish(b64decode(request["body"]), reply_to=job, id=answer_id)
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
        subscription = self.bus.messages(
            request["filter"], start=request["start"], after=request.get("position"), until_end=request["until_end"]
        )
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
                    write(request, item={"cut": {"subject": cut.subject, "sequence": cut.sequence}})

    async def do_work(self, request: Fields) -> None:
        async def handle(job: unibus.Job) -> None:
            fields = {"subject": job.subject, "sequence": job.sequence, "deliveries": job.deliveries}
            if job.body.startswith(b"ask"):
                self.questions[job.body.decode()] = job
            write(request, item={"job": fields | {"body": b64encode(job.body).decode()}})
            await asyncio.sleep(seconds(request, "delay_ms") or 0)
            if job.body.startswith(b"raise"):
                raise RuntimeError(f"cannot handle {job.body!r}")
            if job.body.startswith(b"dead"):
                raise unibus.DeadLetter("the job asks for it")
            if job.body.startswith(b"retry ") and job.deliveries == 1:
                raise unibus.RetryIn(int(job.body.removeprefix(b"retry ")) / 1000, "busy")
            if job.body.startswith(b"hang"):
                await asyncio.Event().wait()

        stop = self.stops.setdefault(request["id"], asyncio.Event())
        consumer = self.bus.consumer(
            request["filter"],
            request["consumer"],
            ack_wait=seconds(request, "ack_wait_ms"),
            retry=seconds(request, "retry_ms"),
            deliveries_max=request["deliveries_max"],
            rate=request.get("rate"),
        )
        await consumer.run(
            handle,
            parallel=request["parallel"],
            timeout=seconds(request, "timeout_ms"),
            until_empty=request.get("until_empty", False),
            stop=stop,
        )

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

    async def do_kv_get(self, request: Fields) -> Fields:
        entry = await (await self.state(request)).get(request["key"])
        return {"entry": entry and describe_entry(entry)}

    async def do_kv_put(self, request: Fields) -> Fields:
        state = await self.state(request)
        ttl = seconds(request, "ttl_ms")
        return describe_write(
            await state.put(request["key"], b64decode(request["value"]), ttl=ttl, **conditions(request))
        )

    async def do_kv_delete(self, request: Fields) -> Fields:
        return describe_write(await (await self.state(request)).delete(request["key"], **conditions(request)))

    async def do_kv_list(self, request: Fields) -> Fields:
        return describe_snapshot(await (await self.state(request)).list(request["prefix"]))

    async def do_kv_watch(self, request: Fields) -> None:
        await follow(request, (await self.state(request)).watch(request["prefix"], after=request.get("after")))

    async def do_lock(self, request: Fields) -> None:
        state = await self.state(request)
        times = {"ttl": seconds(request, "ttl_ms"), "wait": seconds(request, "wait_ms")}
        async with state.lock(request["name"], value=b64decode(request.get("value", "")), **times) as lock:
            write(request, item={"held": {"token": lock.token}})
            with suppress(asyncio.CancelledError):
                await lock.wait_lost()

    async def do_holder(self, request: Fields) -> Fields:
        entry = await (await self.state(request)).holder(request["name"])
        return {"entry": entry and describe_entry(entry)}

    async def do_watch_locks(self, request: Fields) -> None:
        await follow(request, (await self.state(request)).watch_locks(request["prefix"]))

    async def do_break_lock(self, request: Fields) -> None:
        await (await self.state(request)).break_lock(request["name"])

    async def do_schedule(self, request: Fields) -> Fields:
        written = await (await self.state(request)).schedule(
            request["name"],
            b64decode(request["body"]),
            after=seconds(request, "after_ms"),
            at=EPOCH + request["at_ms"] * MILLISECOND if "at_ms" in request else None,
            every=seconds(request, "every_ms"),
            cron=request.get("cron"),
            zone=request.get("zone"),
            headers=request.get("headers"),
        )
        return describe_write(written)

    async def do_unschedule(self, request: Fields) -> Fields:
        return describe_write(await (await self.state(request)).unschedule(request["name"]))

    async def do_schedules(self, request: Fields) -> Fields:
        schedules = await (await self.state(request)).schedules(request["prefix"])
        return {"entries": [describe_entry(schedule) for schedule in schedules]}


if __name__ == "__main__":
    asyncio.run(Driver().run())
