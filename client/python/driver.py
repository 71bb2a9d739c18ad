"""The conformance driver of the Python package. docs/internals/conformance.md specifies its protocol."""

import asyncio
import functools
import gc
import itertools
import json
import os
import sys
import time
from base64 import b64decode, b64encode
from collections import deque
from collections.abc import AsyncGenerator, Iterator
from contextlib import contextmanager, suppress
from dataclasses import asdict
from datetime import datetime, timedelta, timezone
from pathlib import Path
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
    fields = {name: getattr(message, name) for name in ("subject", "sequence", "position", "user", "id", "headers")}
    if message.file:
        fields["file"] = asdict(message.file)
    try:
        return fields | {"body": b64encode(message.body).decode()}
    except unibus.Error as error:
        return fields | {"unreadable": error.code}


def describe_job(job: unibus.Job, body: bytes | None = None) -> Fields:
    encoded = b64encode(job.body if body is None else body).decode()
    return {"subject": job.subject, "sequence": job.sequence, "deliveries": job.deliveries, "body": encoded}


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


def identity(request: Fields) -> Fields:
    return {"id": request.get("message_id"), "keep_first": bool(request.get("keep_first"))}


def conditions(request: Fields) -> Fields:
    fence = request.get("fence")
    return {"if_revision": request.get("if_revision"), "fence": fence and unibus.Fence(**fence)}


# The optional modules are imported on demand, because the suite measures the memory of this process.
def tracing() -> Any:
    from opentelemetry.sdk.trace import TracerProvider

    from unibus.opentelemetry import Tracing

    return Tracing(TracerProvider())


def trace_id() -> str | None:
    from opentelemetry import trace

    context = trace.get_current_span().get_span_context()
    return f"{context.trace_id:032x}" if context.is_valid else None


@contextmanager
def under_parent(request: Fields) -> Iterator[None]:
    if not request.get("traceparent"):
        yield
        return
    from opentelemetry import propagate, trace

    with trace.use_span(trace.get_current_span(propagate.extract(request))):
        yield


