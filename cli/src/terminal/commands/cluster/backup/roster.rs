//! Repeats a saved room's changes of members and settings in its copy, each between the same messages as in the original.
//! The room's ordinary rules then give every member the keys that they had, and no others.
//!
//! Only the users who are to be members in the end take part, and each has their last role from the beginning.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;

use unibus_client::Client;
use unibus_proto::id::Handle;
use unibus_proto::subject::Subject;
use unibus_proto::v1::{RosterEvent, RosterOp};

use super::members::{Member, Members};
use super::omissions::Omissions;
use super::saved_room::SavedRoom;
use crate::base::exit::Result;
use crate::operations::people::device::devices;
use crate::session::{During, sealer};

/// The members and settings that decide who can read a message.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Audience {
    /// The members other than the caller.
    pub members: BTreeSet<String>,
    pub shares_history: bool,
    pub is_queue: bool,
}

#[derive(Clone, Debug, PartialEq)]
enum Change {
    Join(String),
    Leave(String),
    Settings { shares_history: bool, is_queue: bool },
}

impl Audience {
    fn apply(&mut self, change: &Change) {
        match change {
            Change::Join(user) => drop(self.members.insert(user.clone())),
            Change::Leave(user) => drop(self.members.remove(user)),
            Change::Settings { shares_history, is_queue } => {
                self.shares_history = *shares_history;
                self.is_queue = *is_queue;
            }
        }
    }
}

/// The changes that the copy has yet to make.
#[derive(Clone)]
pub struct RosterReplay {
    /// The changes with their sequences in the original, ascending.
    changes: VecDeque<(u64, Change)>,
    /// The audience before the first of `changes`.
    audience: Audience,
    members: BTreeMap<String, Member>,
}

impl RosterReplay {
    /// Plans the replay. The changes before the sequence `first` of the first copied entry are merged. Without
    /// `with_members`, the only member is a `spare_admin` who could read everything. Only a copy that `is_comeback` can be
    /// a work queue.
    pub fn new(
        saved: &SavedRoom,
        members: &Members,
        spare_admin: Option<&str>,
        with_members: bool,
        is_comeback: bool,
        first: u64,
    ) -> Self {
        let mut members = members.eligible.clone();
        let mut changes = settings_changes(saved, is_comeback);
        let mut periods = membership_periods(&saved.roster);
        members.retain(|user, member| {
            let mut own = periods.remove(user.as_str()).unwrap_or_default();
            own.retain(|period| period.key == member.fingerprint);
            let reads_all = own.last().is_some_and(|period| period.sequences.start < first);
            if !(with_members || (spare_admin == Some(user) && reads_all)) {
                return false;
            }
            for Period { sequences, .. } in own {
                changes.push((sequences.start, Change::Join(user.clone())));
                changes.extend((sequences.end < u64::MAX).then(|| (sequences.end, Change::Leave(user.clone()))));
            }
            true
        });
        changes.sort_by_key(|(sequence, _)| *sequence);

        let mut replay = Self { changes: changes.into(), audience: Audience::default(), members };
        replay.merge_changes_before(first);
        replay
    }

    /// Returns the audience of the first copied entry. Call it before the replay has begun.
    pub fn first_state(&self) -> &Audience {
        &self.audience
    }

    /// Returns whether `user` is a member of the complete copy.
    pub fn adds(&self, user: &str) -> bool {
        self.members.contains_key(user)
    }

    pub fn has_changes_before(&self, sequence: u64) -> bool {
        self.changes.front().is_some_and(|(at, _)| *at < sequence)
    }

    fn merge_changes_before(&mut self, sequence: u64) {
        while self.has_changes_before(sequence)
            && let Some((_, change)) = self.changes.pop_front()
        {
            self.audience.apply(&change);
        }
    }

    /// Gives the room `new` the audience of its newest copied entry, which has the original sequence `copied_to`. That
    /// undoes any later changes of an interrupted run, which may not have shared their keys.
    pub async fn catch_up(&mut self, client: &Client, new: &Subject, copied_to: u64) -> Result<()> {
        self.merge_changes_before(copied_to);
        let step = format!("read the members of {new}");
        let room = client.room(new).await.during(&step)?;
        let present: BTreeSet<String> =
            client.members(new).await.during(&step)?.into_iter().map(|it| it.user).collect();

        for user in present.iter().filter(|user| self.adds(user) && !self.audience.members.contains(*user)) {
            self.make_change(client, new, &Change::Leave(user.clone())).await?;
        }
        let Audience { shares_history, is_queue, .. } = self.audience;
        if (room.policy.unwrap_or_default().share_history, room.until_acked) != (shares_history, is_queue) {
            self.make_change(client, new, &Change::Settings { shares_history, is_queue }).await?;
        }
        for user in &self.audience.members {
            if !present.contains(user) {
                self.make_change(client, new, &Change::Join(user.clone())).await?;
            } else if copied_to == 0 {
                share_history(client, new, &self.members[user].handle).await?;
            }
        }
        Ok(())
    }

    /// Makes the changes that came before the original's entry at `sequence`.
    pub async fn advance_to(&mut self, client: &Client, new: &Subject, sequence: u64) -> Result<()> {
        while self.has_changes_before(sequence)
            && let Some((_, change)) = self.changes.pop_front()
        {
            self.make_change(client, new, &change).await?;
        }
        Ok(())
    }

