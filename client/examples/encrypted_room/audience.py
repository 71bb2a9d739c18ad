"""The readers for whom a writer wraps its keyring (docs/internals/keyrings.md)."""

from dataclasses import dataclass

from connection import now_ms
from crypto import Refused, require, sha256, to_x25519
from roster import Roster
from unibus.v1.device_pb2 import GetDeviceListResponse
from unibus.v1.keyring_pb2 import GetAudienceRequest, GetAudienceResponse, KeyringTerms
from unibus.v1.signed_pb2 import DeviceList, RoomInvitationProof
from unibus.v1.user_pb2 import USER_STATUS_REVOKED

# The newest device list that this process has seen of each user key: its version and its hash.
seen_lists: dict[bytes, tuple[int, bytes]] = {}


@dataclass(frozen=True, order=True)
class Recipient:
    user: str
    device_id: bytes
    key: bytes
    expires_ms: int = 0  # 0 = never


@dataclass(frozen=True)
class Audience:
    terms: KeyringTerms
    recipients: list[Recipient]
    stored_keyring_id: bytes


def read_audience(roster: Roster, is_for_names: bool = False) -> Audience:
    """Returns the verified readers, and the terms of this device's keyring. After EPOCH_STALE, call it again."""
    connection = roster.connection
    roster.refresh()
    pages: list[GetAudienceResponse] = []
    while not pages or pages[-1].next_page_token:
        token = pages[-1].next_page_token if pages else ""
        request = GetAudienceRequest(
            room=roster.room, from_height=len(roster.states), from_epoch=roster.epoch + 1, page_token=token
        )
        page = connection.call("KeyringService/GetAudience", request, GetAudienceResponse)
        is_current = (page.roster_hash, page.epoch) == (roster.now.hash, roster.epoch)
        require(is_current, "EPOCH_STALE", "the room has changed")
        pages.append(page)

    listed = {member.user.handle: member for page in pages for member in page.members}
    recipients: list[Recipient] = []
    hashed = b""
    for user, member in sorted(roster.now.members.items()):
        require(user in listed, "CORRUPT", f"the node omits the member {user}")
        devices = listed[user].devices
        if listed[user].user.status == USER_STATUS_REVOKED or sha256(devices.user_key) != member.fingerprint:
            continue
        list_hash, own = recipients_of(roster, user, devices)
        hashed += user.encode() + b"\0" + member.fingerprint + list_hash + len(own).to_bytes(4, "big")
        hashed += b"".join(recipient.key for recipient in own)
        recipients += own

    invited = [one for proof in pages[0].invitations if (one := invitee(roster, proof, recipients))]
    hashed += b"".join(sorted({one.key for one in invited}))
    if is_for_names or roster.now.shares_history():
        recipients += invited

    terms = KeyringTerms(
        room_id=roster.room_id,
        user=connection.user,
        device_id=connection.device_id,
        epoch=roster.epoch,
        roster_hash=roster.now.hash,
        recovered_ms=pages[0].recovered_ms,
        audience_hash=sha256(hashed),
        is_for_state=is_for_names,
        is_for_names=is_for_names,
    )
    return Audience(terms, recipients, pages[0].keyring_id)


def recipients_of(roster: Roster, user: str, devices: GetDeviceListResponse) -> tuple[bytes, list[Recipient]]:
    """Returns the hash of a member's device list, and the member's readers by device id."""
    connection = roster.connection
    key = devices.user_key
    if not devices.HasField("device_list"):
        require(key not in seen_lists, "CORRUPT", f"the node hides the device list of {user}")
        return bytes(32), [Recipient(user, sha256(key)[:16], to_x25519(key))]

    listed = connection.verify(devices.device_list, "device-list", DeviceList, key, "CORRUPT")
    require(listed.user == user, "CORRUPT", f"the device list is not that of {user}")
    list_hash = sha256(devices.device_list.payload)
    seen_version, seen_hash = seen_lists.get(key, (0, b""))
    require(listed.version > seen_version or list_hash == seen_hash, "CORRUPT", f"the device list of {user} is old")
    seen_lists[key] = (listed.version, list_hash)

    bundles = {sha256(bundle.payload): bundle for bundle in devices.bundles}
    recipients = []
    for bundle_hash in listed.bundle_hashes:
        require(bundle_hash in bundles, "CORRUPT", f"the node omits a device of {user}")
        device = connection.verify_device(user, key, bundles[bundle_hash], "CORRUPT")
        has_ended = 0 < device.expires_ms <= now_ms() or (user, device.device_id) in roster.now.ended_devices
        if not has_ended:
            recipients.append(Recipient(user, device.device_id, device.curve25519_key, device.expires_ms))
    return list_hash, sorted(recipients)


def invitee(roster: Roster, proof: RoomInvitationProof, members: list[Recipient]) -> Recipient | None:
    """Returns the reader of an open invitation, or None if a writer must ignore it."""
    try:
        invitation, admin = roster.verify_invitation(proof)
    except Refused:
        return None
    is_from_reader = any((one.user, one.device_id) == (admin.user, admin.device_id) for one in members)
    if not is_from_reader or invitation.expires_ms <= now_ms():
        return None
    key = invitation.invitation_key
    return Recipient(invitation.user, sha256(key)[:16], to_x25519(key), invitation.expires_ms)
