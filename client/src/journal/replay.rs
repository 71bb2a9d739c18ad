//! Compares a journal's roster events with a restored roster, and decides what the restore has lost. Nothing here does
//! I/O or verifies a signature.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use bytes::Bytes;
use unibus_proto::id::{DeviceId, Handle, RoomId};
use unibus_proto::v1::{JournalEvent, RoomRole, RosterEntry, RosterEvent, RosterOp};
use unibus_trust::{devices_ended_by, membership_id};

use super::CLOCK_SKEW_MAX_MS;

/// A journal's event, decoded.
#[derive(Clone)]
pub(crate) struct KeptEvent {
    pub kept: JournalEvent,
    pub event: RosterEvent,
    pub hash: [u8; 32],
}

/// Decodes events, and groups them by room in the order in which the machine has learnt of them.
pub(crate) fn by_room(events: impl IntoIterator<Item = JournalEvent>) -> BTreeMap<RoomId, Vec<KeptEvent>> {
    let mut rooms: BTreeMap<RoomId, Vec<KeptEvent>> = BTreeMap::new();
    for kept in events {
        let Some((event, hash)) = kept.entry.as_ref().and_then(decode) else { continue };
        if let Ok(room) = RoomId::from_bytes(&event.room_id) {
            rooms.entry(room).or_default().push(KeptEvent { kept, event, hash });
        }
    }
    rooms.values_mut().for_each(|events| events.sort_by_key(|it| (it.kept.learnt_ms, it.event.height)));
    rooms
}

fn decode(entry: &RosterEntry) -> Option<(RosterEvent, [u8; 32])> {
    let signed = entry.event.as_ref()?;
    Some((signed.decode_unverified().ok()?, signed.payload_hash()))
}

/// Returns whether an event only names revoked devices. Such an event repeats the member's role.
fn ends_devices(event: &RosterEvent) -> bool {
    event.op() == RosterOp::Role && !event.ended_devices.is_empty()
}

/// Returns whether a removal is the first half of replacing a member's key. The removal of a replaced root names a new key
/// too, but not the earlier one.
fn replaces_key(removal: &RosterEvent) -> bool {
    !removal.returning_key.is_empty() && !removal.subject_key_fingerprint.is_empty()
}

/// A role, and the fingerprint of the user key that has it.
pub(crate) type Standing = (RoomRole, Bytes);

/// A member of a restored roster.
#[derive(Clone)]
pub(crate) struct Member {
    pub standing: Standing,
    /// The id of the membership, and the height of the event that began it.
    pub membership: u64,
    pub since_height: u64,
}

/// A room's roster as the nodes show it after a restore.
#[derive(Default)]
pub(crate) struct RestoredRoom {
    /// The subject in the room's creation.
    pub subject: String,
    pub members: BTreeMap<String, Member>,
    hashes: BTreeSet<[u8; 32]>,
    /// The height and the signed time of the last event that changed each user's membership.
    last_changes: BTreeMap<String, (u64, u64)>,
    /// The time of the restore, if the roster may have grown since.
    restored_ms: Option<u64>,
}

/// The changes about one user of a room that a restore has lost.
#[derive(Clone)]
pub(crate) struct LostMember {
    pub user: Handle,
    /// The user's standing in the restored roster.
    pub restored: Option<Member>,
    /// The event that has taken most from that membership, with the role that it has left. `Unspecified` is no role.
    pub loss: Option<(RoomRole, KeptEvent)>,
    /// The user's standing after the lost events.
    pub wanted: Option<Standing>,
    /// The user who has signed the last of this machine's events that gave or changed a role.
    pub giver: Option<String>,
    /// The revoked devices that this machine has named.
    pub ended_devices: Vec<DeviceId>,
}

impl LostMember {
    /// Returns whether the restored membership has ended.
    pub fn is_removed(&self) -> bool {
        self.loss.as_ref().is_some_and(|(role, _)| *role == RoomRole::Unspecified)
    }
}

impl RestoredRoom {
    /// Reads a roster from its first event on.
    pub fn of(entries: &[RosterEntry]) -> Self {
        let mut room = Self::default();
        for (event, hash) in entries.iter().filter_map(decode) {
            room.hashes.insert(hash);
            if ends_devices(&event) {
                continue;
            }
            let user = event.subject_user.clone();
            room.last_changes.insert(user.clone(), (event.height, event.created_ms));
            match event.op() {
                RosterOp::Create | RosterOp::Add => {
                    let standing = (event.role(), event.subject_key_fingerprint.clone());
                    room.members.insert(
                        user,
                        Member { standing, membership: membership_id(&hash), since_height: event.height },
                    );
                }
                RosterOp::Role => room.members.get_mut(&user).into_iter().for_each(|it| it.standing.0 = event.role()),
                RosterOp::Remove | RosterOp::Leave => drop(room.members.remove(&user)),
                _ => {}
            }
            if event.op() == RosterOp::Create {
                room.subject = event.subject;
            }
        }
        room
    }

    /// Marks the roster as that of an open cluster, whose last restore has begun `history`.
    pub fn in_history(self, history: u64) -> Self {
        Self { restored_ms: (history > 0).then_some(history), ..self }
    }

