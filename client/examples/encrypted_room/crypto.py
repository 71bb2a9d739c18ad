"""The primitives, and the wraps of keyrings (docs/internals/keyrings.md)."""

import base64
import hashlib
import hmac

import vodozemac
from cryptography.hazmat.primitives import hashes, padding
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes
from cryptography.hazmat.primitives.kdf.hkdf import HKDF
from nacl.bindings import crypto_scalarmult, crypto_scalarmult_base
from nacl.exceptions import CryptoError


class Refused(Exception):
    """A check or a call has failed. `code` is a reader's reason, or one of docs/reference/errors.md."""

    def __init__(self, code: str, detail: str) -> None:
        super().__init__(f"{code}: {detail}")
        self.code = code


def require(condition: object, code: str, complaint: str) -> None:
    """Raises Refused unless the condition holds. Unlike `assert`, it also works under `python -O`."""
    if not condition:
        raise Refused(code, complaint)


def sha256(data: bytes) -> bytes:
    return hashlib.sha256(data).digest()


def mac(key: bytes, data: bytes) -> bytes:
    return hmac.digest(key, data, "sha256")


def kdf(secret: bytes, info: bytes) -> bytes:
    return HKDF(hashes.SHA256(), 32, b"unibus/keyring/v1", info).derive(secret)


def to_base64(data: bytes) -> str:
    """Encodes without padding, as vodozemac expects."""
    return base64.b64encode(data).decode().rstrip("=")


def from_base64(text: str) -> bytes:
    return base64.urlsafe_b64decode(text + "=" * (-len(text) % 4))


def to_x25519(ed25519_key: bytes) -> bytes:
    """Returns the Montgomery form of a public key: u = (1 + y) / (1 - y)."""
    prime = 2**255 - 19
    y = int.from_bytes(ed25519_key, "little") % 2**255
    return ((1 + y) * pow(1 - y, prime - 2, prime) % prime).to_bytes(32, "little")


def olm_account(private_key: bytes) -> vodozemac.Account:
    """Returns an account that has this X25519 key as its identity key and as its fallback key.

    Olm libraries import private keys only from a pickle, so this writes one in libolm's format.
    """
    pair = crypto_scalarmult_base(private_key) + private_key
    state = b"".join([
        (4).to_bytes(4, "big"),  # the version
        bytes(96),  # an Ed25519 pair, which wraps do not use
        pair,
        bytes(4),  # no one-time keys
        b"\x01" + bytes(4) + b"\x01" + pair,  # one fallback key, with id 0, published
        (1).to_bytes(4, "big"),  # the next id
    ])

    # The pickle never leaves this function, so its key is empty.
    keys = HKDF(hashes.SHA256(), 80, None, b"Pickle").derive(b"")
    padder = padding.PKCS7(128).padder()
    encryptor = Cipher(algorithms.AES(keys[:32]), modes.CBC(keys[64:])).encryptor()
    encrypted = encryptor.update(padder.update(state) + padder.finalize()) + encryptor.finalize()
    return vodozemac.Account.from_libolm_pickle(to_base64(encrypted + mac(keys[32:64], encrypted)[:8]), b"")


def wrap(private_key: bytes, reader_key: bytes, plaintext: bytes) -> bytes | None:
    """Encrypts for a reader. Returns None for a key of low order, whose wrap anybody could open."""
    try:
        crypto_scalarmult(private_key, reader_key)
    except CryptoError:
        return None
    key = vodozemac.Curve25519PublicKey.from_bytes(reader_key)
    return olm_account(private_key).create_outbound_session(key, key).encrypt(plaintext).to_parts()[1]


def unwrap(private_key: bytes, ciphertext: bytes) -> bytes | None:
    """Decrypts a wrap. Returns None if it is damaged, or for another key."""
    try:
        message = vodozemac.PreKeyMessage.from_base64(to_base64(ciphertext))
        giver = vodozemac.Curve25519PublicKey.from_bytes(ciphertext[71:103])
        return olm_account(private_key).create_inbound_session(giver, message)[1]
    except ValueError:
        return None
