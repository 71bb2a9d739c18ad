"""The limits of consumers and their jobs."""

import os
from typing import Any

from outcomes import Refused
from page import value
from rpc import User, new_user, now_ms, shares
from stage import WITHOUT_ROOT, Stage
from trials import Add, cuts, fills, refuses, waits

# The consumer of the room `plain` that the trials use.
CONSUMER: dict[str, Any] = {"room": {"subject": "plain"}, "name": "worker"}


def put(stage: Stage, **fields: Any) -> Any:
    assert stage.room
    return stage.admin.call("PutConsumer", **CONSUMER | {"start": {"earliest": {}}} | fields).consumer


def describe(stage: Stage) -> Any:
    return stage.admin.call("ListConsumers", **CONSUMER).consumers[0]


def add_jobs(stage: Stage, count: int) -> None:
    for share in shares(count, value("BATCH_MESSAGES_MAX")):
        stage.admin.publish(stage.room, [{}] * share)


def fetch(stage: Stage, count: int, **fields: Any) -> list[int]:
    """Returns the sequences of the next jobs."""
    answer = stage.admin.call(
        "Fetch", **CONSUMER, count_max=count, fetch_id=int.from_bytes(os.urandom(8), "big"), **fields
    )
    return [delivery.sequence for delivery in answer.batch.deliveries if delivery.HasField("message")]


def settle_new_jobs(stage: Stage, count: int, outcome: str, delay_ms: int = 0, reason: str = "") -> int:
    """Publishes jobs, fetches them, and settles them with one outcome. Returns the sequence of the last one."""
    add_jobs(stage, count)
    while count > 0:
        jobs = fetch(stage, min(count, value("BATCH_MESSAGES_MAX")))
        count -= len(jobs)
        if not jobs:
            raise Refused("no job was delivered")
        settlement = {
            "first_sequence": jobs[0],
            "count": len(jobs),
            "outcome": outcome,
            "delay_ms": delay_ms,
            "waits": delay_ms > 0,
        }
        reasons = [{"sequence": jobs[-1], "reason": reason}] if reason else []
        stage.admin.call("Ack", **CONSUMER, settlements=[settlement], reasons=reasons, long_delays=True)
    return jobs[-1]


def put_filters(users: list[User], numbers: range) -> None:
    for number in numbers:
        users[number % len(users)].call("ChangeFilter", filter=f"f{number}.>", name=f"c{number}", kind="KIND_PUT")


def apply_consumers(stage: Stage, count: int) -> None:
    assert stage.room
    stage.apply("[rooms.plain]\nencrypted = false\n", (f"[rooms.plain.consumers.a{number}]" for number in range(count)))


def apply_filters(stage: Stage, count: int) -> None:
    stage.apply("", (f"[consumers.'a{number}.>'.a{number}]" for number in range(count)))


@fills("CONSUMERS_PER_USER_MAX", "64", at_once=apply_consumers)
def consumers(stage: Stage) -> Add:
    return lambda numbers: [put(stage, name=f"c{number}") for number in numbers]


@refuses("UNACKED_MAX", "1024")
def unacknowledged(stage: Stage, count: int) -> None:
    put(stage, settings={"unacked_max": count})


@fills("DEAD_LETTERS_MAX", "is retried")
def dead_letters(stage: Stage) -> Add:
    put(stage, settings={"retry_ms": value("RETRY_MS_MAX")})

    def add(numbers: range) -> None:
        settle_new_jobs(stage, len(numbers), "OUTCOME_TERM")
        consumer = describe(stage)
        if consumer.dead < numbers.stop and consumer.dead + consumer.waiting == numbers.stop:
            raise Refused("the job is retried")

    return add


@cuts("DEAD_MAX")
def page_of_dead_letters(stage: Stage, count: int) -> int:
    settle_new_jobs(stage, min(count, value("DEAD_LETTERS_MAX")) - put(stage).dead, "OUTCOME_TERM")
    return len(stage.admin.call("ListDead", **CONSUMER).messages)


def stored_length(stage: Stage, reason: str) -> int:
    """Fails a job for a reason, and returns how many of its characters the dead letter has."""
    put(stage)
    job = settle_new_jobs(stage, 1, "OUTCOME_TERM", reason=reason)
    return len(stage.admin.call("ListDead", **CONSUMER, from_sequence=job).messages[0].reason)


@cuts("REASON_CHARS_MAX")
def plaintext_reason(stage: Stage, count: int) -> int:
    return stored_length(stage, "é" * count)


@cuts("SEALED_REASON_CHARS_MAX")
def encrypted_reason(stage: Stage, count: int) -> int:
    return stored_length(stage, "encrypted:".ljust(count, "A"))


@fills("FILTERS_PER_USER_MAX", "64", at_once=apply_filters)
def filters_of_a_user(stage: Stage) -> Add:
    return lambda numbers: put_filters([stage.admin], numbers)


@fills("FILTERS_MAX", "1000", WITHOUT_ROOT)
def filters(stage: Stage) -> Add:
    users = [
        stage.admin.add_user(f"u{number}")
        for number in range(value("FILTERS_MAX") // value("FILTERS_PER_USER_MAX") + 1)
    ]
    return lambda numbers: put_filters(users, numbers)


@refuses("SHARED_WITH_MAX", "32", WITHOUT_ROOT)
def sharing(stage: Stage, count: int) -> None:
    users = [new_user(stage.new_name()) for _ in range(count)]
    stage.admin.call_each("AddUser", users)
    put(stage, sharing={"users": sorted(user["handle"] for user in users)})


@fills("QUEUED_MAX", "no job was delivered")
def waiting_jobs(stage: Stage) -> Add:
    put(stage)
    return lambda numbers: settle_new_jobs(stage, len(numbers), "OUTCOME_NAK", value("RETRY_MS_MAX"))


@refuses("DELIVERIES_MAX", "1000")
def deliveries(stage: Stage, count: int) -> None:
    put(stage, settings={"deliveries_max": count})


@refuses("ACK_WAIT_MS_MAX", "43200000")
@refuses("ACK_WAIT_MS_MIN", "1000")
def ack_wait(stage: Stage, ms: int) -> None:
    put(stage, settings={"ack_wait_ms": ms})


@refuses("RETRY_MS_MAX", "3600000")
def retry(stage: Stage, ms: int) -> None:
    put(stage, settings={"retry_ms": ms})


@cuts("DELAY_MS_MAX")
def delay(stage: Stage, ms: int) -> int:
    put(stage)
    job = settle_new_jobs(stage, 1, "OUTCOME_NAK", ms)
    due_ms: int = stage.admin.call("ExplainDelivery", **CONSUMER, sequence=job).due_ms
    # The nearest full minute leaves out the time that the calls have taken.
    return round((due_ms - now_ms()) / 60_000) * 60_000


@refuses("RATE_COUNT_MAX", "1000000")
def rate(stage: Stage, count: int) -> None:
    put(stage, rate={"count": count, "period_ms": 60_000})


@waits("FETCH_WAIT_MAX")
def fetch_wait(stage: Stage, ms: int) -> None:
    put(stage)
    fetch(stage, 1, wait_ms=ms)
