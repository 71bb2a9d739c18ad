"""Checks the example against the test vectors, and against a node that lies.

chaos/drills/examples/run sets $ROOM and $CREATOR to a room that has a run of several messages and a removed member.
"""

import json
import os
import unittest
from collections.abc import Callable
from copy import deepcopy
from pathlib import Path

import envelopes
from connection import Connection
from crypto import Refused, kdf, wrap
from reader import Reader
from roster import Roster
from unibus.v1 import message_pb2 as pb
from unibus.v1 import signed_pb2 as signed
from unibus.v1.room_pb2 import ReadRosterRequest, ReadRosterResponse, RosterEntry
from writer import Session

VECTORS = json.loads((Path(__file__).parents[3] / "proto/tests/envelopes.json").read_bytes())


def headers(pairs: list[list[str]]) -> list[pb.Header]:
    return [pb.Header(name=name, value=value) for name, value in pairs]


class Vectors(unittest.TestCase):
    def test_hashes(self) -> None:
        key = kdf(bytes.fromhex(VECTORS["naming_secret"]), b"names")
        for case in VECTORS["ids"]:
            self.assertEqual(envelopes.hash_id(key, case["scope"], case["text"]), case["hash"])
            self.assertEqual(envelopes.readable_hash(case["scope"], case["text"]).hex(), case["readable_hash"])
        for case in VECTORS["headers"]:
            header = pb.Header(name=case["name"], value=case["value"])
            shown = header if envelopes.is_readable(header) else envelopes.hash_header(key, header)
            self.assertEqual(shown.value, case["shown"])

    def test_runs(self) -> None:
        for case in VECTORS["runs"]:
            run = pb.Run(key=bytes.fromhex(case["key"]), root=bytes.fromhex(case["root"]), count=len(case["messages"]))
            for position, one in enumerate(case["messages"]):
                envelope = pb.Envelope(headers=headers(one["headers"]), id=one["id"], body=one["body"].encode())
                place = pb.RunPlace(position=position, salt=bytes.fromhex(one["salt"]), path=bytes.fromhex(one["path"]))
                ciphertext = envelopes.encrypt(run.key, position, envelope)
                self.assertEqual(ciphertext.hex(), one["ciphertext"])
                opened = envelopes.open_envelope(run, place, headers(one["shown_headers"]), ciphertext)
                self.assertEqual(opened, envelope)

    def test_an_envelope_beyond_the_limits_is_refused(self) -> None:
        key, place = os.urandom(32), pb.RunPlace(salt=os.urandom(16))
        for envelope in (pb.Envelope(id="x" * 1041), pb.Envelope(headers=headers([["two\nlines", ""]]))):
            ciphertext = envelopes.encrypt(key, 0, envelope)
            run = pb.Run(key=key, root=envelopes.leaf(place, [], ciphertext), count=1)
            with self.assertRaisesRegex(Refused, "MISBOUND: the envelope exceeds"):
                envelopes.open_envelope(run, place, [], ciphertext)

    def test_a_key_of_low_order_gets_no_wrap(self) -> None:
        self.assertIsNone(wrap(os.urandom(32), bytes(32), b"secret"))


