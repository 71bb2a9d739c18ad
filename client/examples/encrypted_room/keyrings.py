"""Stores and opens keyrings (docs/internals/keyrings.md), including that of the naming key (naming.md)."""

import os
import time
from dataclasses import dataclass

from audience import Audience, Recipient, read_audience
from connection import CLIENT_LEVEL, Connection, decode, now_ms
from crypto import Refused, kdf, require, sha256, unwrap, wrap
from google.protobuf.message import DecodeError
from roster import WRITERS, Roster
from unibus.v1 import keyring_pb2 as pb
from unibus.v1.keys_pb2 import DeviceName
from unibus.v1.signed_pb2 import DeviceBundle
from unibus.v1.state_pb2 import FindMissingWrapsRequest, FindMissingWrapsResponse

WRAPS_PER_REQUEST = 1000
WRAP_WAIT_SECONDS = 3  # for a member who is giving this device the naming keyring right now


@dataclass(frozen=True, repr=False)
class Keyring:
    id: bytes
    terms: pb.KeyringTerms
    writer: DeviceBundle
    secret: bytes


@dataclass(frozen=True, repr=False)
class NamingKey:
    key: bytes
    tag: int  # the value of SealedBody.naming_key
    readable_until_ms: int  # until then, the room may remember ids that were stored readable


def derive_secret(connection: Connection, terms: pb.KeyringTerms) -> bytes:
    return kdf(connection.seed, connection.cluster_id + terms.SerializeToString())


def make_wraps(connection: Connection, keyring_id: bytes, secret: bytes, recipients: list[Recipient]) -> list[pb.Wrap]:
    wraps = []
    for one in recipients:
        plaintext = pb.WrappedSecret(keyring_id=keyring_id, reader_key=one.key, secret=secret).SerializeToString()
        if ciphertext := wrap(connection.private_key, one.key, plaintext):
            to = DeviceName(user=one.user, device_id=one.device_id)
            wraps.append(pb.Wrap(keyring_id=keyring_id, to=to, ciphertext=ciphertext))
    return wraps


def put_keyring(connection: Connection, audience: Audience, secret: bytes, replaces: bytes = b"") -> bytes:
    """Stores a keyring unless the nodes have it, and returns its id."""
    is_for_names = audience.terms.is_for_names
    level = 0 if is_for_names else CLIENT_LEVEL
    keyring = pb.Keyring(terms=audience.terms, check=kdf(secret, b"check"), client_level=level)
    signed = connection.sign("keyring", keyring)
    keyring_id = sha256(signed.payload)
    if keyring_id == audience.stored_keyring_id:
        return keyring_id

    # This device can derive the secret of its messages again, but not the random one of the naming key.
    recipients = [one for one in audience.recipients if is_for_names or one.device_id != connection.device_id]
    wraps = make_wraps(connection, keyring_id, secret, recipients)
    for start in range(0, max(len(wraps), 1), WRAPS_PER_REQUEST):
        end = start + WRAPS_PER_REQUEST
        request = pb.PutKeyringRequest(
            keyring=signed, actor=connection.proof, wraps=wraps[start:end], has_more=end < len(wraps), replaces=replaces
        )
        connection.call("KeyringService/PutKeyring", request, pb.PutKeyringResponse)
    return keyring_id


def open_keyring(roster: Roster, stored: pb.StoredKeyring) -> Keyring | None:
    """Verifies a keyring of this room. Returns None if no wrap opens it. The caller checks the writer's rights."""
    connection = roster.connection
    keyring_id = sha256(stored.keyring.payload)
    terms = decode(pb.Keyring, stored.keyring.payload, "BAD_CERT").terms
    writer = connection.verify_device(terms.user, stored.actor.user_key, stored.actor.bundle, "BAD_CERT")
    check = connection.verify(stored.keyring, "keyring", pb.Keyring, writer.ed25519_key, "BAD_CERT").check
    is_bound = (terms.room_id, terms.device_id) == (roster.room_id, writer.device_id)
    require(is_bound, "BAD_CERT", "the keyring is of another room or device")

    if writer.device_id == connection.device_id and not terms.is_for_names:
        return Keyring(keyring_id, terms, writer, derive_secret(connection, terms))
    for ciphertext in stored.wraps:
        try:
            wrapped = pb.WrappedSecret.FromString(unwrap(connection.private_key, ciphertext) or b"")
        except DecodeError:
            continue  # any member can add a bad wrap
        expected = (keyring_id, connection.reader_key, check)
        if (wrapped.keyring_id, wrapped.reader_key, kdf(wrapped.secret, b"check")) == expected:
            return Keyring(keyring_id, terms, writer, wrapped.secret)
    return None


def get_naming_key(roster: Roster) -> NamingKey:
    """Returns the room's naming key, which it makes if there is none. After EPOCH_STALE, call it again."""
    connection = roster.connection
    request = pb.GetNamingKeyRequest(room=roster.room)
    deadline = time.monotonic() + WRAP_WAIT_SECONDS
    while True:
        answer = connection.call("KeyringService/GetNamingKey", request, pb.GetNamingKeyResponse)
        roster.refresh()
        keyring = open_naming_keyring(roster, answer.keyring)
        if keyring or not answer.HasField("keyring") or time.monotonic() >= deadline:
            break
        time.sleep(0.2)

    if keyring is None:
        present = sha256(answer.keyring.keyring.payload) if answer.HasField("keyring") else b""
        put_keyring(connection, read_audience(roster, is_for_names=True), os.urandom(32), replaces=present)
        raise Refused("EPOCH_STALE", "the room has a new naming key")

    if answer.lacks_wraps:
        give_missing_wraps(roster, keyring)
    # An unkeyed hash lets a node test guesses, so the signed roster overrules the node.
    has_readable_ids = answer.readable_ids_ms and not roster.states[0].event.hides_ids
    readable_until_ms = now_ms() + answer.readable_ids_ms if has_readable_ids else 0
    return NamingKey(kdf(keyring.secret, b"names"), int.from_bytes(keyring.id[:8], "little"), readable_until_ms)


def open_naming_keyring(roster: Roster, stored: pb.StoredKeyring) -> Keyring | None:
    """Returns None if the keyring is missing, invalid or not wrapped for this device."""
    try:
        keyring = open_keyring(roster, stored)
    except Refused:
        return None
    if keyring is None or not keyring.terms.is_for_names:
        return None
    # A node knows the secret of a keyring that it has made itself, and could test guesses with it.
    state = roster.by_hash.get(keyring.terms.roster_hash)
    return keyring if state and state.allows(keyring.writer, WRITERS) else None


def give_missing_wraps(roster: Roster, keyring: Keyring) -> None:
    """Wraps the naming keyring for the readers that have come since it was made."""
    connection = roster.connection
    request = FindMissingWrapsRequest(room_id=roster.room_id)
    lacking: set[bytes] = set()
    while page := connection.call("StateService/FindMissingWraps", request, FindMissingWrapsResponse).keyrings:
        for missing in page:
            request.after = sha256(missing.keyring.keyring.payload)
            if request.after == keyring.id:
                lacking.update(missing.device_ids)

    recipients = [one for one in read_audience(roster, is_for_names=True).recipients if one.device_id in lacking]
    wraps = make_wraps(connection, keyring.id, keyring.secret, recipients)
    for start in range(0, len(wraps), WRAPS_PER_REQUEST):
        addition = pb.AddWrapsRequest(room=roster.room, wraps=wraps[start : start + WRAPS_PER_REQUEST])
        connection.call("KeyringService/AddWraps", addition, pb.AddWrapsResponse)
