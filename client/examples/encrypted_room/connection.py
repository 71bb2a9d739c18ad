"""A service's device: its credentials, its calls and its signatures (docs/guides/grpc.md, signed.proto)."""

import base64
import json
import time
from collections.abc import Iterator
from typing import TypeVar

import grpc
from crypto import Refused, from_base64, require, sha256
from google.protobuf.message import DecodeError, Message
from google.rpc.error_details_pb2 import ErrorInfo  # type: ignore[import-untyped]
from google.rpc.status_pb2 import Status  # type: ignore[import-untyped]
from nacl.bindings import crypto_scalarmult_base
from nacl.exceptions import CryptoError
from nacl.signing import SigningKey, VerifyKey
from unibus.v1.auth_pb2 import ChallengeRequest, ChallengeResponse, SignInRequest, SignInResponse, TokenClaims
from unibus.v1.message_pb2 import SubscribeRequest, SubscribeResponse
from unibus.v1.room_pb2 import ActorProof
from unibus.v1.signed_pb2 import DeviceBundle, Signature, Signed

M = TypeVar("M", bound=Message)

CLIENT_LEVEL = 15  # reads envelopes
CALL_SECONDS = 10
RETRY_SECONDS = 30
KEEPALIVE = [
    ("grpc.keepalive_time_ms", 10000),
    ("grpc.keepalive_timeout_ms", 3000),
    ("grpc.http2.max_pings_without_data", 0),
]


def now_ms() -> int:
    return time.time_ns() // 1_000_000


def decode(kind: type[M], data: bytes, code: str) -> M:
    try:
        return kind.FromString(data)
    except DecodeError:
        raise Refused(code, f"the bytes are no {kind.__name__}") from None


