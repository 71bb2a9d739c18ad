//! Repeats what this machine had signed in rooms after the backup, through ordinary calls on the open cluster.

use std::collections::{BTreeMap, BTreeSet};

use futures::future::BoxFuture;
use unibus_proto::id::{Handle, RoomId};
use unibus_proto::signed::sha256;
use unibus_proto::subject::Subject;
use unibus_proto::v1::journal_gift::Gift;
use unibus_proto::v1::{self, DeviceBundle, JournalGift, RoomRole, StateKind, UserStatus};

use super::plan::{Left, Plan};
use super::rooms::{RoomChanges, add_command, readmit_command};
use crate::bus::{invalid_error, parse_subject};
use crate::journal::replay::{LostMember, RestoredRoom};
use crate::rpc::journal::describe_loss;
use crate::{Error, ErrorCode, Handover, Unibus};

/// The result of [`repeat`].
#[derive(Clone, Debug, Default)]
#[must_use = "some changes may be left"]
pub struct Repeated {
    /// The changes that were repeated, in words.
    pub done: Vec<String>,
    /// Facts that need no step now, such as the rooms that the restore has lost.
    pub notes: Vec<String>,
    /// The changes that a person must repeat.
    pub left: Vec<Left>,
    /// The rooms in which nothing was repeated, because they are lost or have none of the buses' users as a member.
    skipped_rooms: BTreeSet<RoomId>,
}

impl Repeated {
    /// Returns the additions and hand-overs that `plan` has announced for rooms that none of the buses could read.
    pub fn skipped<'a>(&'a self, plan: &'a Plan) -> impl Iterator<Item = &'a Left> {
        plan.gains.iter().filter(|(room, _)| self.skipped_rooms.contains(room)).map(|(_, step)| step)
    }
}

/// Repeats the removals, additions, readmissions and hand-overs that this machine had signed and the cluster's last restore
/// has lost, and the removals and demotions of other admins that the opening has barred. Also gives new devices their keys,
/// and signs the schedules again that it had resumed. Without a signed notice it does nothing: see `Plan::by_hand`.
///
/// The journal is that of the first bus. Each change is made by the user who had made it, or else by the first of `buses`
/// that may. A bus that cannot sign in is left out. Safe to repeat.
pub async fn repeat(buses: &[Unibus]) -> Result<Repeated, Error> {
    let mut repeater = Repeater { buses: Vec::new(), repeated: Repeated::default() };
    let mut refusal = None;
    for bus in buses {
        match bus.client.who_am_i().await {
            Ok(_) => repeater.buses.push(bus),
            Err(error) if error.is_transient() => return Err(error),
            Err(error) => refusal = refusal.or(Some(error)),
        }
    }
    let Some(reader) = repeater.buses.first().map(|bus| &bus.client) else {
        return refusal.map_or(Ok(Repeated::default()), Err);
    };
    let Some(notice) = reader.last_restore_notice().await? else { return Ok(Repeated::default()) };

    let (journal, place) = buses[0].client.core.journal();
    let journal = journal.changes(&place)?;
    let has_invited = journal.gifts.iter().any(|gift| matches!(gift.gift, Some(Gift::Invitation(_))));
    let log = if has_invited { Some(reader.access_log().await?) } else { None };
    let changes = RoomChanges::new(&journal, log.as_deref(), notice.lost_from_ms, notice.lost_until_ms);

    for room in changes.rooms() {
        Box::pin(repeater.repeat_room(room, &changes)).await?;
    }
    for user in users_with_new_devices(&journal, &changes) {
        Box::pin(repeater.give_keys_to_devices(&user)).await?;
    }
    // A schedule's new author needs the room's keys.
    for gifts in changes.gifts.values() {
        Box::pin(repeater.resume_schedules(gifts)).await?;
    }
    Ok(repeater.repeated)
}

struct Repeater<'a> {
    buses: Vec<&'a Unibus>,
    repeated: Repeated,
}

/// A room in which changes are repeated.
struct Room {
    id: RoomId,
    subject: Subject,
    restored: RestoredRoom,
}

