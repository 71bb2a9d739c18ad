"""Answers a message of a room, encrypted or not, through the SDK: python with_sdk.py IDENTITY CA NODES ROOM

The checks of encrypted rooms are the SDK's own. encrypted_room/ does the same without it.
"""
import pathlib, sys

sys.path.insert(0, str(pathlib.Path(__file__).parents[1] / "c"))
from unibus import Client, UnibusError

identity, ca, nodes, room = sys.argv[1:]
client = Client(identity, ca, nodes, keys="keys")
try:
    client.publish("no.such.room", b"")
except UnibusError as error:
    print("refused:", error.code, flush=True)
messages = client.subscribe(room)
for message in messages:
    if "caught_up" in message:
        print("listens", flush=True)
    elif "refused" not in message:
        print(f"{message['user']}: {message['body'].decode()}", flush=True)
        client.publish(room, b"python has read: " + message["body"])
        break
messages.close()
client.close()
