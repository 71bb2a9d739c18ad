"""Shows that a node with the stated minimum of memory survives any single request.

The requests come from the descriptors of the API, so a new method or field is covered without a change here.
"""

from collections.abc import Iterator
from contextlib import suppress
from typing import Any

from consumers import CONSUMER, fetch, put
from outcomes import Failed, Refused
from page import KIB, MIB, value
from rpc import METHODS, encode_field, message
from stage import Stage
from state import fill_bytes
from trials import TRIALS, Trial

# Space for the fields around the large one.
FRAME_BYTES = KIB


def paths(descriptor: Any, above: tuple[Any, ...] = ()) -> Iterator[tuple[Any, ...]]:
    """Yields the path to each field within a type of message."""
    for field in descriptor.fields:
        yield (*above, field)
        if field.message_type and field not in above:
            yield from paths(field.message_type, (*above, field))


def worst_contents(field: Any) -> Iterator[tuple[str, bytes]]:
    """Yields the encodings of a field that cost the most to decode or to check."""
    size = value("DECODE_BYTES_MAX") - FRAME_BYTES
    is_text = field.type in (field.TYPE_STRING, field.TYPE_BYTES)
    if is_text:
        yield "4 MiB", encode_field(field.number, b"a" * size)
    if field.is_repeated and (is_text or field.message_type):
        empty = encode_field(field.number, b"")
        yield "as many elements as are allowed", empty * (value("ITEMS_MAX") - 10)
        yield "as many elements as fit", empty * (size // len(empty))
    elif field.is_repeated:
        yield "as many numbers as are allowed", encode_field(field.number, bytes(value("ITEMS_MAX") - 16))
        yield "as many numbers as fit", encode_field(field.number, bytes(size))


def valid_fields(stage: Stage, descriptor: Any) -> bytes:
    """Names a room and a consumer that exist, so that a request gets past the first checks."""
    known = CONSUMER | {"room_id": stage.room, "filter": "plain", "request_id": bytes(16), "user": "admin"}
    fields = {}
    for name, content in known.items():
        with suppress(TypeError, ValueError):
            message(descriptor.name, **{name: content})
            fields[name] = content
    return bytes(message(descriptor.name, **fields).SerializeToString())


def every_field(stage: Stage) -> str:
    put(stage)
    count = 0
    faults = []
    for name, method in METHODS.items():
        for *above, field in paths(method.input_type):
            for what, request in worst_contents(field):
                for outer in reversed(above):
                    request = encode_field(outer.number, request)
                count += 1
                try:
                    stage.admin.call_encoded(name, valid_fields(stage, method.input_type) + request)
                except Refused:
                    pass
                except Failed as failure:
                    faults.append(
                        f"{name} with {what} in {'.'.join(part.name for part in [*above, field])}: {str(failure)[:120]}"
                    )
                if stage.watchdog.violation:
                    stage.watchdog.violation += f" at {name} with {what} in {field.name}"
                    return ""
    if faults:
        print("\n".join(faults))
        raise Failed(f"{len(faults)} requests got neither an answer nor a refusal")
    return f"{count} requests to {len(METHODS)} methods"


def largest_publishes(stage: Stage) -> str:
    count = value("BATCH_MESSAGES_MAX")
    headers = [{"name": f"h{number:02}", "value": "v" * 240} for number in range(value("HEADERS_MAX"))]
    stage.admin.publish(stage.room, [{"body": bytes(MIB)}] * (value("BATCH_BYTES_MAX") // MIB))
    stage.admin.publish(stage.room, [{"headers": headers, "id": {"text": f"{number:0200}"}} for number in range(count)])
    return "the most bytes, and the most headers"


def largest_reads(stage: Stage) -> str:
    """Asks for more than the node's memory in one request of each kind."""
    count = 300
    put(stage)
    for _ in range(count):
        stage.admin.publish(stage.room, [{"body": bytes(MIB)}])
    fill_bytes(stage, stage.room, value("ROOM_STATE_BYTES_MAX") // 2)

    stage.admin.call("FetchRange", room=CONSUMER["room"], from_sequence=1, count_max=value("PAGE_MAX"))
    fetch(stage, value("BATCH_MESSAGES_MAX"), bytes_max=2**32 - 1)
    stage.admin.call("ListState", room_id=stage.room, kind="STATE_KIND_KEY")
    stage.admin.call("WatchState", room_id=stage.room, kind="STATE_KIND_KEY", after=1)
    unread = stage.admin.subscribe(filter="plain", start={"earliest": {}})
    for _ in stage.admin.subscribe(filter="plain", start={"earliest": {}}, until_end=True):
        pass
    unread.cancel()
    stage.ctl("verify")
    stage.ctl("backup", "create", "backup")
    stage.admin.call("PurgeRoom", room=CONSUMER["room"], sequence=count)
    return f"pages, jobs, keys, subscriptions, a check, a backup and a purge of {count} MiB"


TRIALS.extend(Trial(trial.__name__, __name__, trial) for trial in (every_field, largest_publishes, largest_reads))