impl<'a> Repeater<'a> {
    /// Makes a change with the first bus that may, beginning with that of `actor`. The outer error is an outage, and the
    /// inner one is the first refusal.
    async fn by_anyone<'b, T>(
        &self,
        actor: &str,
        change: impl Fn(&'a Unibus) -> BoxFuture<'b, Result<T, Error>>,
    ) -> Result<Result<T, Error>, Error> {
        let mut buses = self.buses.clone();
        buses.sort_by_key(|bus| bus.identity().handle.as_str() != actor);
        let mut refusal = None;
        for bus in buses {
            match change(bus).await {
                Ok(done) => return Ok(Ok(done)),
                Err(error) if error.is_transient() => return Err(error),
                Err(error) => refusal = refusal.or(Some(error)),
            }
        }
        Ok(Err(refusal.expect("one bus has signed in")))
    }

    /// Notes the outcome of a change, which is whether it has changed anything.
    fn note(&mut self, what: String, command: String, outcome: Result<bool, Error>) {
        match outcome {
            Ok(has_changed) => self.repeated.done.extend(has_changed.then_some(what)),
            Err(error) => self.repeated.left.push(Left { what: format!("{what}: {}", error.message), command }),
        }
    }

    async fn repeat_room(&mut self, id: RoomId, changes: &RoomChanges) -> Result<(), Error> {
        let gifts = changes.gifts.get(&id).map_or(&[][..], Vec::as_slice);
        let Ok(restored) = self.by_anyone("", |bus| Box::pin(bus.client.restored_room(id))).await? else {
            let events = changes.events.get(&id).into_iter().flatten();
            let mut own = events.filter(|it| it.kept.is_own && changes.period.contains(&it.kept.learnt_ms));
            self.repeated.notes.extend(own.next().map(|it| {
                let subject = &it.kept.subject;
                format!("a room {subject} was created after the backup, or has none of these users as a member")
            }));
            self.repeated.skipped_rooms.insert(id);
            return Ok(());
        };
        let room = Room { id, subject: parse_subject(&restored.subject)?, restored };
        let mut members = changes.lost_members(id, &room.restored);
        // An admin with a new key must be back before they can sign anything else.
        members.sort_by_key(|lost| lost.restored.is_none());

        // A successor takes over from a member, so additions come first and removals last.
        for lost in members.iter().filter(|lost| !lost.is_removed()) {
            Box::pin(self.admit(&room, lost)).await?;
        }
        for gift in gifts.iter().filter(|gift| room.still_wants(gift, &members)) {
            Box::pin(self.give(&room, gift)).await?;
        }
        for lost in &members {
            Box::pin(self.reduce(&room, lost)).await?;
            if lost.is_removed() {
                Box::pin(self.admit(&room, lost)).await?;
            }
        }
        Ok(())
    }

    /// Adds a member again, replaces their key, or raises their role.
    async fn admit(&mut self, room: &Room, lost: &LostMember) -> Result<(), Error> {
        let (Some(giver), Some((role, key))) = (&lost.giver, &lost.wanted) else { return Ok(()) };
        let Ok(key) = <[u8; 32]>::try_from(&key[..]) else { return Ok(()) };
        let Room { id, subject, .. } = room;
        let user = &lost.user;
        let found = self.by_anyone(giver, |bus| Box::pin(bus.client.user(user))).await?;
        // The user has lost access or that key since, or was added by an admin whose journal is not this one.
        if !found.is_ok_and(|found| found.status() != UserStatus::Revoked && sha256(&found.user_key) == key) {
            self.repeated.notes.push(format!("{user} is not added to {subject} again, because that key has no access"));
            return Ok(());
        }

        let before = lost.restored.as_ref().filter(|_| !lost.is_removed()).map(|member| &member.standing);
        let Some((restored_role, restored_key)) = before else {
            let added = self.by_anyone(giver, |bus| {
                Box::pin(async move {
                    bus.client.add_known_member(*id, user, *role, key).await?;
                    Ok(bus.keys().share_history(subject, user).await)
                })
            });
            let (added, shared) = match added.await? {
                Ok(shared) => (Ok(true), shared.map(|_| false)),
                Err(error) => (Err(error), Ok(false)),
            };
            let command = add_command(subject.as_str(), user.as_str(), *role);
            self.note(format!("add {user} to {subject}"), command, added);
            self.note(format!("give {user} the keys of {subject}"), share_command(subject, user), shared);
            return Ok(());
        };

        if *restored_key != key[..] {
            let readmitted = self.by_anyone(giver, |bus| {
                Box::pin(async move { bus.readmit_to_room(subject, user, key, &mut Handover::default()).await })
            });
            let readmitted = readmitted.await?.map(|()| true);
            let command = readmit_command(user.as_str());
            self.note(format!("readmit {user} to {subject} with the new key"), command, readmitted);
        }
        // A role that was lowered and raised again has a bar, which only an event clears.
        if role > lost.loss.as_ref().map_or(restored_role, |(left, _)| left) {
            let raised = self.by_anyone(giver, |bus| Box::pin(bus.client.set_member_role(*id, user, *role))).await?;
            let (what, command) = describe_loss(subject.as_str(), user.as_str(), *role);
            self.note(what, command, raised.map(|_| true));
        }
        Ok(())
    }

