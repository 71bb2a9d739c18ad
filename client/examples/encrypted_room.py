"""Reads and writes a forward-secret room of unibus from Python, with nothing but gRPC, Olm and docs/internals/encryption.md.

    pip install grpcio grpcio-tools vodozemac cryptography
    python encrypted_room.py CA NODE ROOM USER

It creates a user, writes USER.pub for `unibusctl user add USER --key USER.pub`, waits until the user is a member of the room,
prints the next message there and answers it. Keys are only in memory; a program that restarts must save them before it uses them.
"""
import base64, hashlib, json, os, pathlib, sys, tempfile, time

import grpc, vodozemac
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey
from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305
from grpc_tools import protoc

protos = pathlib.Path(__file__).parents[2] / "proto/proto"
generated = tempfile.mkdtemp()
protoc.main(["", f"-I{protos}", f"--python_out={generated}", f"--grpc_python_out={generated}", *map(str, protos.glob("unibus/v1/*.proto"))])
sys.path.insert(0, generated)
from unibus.v1 import auth_pb2 as auth, auth_pb2_grpc, device_pb2 as devices, device_pb2_grpc, keys_pb2 as keys
from unibus.v1 import keys_pb2_grpc, message_pb2 as messages, message_pb2_grpc, room_pb2 as rooms, room_pb2_grpc
from unibus.v1 import signed_pb2 as signed

sha256, now_ms = lambda data: hashlib.sha256(data).digest(), lambda: int(time.time() * 1000)
raw = lambda text: base64.b64decode(text + "=" * (-len(text) % 4))  # Olm's base64 has no padding
text = lambda data: base64.b64encode(data).decode().rstrip("=")


class Device:
    """A user with one device: its Olm account also signs its documents."""

    def __init__(self, user):
        self.user, self.user_key, self.account = user, Ed25519PrivateKey.generate(), vodozemac.Account()
        self.public = self.user_key.public_key().public_bytes_raw()
        self.ed25519, self.curve25519 = raw(self.account.ed25519_key.to_base64()), self.account.curve25519_key.to_bytes()
        self.id, self.cluster = sha256(self.ed25519 + self.curve25519)[:16], None

    def covered(self, kind, payload):
        return b"unibus/" + kind.encode() + b"/v1\0" + self.cluster + sha256(payload)

    def sign(self, kind, document, device=True, user=False):
        payload = document.SerializeToString()
        made = signed.Signed(type=kind, payload=payload)
        if device: made.signatures.add(public_key=self.ed25519, signature=raw(self.account.sign(self.covered(kind, payload)).to_base64()))
        if user: made.signatures.add(public_key=self.public, signature=self.user_key.sign(self.covered(kind, payload)))
        return made

    def verify(self, kind, document, found, key):
        """The document, if `key` has signed it."""
        assert found.type == kind, found.type
        signature = next(one.signature for one in found.signatures if one.public_key == key)
        Ed25519PublicKey.from_public_bytes(key).verify(signature, self.covered(kind, found.payload))
        return document.FromString(found.payload)

    def bundle(self):
        about = signed.DeviceBundle(user=self.user, user_key_fingerprint=sha256(self.public), device_id=self.id,
                                    ed25519_key=self.ed25519, curve25519_key=self.curve25519, kind=1, created_ms=1)
        return self.sign("device-bundle", about, user=True)


