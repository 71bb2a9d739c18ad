//! Finds the memberships that a restore has brought back, and bars them. Also finds what this machine has given in rooms.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use unibus_proto::ended::KeyId;
use unibus_proto::id::RoomId;
use unibus_proto::signed::sha256;
use unibus_proto::v1::journal_gift::Gift;
use unibus_proto::v1::{self, JournalGift, RoomRole, RosterEvent, RosterOp};
use unibus_trust::access::{AccessLog, Effect};

use super::Opening;
use super::access::AccessPlan;
use super::journals::{CONCURRENT_READS, Journals, verify_signer};
use super::plan::{Change, Left, Plan};
use crate::Error;
use crate::journal::CLOCK_SKEW_MAX_MS;
use crate::journal::replay::{KeptEvent, LostMember, RestoredRoom, Standing, by_room};
use crate::rpc::closed::ClosedCluster;
use crate::rpc::journal::{describe_loss, role_name};

/// The changes of rooms in this machine's journal, for the period that a restore has lost.
pub(super) struct RoomChanges {
    pub events: BTreeMap<RoomId, Vec<KeptEvent>>,
    pub gifts: BTreeMap<RoomId, Vec<JournalGift>>,
    /// The period by this machine's clock, in milliseconds since the Unix epoch.
    pub period: RangeInclusive<u64>,
    /// The fingerprint of the user key that has accepted each invitation.
    accepted: BTreeMap<KeyId, Bytes>,
}

impl RoomChanges {
    pub fn new(changes: &v1::Journal, log: Option<&AccessLog>, lost_from_ms: u64, lost_until_ms: u64) -> Self {
        let period = lost_from_ms.saturating_sub(CLOCK_SKEW_MAX_MS)..=lost_until_ms;
        let mut gifts: BTreeMap<RoomId, Vec<JournalGift>> = BTreeMap::new();
        // An invitation may be accepted long after it was made.
        let is_lost = |it: &&JournalGift| period.contains(&it.given_ms) || matches!(it.gift, Some(Gift::Invitation(_)));
        for gift in changes.gifts.iter().filter(is_lost) {
            RoomId::from_bytes(&gift.room_id)
                .into_iter()
                .for_each(|room| gifts.entry(room).or_default().push(gift.clone()));
        }

        let steps = log.map(AccessLog::history).unwrap_or_default().into_iter();
        let accepted = steps.flat_map(|step| step.effects).filter_map(|effect| match effect {
            Effect::Accepted { user_key, invitation, .. } => Some((invitation, sha256(&user_key).to_vec().into())),
            _ => None,
        });
        Self { events: by_room(changes.events.clone()), gifts, period, accepted: accepted.collect() }
    }

    /// Returns the rooms of which the restore may have lost something.
    pub fn rooms(&self) -> BTreeSet<RoomId> {
        let may_be_lost = |it: &KeptEvent| it.event.op() != RosterOp::Add || self.period.contains(&it.kept.learnt_ms);
        let changed = self.events.iter().filter(|(_, events)| events.iter().any(may_be_lost)).map(|(room, _)| room);
        changed.chain(self.gifts.keys()).copied().collect()
    }

    /// Returns what a restored room lacks about its members.
    pub fn lost_members(&self, room: RoomId, restored: &RestoredRoom) -> Vec<LostMember> {
        let invitee = |gift: &JournalGift| -> Option<(String, (String, Standing))> {
            let Some(Gift::Invitation(invitation)) = &gift.gift else { return None };
            let key = self.accepted.get(&KeyId::of(invitation.key_fingerprint.get(..32)?))?;
            let has_joined = restored.has_changed_after(&gift.user, 0);
            (!has_joined).then(|| (gift.user.clone(), (gift.actor.clone(), (invitation.role(), key.clone()))))
        };
        let invited = self.gifts.get(&room).into_iter().flatten().filter_map(invitee).collect();
        restored.lost_members(self.events.get(&room).map_or(&[], Vec::as_slice), &self.period, &invited)
    }
}