class LyingNode(unittest.TestCase):
    def setUp(self) -> None:
        self.connection = Connection(os.environ["UNIBUS_CREDENTIALS"])
        self.roster = Roster(self.connection, os.environ["ROOM"], bytes.fromhex(os.environ["CREATOR"]))
        self.reader = Reader(self.roster)
        request = pb.FetchRangeRequest(room=self.roster.room, count_max=1000)
        deliveries = self.connection.call("MessageService/FetchRange", request, pb.FetchRangeResponse).deliveries
        # The first two messages of a run.
        at = next(at for at, one in enumerate(deliveries) if pb.SealedBody.FromString(one.message.body).run.position)
        self.first, self.second = deliveries[at - 1 : at + 1]

    def assert_refused(self, code: str, action: Callable[[], object]) -> None:
        with self.assertRaises(Refused) as caught:
            action()
        self.assertEqual(caught.exception.code, code, caught.exception)

    def assert_unread(self, code: str, sequence: int, message: pb.StoredMessage) -> None:
        self.assert_refused(code, lambda: self.reader.open(sequence, message))

    def test_an_altered_message_is_refused_and_does_not_block_the_true_one(self) -> None:
        true = pb.SealedBody.FromString(self.first.message.body)
        other = pb.SealedBody.FromString(self.second.message.body)
        changes = [
            ("MISBOUND", pb.SealedBody(attached=other.attached)),
            ("MISBOUND", pb.SealedBody(run=pb.RunPlace(position=1))),
            ("MISBOUND", pb.SealedBody(run=pb.RunPlace(salt=other.run.salt))),
            ("MISBOUND", pb.SealedBody(run=pb.RunPlace(path=true.run.path + bytes(32)))),
            ("FORGED", pb.SealedBody(ciphertext=true.ciphertext[:-64] + bytes(64))),
            ("BAD_CERT", pb.SealedBody(epoch=true.epoch + 1)),
            ("BAD_CERT", pb.SealedBody(session_id=bytes(32), ticket=os.urandom(300))),
            ("KEY_PENDING", pb.SealedBody(keyring_id=bytes(32))),
        ]
        # Appended fields replace those of an encoded message.
        body = self.first.message.body
        lies = [(code, pb.StoredMessage(body=body + change.SerializeToString())) for code, change in changes]
        lies += [
            ("NOT_ENCRYPTED", pb.StoredMessage(body=b"plain text")),
            ("BAD_CERT", pb.StoredMessage(user="mallory")),
            ("MISBOUND", pb.StoredMessage(headers=[pb.Header(name="added")])),
        ]
        for code, lie in lies:
            message = deepcopy(self.first.message)
            message.MergeFrom(lie)
            self.assert_unread(code, self.first.sequence, message)
        self.reader.open(self.first.sequence, self.first.message)

    def test_a_message_cannot_be_repeated_or_moved(self) -> None:
        self.reader.open(self.second.sequence, self.first.message)
        self.assert_unread("REPLAY", self.first.sequence, self.first.message)
        self.assert_unread("FORKED", self.first.sequence, self.second.message)
        self.assert_unread("BAD_CERT", self.roster.now.sequence + 1, self.second.message)

    def test_a_sender_must_be_a_writing_member(self) -> None:
        del self.roster.at(self.first.sequence).members[self.first.message.user]
        self.assert_unread("GHOST_SENDER", self.first.sequence, self.first.message)

    def test_an_index_has_one_head(self) -> None:
        session = Session(self.roster)
        saved = session.megolm.pickle(bytes(32))
        messages = []
        for body in (b"one", b"another"):
            session.megolm = session.megolm.from_pickle(saved, bytes(32))
            sealed = session.seal(pb.Envelope(body=body)).body
            messages.append(pb.StoredMessage(user=session.terms.user, device_id=session.terms.device_id, body=sealed))
        self.reader.open(10_000, messages[0])
        self.assert_unread("ROLLBACK", 10_001, messages[1])

    def test_a_room_of_another_creator_is_refused(self) -> None:
        self.assert_refused("CORRUPT", lambda: Roster(self.connection, os.environ["ROOM"], bytes(32)))

    def test_only_an_admin_adds_a_member(self) -> None:
        event = signed.RosterEvent(
            room_id=self.roster.room_id,
            height=len(self.roster.states),
            previous_hash=self.roster.now.hash,
            op=signed.ROSTER_OP_ADD,
            subject_user="mallory",
            role=signed.ROOM_ROLE_READER,
            actor_user=self.connection.user,
            actor_device=self.connection.device_id,
        )
        document = self.connection.sign("roster-event", event)
        entry = RosterEntry(event=document, actor=self.connection.proof, sequence=9999)
        self.assert_refused("CORRUPT", lambda: self.roster.verify_entry(entry))

    def test_an_event_cannot_be_repeated(self) -> None:
        request = ReadRosterRequest(room=self.roster.room)
        entry = self.connection.call("RoomService/ReadRoster", request, ReadRosterResponse).entries[1]
        entry.sequence = 9999
        self.assert_refused("CORRUPT", lambda: self.roster.verify_entry(entry))


if __name__ == "__main__":
    unittest.main()
