"""A room's verified history of members and settings (docs/internals/encryption.md)."""

from bisect import bisect_left
from dataclasses import dataclass, field, replace

from connection import Connection, decode
from crypto import Refused, require, sha256
from unibus.v1 import signed_pb2 as signed
from unibus.v1.room_pb2 import (
    GetRoomRequest,
    GetRoomResponse,
    ReadRosterRequest,
    ReadRosterResponse,
    RoomRef,
    RosterEntry,
)
from unibus.v1.signed_pb2 import DeviceBundle, RoomInvitation, RoomInvitationProof, RosterEvent, Signed

ADMINS = (signed.ROOM_ROLE_ADMIN,)
WRITERS = (signed.ROOM_ROLE_MEMBER, *ADMINS)
READERS = (signed.ROOM_ROLE_READER, *WRITERS)


@dataclass(frozen=True)
class Member:
    fingerprint: bytes
    role: int


@dataclass
class State:
    """The room right after one roster event."""

    event: RosterEvent = field(default_factory=RosterEvent)
    hash: bytes = b""
    sequence: int = 0
    members: dict[str, Member] = field(default_factory=dict)
    ended_devices: frozenset[tuple[str, bytes]] = frozenset()
    policy: signed.RoomPolicy = field(default_factory=signed.RoomPolicy)
    keyrings: bool = False
    until_acked: bool = False
    epoch_events: int = 0  # the number of events so far that have begun an epoch

    def allows(self, device: DeviceBundle, roles: tuple[int, ...]) -> bool:
        """Tells whether a verified device belongs to a member with one of these roles."""
        member = self.members.get(device.user)
        return (
            member is not None
            and member.fingerprint == device.user_key_fingerprint
            and member.role in roles
            and (device.user, device.device_id) not in self.ended_devices
        )

    def shares_history(self) -> bool:
        return self.policy.share_history or self.until_acked


