"""The limits of users, their devices and keys, and invitations."""

import os
from collections.abc import Sequence
from typing import Any

from outcomes import Refused
from page import value
from rpc import Device, User, batches, message, new_user, of_encoded_size, sha256, shares, unknown_field
from stage import WITHOUT_ROOT, Stage
from trials import Add, cuts, fills, refuses


def change_devices(user: User, added: Sequence[Any] = (), retires: bool = False, size: int = 0) -> None:
    """Adds device bundles to the user's list. With `retires`, all earlier devices but the user's own are retired.
    With `size`, the signed list is padded to that size."""
    current = user.call("GetDeviceList", user=user.name)
    devices = message("DeviceList").FromString(current.device_list.payload)
    kept = list(current.bundles)
    if retires:
        ids = [message("DeviceBundle").FromString(bundle.payload).device_id for bundle in kept]
        devices.ended.extend(
            message("EndedDevice", device_id=id, reason="DEVICE_END_RETIRED") for id in ids if id != user.device.id
        )
        kept = [kept[ids.index(user.device.id)]]
    devices.version += 1
    devices.previous_hash = sha256(current.device_list.payload)
    devices.bundle_hashes[:] = sorted(sha256(bundle.payload) for bundle in [*kept, *added])

    def sign(padding: bytes) -> Any:
        return user.sign("device-list", devices, user.key, unknown_fields=padding)

    signed = of_encoded_size(size, lambda padding: sign(unknown_field(padding))) if size else sign(b"")
    user.call("PublishDeviceList", request_id=os.urandom(16), device_list=signed, bundles=added)


def begin_backup(stage: Stage) -> User:
    user = stage.admin.add_user(stage.new_name())
    backup = message("KeyBackup", user=user.name, version=1, key_check=bytes(32))
    user.call("BeginBackup", backup=user.sign("key-backup", backup, user.key))
    return user


def send_letters(stage: Stage, sizes: Sequence[int]) -> None:
    to = {"user": stage.admin.name, "device_id": stage.admin.device.id}
    mail = [{"to": to, "ciphertext": bytes(size)} for size in sizes]
    if undelivered := stage.admin.call("SendMail", request_id=os.urandom(16), mail=mail).undelivered:
        raise Refused(undelivered[0].code)


@refuses("HANDLE_BYTES_MAX", "64", WITHOUT_ROOT)
def name(stage: Stage, size: int) -> None:
    stage.admin.call("AddUser", **new_user("u" * size))


@refuses("DEVICES_MAX", "100", WITHOUT_ROOT)
def devices(stage: Stage, count: int) -> None:
    user = stage.admin.add_user(stage.new_name())
    change_devices(user, [user.bundle(Device()) for _ in range(count - 1)])


def end_at_once(stage: Stage, count: int) -> None:
    ended = ({"device_id": os.urandom(16), "reason": "DEVICE_END_RETIRED"} for _ in range(count))
    devices = message("DeviceList", user=stage.admin.name, version=2, ended=ended)
    signed = stage.admin.sign("device-list", devices, stage.admin.key)
    stage.admin.call("PublishDeviceList", request_id=os.urandom(16), device_list=signed)


@fills("ENDED_DEVICES_MAX", "4096", WITHOUT_ROOT, end_at_once)
def ended_devices(stage: Stage) -> Add:
    user = stage.admin.add_user("bob")

    def add(numbers: range) -> None:
        for batch in batches(numbers, value("DEVICES_MAX") - 1):
            if len(user.call("GetDeviceList", user=user.name).bundles) == 1:
                change_devices(user, [user.bundle(Device()) for _ in batch])
            change_devices(user, retires=True)

    return add


@refuses("DEVICE_BUNDLE_BYTES_MAX", "4096", WITHOUT_ROOT)
def device_bundle(stage: Stage, size: int) -> None:
    user = stage.admin.add_user(stage.new_name())
    change_devices(user, [of_encoded_size(size, lambda padding: user.bundle(Device(), unknown_field(padding)))])


@refuses("DEVICE_LIST_BYTES_MAX", "262144", WITHOUT_ROOT)
def device_list(stage: Stage, size: int) -> None:
    change_devices(stage.admin.add_user(stage.new_name()), size=size)


def apply_grants(stage: Stage, count: int) -> None:
    stage.apply("[grants.bob]\n", (f"a{number} = ['publish']" for number in range(count)))


