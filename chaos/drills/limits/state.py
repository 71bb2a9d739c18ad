"""The limits of keys, locks and schedules."""

import os
from typing import Any

from outcomes import Failed
from page import KIB, MIB, memory_with_state, value
from rpc import batches
from stage import Setup, Stage
from trials import Add, fills, refuses

# The size with which each key of `fill_bytes` counts, and the part of it that is the name and the encoding.
ENTRY_BYTES = 32 * KIB
ENTRY_OVERHEAD_BYTES = 14


def sized_for(limit: str) -> Setup:
    return Setup(node_memory=memory_with_state(value(limit)))


def write(stage: Stage, room: bytes, name: str, body: bytes = b"", kind: str = "KEY", **terms: Any) -> None:
    answer = stage.admin.call(
        "WriteState",
        room_id=room,
        kind=f"STATE_KIND_{kind}",
        name=name,
        content={"terms": terms, "body": body},
        writer_id=os.urandom(8),
        number=1,
    )
    if not answer.revision:
        raise Failed(f"write {name}: {answer}")


def import_keys(stage: Stage, subject: str, numbers: range) -> None:
    stage.ctl("kv", "import", subject, stage.write("keys.env", "".join(f"K{number}=v\n" for number in numbers)))


def fill_bytes(stage: Stage, room: bytes, size: int) -> None:
    """Fills an empty room with keys of `size` bytes in all."""
    for number in range(size // ENTRY_BYTES):
        write(stage, room, f"k{number:07}", bytes(ENTRY_BYTES - ENTRY_OVERHEAD_BYTES))


def grow_by_a_byte(stage: Stage, room: bytes) -> None:
    write(stage, room, f"k{0:07}", bytes(ENTRY_BYTES - ENTRY_OVERHEAD_BYTES + 1))


@refuses("STATE_NAME_BYTES_MAX", "255")
def name(stage: Stage, size: int) -> None:
    write(stage, stage.room, "k" * size)


@refuses("STATE_VALUE_BYTES_MAX", "65536|64 KiB")
def plaintext_value(stage: Stage, size: int) -> None:
    write(stage, stage.room, "key", bytes(size))


@refuses("STATE_VALUE_BYTES_MAX", "64 KiB")
def encrypted_value(stage: Stage, size: int) -> None:
    if not stage.contents():
        stage.create_room("secret")
    stage.ctl("kv", "put", "secret", "key", "--file", stage.write("value", bytes(size)))


def import_at_once(stage: Stage, count: int) -> None:
    import_keys(stage, "plain", range(count))


@fills("ROOM_STATE_ENTRIES_MAX", "200000 keys", at_once=import_at_once)
def keys_of_a_room(stage: Stage) -> Add:
    room = stage.room

    def add(numbers: range) -> None:
        if len(numbers) == 1:
            return write(stage, room, f"K{numbers[0]}")
        import_keys(stage, "plain", numbers)
        # A full room can be listed within the cap on memory.
        if (listed := stage.ctl("kv", "list", "plain").count("\n")) != len(numbers):
            raise Failed(f"kv list: found {listed} keys, expected {len(numbers)}")

    return add


@fills("ROOM_STATE_WRITERS_MAX", "200000 writers")
def writers(stage: Stage) -> Add:
    request = {"room_id": stage.room, "kind": "STATE_KIND_KEY", "name": "key", "content": {}, "number": 1}
    return lambda numbers: stage.admin.call_each(
        "WriteState", (request | {"writer_id": os.urandom(8)} for _ in numbers)
    )


@fills("ROOM_STATE_BYTES_MAX", "64 MiB", sized_for("ROOM_STATE_BYTES_MAX"))
def bytes_of_a_room(stage: Stage) -> Add:
    return lambda numbers: (
        grow_by_a_byte(stage, stage.room) if numbers.start else fill_bytes(stage, stage.room, len(numbers))
    )


@fills("SHARD_STATE_ENTRIES_MAX", "shard.*500000 keys")
def keys_of_a_shard(stage: Stage) -> Add:
    def add(numbers: range) -> None:
        if len(numbers) == 1:
            return write(stage, stage.room, f"K{numbers[0]}")
        for batch in batches(numbers, value("ROOM_STATE_ENTRIES_MAX")):
            stage.create_room(f"r{batch.start}", "--plaintext")
            import_keys(stage, f"r{batch.start}", batch)

    return add


@fills("SHARD_STATE_BYTES_MAX", "shard.*256 MiB", sized_for("SHARD_STATE_BYTES_MAX"))
def bytes_of_a_shard(stage: Stage) -> Add:
    rooms: list[bytes] = []

    def add(numbers: range) -> None:
        if numbers.start:
            return grow_by_a_byte(stage, rooms[0])
        for batch in batches(numbers, 32 * MIB):
            rooms.append(stage.create_room(stage.new_name(), "--plaintext"))
            fill_bytes(stage, rooms[-1], len(batch))

    return add


@refuses("LOCK_TTL_MAX", "300|5 ?m")
@refuses("LOCK_TTL_MIN", "10s")
def lock_ttl(stage: Stage, ms: int) -> None:
    write(stage, stage.room, stage.new_name(), kind="LOCK", ttl_ms=ms)


@refuses("SCHEDULE_PERIOD_MIN", "at least 1s")
def schedule_period(stage: Stage, ms: int) -> None:
    # A schedule that fires would change its room, so it is in one whose contents are not compared.
    room = stage.admin.call("CreateRoom", **stage.admin.new_room(stage.new_name())).room
    write(stage, room.room_id, "often", kind="SCHEDULE", timetable={"every_ms": ms})


@refuses("EXPRESSION_OR_ZONE_BYTES_MAX", "255")
def cron_expression(stage: Stage, size: int) -> None:
    assert stage.room
    minutes = ("0," * size)[: size - 10].rstrip(",").rjust(size - 8, "0")
    stage.ctl("schedule", "put", "plain", "yearly", "body", "--cron", f"{minutes} 0 1 1 *", "--zone", "UTC")
