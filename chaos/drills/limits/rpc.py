"""A gRPC client that checks nothing, so that each request reaches the node as the trial has built it."""

import base64
import hashlib
import json
import os
import re
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack
from importlib import import_module
from pathlib import Path
from typing import Any

from outcomes import Failed, Refused
from page import ROOT

# These packages are only in the drill's own environment, where the type checker does not look.
grpc = import_module("grpc")
descriptor_pb2 = import_module("google.protobuf.descriptor_pb2")
descriptor_pool = import_module("google.protobuf.descriptor_pool")
message_factory = import_module("google.protobuf.message_factory")
PrivateKey = import_module("cryptography.hazmat.primitives.asymmetric.ed25519").Ed25519PrivateKey

CALL_SECONDS = 120
# On a busy machine, a commit may outlast the node's timeout. The same request is then repeated for this long.
RETRY_SECONDS = 30
TRANSIENT_REASONS = ("OUTCOME_UNKNOWN", "NO_LEADER", "OVERLOADED")
# Number of calls that `call_each` has in flight, so that they share the node's writes to its disk.
CALLS_IN_FLIGHT = 48
# The statuses with which a node refuses a request. Any other one means that the node or the connection has failed.
REFUSALS = {
    "INVALID_ARGUMENT",
    "RESOURCE_EXHAUSTED",
    "FAILED_PRECONDITION",
    "UNAUTHENTICATED",
    "PERMISSION_DENIED",
    "NOT_FOUND",
    "OUT_OF_RANGE",
    "ALREADY_EXISTS",
    "ABORTED",
}
# The number of a field that no message has.
UNKNOWN_FIELD = 2047
# A node shows encrypted rooms only to clients of the current level.
CLIENT_LEVEL = int(re.findall(r"const FEATURE_LEVEL: u32 = (\d+)", (ROOT / "proto/src/feature.rs").read_text())[0])

POOL = descriptor_pool.DescriptorPool()
FILES = descriptor_pb2.FileDescriptorSet.FromString((ROOT / "proto/src/generated/api.binpb").read_bytes()).file
METHODS: dict[str, Any] = {
    method.name: method
    for file in FILES
    for service in POOL.AddSerializedFile(file.SerializeToString()).services_by_name.values()
    for method in service.methods
}


def message(type_name: str, /, **fields: Any) -> Any:
    return message_factory.GetMessageClass(POOL.FindMessageTypeByName(f"unibus.v1.{type_name}"))(**fields)


def path_of(method: str) -> str:
    return f"/{METHODS[method].containing_service.full_name}/{method}"


def varint(number: int) -> bytes:
    return bytes([number]) if number < 0x80 else bytes([number & 0x7F | 0x80]) + varint(number >> 7)


def encode_field(number: int, content: bytes) -> bytes:
    return varint(number << 3 | 2) + varint(len(content)) + content


def unknown_field(size: int) -> bytes:
    """Returns `size` bytes that a node skips, as it would a field of a later version."""
    # The key takes two bytes.
    length = size - 2 - len(varint(size))
    return encode_field(UNKNOWN_FIELD, bytes(length))


def of_encoded_size(size: int, build: Callable[[int], Any]) -> Any:
    """Returns the message of exactly `size` bytes that `build` makes from some amount of padding."""
    padding = size
    while excess := (built := build(padding)).ByteSize() - size:
        padding -= excess
    return built


def sha256(data: bytes) -> bytes:
    return hashlib.sha256(data).digest()


def public(key: Any) -> bytes:
    return bytes(key.public_key().public_bytes_raw())


def now_ms() -> int:
    return int(1000 * time.time())


def details_of(error: Any) -> bytes:
    """Returns the encoded details that a node adds to its errors. An error of the gRPC library has none."""
    return bytes(dict(error.trailing_metadata() or ()).get("grpc-status-details-bin", b""))


def has_reason(error: Any, *reasons: str) -> bool:
    return any(encode_field(1, reason.encode()) in details_of(error) for reason in reasons)


def outcome_of(error: Any) -> Exception:
    text = f"{error.code().name}: {error.details()}"
    # A node refuses a connection with DRAINING, which sends the client to another node.
    is_refusal = error.code().name in REFUSALS or has_reason(error, "DRAINING")
    return Refused(text) if details_of(error) and is_refusal else Failed(text)


def after_first_answer(answers: Any) -> Any:
    """Waits for the first answer of a stream, and returns the stream."""
    try:
        next(answers)
    except grpc.RpcError as error:
        raise outcome_of(error) from None
    return answers


