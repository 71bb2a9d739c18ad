"""Publishes to a plaintext room of unibus and reads it back, with only gRPC and the .proto files. No message is lost, duplicated
or reordered when nodes fail; message.proto has the rules for this.

    pip install grpcio grpcio-tools cryptography
    python unibus_log.py CA NODE,NODE,... ROOM USER SECONDS

It creates a user, writes USER.pub for `unibusctl user add USER --key USER.pub`, waits until the user may read the room,
publishes for SECONDS with up to 256 unanswered requests, and ends when it has read all messages.
"""
import base64, hashlib, itertools, json, os, pathlib, queue, sys, tempfile, threading, time

import grpc
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from grpc_tools import protoc

protos = pathlib.Path(__file__).parents[3] / "proto/proto"
generated = tempfile.mkdtemp()
protoc.main(["", f"-I{protos}", f"--python_out={generated}", f"--grpc_python_out={generated}",
             *(f"{protos}/unibus/v1/{name}.proto" for name in ("auth", "message", "room", "signed"))])
sys.path.insert(0, generated)
from unibus.v1 import auth_pb2, auth_pb2_grpc, message_pb2, message_pb2_grpc, room_pb2, room_pb2_grpc, signed_pb2

# Maximum of unanswered requests, and the interval at which new ones are sent. A shorter one would only load the machine.
WINDOW, FILL_SECONDS = 256, 0.2
# Time after which a silent node is given up, and the interval of a subscription's heartbeats. Nodes answer within 2 s, with or
# without a majority.
ANSWER_SECONDS, HEARTBEAT_MS = 3, 1000
# Detects dead connections that are idle. Nodes allow pings at any time.
KEEPALIVE = [("grpc.keepalive_time_ms", 10_000), ("grpc.keepalive_timeout_ms", 3_000),
             ("grpc.keepalive_permit_without_calls", 1), ("grpc.http2.max_pings_without_data", 0)]


def say(line: str) -> None:
    """Prints a whole line. `print` writes the line break separately, so that another thread's text can come before it."""
    os.write(sys.stdout.fileno(), f"{line}\n".encode())


def sha256(data):
    return hashlib.sha256(data).digest()


class Trouble(Exception):
    """A reason to go to another node."""


class Silent(Trouble):
    """The node accepts connections but does not answer."""


class Identity:
    """A user with one device."""

    def __init__(self, user):
        self.user, self.user_key, self.device_key = user, Ed25519PrivateKey.generate(), Ed25519PrivateKey.generate()
        self.user_public, self.device_public = (key.public_key().public_bytes_raw() for key in (self.user_key, self.device_key))
        # Used only in encrypted rooms.
        self.curve25519 = os.urandom(32)
        self.device_id = sha256(self.device_public + self.curve25519)[:16]

    def card(self):
        return json.dumps({"format": "unibus.public.v1", "handle": self.user, "user_key": self.user_public.hex()})

    def sign(self, cluster, kind, document, *keys):
        payload = document.SerializeToString()
        covered = b"unibus/" + kind.encode() + b"/v1\0" + cluster + sha256(payload)
        signatures = [signed_pb2.Signature(public_key=key.public_key().public_bytes_raw(), signature=key.sign(covered)) for key in keys]
        return signed_pb2.Signed(type=kind, payload=payload, signatures=signatures)

    def sign_in_request(self, challenge):
        claims = auth_pb2.TokenClaims(
            user=self.user, device_id=self.device_id, nonce=challenge.nonce, node_id=challenge.node_id, issued_ms=challenge.now_ms,
            expires_ms=challenge.now_ms + challenge.token_lifetime_ms_max)
        bundle = signed_pb2.DeviceBundle(
            user=self.user, user_key_fingerprint=sha256(self.user_public), device_id=self.device_id, ed25519_key=self.device_public,
            curve25519_key=self.curve25519, kind=signed_pb2.DEVICE_KIND_SERVICE, created_ms=1)
        bundle = self.sign(challenge.cluster_id, "device-bundle", bundle, self.device_key, self.user_key)
        devices = signed_pb2.DeviceList(user=self.user, version=1, bundle_hashes=[sha256(bundle.payload)])
        return auth_pb2.SignInRequest(
            claims=self.sign(challenge.cluster_id, "token", claims, self.device_key), bundles=[bundle],
            device_list=self.sign(challenge.cluster_id, "device-list", devices, self.user_key))


