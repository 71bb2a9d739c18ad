"""The limits of messages, producers and requests."""

import os
from typing import Any

from outcomes import Refused
from page import KIB, MIB, value
from rpc import batches, message, now_ms, shares, unknown_field
from stage import WITHOUT_ROOT, Stage
from state import write
from trials import Add, cuts, fills, refuses, unreached


def publish_headers(stage: Stage, headers: list[tuple[str, str]]) -> None:
    stage.admin.publish(stage.room, [{"headers": [{"name": name, "value": text} for name, text in headers]}])


def secret_room(stage: Stage) -> str:
    """Returns an encrypted room. Nodes cannot look into its messages, so the client has to enforce their limits."""
    if not stage.contents():
        stage.create_room("secret")
    return "secret"


@refuses("BODY_BYTES_MAX", "1048576|1 MiB")
def body(stage: Stage, size: int) -> None:
    stage.admin.publish(stage.room, [{"body": bytes(size)}])


@refuses("BODY_BYTES_MAX", "1 MiB")
def encrypted_body(stage: Stage, size: int) -> None:
    stage.ctl("pub", secret_room(stage), stdin=stage.write_padded("body", "", size, "b"))


@refuses("HEADERS_MAX", "64")
def header_count(stage: Stage, count: int) -> None:
    publish_headers(stage, [(f"h{number}", "") for number in range(count)])


@refuses("HEADERS_MAX", "64")
def encrypted_header_count(stage: Stage, count: int) -> None:
    stage.ctl("pub", secret_room(stage), "body", *(f"-Hh{number}:v" for number in range(count)))


@refuses("HEADERS_BYTES_MAX", "16384")
def header_bytes(stage: Stage, size: int) -> None:
    publish_headers(stage, [(f"h{number:03}", "v" * (share - 4)) for number, share in enumerate(shares(size, 4000))])


@refuses("HEADER_NAME_BYTES_MAX", "128")
def header_name(stage: Stage, size: int) -> None:
    publish_headers(stage, [("h" * size, "")])


@refuses("HEADER_VALUE_BYTES_MAX", "4096")
def header_value(stage: Stage, size: int) -> None:
    publish_headers(stage, [("h", "v" * size)])


@refuses("BATCH_BYTES_MAX", "4194304")
def request_bytes(stage: Stage, size: int) -> None:
    stage.admin.publish(stage.room, [{"body": bytes(share)} for share in shares(size, MIB)])


@refuses("BATCH_MESSAGES_MAX", "256")
def request_messages(stage: Stage, count: int) -> None:
    stage.admin.publish(stage.room, [{}] * count)


@cuts("PRODUCER_WINDOW")
def window(stage: Stage, count: int) -> int:
    """Publishes so many messages, and counts how many of the window's repeats get their first answer again."""
    producer = {"producer_id": os.urandom(8), "opened_ms": now_ms()}

    def send(numbers: range) -> list[Any]:
        answers = (
            stage.admin.publish(stage.room, [{}] * len(batch), first_number=batch.start, **producer)
            for batch in batches(numbers, value("BATCH_MESSAGES_MAX"))
        )
        return [outcome for answer in answers for outcome in answer.outcomes]

    numbers = range(1, count + 1)
    send(numbers)
    return sum(
        outcome.count for outcome in send(numbers[-value("PRODUCER_WINDOW") :]) if outcome.duplicate.first_sequence
    )


@refuses("MESSAGE_ID_BYTES_MAX", "1024")
def message_id(stage: Stage, size: int) -> None:
    stage.admin.publish(stage.room, [{"id": {"text": "i" * size}}])


@refuses("LINES_ID_BYTES_MAX", "1000")
def lines_id(stage: Stage, size: int) -> None:
    stage.ctl("pub", secret_room(stage), "--lines", "--id", "i" * size, stdin=stage.write("lines", "a\nb\n"))


@refuses("MESSAGE_ID_LIFETIME", "24 hours")
@refuses("MESSAGE_ID_LIFETIME_MIN", "2 minutes")
def id_window(stage: Stage, ms: int) -> None:
    stage.ctl("room", "create", stage.new_name(), "--id-window", f"{ms}ms")


