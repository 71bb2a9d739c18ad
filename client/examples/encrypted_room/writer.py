"""Publishes one message at a time, each as a run of one (docs/internals/keyrings.md, encryption.md)."""

import os
import time
from functools import cached_property

import envelopes
import vodozemac
from audience import read_audience
from connection import now_ms
from crypto import Refused, from_base64, kdf, require
from keyrings import NamingKey, derive_secret, get_naming_key, put_keyring
from nacl.secret import Aead
from roster import Roster
from unibus.v1 import message_pb2 as pb
from unibus.v1.keys_pb2 import SessionKey
from unibus.v1.signed_pb2 import SessionCert

SESSION_MESSAGES = 10_000
SESSION_MS = 3_600_000  # A day is allowed, but the nodes must remember the session's producer for longer than this.
TICKET_MESSAGES = 32
ATTEMPTS = 20


class Writer:
    def __init__(self, roster: Roster) -> None:
        self.roster = roster
        self.session: Session | None = None

    def publish(self, envelope: pb.Envelope, room_wide: bool = False) -> pb.PublishOutcome:
        """Stores a message unless the room knows its id. The outcome is `stored` or `duplicate`."""
        require(envelopes.is_within_limits(envelope), "INVALID", "the id or the headers exceed a limit")
        for attempt in range(ATTEMPTS):
            # A session is kept only after a success, so an unanswered message never shares its number with the next.
            session, self.session = self.session, None
            try:
                if session is None or session.count >= SESSION_MESSAGES or now_ms() >= session.ends_ms:
                    session = Session(self.roster)
                outcome = session.publish(envelope, room_wide)
            except Refused as refusal:
                if refusal.code != "EPOCH_STALE":
                    raise
                time.sleep(0.05 * attempt)
            else:
                self.session = session
                return outcome
        raise Refused("EPOCH_STALE", "the room keeps changing, and the message was not stored")


class Session:
    """A Megolm session for the room's present readers, with a producer of its own."""

    def __init__(self, roster: Roster) -> None:
        self.roster = roster
        connection = roster.connection
        audience = read_audience(roster)
        require(roster.now.keyrings and roster.nodes_keep_keyrings, "UNSUPPORTED", "the room is forward-secret")
        self.terms = audience.terms
        secret = derive_secret(connection, self.terms)
        self.keyring_id = put_keyring(connection, audience, secret)
        self.ends_ms = min([now_ms() + SESSION_MS, *(one.expires_ms for one in audience.recipients if one.expires_ms)])

        self.megolm = vodozemac.GroupSession()
        self.id = from_base64(self.megolm.session_id)
        cert = SessionCert(
            room_id=roster.room_id,
            session_id=self.id,
            user=connection.user,
            device_id=connection.device_id,
            epoch=self.terms.epoch,
            roster_hash=self.terms.roster_hash,
            algorithm="megolm1",
            created_ms=now_ms(),
        )
        megolm_key = from_base64(self.megolm.session_key.to_base64())
        key = SessionKey(cert=connection.sign("session-cert", cert), key=megolm_key)
        self.ticket = bytes(Aead(kdf(secret, b"seal")).encrypt(key.SerializeToString(), self.keyring_id + self.id))

        self.producer_id = os.urandom(8)
        self.opened_ms = now_ms() + connection.clock_offset_ms
        self.count = 0
        self.has_hashed = False  # from its first hash on, every message of a session states the naming key
        self.stored_sequence = 0
        self.stored_index = 0

    @cached_property
    def naming(self) -> NamingKey:
        return get_naming_key(self.roster)

    def publish(self, envelope: pb.Envelope, room_wide: bool) -> pb.PublishOutcome:
        index = self.megolm.message_index
        message = self.seal(envelope)
        if envelope.id:
            message.id.CopyFrom(self._hash_id(envelope.id, room_wide))
        # A lying node would accept a message for readers who, as this process knows, have been removed.
        is_current = (self.terms.roster_hash, self.terms.epoch) == (self.roster.now.hash, self.roster.epoch)
        require(is_current, "EPOCH_STALE", "the room has changed")

        self.count += 1
        request = pb.PublishRequest(
            room_id=self.terms.room_id,
            producer_id=self.producer_id,
            opened_ms=self.opened_ms,
            kept_ms=2 * SESSION_MS,
            first_number=self.count,
            messages=[message],
        )

        outcome = self.roster.connection.call("MessageService/Publish", request, pb.PublishResponse).outcomes[0]
        require(not outcome.HasField("reject"), outcome.reject.code, outcome.reject.message)
        # The sequence of a duplicate may be that of another sender's message, which readers would take for a fork.
        if outcome.HasField("stored"):
            self.stored_sequence = outcome.stored.first_sequence
            self.stored_index = index
        return outcome

    def _hash_id(self, text: str, room_wide: bool) -> pb.MessageId:
        scope = "" if room_wide else self.terms.user
        hashed = pb.MessageId(text=envelopes.hash_id(self.naming.key, scope, text), room_wide=room_wide)
        if now_ms() < self.naming.readable_until_ms:
            hashed.readable_hashes.append(envelopes.readable_hash(scope, text))
        return hashed

    def seal(self, envelope: pb.Envelope) -> pb.OutgoingMessage:
        shown = [
            header if envelopes.is_readable(header) else envelopes.hash_header(self.naming.key, header)
            for header in envelope.headers
        ]
        self.has_hashed |= bool(envelope.id) or not all(map(envelopes.is_readable, envelope.headers))

        key = os.urandom(32)
        place = pb.RunPlace(position=0, salt=os.urandom(16))
        ciphertext = envelopes.encrypt(key, place.position, envelope)
        head = pb.SealedContent(
            room_id=self.terms.room_id,
            user=self.terms.user,
            device_id=self.terms.device_id,
            epoch=self.terms.epoch,
            sealed_ms=now_ms(),
            stored_sequence=self.stored_sequence,
            stored_index=self.stored_index,
            envelopes=pb.Run(key=key, root=envelopes.leaf(place, shown, ciphertext), count=1),
        )
        sealed = pb.SealedBody(
            session_id=self.id,
            epoch=self.terms.epoch,
            ciphertext=self.megolm.encrypt(head.SerializeToString()).to_bytes(),
            attached=ciphertext,
            run=place,
            has_envelope=True,
            naming_key=self.naming.tag if self.has_hashed else 0,
            keyring_id=self.keyring_id,
            in_memory=True,
            ticket=self.ticket if self.count < TICKET_MESSAGES else b"",
            keeps_ticket=self.count + 1 == TICKET_MESSAGES,
        )
        return pb.OutgoingMessage(headers=shown, body=sealed.SerializeToString())