/// Adds a bar for each lost removal and demotion to the plan, and names what the operator will give again.
pub(super) async fn plan_bars(
    opening: &Opening,
    cluster: &ClosedCluster<'_>,
    journals: &Journals,
    access: &AccessPlan,
    plan: &mut Plan,
) -> Result<(), Error> {
    let now_ms = opening.client.core.platform.wall_ms();
    let mut changes = RoomChanges::new(&journals.changes, Some(&access.log), plan.lost_from_ms, now_ms);
    let mut foreign = foreign_events(opening, journals, access, now_ms);
    let rooms: Vec<RoomId> = changes.rooms().union(&foreign.keys().copied().collect()).copied().collect();
    let fetch =
        |room: RoomId| async move { cluster.roster(room).await.map(|entries| (room, RestoredRoom::of(&entries))) };
    let restored: Vec<_> = stream::iter(rooms).map(fetch).buffered(CONCURRENT_READS).try_collect().await?;

    for (room, restored) in restored.into_iter().filter(|(_, restored)| !restored.subject.is_empty()) {
        let subject = &restored.subject;
        let own = changes.events.entry(room).or_default();
        // An addition moves no pin.
        let mut pinned = own.iter().filter(|it| it.event.op() != RosterOp::Add);
        if pinned.any(|it| changes.period.contains(&it.kept.learnt_ms) && !restored.contains(it)) {
            let what = format!("this device refuses {subject}, because no signed notice confirms the restore");
            plan.by_hand.push(Left { what, command: format!("unibusctl room accept-restore {subject}") });
        }
        let foreign = entitled_events(&restored, own, foreign.remove(&room).unwrap_or_default());
        own.extend(foreign.clone());
        plan.foreign_events.events.extend(foreign.iter().map(|it| it.kept.clone()));

        // A successor takes over from a member, so hand-overs come before removals.
        let mut member_steps = Vec::new();
        for lost in changes.lost_members(room, &restored) {
            let user = lost.user.as_str();
            if let Some((role, by)) = &lost.loss {
                let is_foreign = foreign.iter().any(|it| it.hash == by.hash);
                let (text, command) = describe_loss(subject, user, *role);
                member_steps.push(Left { what: format!("only the nodes enforce \"{text}\""), command });
                plan.changes.push(Change::loss(text, &by.event.actor_user, is_foreign));
                plan.bars.push(v1::Bar { room_id: room.to_bytes(), user: user.into(), role: (*role).into() });
            }
            if let (Some(giver), Some((role, key))) = (&lost.giver, &lost.wanted)
                && lost.loss.as_ref().is_none_or(|(left, _)| role > left)
            {
                let (text, role_command) = describe_loss(subject, user, *role);
                let command = match lost.restored.as_ref().filter(|_| !lost.is_removed()) {
                    None => add_command(subject, user, *role),
                    Some(member) if member.standing.1 != *key => readmit_command(user),
                    Some(_) => role_command,
                };
                let step = Left { what: format!("\"{text}\" is not repeated"), command };
                plan.gains.push((room, step.clone()));
                member_steps.push(step);
                plan.changes.push(Change::gain(text, giver));
            }
        }
        for gift in changes.gifts.get(&room).into_iter().flatten() {
            if let Some(Gift::HandOver(hand_over)) = &gift.gift {
                let text = format!("hand {subject} over from {} to {}", hand_over.from, gift.user);
                let command = format!("unibusctl user hand-over {} --to {}", hand_over.from, gift.user);
                let step = Left { what: format!("\"{text}\" is not repeated"), command };
                plan.gains.push((room, step.clone()));
                plan.by_hand.push(step);
                plan.changes.push(Change::gain(text, &gift.actor));
            }
        }
        plan.by_hand.extend(member_steps);
    }
    Ok(())
}

pub(super) fn add_command(subject: &str, user: &str, role: RoomRole) -> String {
    format!("unibusctl room member add {subject} {user} --role {}", role_name(role))
}

pub(super) fn readmit_command(user: &str) -> String {
    format!("unibusctl user readmit {user} --key {user}.pub")
}

/// Returns the events of other machines' journals that a device of an active user has signed, and that may take a right
/// away. They count as learnt at `now_ms`, and so after everything that this machine has given.
fn foreign_events(
    opening: &Opening,
    journals: &Journals,
    access: &AccessPlan,
    now_ms: u64,
) -> BTreeMap<RoomId, Vec<KeptEvent>> {
    let is_genuine = |kept: &v1::JournalEvent| {
        let v1::RosterEntry { event: Some(signed), actor: Some(actor), .. } = kept.entry.as_ref()? else { return None };
        let (user, device, event) = verify_signer::<RosterEvent>(opening.client.cluster_id(), signed, actor).ok()?;
        Some(
            matches!(event.op(), RosterOp::Remove | RosterOp::Leave | RosterOp::Role)
                && event.actor_user == user.as_str()
                && !opening.leaves_out(user.as_str())
                && access.active_key(user.as_str()) == Some(&actor.user_key)
                && !access.has_device_ended(&sha256(&actor.user_key), device.id),
        )
    };
    // A journal may lie about the membership, so each claim about an event is kept.
    let mut seen = BTreeSet::new();
    let events = journals.foreign.iter().flat_map(|(_, journal)| &journal.events).filter(|kept| {
        let signed = kept.entry.as_ref().and_then(|entry| entry.event.as_ref());
        let claim = (signed.map(v1::Signed::payload_hash), kept.membership);
        !seen.contains(&claim) && is_genuine(kept) == Some(true) && seen.insert(claim)
    });
    by_room(events.map(|kept| v1::JournalEvent { is_own: false, learnt_ms: now_ms, ..kept.clone() }))
}

/// Returns those `foreign` events that neither the room nor this machine (`own`) knows, and whose signers may make them:
/// admins of the restored room whom this machine has not seen demoted, and members who leave.
fn entitled_events(restored: &RestoredRoom, own: &[KeptEvent], mut foreign: Vec<KeptEvent>) -> Vec<KeptEvent> {
    let demoted: Vec<String> = restored.losses(own).into_iter().map(|(_, _, by)| by.event.subject_user).collect();
    foreign.retain(|it| {
        let event = &it.event;
        let key = it.kept.entry.as_ref().and_then(|entry| entry.actor.as_ref()).map(|actor| sha256(&actor.user_key));
        let signer = restored.members.get(&event.actor_user).map(|member| &member.standing);
        let role =
            signer.filter(|(_, fingerprint)| key.is_some_and(|key| *fingerprint == key[..])).map(|(role, _)| *role);
        let is_entitled = match event.op() {
            RosterOp::Leave => event.actor_user == event.subject_user,
            _ => role == Some(RoomRole::Admin) && !demoted.contains(&event.actor_user),
        };
        is_entitled && !restored.contains(it) && own.iter().all(|known| known.hash != it.hash)
    });
    foreign
}