class Node:
    def __init__(self, closing: ExitStack, address: str, ca: Path) -> None:
        self.address = address
        self.ca = ca
        self._closing = closing
        self.channel = self.connect()

    def connect(self, relay: str = "") -> Any:
        """Returns a channel with a connection of its own, which goes through the address `relay` if that is given."""
        options = [("grpc.use_local_subchannel_pool", 1), ("grpc.enable_http_proxy", 0), ("grpc.enable_retries", 0)]
        credentials = grpc.ssl_channel_credentials(self.ca.read_bytes())
        return self._closing.enter_context(grpc.secure_channel(relay or self.address, credentials, options))


class Device:
    def __init__(self, key: Any = None, curve25519_key: bytes = b"") -> None:
        self.key = key or PrivateKey.generate()
        self.curve25519_key = curve25519_key or os.urandom(32)
        self.id = sha256(public(self.key) + self.curve25519_key)[:16]


class User:
    """A user with one device, on the node's first connection unless `channel` is replaced."""

    def __init__(self, node: Node, name: str, key: Any, device: Device) -> None:
        self.node = node
        self.channel = node.channel
        self.name = name
        self.key = key
        self.device = device
        self.authorization = ""
        self.retried_reasons = set(TRANSIENT_REASONS)
        self.cluster_id = self.call("Challenge").cluster_id
        self.actor = {"user_key": public(key), "bundle": self.bundle(device)}

    @staticmethod
    def of_identity(node: Node, path: Path) -> "User":
        file = json.loads(path.read_text())
        user_key, device_key = (
            PrivateKey.from_private_bytes(bytes.fromhex(file[name])) for name in ("user_key", "device_key")
        )
        x25519 = import_module("cryptography.hazmat.primitives.asymmetric.x25519").X25519PrivateKey
        device = Device(device_key, public(x25519.from_private_bytes(bytes.fromhex(file["curve25519_key"]))))
        user = User(node, file["handle"], user_key, device)
        user.sign_in()
        user.actor["bundle"] = user.call("GetDeviceList", user=user.name).bundles[0]
        return user

    def add_user(self, name: str) -> "User":
        """Adds a user to the cluster, and signs that user in."""
        user = User(self.node, name, PrivateKey.generate(), Device())
        bundle = user.bundle(user.device)
        devices = user.sign(
            "device-list", message("DeviceList", user=name, version=1, bundle_hashes=[sha256(bundle.payload)]), user.key
        )
        self.call("AddUser", **new_user(name, public(user.key)), device_list=devices, bundles=[bundle])
        user.channel = self.node.connect()
        user.sign_in()
        return user

    def sign_in(self, lifetime_ms: int = 0, challenge: Any = None) -> None:
        challenge = challenge or self.call("Challenge")
        claims = message(
            "TokenClaims",
            user=self.name,
            device_id=self.device.id,
            nonce=challenge.nonce,
            node_id=challenge.node_id,
            client_level=CLIENT_LEVEL,
            issued_ms=challenge.now_ms,
            expires_ms=challenge.now_ms + (lifetime_ms or challenge.token_lifetime_ms_max),
        )
        token = self.call("SignIn", claims=self.sign("token", claims, self.device.key)).token
        self.authorization = "Unibus " + base64.b64encode(token.SerializeToString()).decode()

    def sign(self, kind: str, document: Any, *keys: Any, unknown_fields: bytes = b"") -> Any:
        payload = document.SerializeToString() + unknown_fields
        covered = b"unibus/" + kind.encode() + b"/v1\0" + self.cluster_id + sha256(payload)
        signatures = [{"public_key": public(key), "signature": key.sign(covered)} for key in keys]
        return message("Signed", type=kind, payload=payload, signatures=signatures)

    def bundle(self, device: Device, unknown_fields: bytes = b"") -> Any:
        bundle = message(
            "DeviceBundle",
            user=self.name,
            user_key_fingerprint=sha256(public(self.key)),
            device_id=device.id,
            ed25519_key=public(device.key),
            curve25519_key=device.curve25519_key,
            kind="DEVICE_KIND_SERVICE",
            created_ms=1,
        )
        return self.sign("device-bundle", bundle, device.key, self.key, unknown_fields=unknown_fields)

    def roster_event(self, unknown_fields: bytes = b"", **fields: Any) -> dict[str, Any]:
        """Returns the fields of a request that changes a room's roster."""
        event = message("RosterEvent", actor_user=self.name, actor_device=self.device.id, created_ms=now_ms(), **fields)
        return {
            "event": self.sign("roster-event", event, self.device.key, unknown_fields=unknown_fields),
            "actor": self.actor,
        }

    def change_roster(self, room: Any, **fields: Any) -> Any:
        """Appends an event to the roster of a room, and returns the changed room."""
        place = {"room_id": room.room_id, "height": room.roster_height + 1, "previous_hash": room.roster_hash}
        return self.call("AppendRoster", **self.roster_event(**place, **fields)).room

    def new_room(self, subject: str, unknown_fields: bytes = b"", is_stored: bool = True) -> dict[str, Any]:
        """Returns the fields of a request that creates a plaintext room."""
        return self.roster_event(
            unknown_fields,
            room_id=os.urandom(16),
            op="ROSTER_OP_CREATE",
            subject=subject,
            policy={"persist": is_stored},
            subject_user=self.name,
            subject_key_fingerprint=sha256(public(self.key)),
            role="ROOM_ROLE_ADMIN",
        )

    def publication(self, room: bytes, messages: list[Any], **more: Any) -> dict[str, Any]:
        """Returns the fields of the first publish request of a new producer."""
        return {
            "room_id": room,
            "producer_id": os.urandom(8),
            "opened_ms": now_ms(),
            "first_number": 1,
            "messages": messages,
        } | more

    def publish(self, room: bytes, messages: list[Any], **more: Any) -> Any:
        answer = self.call("Publish", **self.publication(room, messages, **more))
        for outcome in answer.outcomes:
            if outcome.HasField("reject"):
                raise Refused(outcome.reject.message)
        return answer

    def call(self, method: str, /, **fields: Any) -> Any:
        return self.call_encoded(method, self._encode(method, fields))

    def call_encoded(self, method: str, request: bytes) -> Any:
        """Returns the answer, or the first one of a stream."""
        deadline = time.monotonic() + RETRY_SECONDS
        while True:
            try:
                if METHODS[method].server_streaming:
                    return next(self._prepare("unary_stream", method)(request, **self._options()), None)
                return self._prepare("unary_unary", method)(request, **self._options())
            except grpc.RpcError as error:
                if not has_reason(error, *self.retried_reasons) or time.monotonic() > deadline:
                    raise outcome_of(error) from None
                time.sleep(0.1)

    def call_each(self, method: str, requests: Iterable[dict[str, Any]]) -> list[Any]:
        call = self._prepare("unary_unary", method)
        pending: deque[Any] = deque()
        answers = []

        def finish(request: bytes, future: Any) -> Any:
            if error := future.exception():
                if has_reason(error, *self.retried_reasons):
                    return self.call_encoded(method, request)
                raise outcome_of(error)
            return future.result()

        for fields in requests:
            request = self._encode(method, fields)
            pending.append((request, call.future(request, **self._options())))
            if len(pending) == CALLS_IN_FLIGHT:
                answers.append(finish(*pending.popleft()))
        return answers + [finish(*rest) for rest in pending]

    def subscribe(self, **fields: Any) -> Any:
        """Returns a subscription that has given its first answer. It lasts for as long as the caller keeps it."""
        answers = self._prepare("unary_stream", "Subscribe")(self._encode("Subscribe", fields), **self._options(None))
        return after_first_answer(answers)

    def open_stream(self, method: str, requests: Iterator[bytes]) -> Any:
        """Like `subscribe`, for a method that takes a stream of encoded requests."""
        return after_first_answer(self._prepare("stream_stream", method)(requests, **self._options(None)))

    def _encode(self, method: str, fields: dict[str, Any]) -> bytes:
        return bytes(message(METHODS[method].input_type.name, **fields).SerializeToString())

    def _prepare(self, shape: str, method: str) -> Any:
        decode = message_factory.GetMessageClass(METHODS[method].output_type).FromString
        return getattr(self.channel, shape)(path_of(method), response_deserializer=decode)

    def _options(self, timeout: int | None = CALL_SECONDS) -> dict[str, Any]:
        return {"timeout": timeout, "metadata": [("authorization", self.authorization)] if self.authorization else []}


def new_user(name: str, key: bytes = b"") -> dict[str, Any]:
    """Returns the fields of a request that adds a user."""
    user_key = key or public(PrivateKey.generate())
    return {"request_id": os.urandom(16), "handle": name, "user_key": user_key, "role": "USER_ROLE_MEMBER"}


def batches(numbers: range, size: int) -> Iterable[range]:
    return (numbers[start : start + size] for start in range(0, len(numbers), size))


def shares(total: int, size: int) -> list[int]:
    """Splits `total` into parts of `size`, and a smaller last one."""
    return [len(batch) for batch in batches(range(total), size)]