    /// Repeats a hand-over, or gives all keys again.
    async fn give(&mut self, room: &Room, gift: &JournalGift) -> Result<(), Error> {
        let subject = &room.subject;
        let Ok(user) = &gift.user.parse::<Handle>() else { return Ok(()) };
        let found = self.by_anyone(&gift.actor, |bus| Box::pin(bus.client.user(user))).await?;
        // A user who has been revoked since gets nothing, and no step is left for them.
        if found.is_ok_and(|found| found.status() == UserStatus::Revoked) {
            return Ok(());
        }

        match &gift.gift {
            Some(Gift::HandOver(hand_over)) if room.restored.members.contains_key(&hand_over.from) => {
                let Ok(from) = &hand_over.from.parse::<Handle>() else { return Ok(()) };
                let handed = self.by_anyone(&gift.actor, |bus| {
                    Box::pin(async move {
                        let mut done = bus.hand_over(from, user, std::slice::from_ref(subject)).await?;
                        let has_changed =
                            !(done.rooms.is_empty() && done.consumers.is_empty() && done.schedules.is_empty());
                        done.left.pop().map_or(Ok(has_changed), |(_, error)| Err(error))
                    })
                });
                let handed = handed.await?;
                let command = format!("unibusctl user hand-over {from} --to {user}");
                self.note(format!("hand {subject} over from {from} to {user}"), command, handed);
            }
            Some(Gift::History(_)) => {
                let shared = self.by_anyone(&gift.actor, |bus| {
                    Box::pin(async move { bus.keys().share_all_history(subject, user).await })
                });
                let shared = shared.await?.map(|_| false);
                let command = format!("{} --all-history", share_command(subject, user));
                self.note(format!("give {user} all keys of {subject}"), command, shared);
            }
            _ => {}
        }
        Ok(())
    }

    /// Repeats a removal or a demotion, and the ends of the member's devices. A bar holds meanwhile, so a refusal leaves
    /// nothing to do.
    async fn reduce(&mut self, room: &Room, lost: &LostMember) -> Result<(), Error> {
        let Some(member) = &lost.restored else { return Ok(()) };
        let Room { id, subject, .. } = room;
        let user = &lost.user;
        if let (Ok(key), false) = (member.standing.1[..].try_into(), lost.ended_devices.is_empty() || lost.is_removed())
        {
            let end = |bus: &'a Unibus| -> BoxFuture<'_, _> {
                Box::pin(bus.client.end_member_devices(subject, user, key, &lost.ended_devices))
            };
            // The access log has ended the devices too.
            self.by_anyone("", end).await?.ok();
        }

        let Some((left, by)) = &lost.loss else { return Ok(()) };
        // `admit` has raised the role again.
        if !lost.is_removed() && lost.wanted.as_ref().is_some_and(|(role, _)| role > left) {
            return Ok(());
        }
        let reduced = self.by_anyone(&by.event.actor_user, |bus| {
            Box::pin(bus.client.repeat_loss(*id, &by.event, member.membership, *left))
        });
        if let Ok(true) = reduced.await? {
            self.repeated.done.push(describe_loss(subject.as_str(), user.as_str(), *left).0);
        }
        Ok(())
    }