class Client:
    def __init__(self, device, ca, node):
        self.device, self.sessions, self.opened, self.read = device, {}, {}, 0
        channel = grpc.secure_channel(node, grpc.ssl_channel_credentials(pathlib.Path(ca).read_bytes()))
        self.auth, self.rooms = auth_pb2_grpc.AuthServiceStub(channel), room_pb2_grpc.RoomServiceStub(channel)
        self.devices, self.keys = device_pb2_grpc.DeviceServiceStub(channel), keys_pb2_grpc.KeyServiceStub(channel)
        self.messages = message_pb2_grpc.MessageServiceStub(channel)

    def sign_in(self):
        challenge = self.auth.Challenge(auth.ChallengeRequest())
        self.device.cluster = challenge.cluster_id
        claims = auth.TokenClaims(user=self.device.user, device_id=self.device.id, nonce=challenge.nonce, node_id=challenge.node_id,
                                  issued_ms=challenge.now_ms, expires_ms=challenge.now_ms + challenge.token_lifetime_ms_max)
        bundle = self.device.bundle()
        listed = signed.DeviceList(user=self.device.user, version=1, bundle_hashes=[sha256(bundle.payload)])
        token = self.auth.SignIn(auth.SignInRequest(claims=self.device.sign("token", claims), bundles=[bundle],
                                                    device_list=self.device.sign("device-list", listed, device=False, user=True))).token
        self.metadata = [("authorization", "Unibus " + base64.b64encode(token.SerializeToString()).decode())]

    def publish_keys(self):
        """Publishes one-time keys, so that others can send this device keys."""
        self.device.account.generate_one_time_keys(50)
        one_time = [raw(key.to_base64()) for key in self.device.account.one_time_keys.values()]
        made = [signed.OneTimeKey(user=self.device.user, device_id=self.device.id, key_id=at + 1, key=key) for at, key in enumerate(one_time)]
        self.keys.PublishKeys(keys.PublishKeysRequest(one_time_keys=[self.device.sign("one-time-key", key) for key in made]), metadata=self.metadata)
        self.device.account.mark_keys_as_published()

    def read_letters(self):
        """Takes the keys of sessions out of the mailbox, from devices that their users vouch for."""
        for mail in self.keys.ReadMailbox(keys.ReadMailboxRequest(after=self.read, wait_ms=3000), metadata=self.metadata).mail:
            self.read, sender = mail.sequence, getattr(mail, "from")
            sealed = vodozemac.AnyOlmMessage.from_parts(mail.kind, mail.ciphertext)
            if sender.device_id in self.sessions:
                plaintext = self.sessions[sender.device_id].decrypt(sealed)
            else:
                proved = self.member_devices(sender.user)[sender.device_id]
                identity = vodozemac.Curve25519PublicKey.from_bytes(proved.curve25519_key)
                self.sessions[sender.device_id], plaintext = self.device.account.create_inbound_session(identity, sealed.to_pre_key())
            letter = keys.DeviceLetter.FromString(plaintext)
            if not letter.HasField("session_key"): continue  # a request for a lost key, which this short-lived program ignores
            bundle = self.device.verify("device-bundle", signed.DeviceBundle, letter.bundle, letter.user_key)
            cert = self.device.verify("session-cert", signed.SessionCert, letter.session_key.cert, bundle.ed25519_key)
            assert letter.to.device_id == self.device.id and (cert.user, cert.device_id) == (sender.user, sender.device_id)
            session = vodozemac.InboundGroupSession(vodozemac.SessionKey(text(letter.session_key.key)))
            assert raw(session.session_id) == cert.session_id
            self.opened.setdefault(cert.session_id, (session, cert, sha256(letter.user_key)))

    def members(self, room):
        """The members of the room, by events that form a chain and are signed by devices of their actors."""
        members, previous = {}, b""
        for entry in self.rooms.ReadRoster(rooms.ReadRosterRequest(room=room), metadata=self.metadata).entries:
            bundle = self.device.verify("device-bundle", signed.DeviceBundle, entry.actor.bundle, entry.actor.user_key)
            event = self.device.verify("roster-event", signed.RosterEvent, entry.event, bundle.ed25519_key)
            pinned = members.get(event.actor_user, (sha256(entry.actor.user_key), 3)) if event.height == 0 else members[event.actor_user]
            assert event.previous_hash == previous and pinned == (sha256(entry.actor.user_key), 3), "not by an admin"
            previous = sha256(entry.event.payload)
            if event.op in (1, 2, 5):
                members[event.subject_user] = (event.subject_key_fingerprint or members[event.subject_user][0], event.role)
            elif event.op in (3, 4):
                del members[event.subject_user]
        self.fingerprints, self.head = {user: member[0] for user, member in members.items()}, previous
        return members

    def is_member(self, room):
        try:
            return self.sign_in() or bool(self.members(room))
        except grpc.RpcError as error:
            print("waits:", error.details(), file=sys.stderr)

    def member_devices(self, user):
        answer = self.devices.GetDeviceList(devices.GetDeviceListRequest(user=user), metadata=self.metadata)
        assert sha256(answer.user_key) == self.fingerprints[user], f"a node says that {user} has another key"
        listed = self.device.verify("device-list", signed.DeviceList, answer.device_list, answer.user_key)
        bundles = [bundle for bundle in answer.bundles if sha256(bundle.payload) in listed.bundle_hashes]
        proved = [self.device.verify("device-bundle", signed.DeviceBundle, bundle, answer.user_key) for bundle in bundles]
        return {bundle.device_id: bundle for bundle in proved}

    def say(self, room, body):
        """Begins a session, gives its key to each device of each member, and publishes with it."""
        found, members = self.rooms.GetRoom(rooms.GetRoomRequest(room=room), metadata=self.metadata).room, self.members(room)
        session, own = vodozemac.GroupSession(), keys.DeviceName(user=self.device.user, device_id=self.device.id)
        cert = signed.SessionCert(room_id=found.room_id, session_id=raw(session.session_id), user=own.user, device_id=own.device_id,
                                  epoch=found.epoch, roster_hash=self.head, algorithm="megolm1", created_ms=now_ms())
        key = keys.SessionKey(cert=self.device.sign("session-cert", cert), key=raw(session.session_key.to_base64()))
        for user in members:
            for device in (other for other in self.member_devices(user).values() if other.device_id != self.device.id):
                to = keys.DeviceName(user=user, device_id=device.device_id)
                if to.device_id not in self.sessions:
                    claimed = self.keys.ClaimKeys(keys.ClaimKeysRequest(request_id=os.urandom(16), devices=[to], room=room), metadata=self.metadata).keys[0]
                    if not claimed.HasField("key"): continue  # the device has published no keys yet, and cannot read this
                    one_time = self.device.verify("one-time-key", signed.OneTimeKey, claimed.key, device.ed25519_key)
                    theirs = [vodozemac.Curve25519PublicKey.from_bytes(one) for one in (device.curve25519_key, one_time.key)]
                    self.sessions[device.device_id] = self.device.account.create_outbound_session(*theirs)
                letter = keys.DeviceLetter(to=to, to_key=device.ed25519_key, user_key=self.device.public, bundle=self.device.bundle(), session_key=key)
                getattr(letter, "from").CopyFrom(own)
                kind, sealed = self.sessions[device.device_id].encrypt(letter.SerializeToString()).to_parts()
                mail = [keys.OutgoingMail(to=to, kind=kind, ciphertext=sealed)]
                self.keys.SendMail(keys.SendMailRequest(request_id=os.urandom(16), mail=mail, room=room), metadata=self.metadata)
        content = messages.SealedContent(room_id=found.room_id, user=own.user, device_id=own.device_id, epoch=found.epoch,
                                         headers_hash=sha256(b""), sealed_ms=now_ms(), body=body)
        sealed = messages.SealedBody(session_id=raw(session.session_id), epoch=found.epoch, ciphertext=session.encrypt(content.SerializeToString()).to_bytes())
        request = messages.PublishRequest(room_id=found.room_id, producer_id=os.urandom(8), opened_ms=now_ms(), first_number=1,
                                          messages=[messages.OutgoingMessage(body=sealed.SerializeToString())])
        self.messages.Publish(request, metadata=self.metadata)

    def open(self, room_id, delivery):
        """The plaintext of a message, after the checks of docs/internals/encryption.md."""
        shown, sealed = delivery.message, messages.SealedBody.FromString(delivery.message.body)
        while sealed.session_id not in self.opened:
            self.read_letters()
        session, cert, fingerprint = self.opened[sealed.session_id]
        assert (cert.room_id, cert.user, cert.device_id, cert.epoch) == (room_id, shown.user, shown.device_id, sealed.epoch), "BAD_CERT"
        assert self.fingerprints[shown.user] == fingerprint, "GHOST_SENDER"
        content = messages.SealedContent.FromString(session.decrypt(vodozemac.MegolmMessage.from_bytes(sealed.ciphertext)).plaintext)
        assert (content.room_id, content.user, content.device_id, content.epoch) == (room_id, shown.user, shown.device_id, sealed.epoch), "MISBOUND"
        if not content.attached_key: return content.body
        assert sha256(sealed.attached) == content.attached_hash, "MISBOUND"  # every member has the key
        return ChaCha20Poly1305(content.attached_key).decrypt(bytes(12), sealed.attached, None)


def main(ca, node, subject, user):
    device = Device(user)
    client, room = Client(device, ca, node), rooms.RoomRef(subject=subject)
    pathlib.Path(f"{user}.pub").write_text(json.dumps({"format": "unibus.public.v1", "handle": user, "user_key": device.public.hex()}))
    while not client.is_member(room):
        time.sleep(0.5)
    client.publish_keys()
    live = messages.SubscribeRequest(filter=subject, start=messages.StartFrom(latest=messages.Latest()))
    for item in client.messages.Subscribe(live, metadata=client.metadata):
        if item.HasField("caught_up"):
            print("listens", flush=True)
        for delivery in item.batch.deliveries:
            if delivery.HasField("message") and delivery.message.user != user:
                body = client.open(item.batch.room_id, delivery)
                print(f"{delivery.message.user}: {body.decode()}", flush=True)
                return client.say(room, b"python has read: " + body)


main(*sys.argv[1:])
