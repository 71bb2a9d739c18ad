//! Passes the rooms, schedules and consumers of a user on to a successor, or to the user's new key.

use unibus_macros::compiled_once;
use unibus_proto::id::{ConsumerName, Handle};
use unibus_proto::signed::sha256;
use unibus_proto::subject::Subject;
use unibus_proto::v1::journal_gift::{Gift, HandOver};
use unibus_proto::v1::{Dependency, RoomRole, StateKind, UserStatus};

use crate::bus::{Unibus, invalid_error, parse_subject};
use crate::rpc::spare_admin::is_agent_answer_room;
use crate::state::Entry;
use crate::{Error, ErrorCode, Handover};

#[compiled_once]
impl Unibus {
    /// Makes `to` the successor of `from` in these rooms, of which the caller must be an admin. `from` stays a member.
    ///
    /// The successor gets the role and the consumers of `from`, and can read all messages from the time in which `from`
    /// was a member, even if the room does not share its history. The caller signs the schedules of `from` again, as
    /// [`RoomState::resume`](crate::state::RoomState::resume) does. Rooms for an agent's answers allow no third member,
    /// and are skipped.
    ///
    /// The successor's workers set aside the jobs from other times that they cannot decrypt, such as jobs that `from`
    /// has inherited in an earlier handover. Check for such jobs first.
    ///
    /// Cancel safe: repeating a cancelled or failed call completes it.
    pub async fn hand_over(&self, from: &Handle, to: &Handle, rooms: &[Subject]) -> Result<Handover, Error> {
        self.hand_over_with_history(from, to, rooms, &[]).await
    }

    /// Like [`hand_over`](Self::hand_over), and [shares all history](crate::e2e::Sealer::share_all_history) of those
    /// `rooms` that are also in `with_history`, before their consumers move.
    ///
    /// Cancel safe: repeating a cancelled or failed call completes it.
    #[doc(hidden)]
    pub async fn hand_over_with_history(
        &self,
        from: &Handle,
        to: &Handle,
        rooms: &[Subject],
        with_history: &[Subject],
    ) -> Result<Handover, Error> {
        if from == to {
            let why = format!(
                "the successor is the same user; for a new key, run: unibusctl user readmit {to} --key {to}.pub"
            );
            return Err(invalid_error(&format!("hand over the rooms of {from}"), why));
        }
        // The lookup fails for a successor without access.
        self.fetch_active_key_fingerprint(to).await?;
        let key = Box::pin(self.keys().fingerprint_of(to)).await?;
        let mut dependencies = self.client.dependencies(from).await?;
        dependencies.sort_by(|one, other| one.subject.cmp(&other.subject));

        let mut done = Handover::default();
        for room in rooms {
            if is_agent_answer_room(room) {
                continue;
            }
            let at = dependencies.binary_search_by(|found| found.subject.as_str().cmp(room.as_str()));
            let found = at.map(|at| dependencies[at].clone()).unwrap_or_default();
            let shares_all = with_history.contains(room);
            let result = Box::pin(self.hand_over_room(room, &found, from, (to, key), shares_all, &mut done)).await;
            done.note(room, result)?;
        }
        Ok(done)
    }

    async fn hand_over_room(
        &self,
        room: &Subject,
        found: &Dependency,
        from: &Handle,
        (to, key): (&Handle, [u8; 32]),
        shares_all: bool,
        done: &mut Handover,
    ) -> Result<(), Error> {
        if self.client.pass_role(room, from, to, key).await? {
            done.rooms.push(room.clone());
        }
        let gift = Gift::HandOver(HandOver { from: from.to_string() });
        self.client.journal_gifts(room, vec![(to.to_string(), gift)]).await;
        // The keys come first, because a worker sets aside the jobs that it cannot read.
        if !shares_all {
            self.pass_keyrings_to_successor(room, from, to, done).await?;
        } else if !Box::pin(self.keys().share_all_history(room, to)).await? {
            done.lacking_keys.push(room.clone());
        }
        for name in &found.consumers {
            let consumer: ConsumerName = name.parse().map_err(|why| invalid_error("consumer", why))?;
            match self.client.hand_over_consumer(room, from, &consumer, to).await {
                Ok(()) => done.consumers.push((room.clone(), name.clone())),
                failed => done.note(room, failed)?,
            }
        }

        if found.schedules == 0 {
            return Ok(());
        }
        if *from == self.client.identity().handle {
            let why = format!(
                "they need another user's signature; ask {to} to run: unibusctl user hand-over {from} --to {to}"
            );
            return Err(invalid_error("schedules", why));
        }
        Box::pin(self.sign_schedules_again(room, |schedule: &Entry| schedule.user == from.as_str(), done)).await
    }