@functools.cache
def test_cluster() -> Any:
    from unibus.testing import TestCluster

    return TestCluster()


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
        self.events: list[unibus.ConnectionEvent] = []
        self.tasks: dict[int, asyncio.Task[None]] = {}

    async def run(self) -> None:
        lines = asyncio.StreamReader(LINE_BYTES_MAX)
        await asyncio.get_running_loop().connect_read_pipe(lambda: asyncio.StreamReaderProtocol(lines), sys.stdin)
        async for line in lines:
            request = json.loads(line)
            self.tasks[request["id"]] = asyncio.create_task(self.answer(request))
        # The protocol demands the exit code 0 at once, and a normal end would wait for the running work.
        os._exit(0)

    async def answer(self, request: Fields) -> None:
        try:
            with under_parent(request):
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

    async def room(self, request: Fields) -> unibus.Room:
        if request["room"] not in self.rooms:
            await self.do_room(request)
        return self.rooms[request["room"]]

    async def state(self, request: Fields) -> unibus.State:
        if request["room"] not in self.states:
            self.states[request["room"]] = await (await self.room(request)).state()
        return self.states[request["room"]]

    def consumer(self, request: Fields) -> unibus.Consumer:
        return self.bus.consumer(
            request["filter"],
            request["consumer"],
            owner=request.get("owner"),
            start=request.get("start") or "earliest",
            key=request.get("key"),
            ack_wait=seconds(request, "ack_wait_ms"),
            retry=seconds(request, "retry_ms"),
            deliveries_max=request.get("deliveries_max"),
            rate=request.get("rate"),
        )

    def keep(self, room: unibus.Room) -> Fields:
        self.rooms[room.subject] = room
        return {"subject": room.subject, "encrypted": room.encrypted}

    async def do_connect(self, request: Fields) -> Fields:
        self.events = []
        self.bus = await unibus.connect(
            request.get("profile"),
            timeout=seconds(request, "timeout_ms"),
            credentials=request.get("credentials"),
            lazy=bool(request.get("lazy")),
            on_connection=self.events.append,
            tracing=tracing() if request.get("tracing") else None,
        )
        self.rooms.clear()
        self.states.clear()
        return {"user": self.bus.user}

    async def do_wait_connected(self, request: Fields) -> None:
        await self.bus.wait_connected()

    async def do_health(self, request: Fields) -> Fields:
        return {"healthy": (await self.bus.health(seconds(request, "timeout_ms") or 2)).ok}

    async def do_stats(self, request: Fields) -> Fields:
        return asdict(await self.bus.stats())

    async def do_events(self, request: Fields) -> Fields:
        return {"kinds": [event.kind for event in self.events]}

    async def do_close(self, request: Fields) -> None:
        await self.bus.close(seconds(request, "timeout_ms"))

    async def do_cancel(self, request: Fields) -> None:
        if task := self.tasks.get(request["target"]):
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
        body = b64decode(request["body"])
        ttl = seconds(request, "ttl_ms")
        delay = seconds(request, "after_ms")
        at = EPOCH + request["at_ms"] * MILLISECOND if "at_ms" in request else None
        ack = await room.publish(body, headers=request.get("headers"), ttl=ttl, delay=delay, at=at, **identity(request))
        fields = asdict(ack)
        due = fields.pop("due")
        return fields | {"due_ms": due and (due - EPOCH) // MILLISECOND}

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
        ttls = itertools.cycle([ttl_ms / 1000 or None for ttl_ms in request.get("ttls_ms") or [0]])
        began = time.monotonic()
        try:
            for number in range(request["count"]):
                if len(pending) >= request["in_flight"]:
                    await pending.popleft()
                body = (b"%s-%d" % (prefix, number)).ljust(request["size"], b".")
                pending.append(await room.enqueue(body, ttl=next(ttls)))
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
            file = job.file and asdict(job.file)
            body = b"" if file and request.get("content_max") == 0 else job.body
            details = {"headers": job.headers, "file": file, "trace_id": trace_id()} if request.get("details") else {}
            if body.startswith(b"ask"):
                self.questions[body.decode()] = job
            write(request, item={"job": describe_job(job, body) | details})
            await asyncio.sleep(seconds(request, "delay_ms") or 0)
            if body.startswith(b"raise"):
                raise RuntimeError(f"cannot handle {body!r}")
            if body.startswith(b"dead"):
                raise unibus.DeadLetter("the job asks for it")
            if body.startswith(b"retry ") and job.deliveries == 1:
                raise unibus.RetryIn(int(body.removeprefix(b"retry ")) / 1000, "busy")
            if body.startswith(b"hang"):
                await asyncio.Event().wait()

        with suppress(asyncio.CancelledError):
            await self.consumer(request).run(
                handle,
                parallel=request["parallel"],
                timeout=seconds(request, "timeout_ms"),
                until_empty=request.get("until_empty", False),
                in_order=bool(request.get("in_order")),
                content_max=request.get("content_max"),
            )

    async def do_ensure_consumer(self, request: Fields) -> None:
        await self.consumer(request).ensure()

    async def do_backlog(self, request: Fields) -> Fields:
        return asdict(await self.consumer(request).backlog())

    async def do_dead_letters(self, request: Fields) -> Fields:
        letters = []
        async for dead in self.consumer(request).dead_letters():
            fields = {name: getattr(dead, name) for name in ("subject", "sequence", "deliveries", "reason")}
            letters.append(fields | {"body": dead.message and describe(dead.message).get("body")})
        return {"letters": letters}

    async def do_retry_dead(self, request: Fields) -> Fields:
        return {"count": await self.consumer(request).retry_dead(request.get("sequences", ...))}

    async def do_drop_dead(self, request: Fields) -> Fields:
        return {"count": await self.consumer(request).drop_dead(request.get("sequences", ...))}

    async def do_fetch(self, request: Fields) -> Fields:
        async with self.consumer(request).fetch(request["count"], seconds(request, "wait_ms")) as batch:
            jobs: list[Fields] = []
            for job in batch:
                if len(jobs) == request.get("stop_after"):
                    break
                if job.body.startswith(b"raise"):
                    await batch.retry(job, "busy")
                elif job.body.startswith(b"dead"):
                    await batch.dead_letter(job, "the job asks for it")
                elif job.body.startswith(b"release"):
                    await batch.release(job)
                jobs.append(describe_job(job))
        return {"jobs": jobs}

    async def do_serve(self, request: Fields) -> None:
        async def upper(message: unibus.Message) -> unibus.Response:
            if request.get("details"):
                write(request, item={"request": {"headers": message.headers, "trace_id": trace_id()}})
            if message.body.startswith(b"raise"):
                raise RuntimeError(f"cannot answer {message.body!r}")
            return unibus.Response(message.body.upper(), {"served-by": "driver"} if request.get("details") else None)

        async def words(message: unibus.Message) -> AsyncGenerator[bytes, None]:
            for word in message.body.split(b" "):
                if word == b"raise":
                    raise RuntimeError(f"cannot answer {message.body!r}")
                yield word.upper()
                await asyncio.sleep(0.2)

        async def announce() -> None:
            await ready.wait()
            write(request, item={"ready": True})

        ready = asyncio.Event()
        announcing = asyncio.create_task(announce())
        handler = words if request.get("in_parts") else upper
        try:
            with suppress(asyncio.CancelledError):
                await (await self.room(request)).serve(handler, parallel=request["parallel"], ready=ready)
        finally:
            announcing.cancel()

    async def do_request(self, request: Fields) -> Fields:
        room = await self.room(request)
        options = {"timeout": seconds(request, "timeout_ms")} if request.get("timeout_ms") is not None else {}
        options |= {"headers": request.get("headers"), "fail_fast": bool(request.get("fail_fast"))}
        try:
            if request.get("in_parts"):
                parts = room.call_in_parts(b64decode(request["body"]), **options)
                async for part in parts:
                    write(request, item={"part": {"body": b64encode(part).decode()}})
                assert parts.reply is not None
                reply = parts.reply
            else:
                reply = await room.call(b64decode(request["body"]), **options)
        except unibus.ServiceError as error:
            return {"service_error": True, "reason": error.reason}
        details = {"headers": reply.headers} if request.get("details") else {}
        return {"body": b64encode(reply.body).decode(), **details}

    async def do_put_file(self, request: Fields) -> Fields:
        room = await self.room(request)
        stored = await room.put_file(
            request["path"], name=request["name"], headers=request.get("headers"), **identity(request)
        )
        return asdict(stored) if request.get("message_id") else {"sequence": stored.sequence, "size": stored.size}

    async def do_get_file(self, request: Fields) -> Fields:
        room = await self.room(request)
        if request.get("stream"):
            with await asyncio.to_thread(lambda: Path(request["path"]).open("wb")) as target:
                file = await room.get_file(request["sequence"], target)
        else:
            file = await room.get_file(request["sequence"], request["path"])
        return {"name": file.name, "size": file.size}

    async def do_kv_get(self, request: Fields) -> Fields:
        entry = await (await self.state(request)).get(request["key"])
        return {"entry": entry and describe_entry(entry)}

    async def do_kv_put(self, request: Fields) -> Fields:
        state = await self.state(request)
        value = b64decode(request["value"])
        ttl = seconds(request, "ttl_ms")
        keeps = request.get("keep_expiry", False)
        return describe_write(await state.put(request["key"], value, ttl=ttl, keep_expiry=keeps, **conditions(request)))

    async def do_kv_delete(self, request: Fields) -> Fields:
        return describe_write(await (await self.state(request)).delete(request["key"], **conditions(request)))

    async def do_kv_list(self, request: Fields) -> Fields:
        return describe_snapshot(await (await self.state(request)).list(request["prefix"]))

    async def do_kv_watch(self, request: Fields) -> None:
        await follow(request, (await self.state(request)).watch(request["prefix"], after=request.get("after")))

    async def do_lock(self, request: Fields) -> None:
        state = await self.state(request)
        times = {"ttl": seconds(request, "ttl_ms"), "wait": seconds(request, "wait_ms")}
        value = b64decode(request.get("value", ""))
        if request.get("forget"):
            await state.lock(request["name"], value=value, **times)
            gc.collect()
            return
        async with state.lock(request["name"], value=value, **times) as lock:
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

    async def do_resume(self, request: Fields) -> Fields:
        written = await (await self.state(request)).resume(request["name"])
        return {"revision": written.revision if written else 0}

    async def do_locks(self, request: Fields) -> Fields:
        return describe_snapshot(await (await self.state(request)).locks(request["prefix"]))

    async def do_reseal(self, request: Fields) -> Fields:
        return {"keys": (await (await self.state(request)).reseal()).keys}

    async def do_accept_older(self, request: Fields) -> None:
        await (await self.state(request)).accept_older()

    async def do_sandbox(self, request: Fields) -> Fields:
        sandbox = test_cluster().sandbox()
        return {"prefix": sandbox.prefix, "user": sandbox.user(), "credentials": sandbox.credentials()}

    async def do_test_job(self, request: Fields) -> Fields:
        from unibus import testing

        return describe_job(testing.job(b64decode(request["body"])))


if __name__ == "__main__":
    asyncio.run(Driver().run())