class Nodes:
    """The nodes, which are tried in turn."""

    def __init__(self, identity, ca, addresses):
        credentials = grpc.ssl_channel_credentials(pathlib.Path(ca).read_bytes())
        self.identity, self.now_ms = identity, 0
        self.all = [(address, grpc.secure_channel(address, credentials, KEEPALIVE)) for address in addresses]

    def in_turn(self):
        return itertools.cycle(self.all)

    def sign_in(self, channel):
        """Returns the metadata for calls, valid for 15 minutes at any node."""
        stub = auth_pb2_grpc.AuthServiceStub(channel)
        challenge = stub.Challenge(auth_pb2.ChallengeRequest(), timeout=ANSWER_SECONDS)
        token = stub.SignIn(self.identity.sign_in_request(challenge), timeout=ANSWER_SECONDS).token
        self.now_ms = challenge.now_ms
        return [("authorization", "Unibus " + base64.b64encode(token.SerializeToString()).decode())]


def answers_of(call):
    """Reads a stream into a queue, so that a caller can wait with a time limit. The last element is the error."""
    answers = queue.SimpleQueue()

    def read():
        try:
            for answer in call:
                answers.put(answer)
            answers.put(Trouble("the node has ended the stream"))
        except grpc.RpcError as error:
            answers.put(error)

    threading.Thread(target=read, daemon=True).start()
    return answers


def next_answer(answers, seconds):
    try:
        answer = answers.get(timeout=max(0, seconds))
    except queue.Empty:
        raise Silent(f"nothing heard for {seconds:.1f} s") from None
    if isinstance(answer, Exception):
        raise answer
    return answer


class Progress:
    """Measures the longest pause while work was waiting."""

    def __init__(self, what):
        self.what, self.last, self.longest = what, time.monotonic(), 0

    def made(self, due):
        """Records that work was done which had been waiting since `due`."""
        now = time.monotonic()
        self.longest, self.last = max(self.longest, now - max(self.last, due)), now


class Publisher:
    """Follows rules 1 to 4 of message.proto."""

    def __init__(self, nodes, room_id, ends):
        self.nodes, self.room_id, self.ends = nodes, room_id, ends
        self.producer_id, self.opened_ms, self.next = os.urandom(8), nodes.now_ms, 1
        # Requests without a final answer, by number; the time when each message was first sent, and when it was acknowledged.
        self.kept, self.sent, self.acknowledged = {}, {}, {}
        self.progress = Progress("publisher")

    def run(self):
        for address, channel in self.nodes.in_turn():
            if self.is_done():
                return
            try:
                say(f"publishes to {address}")
                self.stream(channel)
            except (grpc.RpcError, Trouble) as error:
                say(f"publisher leaves {address}: {why(error)}")
                time.sleep(0.05)

    def is_done(self):
        return not self.kept and time.monotonic() >= self.ends

    def stream(self, channel):
        metadata, requests = self.nodes.sign_in(channel), queue.SimpleQueue()
        call = message_pb2_grpc.MessageServiceStub(channel).PublishStream(iter(requests.get, None), metadata=metadata)
        answers, again, pause_ends, fill, heard = answers_of(call), [], 0, 0, time.monotonic()
        try:
            for request in self.kept.values():
                requests.put(request)
            while not self.is_done():
                if again and time.monotonic() >= pause_ends:
                    for request in again:
                        requests.put(request)
                    again, heard = [], time.monotonic()
                if not again and fill <= time.monotonic() < self.ends:
                    heard = heard if self.kept else time.monotonic()
                    while len(self.kept) < WINDOW:
                        requests.put(self.new_request())
                    fill = time.monotonic() + FILL_SECONDS
                wake = pause_ends if again else fill
                try:
                    answer = next_answer(answers, min(heard + ANSWER_SECONDS, wake) - time.monotonic())
                except Silent:
                    if self.kept and time.monotonic() >= heard + ANSWER_SECONDS:
                        raise
                    continue
                heard = time.monotonic()
                if self.is_final(answer):
                    del self.kept[answer.request]
                    self.acknowledged[answer.request] = time.monotonic()
                    self.progress.made(self.sent[answer.request])
                    continue
                if not again:
                    pause_ends = heard + (answer.failure.retry_after_ms or 50) / 1000
                again.append(self.kept[answer.request])
        finally:
            requests.put(None)
            call.cancel()

    def new_request(self):
        number, self.next = self.next, self.next + 1
        self.sent[number] = time.monotonic()
        message = message_pb2.OutgoingMessage(body=f"{self.nodes.identity.user} {number}".encode())
        self.kept[number] = message_pb2.PublishRequest(
            request=number, room_id=self.room_id, producer_id=self.producer_id, opened_ms=self.opened_ms, first_number=number,
            messages=[message])
        return self.kept[number]

    def is_final(self, answer):
        """Returns whether the request need not be sent again."""
        if answer.HasField("failure"):
            if answer.failure.retry not in ("safe", "same_id"):
                raise Trouble(f"{answer.failure.code}: {answer.failure.message}")
            return False
        rejects = [became.reject for became in answer.outcomes if became.HasField("reject")]
        assert all(reject.code == "OUT_OF_ORDER" for reject in rejects), rejects
        return not rejects


