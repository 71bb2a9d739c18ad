"""Envelopes in runs (docs/internals/encryption.md), and the hashes that nodes get (naming.md). It does no I/O."""

import re
from collections.abc import Iterable

from connection import decode
from crypto import mac, require, sha256
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305
from unibus.v1.message_pb2 import Envelope, Header, Run, RunPlace

ID_BYTES = 1024
LINE_SUFFIX_BYTES = 16  # the " line NUMBER" of an id in a batch
REQUEST_HEADERS = ("ask", "offer", "request", "reply", "part", "busy", "invite", "direct")
READABLE = {
    **{f"unibus-{name}": "[0-9a-f]{32}" for name in REQUEST_HEADERS},
    **{f"unibus-{name}": "[0-9]{1,20}" for name in ("offset", "reply-to", "reaction-to")},
    "unibus-to": "[0-9a-f]{16}",
    "unibus-failed": "true",
    "unibus-type": "blob",
    "traceparent": "[0-9a-f-]{55}",
    "tracestate": "(?s).*",
}


def is_within_limits(envelope: Envelope, id_bytes: int = ID_BYTES) -> bool:
    """Checks the limits of docs/reference/limits.md that nodes cannot check in an envelope."""
    sizes = [(len(header.name.encode()), len(header.value.encode())) for header in envelope.headers]
    return (
        len(envelope.id.encode()) <= id_bytes
        and len(sizes) <= 64
        and sum(name + value for name, value in sizes) <= 16 * 1024
        and all(1 <= name <= 128 and value <= 4096 for name, value in sizes)
        and not any(re.search(r"[\x00-\x1f\x7f-\x9f]", header.name) for header in envelope.headers)
    )


def is_readable(header: Header) -> bool:
    return header.name in READABLE and re.fullmatch(READABLE[header.name], header.value) is not None


def hash_header(naming_key: bytes, header: Header) -> Header:
    # The `lower` of bytes changes only ASCII letters.
    digest = mac(naming_key, b"\x02" + header.name.encode().lower() + b"\0" + header.value.encode())
    return Header(name=header.name, value=digest[:8].hex())


def hash_id(naming_key: bytes, scope: str, text: str) -> str:
    return mac(naming_key, f"\x01{scope}\0{text}".encode())[:16].hex()


def readable_hash(scope: str, text: str) -> bytes:
    return sha256(f"{scope}\0{text}".encode())[:16]


def varint(number: int) -> bytes:
    return bytes([number]) if number < 128 else bytes([number % 128 + 128]) + varint(number // 128)


def pad(data: bytes) -> bytes:
    return data + b"\x80" + bytes(-(len(data) + 1) % 16)


def leaf(place: RunPlace, shown: Iterable[Header], ciphertext: bytes) -> bytes:
    """Hashes a message with the headers that nodes get. In a run of one, this is the root."""
    encoded = [Header(name=header.name, value=header.value).SerializeToString() for header in shown]
    headers_hash = sha256(b"".join(varint(len(header)) + header for header in encoded))
    return sha256(b"\0" + place.position.to_bytes(4, "big") + place.salt + headers_hash + ciphertext)


def encrypt(key: bytes, position: int, envelope: Envelope) -> bytes:
    return ChaCha20Poly1305(key).encrypt(position.to_bytes(12, "big"), pad(envelope.SerializeToString()), None)


def open_envelope(run: Run, place: RunPlace, shown: Iterable[Header], ciphertext: bytes) -> Envelope:
    """Decrypts a single message of a run, if the run's root proves it."""
    is_well_formed = place.position < run.count <= 64 and len(run.key) == 32 and len(place.salt) == 16
    require(is_well_formed, "MISBOUND", "the run is malformed")

    # Every reader has the run's key, so only the root shows that the sender has written this message.
    node = leaf(place, shown, ciphertext)
    index, width, used = place.position, run.count, 0
    while width > 1:
        if index ^ 1 < width:
            partner = place.path[used : used + 32]
            node = sha256(b"\x01" + (partner + node if index % 2 else node + partner))
            used += 32
        index, width = index // 2, (width + 1) // 2
    require(node == run.root and used == len(place.path), "MISBOUND", "the message does not belong to its run")

    try:
        padded = ChaCha20Poly1305(run.key).decrypt(place.position.to_bytes(12, "big"), ciphertext, None)
    except InvalidTag:
        padded = b""
    encoded = padded.rstrip(b"\0")[:-1]
    require(pad(encoded) == padded, "MISBOUND", "the envelope does not decrypt, or has a wrong padding")
    envelope = decode(Envelope, encoded, "MISBOUND")
    require(is_within_limits(envelope, ID_BYTES + LINE_SUFFIX_BYTES), "MISBOUND", "the envelope exceeds a limit")
    return envelope
