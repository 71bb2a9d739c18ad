"""Opens messages, with a reader's checks in the order of docs/internals/encryption.md."""

from dataclasses import dataclass, field

import vodozemac
from connection import decode
from crypto import Refused, from_base64, kdf, require, sha256, to_base64
from envelopes import open_envelope
from keyrings import Keyring, open_keyring
from nacl.exceptions import CryptoError
from nacl.secret import Aead
from roster import WRITERS, Roster
from unibus.v1.keyring_pb2 import GetKeyringRequest, GetKeyringResponse
from unibus.v1.keys_pb2 import SessionKey
from unibus.v1.message_pb2 import Envelope, SealedBody, SealedContent, StoredMessage
from unibus.v1.signed_pb2 import SessionCert


@dataclass
class SeenRun:
    head_hash: bytes
    sequences: dict[int, int] = field(default_factory=dict)  # by position


class Reader:
    """Remembers every session and message that it has opened, in memory."""

    def __init__(self, roster: Roster) -> None:
        self.roster = roster
        # Any member can put another's session id into a ticket, so that id alone is never a key here.
        self.sessions: dict[tuple[bytes, bytes], tuple[Keyring, vodozemac.InboundGroupSession]] = {}
        self.runs: dict[tuple[bytes, bytes, int], SeenRun] = {}  # by device, session and Megolm index
        self.messages: dict[int, tuple[bytes, bytes, int, int]] = {}  # those three and the position, by sequence

    def open(self, sequence: int, message: StoredMessage) -> Envelope:
        """Returns a message's content, or raises Refused. Refresh the roster after the message has arrived."""
        roster = self.roster
        require(sequence > 0, "MISBOUND", "a stored message needs a sequence")
        sealed = decode(SealedBody, message.body, "NOT_ENCRYPTED")
        is_firing = any(header.name == "unibus-schedule-proof" for header in message.headers)
        require(not is_firing, "UNSUPPORTED", "the message is from a schedule")
        require(sealed.ciphertext, "NOT_ENCRYPTED", "the body is not sealed")
        require(sealed.keyring_id, "UNSUPPORTED", "the key of the message travels in letters")

        keyring, session = self._load_session(sequence, sealed)
        terms = keyring.terms
        reported = (roster.room_id, message.user, message.device_id, sealed.epoch)
        is_certified = (terms.room_id, terms.user, terms.device_id, terms.epoch) == reported
        require(is_certified, "BAD_CERT", "the session is of another sender or epoch")
        require(sealed.epoch == roster.epoch_at(sequence), "BAD_CERT", "the room was in another epoch")
        require(roster.at(sequence).allows(keyring.writer, WRITERS), "GHOST_SENDER", "the sender was no writing member")
        basis = roster.by_hash.get(terms.roster_hash)
        require(basis and basis.sequence < sequence, "FORKED", "the sender has seen another roster")

        try:
            head = session.decrypt(vodozemac.MegolmMessage.from_bytes(sealed.ciphertext))
        except ValueError:
            raise Refused("FORGED", "the head does not decrypt") from None
        content = decode(SealedContent, head.plaintext, "MISBOUND")
        stated = (message.device_id, sealed.session_id, content.stored_index, content.stored_position)
        is_same_history = self.messages.get(content.stored_sequence, stated) == stated
        require(is_same_history, "FORKED", "the sender was shown another history")
        is_bound = (content.room_id, content.user, content.device_id, content.epoch) == reported
        require(is_bound, "MISBOUND", "the head names another room, sender or epoch")

        require(content.HasField("envelopes"), "UNSUPPORTED", "the message has an earlier format")
        earlier = (content.headers_hash, content.body, content.attached_key, content.attached_hash)
        require(not content.HasField("run") and not any(earlier), "MISBOUND", "the head mixes formats")
        require(sealed.HasField("run"), "MISBOUND", "the message has no place in its run")
        envelope = open_envelope(content.envelopes, sealed.run, message.headers, sealed.attached)

        # This comes last, or a false message could block the true one.
        self._remember(sequence, message.device_id, sealed, head.message_index)
        return envelope

    def _remember(self, sequence: int, device_id: bytes, sealed: SealedBody, index: int) -> None:
        position = sealed.run.position
        head_hash = sha256(sealed.ciphertext)
        run = self.runs.setdefault((device_id, sealed.session_id, index), SeenRun(head_hash))
        require(run.head_hash == head_hash, "ROLLBACK", "another head has used this index")
        require(run.sequences.get(position, sequence) == sequence, "REPLAY", "the message was stored before")
        is_in_order = all(
            (other < position, other > position) == (at < sequence, at > sequence)
            for other, at in run.sequences.items()
        )
        require(is_in_order, "FORKED", "the messages of the run are out of order")
        run.sequences[position] = sequence
        self.messages[sequence] = (device_id, sealed.session_id, index, position)

    def _load_session(self, sequence: int, sealed: SealedBody) -> tuple[Keyring, vodozemac.InboundGroupSession]:
        name = (sealed.keyring_id, sealed.session_id)
        if name in self.sessions:
            return self.sessions[name]

        connection = self.roster.connection
        wanted = b"" if sealed.ticket else sealed.session_id
        request = GetKeyringRequest(room=self.roster.room, keyring_id=sealed.keyring_id, session_id=wanted)
        answer = connection.call("KeyringService/GetKeyring", request, GetKeyringResponse)
        keyring = open_keyring(self.roster, answer.keyring) if answer.HasField("keyring") else None
        ticket = sealed.ticket or answer.ticket
        if keyring is None or not ticket:
            then = self.roster.at(sequence)
            is_shared = connection.user in then.members or then.policy.share_history or self.roster.now.until_acked
            raise Refused("KEY_PENDING" if is_shared else "NOT_SHARED", "this device was not given the key")
        require(keyring.id == sealed.keyring_id, "BAD_CERT", "the node has returned another keyring")

        self.sessions[name] = (keyring, self._open_ticket(keyring, sealed.session_id, ticket))
        return self.sessions[name]

    def _open_ticket(self, keyring: Keyring, session_id: bytes, ticket: bytes) -> vodozemac.InboundGroupSession:
        try:
            plaintext = Aead(kdf(keyring.secret, b"seal")).decrypt(ticket, keyring.id + session_id)
            key = decode(SessionKey, plaintext, "BAD_CERT")
            session = vodozemac.InboundGroupSession(vodozemac.SessionKey(to_base64(key.key)))
        except (CryptoError, ValueError):
            raise Refused("BAD_CERT", "the ticket does not open") from None
        require(not key.exported and from_base64(session.session_id) == session_id, "BAD_CERT", "wrong session key")

        # Every reader has the ticket key, so only the certificate shows whose session this is.
        writer_key = keyring.writer.ed25519_key
        cert = self.roster.connection.verify(key.cert, "session-cert", SessionCert, writer_key, "BAD_CERT")
        terms = keyring.terms
        named = (cert.session_id, cert.room_id, cert.user, cert.device_id, cert.epoch, cert.roster_hash)
        expected = (session_id, terms.room_id, terms.user, terms.device_id, terms.epoch, terms.roster_hash)
        require(named == expected and cert.algorithm == "megolm1", "BAD_CERT", "the certificate is for another session")
        return session