class Subscriber:
    """Reads a room from its beginning, once."""

    def __init__(self, nodes, subject, publisher):
        self.nodes, self.subject, self.publisher = nodes, subject, publisher
        self.next, self.read, self.progress = 0, 0, Progress("subscriber")

    def run(self, is_over):
        for address, channel in self.nodes.in_turn():
            try:
                say(f"reads from {address}")
                return self.stream(channel, is_over)
            except (grpc.RpcError, Trouble) as error:
                say(f"subscriber leaves {address}: {why(error)}")
                time.sleep(0.05)

    def stream(self, channel, is_over):
        position = message_pb2.RoomPosition(room_id=self.publisher.room_id, next_sequence=self.next)
        request = message_pb2.SubscribeRequest(filter=self.subject, resume=[position], heartbeat_ms=HEARTBEAT_MS)
        call = message_pb2_grpc.MessageServiceStub(channel).Subscribe(request, metadata=self.nodes.sign_in(channel))
        answers = answers_of(call)
        try:
            while not is_over(self.read):
                for delivery in next_answer(answers, ANSWER_SECONDS).batch.deliveries:
                    assert delivery.sequence == self.next, f"found sequence {delivery.sequence}, expected {self.next}"
                    self.next += 1
                    self.take(delivery)
        finally:
            call.cancel()

    def take(self, delivery):
        user = self.nodes.identity.user
        if delivery.HasField("message") and delivery.message.user == user:
            expected = f"{user} {self.read + 1}".encode()
            assert delivery.message.body == expected, f"found {delivery.message.body}, expected {expected}"
            self.read += 1
            self.progress.made(self.publisher.acknowledged.get(self.read, time.monotonic()))


def why(error):
    return f"{error.code().name}: {error.details()}" if isinstance(error, grpc.RpcError) else str(error)


def find_room(nodes, subject):
    """Waits until the user is known and may read the room."""
    for _, channel in nodes.in_turn():
        try:
            request = room_pb2.GetRoomRequest(room=room_pb2.RoomRef(subject=subject))
            return room_pb2_grpc.RoomServiceStub(channel).GetRoom(request, metadata=nodes.sign_in(channel), timeout=ANSWER_SECONDS).room
        except grpc.RpcError:
            time.sleep(0.3)


def main(ca, addresses, subject, user, seconds):
    identity = Identity(user)
    pathlib.Path(f"{user}.pub").write_text(identity.card())
    nodes = Nodes(identity, ca, addresses.split(","))
    room = find_room(nodes, subject)
    publisher = Publisher(nodes, room.room_id, time.monotonic() + float(seconds))
    subscriber = Subscriber(nodes, subject, publisher)
    publishing = threading.Thread(target=publisher.run, daemon=True)
    publishing.start()
    subscriber.run(lambda read: not publishing.is_alive() and read >= publisher.next - 1)
    assert not publisher.kept and subscriber.read == publisher.next - 1
    longest = {progress.what: round(progress.longest, 1) for progress in (publisher.progress, subscriber.progress)}
    say(f"read {subscriber.read} messages once and in order; longest pause in seconds: {longest}")


main(*sys.argv[1:])