    /// Gives a user's devices the keys of the user's rooms. The backup has them only for the earlier devices.
    async fn give_keys_to_devices(&mut self, user: &Handle) -> Result<(), Error> {
        let mut subjects = BTreeSet::new();
        for bus in &self.buses {
            match bus.client.dependencies(user).await {
                Err(error) if error.is_transient() => return Err(error),
                found => {
                    let rooms = found.unwrap_or_default().into_iter().filter(|it| it.role() != RoomRole::Unspecified);
                    subjects.extend(rooms.filter_map(|room| room.subject.parse::<Subject>().ok()));
                }
            }
        }
        for subject in &subjects {
            let shared = self.by_anyone(user.as_str(), |bus| {
                Box::pin(async move { bus.keys().share_with_member(subject, user, false).await })
            });
            if shared.await?.is_err() {
                let command = share_command(subject, user);
                self.repeated.notes.push(format!(
                    "the new devices of {user} may lack earlier keys of {subject}; a member can run: {command}"
                ));
            }
        }
        Ok(())
    }

    /// Signs those schedules of a room again that this machine had resumed, and that are suspended once more.
    async fn resume_schedules(&mut self, gifts: &[JournalGift]) -> Result<(), Error> {
        let mut by_actor: BTreeMap<&str, Vec<&v1::journal_gift::Schedule>> = BTreeMap::new();
        for gift in gifts {
            if let Some(Gift::Schedule(schedule)) = &gift.gift {
                by_actor.entry(&gift.actor).or_default().push(schedule);
            }
        }
        let Some(gift) = gifts.first() else { return Ok(()) };
        for (actor, schedules) in &by_actor {
            match self.by_anyone(actor, |bus| Box::pin(sign_again(bus, gift, schedules))).await? {
                Ok(done) => self.repeated.done.extend(done),
                Err(error) if matches!(error.code, ErrorCode::RoomNotFound | ErrorCode::RoomClosed) => {}
                Err(error) => {
                    let what = format!("resume the schedules of {actor} in {}", gift.subject);
                    self.note(what, format!("unibusctl schedule resume {}", gift.subject), Err(error));
                }
            }
        }
        Ok(())
    }
}

impl Room {
    /// Returns whether the receiver of a gift is still meant to be a member.
    fn still_wants(&self, gift: &JournalGift, members: &[LostMember]) -> bool {
        match members.iter().find(|lost| lost.user.as_str() == gift.user) {
            Some(lost) => lost.wanted.is_some() && !lost.is_removed(),
            None => self.restored.members.contains_key(&gift.user),
        }
    }
}

/// Signs the suspended ones of `schedules` again, in the room of `gift`. A schedule with another revision has a content that
/// nobody has confirmed, and makes the call fail after the others. Returns what was done, in words.
async fn sign_again(
    bus: &Unibus,
    gift: &JournalGift,
    schedules: &[&v1::journal_gift::Schedule],
) -> Result<Vec<String>, Error> {
    let subject = parse_subject(&gift.subject)?;
    if bus.client.room(&subject).await?.room_id != gift.room_id {
        return Ok(Vec::new());
    }
    let state = bus.state(subject.as_str()).await?;
    let mut suspended = state.list_of(StateKind::Schedule, "").await?.entries;
    suspended.retain(|entry| entry.suspended().is_some() && schedules.iter().any(|it| it.name == entry.name));
    let (confirmed, older): (Vec<_>, Vec<_>) = suspended
        .into_iter()
        .partition(|entry| schedules.iter().any(|it| it.name == entry.name && it.revision == entry.revision));

    let mut done = Handover::default();
    state.sign_all_again(confirmed, &mut done).await?;
    if let Some((_, error)) = done.left.pop() {
        return Err(error);
    }
    if let Some(entry) = older.first() {
        let why = "the backup has an older version than the one that was resumed; check it first";
        return Err(invalid_error(&format!("schedule {:?}", entry.name), why));
    }
    let author = &bus.identity().handle;
    Ok(done
        .schedules
        .iter()
        .map(|(_, name)| format!("resume the schedule {name:?} of {subject} as {author}"))
        .collect())
}

/// Returns the users who have added a device to their list within the lost period.
fn users_with_new_devices(journal: &v1::Journal, changes: &RoomChanges) -> BTreeSet<Handle> {
    let is_new = |bundle: &v1::Signed| {
        bundle.decode_unverified().is_ok_and(|bundle: DeviceBundle| changes.period.contains(&bundle.created_ms))
    };
    let lists = journal.devices.iter().filter(|kept| kept.list.iter().flat_map(|list| &list.bundles).any(is_new));
    lists.filter_map(|kept| kept.user.parse().ok()).collect()
}

fn share_command(subject: &Subject, user: &Handle) -> String {
    format!("unibusctl room member share {subject} {user}")
}
