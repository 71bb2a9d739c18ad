"""The limits of encrypted messages, runs and keyrings. Nodes cannot decrypt them, so zeros stand in for ciphertexts."""

import os
import time
from functools import cache
from typing import Any

from page import value
from rpc import message, of_encoded_size, sha256, unknown_field
from stage import Stage
from trials import Add, fills, refuses

DAY_SECONDS = 86_400
# Time that is enough to reach the limit of keyrings on a busy machine.
KEYRINGS_SECONDS = 120


@cache
def secret_room(stage: Stage) -> Any:
    return stage.admin.call("GetRoom", room={"room_id": stage.create_room("secret")}).room


def new_keyring(stage: Stage, unknown_fields: bytes = b"") -> Any:
    room = secret_room(stage)
    terms = {
        "room_id": room.room_id,
        "user": stage.admin.name,
        "device_id": stage.admin.device.id,
        "epoch": room.epoch,
        "roster_hash": room.roster_hash,
    }
    keyring = message("Keyring", terms=terms, check=os.urandom(32))
    return stage.admin.sign("keyring", keyring, stage.admin.device.key, unknown_fields=unknown_fields)


def put_keyring(stage: Stage, keyring: Any, wrap_sizes: tuple[int, ...] = ()) -> bytes:
    """Returns the id of the keyring."""
    keyring_id = sha256(keyring.payload)
    to = {"user": stage.admin.name, "device_id": stage.admin.device.id}
    wraps = [{"keyring_id": keyring_id, "to": to, "ciphertext": bytes(size)} for size in wrap_sizes]
    stage.admin.call("PutKeyring", keyring=keyring, actor=stage.admin.actor, wraps=wraps)
    return keyring_id


@cache
def stored_keyring(stage: Stage) -> bytes:
    return put_keyring(stage, new_keyring(stage))


def sealed_body(stage: Stage, ciphertext_bytes: int = 1, ticket_bytes: int = 1) -> Any:
    return message(
        "SealedBody",
        session_id=bytes(32),
        epoch=secret_room(stage).epoch,
        keyring_id=stored_keyring(stage),
        has_envelope=True,
        ciphertext=bytes(ciphertext_bytes),
        ticket=bytes(ticket_bytes),
    )


def publish_sealed(stage: Stage, sealed: Any) -> None:
    stage.admin.publish(secret_room(stage).room_id, [{"body": sealed.SerializeToString()}])


def new_run(head: Any, item_sizes: list[int]) -> Any:
    return message(
        "SealedRun", head=head, items=[{"salt": bytes(16), "ciphertext": bytes(size)} for size in item_sizes]
    )


def publish_run(stage: Stage, run: Any) -> None:
    """Publishes as many of the run's messages as a request takes. The first one carries the record."""
    count = min(len(run.items), value("BATCH_MESSAGES_MAX"))
    others = [{"run_position": position} for position in range(1, count)]
    stage.admin.publish(secret_room(stage).room_id, [{"run_position": 0, "body": run.SerializeToString()}, *others])


@refuses("SEAL_BYTES_MAX", "1073152")
def seal(stage: Stage, size: int) -> None:
    publish_sealed(stage, of_encoded_size(value("BODY_BYTES_MAX") + size, lambda padding: sealed_body(stage, padding)))


@refuses("RUN_MESSAGES_MAX", "messages of a run.*64")
def messages_of_a_run(stage: Stage, count: int) -> None:
    publish_run(stage, new_run(sealed_body(stage), [1] * count))


@refuses("RUN_BYTES_MAX", "262144")
def bytes_of_a_run(stage: Stage, size: int) -> None:
    publish_run(stage, of_encoded_size(size, lambda padding: new_run(sealed_body(stage), [padding, 1])))


@refuses("RUN_HEAD_BYTES_MAX", "2048")
def head_of_a_run(stage: Stage, size: int) -> None:
    publish_run(stage, new_run(of_encoded_size(size, lambda padding: sealed_body(stage, padding)), [1, 1]))


@refuses("KEYRING_BYTES_MAX", "1024")
def keyring_bytes(stage: Stage, size: int) -> None:
    put_keyring(stage, of_encoded_size(size, lambda padding: new_keyring(stage, unknown_field(padding))))


@refuses("KEYRING_BYTES_MAX", "ticket.*1024")
def ticket(stage: Stage, size: int) -> None:
    publish_sealed(stage, sealed_body(stage, ticket_bytes=size))


@refuses("WRAPS_PER_REQUEST_MAX", "1000")
def wraps_of_a_request(stage: Stage, count: int) -> None:
    put_keyring(stage, new_keyring(stage), (1,) * count)


@refuses("WRAP_BYTES_MAX", "512")
def wrap(stage: Stage, size: int) -> None:
    put_keyring(stage, new_keyring(stage), (size,))


@fills("KEYRINGS_PER_DAY_MAX", "10000 new keyrings")
def keyrings_of_a_day(stage: Stage) -> Add:
    # The count begins again at midnight UTC.
    if (seconds_left := -time.time() % DAY_SECONDS) < KEYRINGS_SECONDS:
        time.sleep(seconds_left + 1)
    return lambda numbers: stage.admin.call_each(
        "PutKeyring", ({"keyring": new_keyring(stage), "actor": stage.admin.actor} for _ in numbers)
    )