class Roster:
    """Only ever grows, so a node cannot take back an event that this process has seen."""

    def __init__(self, connection: Connection, subject: str, creator: bytes) -> None:
        """`creator` is the fingerprint of the user who has created the room. All trust in the room comes from it."""
        self.connection = connection
        self.subject = subject
        self.creator = creator
        request = GetRoomRequest(room=RoomRef(subject=subject))
        self.room_id = connection.call("RoomService/GetRoom", request, GetRoomResponse).room.room_id
        self.room = RoomRef(room_id=self.room_id)
        self.states: list[State] = []
        self.by_hash: dict[bytes, State] = {}
        self.bumps: dict[int, int] = {}  # the first sequence of each epoch that began without an event
        self.history: int | None = None
        self.nodes_keep_keyrings = False
        self.refresh()

    @property
    def now(self) -> State:
        return self.states[-1]

    @property
    def epoch(self) -> int:
        return self.now.epoch_events + len(self.bumps)

    def at(self, sequence: int) -> State:
        """Returns the room as it was for the message with this sequence, which is at least 1."""
        return self.states[bisect_left(self.states, sequence, key=lambda state: state.sequence) - 1]

    def epoch_at(self, sequence: int) -> int:
        return self.at(sequence).epoch_events + sum(first <= sequence for first in self.bumps.values())

    def refresh(self) -> None:
        page = ReadRosterResponse()
        while not page.is_complete:
            from_epoch = max(self.bumps, default=0) + 1
            request = ReadRosterRequest(room=self.room, from_height=len(self.states), from_epoch=from_epoch)
            page = self.connection.call("RoomService/ReadRoster", request, ReadRosterResponse)
            require(self.history in (None, page.history), "CORRUPT", "the cluster was restored; start again")
            self.history = page.history
            self.nodes_keep_keyrings = page.keyrings
            self.bumps.update((bump.epoch, bump.from_sequence) for bump in page.bumps)
            for entry in page.entries:
                state = self.verify_entry(entry)
                self.states.append(state)
                self.by_hash[state.hash] = state

        require(self.states, "CORRUPT", "the roster is empty")
        require(self.now.event.op != signed.ROSTER_OP_CLOSE, "ROOM_CLOSED", "the room was removed")
        require(self.now.policy.encrypt, "NOT_ENCRYPTED", "the room is not encrypted")
        require(self.now.policy.persist, "UNSUPPORTED", "the room is ephemeral")

    def verify_entry(self, entry: RosterEntry) -> State:
        """Checks that an entry may be the next one, and returns the state after it."""
        before = self.now if self.states else State()
        event = decode(RosterEvent, entry.event.payload, "CORRUPT")
        actor = self.connection.verify_device(event.actor_user, entry.actor.user_key, entry.actor.bundle, "CORRUPT")
        self._require_signature(entry.event, actor.ed25519_key)
        require(actor.device_id == event.actor_device, "CORRUPT", "another device has signed a roster event")
        require(not 0 < actor.expires_ms <= event.created_ms, "CORRUPT", "an expired device has signed a roster event")

        place = (event.room_id, event.height, event.previous_hash)
        require(place == (self.room_id, len(self.states), before.hash), "CORRUPT", "the roster is no chain")
        if event.height == 0:
            is_in_order = entry.sequence == 0 and event.op == signed.ROSTER_OP_CREATE
        else:
            is_spare_admin = event.height == 1 and event.op == signed.ROSTER_OP_ADD
            is_in_order = entry.sequence > before.sequence or is_spare_admin
            is_in_order &= event.op != signed.ROSTER_OP_CREATE and before.event.op != signed.ROSTER_OP_CLOSE
        require(is_in_order, "CORRUPT", "the roster's events are out of order")

        require(self._may_sign(actor, event, entry.event), "CORRUPT", f"{actor.user} may not sign event {event.height}")
        return replace(apply(before, event), hash=sha256(entry.event.payload), sequence=entry.sequence)

    def verify_invitation(self, proof: RoomInvitationProof) -> tuple[RoomInvitation, DeviceBundle]:
        """Returns an invitation that the roster has not overtaken, and the admin's device that has signed it."""
        user = decode(RoomInvitation, proof.invitation.payload, "CORRUPT").actor_user
        admin = self.connection.verify_device(user, proof.user_key, proof.bundle, "CORRUPT")
        key = admin.ed25519_key
        invitation = self.connection.verify(proof.invitation, "room-invitation", RoomInvitation, key, "CORRUPT")

        since = self.states[invitation.roster_height :]
        require(since and since[0].hash == invitation.roster_hash, "CORRUPT", "the invitation is for another roster")
        require(invitation.room_id == self.room_id, "CORRUPT", "the invitation is for another room")
        require(self.now.allows(admin, ADMINS), "CORRUPT", "the invitation is not from an admin")
        is_overtaken = any(state.event.subject_user == invitation.user for state in since[1:])
        require(not is_overtaken and invitation.user not in self.now.members, "CORRUPT", "the invitation has ended")
        return invitation, admin

    def _may_sign(self, actor: DeviceBundle, event: RosterEvent, document: Signed) -> bool:
        is_about_actor = (event.subject_user, event.subject_key_fingerprint) == (actor.user, actor.user_key_fingerprint)
        if event.op == signed.ROSTER_OP_CREATE:
            return is_about_actor and actor.user_key_fingerprint == self.creator and event.subject == self.subject
        if event.op == signed.ROSTER_OP_LEAVE:
            return event.subject_user == actor.user and self.now.allows(actor, READERS)
        if event.op == signed.ROSTER_OP_ADD and event.HasField("invitation"):
            invitation, _ = self.verify_invitation(event.invitation)
            self._require_signature(document, invitation.invitation_key)
            is_as_invited = (event.subject_user, event.role) == (invitation.user, invitation.role)
            return is_about_actor and is_as_invited and event.created_ms < invitation.expires_ms
        return self.now.allows(actor, ADMINS)

    def _require_signature(self, event: Signed, key: bytes) -> None:
        self.connection.verify(event, "roster-event", RosterEvent, key, "CORRUPT")


def apply(before: State, event: RosterEvent) -> State:
    state = replace(before, event=event, members=dict(before.members))
    user = event.subject_user
    is_member = user in before.members
    match event.op:
        case signed.ROSTER_OP_CREATE:
            state.members[user] = Member(event.subject_key_fingerprint, signed.ROOM_ROLE_ADMIN)
        case signed.ROSTER_OP_ADD if not is_member and event.role in READERS:
            state.members[user] = Member(event.subject_key_fingerprint, event.role)
        case signed.ROSTER_OP_ROLE if is_member and event.role in READERS:
            state.members[user] = replace(state.members[user], role=event.role)
            state.ended_devices |= {(user, device_id) for device_id in event.ended_devices}
        case signed.ROSTER_OP_REMOVE | signed.ROSTER_OP_LEAVE if is_member:
            del state.members[user]
            state.epoch_events += 1
        case signed.ROSTER_OP_POLICY:
            old, new = before.policy, event.policy
            is_allowed = new.encrypt >= old.encrypt and (new.persist, new.sign) == (old.persist, old.sign)
            require(is_allowed, "CORRUPT", "the roster changes a setting that is final")
            state.epoch_events += 1
        case signed.ROSTER_OP_CLOSE:
            pass
        case _:
            raise Refused("CORRUPT", f"event {event.height} of the roster is impossible")

    if event.op in (signed.ROSTER_OP_CREATE, signed.ROSTER_OP_POLICY):
        state.policy = event.policy
        if event.HasField("keyrings"):
            state.keyrings = event.keyrings
        if event.HasField("until_acked"):
            state.until_acked = event.until_acked
    return state