    /// Restores the role and the keyrings of a user whose key was replaced, in every room of which the caller is an
    /// admin. The `fingerprint` of the new key must come from that user, and not from a node. The user then calls
    /// [`resume_schedules`](Self::resume_schedules).
    ///
    /// Cancel safe: a cancelled or failed call may leave the user outside one room, and repeating it completes it.
    #[doc(hidden)]
    pub async fn readmit(&self, user: &Handle, fingerprint: [u8; 32]) -> Result<Handover, Error> {
        if self.fetch_active_key_fingerprint(user).await? != fingerprint {
            let why = format!(
                "the cluster has another key for {user}; use the public key file that was given to `user rekey`"
            );
            return Err(invalid_error(&format!("readmit {user}"), why));
        }
        let mut done = Handover::default();
        for room in self.client.list_rooms(None).await? {
            if room.own_role() == RoomRole::Admin {
                let room = parse_subject(&room.subject)?;
                let result = Box::pin(self.readmit_to_room(&room, user, fingerprint, &mut done)).await;
                done.note(&room, ignore_removed_room(result))?;
            }
        }
        Ok(done)
    }

    pub(crate) async fn readmit_to_room(
        &self,
        room: &Subject,
        user: &Handle,
        key: [u8; 32],
        done: &mut Handover,
    ) -> Result<(), Error> {
        if self.client.replace_member_key(room, user, key).await? {
            done.rooms.push(room.clone());
        }
        self.pass_keyrings_to_successor(room, user, user, done).await
    }

    /// Signs this user's suspended schedules and delayed messages again, in all rooms that the user may read. After a
    /// theft they may include the thief's, so look at them first.
    ///
    /// Cancel safe: repeating a cancelled or failed call completes it.
    #[doc(hidden)]
    pub async fn resume_schedules(&self) -> Result<Handover, Error> {
        let user = &self.client.identity().handle;
        let is_chosen = |schedule: &Entry| schedule.user == user.as_str() && schedule.suspended().is_some();
        let mut done = Handover::default();
        for found in self.client.dependencies(user).await? {
            if found.suspended > 0 {
                let room = parse_subject(&found.subject)?;
                let result = Box::pin(self.sign_schedules_again(&room, is_chosen, &mut done)).await;
                done.note(&room, ignore_removed_room(result))?;
            }
        }
        Ok(done)
    }

    async fn pass_keyrings_to_successor(
        &self,
        room: &Subject,
        from: &Handle,
        to: &Handle,
        done: &mut Handover,
    ) -> Result<(), Error> {
        if !Box::pin(self.keys().pass_keyrings(room, Some(from), to)).await? {
            done.lacking_keys.push(room.clone());
        }
        Ok(())
    }

    async fn sign_schedules_again(
        &self,
        room: &Subject,
        is_chosen: impl Fn(&Entry) -> bool,
        done: &mut Handover,
    ) -> Result<(), Error> {
        let state = self.state(room.as_str()).await?;
        let mut schedules = state.list_of(StateKind::Schedule, "").await?.entries;
        schedules.retain(is_chosen);
        state.sign_all_again(schedules, done).await
    }

    /// Returns the fingerprint of a user's key as the nodes report it. Fails if the user is revoked.
    async fn fetch_active_key_fingerprint(&self, user: &Handle) -> Result<[u8; 32], Error> {
        let found = self.client.user(user).await?;
        if found.status() == UserStatus::Revoked {
            let message = format!("{user} has no access to the cluster; first run: unibusctl user reinstate {user}");
            return Err(Error::new(ErrorCode::Invalid, message));
        }
        Ok(sha256(&found.user_key))
    }
}

/// Ignores the failure for a room that was removed after it was listed.
pub(super) fn ignore_removed_room(result: Result<(), Error>) -> Result<(), Error> {
    match result {
        Err(error) if matches!(error.code, ErrorCode::RoomNotFound | ErrorCode::RoomClosed) => Ok(()),
        result => result,
    }
}