class Connection:
    def __init__(self, credentials: str) -> None:
        """Takes the credential bundle that `unibusctl service new` has written."""
        data = from_base64(credentials.strip().removeprefix("unibus.credentials.v1."))
        require(sha256(data[:-4])[:4] == data[-4:], "INVALID", "the credential bundle is damaged")
        bundle = json.loads(data[:-4])
        identity = json.loads(bundle["identity"])

        self.user: str = identity["handle"]
        self.seed = bytes.fromhex(identity["device_key"])
        self.signing_key = SigningKey(self.seed)
        self.private_key = bytes.fromhex(identity["curve25519_key"])
        self.reader_key = crypto_scalarmult_base(self.private_key)
        self.device_id = sha256(bytes(self.signing_key.verify_key) + self.reader_key)[:16]
        self.proof = ActorProof(
            user_key=bytes.fromhex(identity["public_user_key"]),
            bundle=Signed.FromString(bytes.fromhex(identity["bundle"])),
        )

        tls = grpc.ssl_channel_credentials(bundle["ca"].encode())
        self.channels = [grpc.secure_channel(node, tls, KEEPALIVE) for node in bundle["nodes"]]
        self.metadata: tuple[tuple[str, str], ...] = ()
        self.cluster_id = b""
        self.clock_offset_ms = 0

    def call(self, method: str, request: Message, answer: type[M]) -> M:
        """Makes a call that is safe to repeat, at one node after another."""
        deadline = time.monotonic() + RETRY_SECONDS
        while True:
            try:
                self._sign_in()
                return self._call_once(method, request, answer)
            except grpc.RpcError as error:
                self._recover(error)
                require(time.monotonic() < deadline, "TIMEOUT", f"{method} may have happened: {error.details()}")

    def subscribe(self, request: SubscribeRequest) -> Iterator[SubscribeResponse]:
        """Yields the items of a subscription. The caller keeps `request.resume` up to date, for the next node."""
        while True:
            try:
                self._sign_in()
                stream = self.channels[0].unary_stream(
                    "/unibus.v1.MessageService/Subscribe",
                    SubscribeRequest.SerializeToString,
                    SubscribeResponse.FromString,
                )
                yield from stream(request, metadata=self.metadata)
                return
            except grpc.RpcError as error:
                self._recover(error)

    def sign(self, kind: str, document: Message) -> Signed:
        payload = document.SerializeToString()
        signature = self.signing_key.sign(self._covered(kind, payload)).signature
        signatures = [Signature(public_key=bytes(self.signing_key.verify_key), signature=signature)]
        return Signed(type=kind, payload=payload, signatures=signatures)

    def verify(self, signed: Signed, kind: str, document: type[M], key: bytes, code: str) -> M:
        """Returns the payload if `key` has signed it as this kind of document, and otherwise refuses with `code`."""
        require(signed.type == kind, code, f"the document is no {kind}")
        signature = next((one.signature for one in signed.signatures if one.public_key == key), b"")
        try:
            VerifyKey(key).verify(self._covered(kind, signed.payload), signature)
        except CryptoError:
            raise Refused(code, f"a {kind} lacks a valid signature") from None
        return decode(document, signed.payload, code)

    def verify_device(self, user: str, user_key: bytes, signed: Signed, code: str) -> DeviceBundle:
        """Returns the bundle of a device of this user key. The caller must check that the key is the user's."""
        bundle = self.verify(signed, "device-bundle", DeviceBundle, user_key, code)
        self.verify(signed, "device-bundle", DeviceBundle, bundle.ed25519_key, code)
        require(bundle.user == user, code, "the device is another user's")
        require(bundle.user_key_fingerprint == sha256(user_key), code, "the device names another user key")
        require(len(bundle.curve25519_key) == 32, code, "the device's key is malformed")
        require(bundle.device_id == sha256(bundle.ed25519_key + bundle.curve25519_key)[:16], code, "wrong device id")
        return bundle

    def _covered(self, kind: str, payload: bytes) -> bytes:
        return f"unibus/{kind}/v1\0".encode() + self.cluster_id + sha256(payload)

    def _call_once(self, method: str, request: Message, answer: type[M]) -> M:
        call = self.channels[0].unary_unary(f"/unibus.v1.{method}", type(request).SerializeToString, answer.FromString)
        return call(request, metadata=self.metadata, timeout=CALL_SECONDS)

    def _sign_in(self) -> None:
        if self.metadata:
            return
        challenge = self._call_once("AuthService/Challenge", ChallengeRequest(), ChallengeResponse)
        self.cluster_id = challenge.cluster_id
        self.clock_offset_ms = challenge.now_ms - now_ms()
        # The device's own bundle is signed for one cluster, so a node cannot name another.
        self.verify_device(self.user, self.proof.user_key, self.proof.bundle, "CORRUPT")

        claims = TokenClaims(
            user=self.user,
            device_id=self.device_id,
            nonce=challenge.nonce,
            node_id=challenge.node_id,
            issued_ms=challenge.now_ms,
            expires_ms=challenge.now_ms + challenge.token_lifetime_ms_max,
            client_level=CLIENT_LEVEL,
        )
        request = SignInRequest(claims=self.sign("token", claims))
        token = self._call_once("AuthService/SignIn", request, SignInResponse).token
        self.metadata = (("authorization", "Unibus " + base64.b64encode(token.SerializeToString()).decode()),)

    def _recover(self, error: grpc.RpcError) -> None:
        """Prepares the next attempt, or raises Refused if it would fail again."""
        info = ErrorInfo()
        for entry in error.trailing_metadata() or ():
            if entry.key == "grpc-status-details-bin":
                for detail in Status.FromString(entry.value).details:
                    detail.Unpack(info)

        # An error without a reason comes from the network.
        may_retry = not info.reason or info.metadata.get("retry") in ("safe", "same_id")
        if info.reason == "UNAUTHENTICATED" and self.metadata:
            self.metadata = ()
        elif may_retry and info.reason != "EPOCH_STALE":
            self.channels.append(self.channels.pop(0))
            time.sleep(0.2)
        else:
            raise Refused(info.reason, error.details() or "") from None