    async fn make_change(&self, client: &Client, new: &Subject, change: &Change) -> Result<()> {
        match change {
            Change::Join(user) => {
                let Member { handle, role, fingerprint } = &self.members[user];
                client
                    .add_known_member(new, handle, *role, *fingerprint)
                    .await
                    .during(format!("add {user} to {new}"))?;
                share_history(client, new, handle).await
            }
            Change::Leave(user) => {
                let removed = client.remove_member(new, &self.members[user].handle).await;
                removed.map(drop).during(format!("remove {user} from {new}"))
            }
            Change::Settings { shares_history, is_queue } => {
                let changed = client.update_room_with(new, |mut settings| {
                    settings.policy.share_history = *shares_history;
                    settings.until_acked(*is_queue)
                });
                changed.await.map(drop).during(format!("change the settings of {new}"))
            }
        }
    }

    /// Returns whether the replay gives `user` the key of the original's message at `sequence`.
    fn gives_key(&self, user: &str, sequence: u64) -> bool {
        let mut audience = self.audience.clone();
        let mut changes = self.changes.iter().peekable();
        while let Some((_, change)) = changes.next_if(|(at, _)| *at < sequence) {
            audience.apply(change);
        }
        if audience.members.contains(user) {
            return true;
        }
        let was_shared = audience.shares_history;
        changes.any(|(_, change)| {
            audience.apply(change);
            let gets_history = audience.is_queue || (was_shared && audience.shares_history);
            gets_history && matches!(change, Change::Join(joined) if joined == user)
        })
    }

    /// Records the members who had keys from outside their membership, as after `room member share --all-history`. Only
    /// the nodes' unsigned rows say so, and keys are never given on their word.
    pub async fn record_history_given_by_hand(
        &self,
        client: &Client,
        saved: &SavedRoom,
        omissions: &mut Omissions,
    ) -> Result<()> {
        for (user, member) in &self.members {
            let is_closed = |sequence: &u64| !self.gives_key(user, *sequence);
            let closed: Vec<_> = saved.keyrings.iter().filter(|keyring| is_closed(&keyring.last_sequence)).collect();
            if closed.is_empty() {
                continue;
            }
            let (devices, _) = devices(client, &member.handle, &format!("list the devices of {user}")).await?;
            if closed.iter().any(|keyring| devices.iter().any(|device| keyring.readers.contains(&device.id))) {
                omissions.note("member", "from the earlier history that an admin had shared by hand", user);
            }
        }
        Ok(())
    }
}

async fn share_history(client: &Client, new: &Subject, user: &Handle) -> Result<()> {
    let sealer = sealer(client.clone())?;
    Box::pin(sealer.share_history(new, user)).await.map(drop).during(format!("share the history of {new} with {user}"))
}

/// Lists the changes of the settings that decide who gets a room's history.
fn settings_changes(saved: &SavedRoom, is_comeback: bool) -> Vec<(u64, Change)> {
    let mut changes: Vec<(u64, Change)> = Vec::new();
    let mut is_queue = false;
    for (sequence, event) in &saved.roster {
        let Some(policy) = event.policy.filter(|_| matches!(event.op(), RosterOp::Create | RosterOp::Policy)) else {
            continue;
        };
        is_queue = is_comeback && event.until_acked.unwrap_or(is_queue);
        // The copy has the last kind of encryption throughout, and a forward-secret work queue cannot share its history.
        let shares_history = policy.share_history && (saved.row.keyrings || !is_queue);
        let change = Change::Settings { shares_history, is_queue };
        if changes.last().is_none_or(|(_, last)| *last != change) {
            changes.push((*sequence, change));
        }
    }
    changes
}

/// One uninterrupted membership.
#[derive(Debug, PartialEq)]
struct Period {
    /// From the event that began it to the one that ended it, or to `u64::MAX`.
    sequences: Range<u64>,
    /// The fingerprint of the member's last key.
    key: Vec<u8>,
}

/// Lists each user's memberships. One that ended only to go on under a new key continues.
fn membership_periods(roster: &[(u64, RosterEvent)]) -> BTreeMap<&str, Vec<Period>> {
    let mut periods = BTreeMap::<&str, Vec<Period>>::new();
    let mut returning_keys = BTreeMap::new();
    for (sequence, event) in roster {
        let user = event.subject_user.as_str();
        match event.op() {
            RosterOp::Create | RosterOp::Add => {
                let own = periods.entry(user).or_default();
                let key = &event.subject_key_fingerprint;
                let earlier = own.pop_if(|_| returning_keys.remove(user) == Some(key));
                let start = earlier.map_or(*sequence, |earlier| earlier.sequences.start);
                own.push(Period { sequences: start..u64::MAX, key: key.to_vec() });
            }
            RosterOp::Remove | RosterOp::Leave => {
                if let Some(last) = periods.get_mut(user).and_then(|own| own.last_mut()) {
                    last.sequences.end = *sequence;
                }
                returning_keys.insert(user, &event.returning_key);
            }
            _ => {}
        }
    }
    periods
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_membership_continues_only_under_the_key_that_its_removal_names() {
        let event = |op: RosterOp, key: &'static str| RosterEvent {
            op: op.into(),
            subject_user: "bob".into(),
            subject_key_fingerprint: key.into(),
            returning_key: key.into(),
            ..RosterEvent::default()
        };
        let roster = [
            (2, event(RosterOp::Add, "one")),
            (4, event(RosterOp::Remove, "two")),
            (6, event(RosterOp::Add, "two")),
            (8, event(RosterOp::Remove, "")),
            (9, event(RosterOp::Add, "three")),
        ];

        let expected =
            [Period { sequences: 2..8, key: "two".into() }, Period { sequences: 9..u64::MAX, key: "three".into() }];
        assert_eq!(membership_periods(&roster)["bob"], expected);
    }
}