    pub fn contains(&self, event: &KeptEvent) -> bool {
        self.hashes.contains(&event.hash)
    }

    /// Returns whether the roster has changed a user's membership after `time_ms`. That change outranks a lost gift.
    pub fn has_changed_after(&self, user: &str, time_ms: u64) -> bool {
        self.last_changes.get(user).is_some_and(|(_, changed_ms)| *changed_ms > time_ms)
    }

    /// Returns what the room lacks of `events`, by user. Losses count whatever their age. Gains count only if this machine
    /// has signed them within `period`, and no later event has taken them back. `invited` are the users who have accepted
    /// an invitation of this machine, each with the inviter.
    pub fn lost_members(
        &self,
        events: &[KeptEvent],
        period: &RangeInclusive<u64>,
        invited: &BTreeMap<String, (String, Standing)>,
    ) -> Vec<LostMember> {
        let mut by_user: BTreeMap<&str, Vec<&KeptEvent>> = invited.keys().map(|user| (&**user, Vec::new())).collect();
        for kept in events.iter().filter(|kept| !self.contains(kept)) {
            by_user.entry(&kept.event.subject_user).or_default().push(kept);
        }
        let lost = by_user.into_iter().filter_map(|(user, events)| {
            let mut lost = self.unchanged(user.parse().ok()?);
            if let Some((inviter, standing)) = invited.get(user).filter(|_| lost.restored.is_none()) {
                lost.wanted = Some(standing.clone());
                lost.giver = Some(inviter.clone());
            }
            Some(self.replay(lost, &events, period))
        });
        lost.filter(|lost| lost.loss.is_some() || lost.giver.is_some() || !lost.ended_devices.is_empty()).collect()
    }

    /// Returns the users who lack a removal or a demotion.
    pub fn losses(&self, events: &[KeptEvent]) -> Vec<(Member, RoomRole, KeptEvent)> {
        let lost = self.lost_members(events, &(0..=0), &BTreeMap::new()).into_iter();
        lost.filter_map(|lost| lost.restored.zip(lost.loss)).map(|(member, (role, by))| (member, role, by)).collect()
    }

    fn unchanged(&self, user: Handle) -> LostMember {
        let restored = self.members.get(user.as_str()).cloned();
        let wanted = restored.as_ref().map(|member| member.standing.clone());
        LostMember { user, restored, loss: None, wanted, giver: None, ended_devices: Vec::new() }
    }

    /// Applies the lost events about one user, in their order.
    fn replay(&self, mut lost: LostMember, events: &[&KeptEvent], period: &RangeInclusive<u64>) -> LostMember {
        let restored = lost.restored.clone();
        // A member who returns with a new key begins another membership, whose end is that of the restored one too.
        let mut has_returned = false;
        for &kept in events {
            let event = &kept.event;
            let hit = restored.as_ref().filter(|member| {
                (member.membership == kept.kept.membership || has_returned) && member.since_height < event.height
            });
            let may_give = kept.kept.is_own
                && period.contains(&kept.kept.learnt_ms)
                && !self.has_changed_after(&event.subject_user, event.created_ms);

            let role_left = match event.op() {
                RosterOp::Add if may_give => {
                    lost.wanted = Some((event.role(), event.subject_key_fingerprint.clone()));
                    lost.giver = Some(event.actor_user.clone());
                    continue;
                }
                RosterOp::Role if ends_devices(event) => {
                    lost.ended_devices.extend(devices_ended_by(event).filter(|_| kept.kept.is_own && hit.is_some()));
                    continue;
                }
                RosterOp::Role if self.has_outdated(event) => continue,
                RosterOp::Role => event.role(),
                // The access log ends the earlier key.
                RosterOp::Remove if replaces_key(event) => {
                    has_returned |= hit.is_some();
                    continue;
                }
                RosterOp::Remove | RosterOp::Leave => RoomRole::Unspecified,
                _ => continue,
            };

            let lowest = lost.loss.as_ref().map(|(role, _)| *role).or(hit.map(|member| member.standing.0));
            if hit.is_some() && Some(role_left) < lowest {
                lost.loss = Some((role_left, kept.clone()));
            }
            if role_left != RoomRole::Unspecified && may_give {
                lost.wanted = lost.wanted.map(|(_, key)| (role_left, key));
                lost.giver = lost.wanted.as_ref().map(|_| event.actor_user.clone());
            } else if hit.is_some() || lost.giver.is_some() {
                let lowered = lost.wanted.map(|(role, key)| (role.min(role_left), key));
                lost.wanted = lowered.filter(|(role, _)| *role != RoomRole::Unspecified);
                lost.giver = lost.giver.filter(|_| lost.wanted.is_some());
            }
        }
        lost
    }

    /// Returns whether the roster has changed a member after a lost change of the role, as it may have since this restore
    /// or an earlier one.
    fn has_outdated(&self, event: &RosterEvent) -> bool {
        self.last_changes.get(&event.subject_user).is_some_and(|(height, changed_ms)| {
            *height >= event.height
                || *changed_ms > event.created_ms.saturating_add(CLOCK_SKEW_MAX_MS)
                || self.restored_ms.is_some_and(|restored_ms| *changed_ms > restored_ms.max(event.created_ms))
        })
    }
}