unreached(
    "ROOM_IDS_MAX",
    "25 million ids take more than a gigabyte of disk, and many minutes",
    "raft-store/machine/tests/machine/ids.rs",
    "a_full_room_refuses_only_new_ids_and_names_a_window_that_frees_space",
)


@fills("PRODUCERS_PER_USER_MAX", "10000")
def producers(stage: Stage) -> Add:
    def add(numbers: range) -> None:
        for answer in stage.admin.call_each("Publish", (stage.admin.publication(stage.room, [{}]) for _ in numbers)):
            if answer.outcomes[0].HasField("reject"):
                raise Refused(answer.outcomes[0].reject.message)

    return add


@refuses("DECODE_BYTES_MAX", "4259840")
def grpc_message(stage: Stage, size: int) -> None:
    stage.admin.call_encoded("GetPolicy", unknown_field(size))


@refuses("SIGN_IN_BYTES_MAX", "524288")
def sign_in_message(stage: Stage, size: int) -> None:
    stage.admin.call_encoded("Challenge", unknown_field(size))


@refuses("ITEMS_MAX", "100000")
def request_items(stage: Stage, count: int) -> None:
    """Asks for work with so many parked rooms, whose ids are empty."""
    if not stage.contents() and stage.room:
        stage.ctl("consumer", "put", "plain.>", "worker")
    request = message("FindWorkRequest", filter="plain.>", name="worker").SerializeToString()
    stage.admin.call_encoded(
        "FindWork", request + message("FindWorkRequest", parked_room_ids=[b""]).SerializeToString() * count
    )


@refuses("SHOWN_ID_BYTES_MAX", "1040")
def id_of_a_scheduled_message(stage: Stage, size: int) -> None:
    write(stage, stage.room, stage.new_name(), kind="SCHEDULE", timetable={"after_ms": 3_600_000}, id="i" * size)


@cuts("PAGE_BYTES_MAX")
def page_bytes(stage: Stage, size: int) -> int:
    """Publishes messages of so many bytes in all. A page ends with a whole message, so its size is rounded up."""
    message_bytes = 64 * KIB
    room = stage.create_room(stage.new_name(), "--plaintext")
    for share in shares(size, message_bytes):
        stage.admin.publish(room, [{"body": bytes(share)}])
    answer = stage.admin.call("FetchRange", room={"room_id": room}, from_sequence=1, count_max=value("PAGE_MAX"))
    return -(-int(answer.ByteSize()) // message_bytes) * message_bytes


for budget in ("IN_FLIGHT_BYTES_MAX", "COMMAND_BYTES_IN_FLIGHT_MAX"):
    unreached(
        budget,
        "the node commits requests while they arrive, so no client can put an exact amount in flight",
        "broker/core/src/shard/budget.rs",
        "p12_a_budget_refuses_beyond_its_bound_and_recovers",
    )


@fills("ERASING_MAX", "1000 erased messages", WITHOUT_ROOT)
def pending_erasures(stage: Stage) -> Add:
    """Erases messages while their wipe cannot end. At the lowest rate of compaction, the wipe needs over eight minutes to
    copy the 32 MiB that remain in their segment."""
    stage.environment["UNIBUS_NODE_STORE_COMPACTION_BYTES_PER_SECOND"] = str(64 * KIB)
    room = stage.admin.call("CreateRoom", **stage.admin.new_room("erased")).room.room_id
    for _ in range(32):
        stage.admin.publish(room, [{"body": os.urandom(MIB)}])
    # The refusal has this reason.
    stage.admin.retried_reasons.remove("OVERLOADED")

    def add(numbers: range) -> None:
        for count in shares(len(numbers), value("BATCH_MESSAGES_MAX")):
            stage.admin.publish(room, [{"body": b"erased"}] * count)
        head = stage.admin.call("GetRoom", room={"room_id": room}).room.head
        sequences = range(head - len(numbers) + 1, head + 1)
        stage.admin.call_each("EraseMessage", ({"room": {"room_id": room}, "sequence": at} for at in sequences))

    return add
