"""Reads and writes an encrypted room with plain gRPC and vodozemac. docs/guides/grpc.md shows how to run it.

Messages are lines of JSON on standard input and output. $UNIBUS_CREDENTIALS holds a service's credential bundle.
"""

import argparse
import json
import os
import sys

from connection import Connection
from crypto import Refused, require
from reader import Reader
from roster import Roster
from unibus.v1 import message_pb2 as pb
from writer import Writer

# A message with one of these reasons is reported and skipped. Any other failure is not the message's, and ends the run.
REASONS = {
    *("NOT_ENCRYPTED", "KEY_PENDING", "NOT_SHARED", "BAD_CERT", "GHOST_SENDER", "FORKED", "FORGED", "MISBOUND"),
    *("ROLLBACK", "REPLAY", "UNSUPPORTED"),
}


def publish(roster: Roster) -> None:
    writer = Writer(roster)
    for line in sys.stdin:
        given = json.loads(line)
        headers = [pb.Header(name=name, value=value) for name, value in given.get("headers", [])]
        envelope = pb.Envelope(headers=headers, id=given.get("id", ""), body=given["body"].encode())
        outcome = writer.publish(envelope, given.get("room_wide", False))
        is_duplicate = outcome.HasField("duplicate")
        sequence = (outcome.duplicate if is_duplicate else outcome.stored).first_sequence
        print(json.dumps({"sequence": sequence, "duplicate": is_duplicate}), flush=True)


def read(roster: Roster, until_end: bool) -> None:
    reader = Reader(roster)
    start = pb.StartFrom(earliest=pb.Earliest())
    request = pb.SubscribeRequest(filter=roster.subject, start=start, until_end=until_end)
    for item in roster.connection.subscribe(request):
        if not item.HasField("batch"):
            continue
        require(item.batch.room_id == roster.room_id, "MISBOUND", "the subject stands for another room")
        roster.refresh()
        for delivery in item.batch.deliveries:
            position = request.resume[0] if request.resume else request.resume.add(room_id=roster.room_id)
            require(delivery.sequence >= position.next_sequence, "CORRUPT", "the node repeats a sequence")
            position.next_sequence = delivery.sequence + 1
            if delivery.HasField("message"):
                print(json.dumps(describe(reader, delivery)), flush=True)


def describe(reader: Reader, delivery: pb.Delivery) -> dict[str, object]:
    try:
        envelope = reader.open(delivery.sequence, delivery.message)
    except Refused as refusal:
        if refusal.code not in REASONS:
            raise
        return {"sequence": delivery.sequence, "refused": str(refusal)}
    return {
        "sequence": delivery.sequence,
        "user": delivery.message.user,
        "id": envelope.id,
        "headers": [[header.name, header.value] for header in envelope.headers],
        "body": envelope.body.decode(errors="backslashreplace"),
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("action", choices=["publish", "read", "follow"], help="`follow` also waits for new messages")
    parser.add_argument("subject")
    parser.add_argument("creator", type=bytes.fromhex, help="the fingerprint of the user who has created the room")
    arguments = parser.parse_args()
    try:
        roster = Roster(Connection(os.environ.get("UNIBUS_CREDENTIALS", "")), arguments.subject, arguments.creator)
        if arguments.action == "publish":
            publish(roster)
        else:
            read(roster, until_end=arguments.action == "read")
    except Refused as refusal:
        sys.exit(str(refusal))


if __name__ == "__main__":
    main()