@fills("GRANTS_PER_PRINCIPAL_MAX", "256", WITHOUT_ROOT, apply_grants)
def grants(stage: Stage) -> Add:
    stage.admin.add_user("bob")

    def request(number: int) -> dict[str, Any]:
        return {
            "request_id": os.urandom(16),
            "principal": "bob",
            "grant": {"filter": f"g{number}", "rights": ["RIGHT_PUBLISH"]},
        }

    return lambda numbers: stage.admin.call_each("AddGrant", map(request, numbers))


def back_up_at_once(stage: Stage, count: int) -> None:
    begin_backup(stage).call_encoded("PutBackup", message("PutBackupRequest", keys=[{}]).SerializeToString() * count)


@fills("BACKUP_KEYS_MAX", "100000", WITHOUT_ROOT, back_up_at_once)
def backed_up_keys(stage: Stage) -> Add:
    user = begin_backup(stage)

    def add(numbers: range) -> None:
        for batch in batches(numbers, value("DEVICES_PER_REQUEST_MAX")):
            user.call(
                "PutBackup", version=1, keys=[{"session_id": os.urandom(32), "sealed": bytes(400)} for _ in batch]
            )

    return add


@refuses("BACKUP_KEY_BYTES_MAX", "1024", WITHOUT_ROOT)
def backed_up_key(stage: Stage, size: int) -> None:
    key = of_encoded_size(size, lambda padding: message("BackedUpKey", session_id=bytes(32), sealed=bytes(padding)))
    begin_backup(stage).call("PutBackup", version=1, keys=[key])


def user_with_one_time_keys(stage: Stage, count: int) -> User:
    user = stage.admin.add_user(stage.new_name())
    keys = (
        message("OneTimeKey", user=user.name, device_id=user.device.id, key_id=number + 1, key=os.urandom(32))
        for number in range(count)
    )
    user.call("PublishKeys", one_time_keys=[user.sign("one-time-key", key, user.device.key) for key in keys])
    return user


@refuses("ONE_TIME_KEYS_MAX", "100", WITHOUT_ROOT)
def one_time_keys(stage: Stage, count: int) -> None:
    user_with_one_time_keys(stage, count)


@cuts("ONE_TIME_KEYS_PER_TAKER_MAX", WITHOUT_ROOT)
def claimed_keys(stage: Stage, count: int) -> int:
    user = user_with_one_time_keys(stage, value("ONE_TIME_KEYS_MAX"))
    device = {"user": user.name, "device_id": user.device.id}
    claims = ({"request_id": os.urandom(16), "devices": [device]} for _ in range(count))
    return sum(answer.keys[0].HasField("key") for answer in user.call_each("ClaimKeys", claims))


@refuses("DEVICES_PER_REQUEST_MAX", "250")
def letters_of_a_request(stage: Stage, count: int) -> None:
    send_letters(stage, [1] * count)


@refuses("MAIL_BYTES_MAX", "65536")
def letter(stage: Stage, size: int) -> None:
    send_letters(stage, [size])


@fills("MAILBOX_LETTERS_MAX", "QUOTA_EXCEEDED", at_once=letters_of_a_request)
def mailbox_letters(stage: Stage) -> Add:
    def add(numbers: range) -> None:
        for count in shares(len(numbers), value("DEVICES_PER_REQUEST_MAX")):
            send_letters(stage, [1] * count)

    return add


@fills("MAILBOX_BYTES_MAX", "QUOTA_EXCEEDED")
def mailbox_bytes(stage: Stage) -> Add:
    def add(numbers: range) -> None:
        for size in shares(len(numbers), value("MAIL_BYTES_MAX")):
            send_letters(stage, [size])

    return add


@refuses("INVITATION_LIFETIME_MAX", "30")
def invitation_lifetime(stage: Stage, ms: int) -> None:
    stage.ctl("user", "invite", stage.new_name(), "--expires", f"{ms}ms")


@refuses("INVITATION_ROOMS_MAX", "64")
def invitation_rooms(stage: Stage, count: int) -> None:
    # Only the rooms up to one beyond the limit exist, since the others should not even be looked up.
    if not stage.contents():
        for number in range(count + 1):
            stage.create_room(f"r{number}", "--plaintext")
    stage.ctl("user", "invite", stage.new_name(), *(f"--room=r{number}" for number in range(count)))


@fills("INVITEES_MAX", "gets no keys")
def invitees(stage: Stage) -> Add:
    stage.create_room("secret")

    def add(numbers: range) -> None:
        for number in numbers:
            stage.ctl("user", "invite", f"u{number}", "--room", "secret")
        if len(stage.admin.call("GetAudience", room={"subject": "secret"}).invitations) < numbers.stop:
            raise Refused("the invitation gets no keys before it is accepted")

    return add
