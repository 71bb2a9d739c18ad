//! The command `backup extract`, which copies one room of a backup into a new room of a running cluster.
//!
//! The nodes record how far the copy has come, and keep other publishers waiting until it is complete, so a repeated
//! command continues it. Programs may be waiting for the room, so the order matters: the naming key, the removed and the
//! paused consumers and the keys, then the messages with the changes of members between them, the message ids, the
//! consumers' positions, the limits, and last the schedules.

use std::time::Duration;

use prost::Message as _;
use serde_json::json;
use unibus_client::state::{Entry as StateEntry, StateKind};
use unibus_client::{Client, RoomSettings};
use unibus_machine::id_window_ms;
use unibus_proto::code::ErrorCode;
use unibus_proto::id::{ProducerId, RoomId};
use unibus_proto::signed::sha256;
use unibus_proto::subject::Subject;
use unibus_proto::v1::{RoomCopy, RoomPolicy, RoomRetention, RoomRole, RosterEvent, UserRole};

use super::consumers::FilledRoom;
use super::copier::{self, Copier};
use super::decryption::VerifiedRoom;
use super::members::{self, Members};
use super::omissions::Omissions;
use super::roster::RosterReplay;
use super::saved_room::SavedRoom;
use super::survey::Survey;
use super::{consumers, ids, require_folder, state};
use crate::base::exit::{Failure, Result};
use crate::base::output::{Output, count, thousands};
use crate::base::warning::WarningCode;
use crate::session::{During, Session};
use crate::terminal::args::{BackupExtractArgs, Global};

/// Runs `backup extract`. It fails with the exit code for a partial result if the copy lacks something.
pub async fn run(args: &BackupExtractArgs, global: &Global, out: Output) -> Result<()> {
    require_folder("backup extract", &args.dir)?;
    let session = Session::open(global, out)?;
    let client = &session.client;
    let new = &args.new_room;
    let mut omissions = Omissions::default();
    let plan = Box::pin(Plan::read(&session, args, &mut omissions, out)).await;
    let plan = plan.map_err(|failure| failure.during(format!("extract {} from {}", args.room, args.dir.display())))?;

    let (id, copy) = Box::pin(plan.begin_copy(client)).await?;
    let counts = if copy.is_complete {
        out.notify(format!("note: an earlier run has completed {new}, so whatever was deleted since stays deleted"));
        Counts { known: plan.survey.messages, ..Counts::default() }
    } else {
        Box::pin(plan.fill(client, id, &copy, &mut omissions, out)).await.inspect_err(|_| {
            let text = format!("{new} is incomplete, and its publishers wait; to continue, run the same command again");
            out.warn(WarningCode::LeftOut.with(text));
        })?
    };

    plan.print_result(counts, &omissions, out)?;
    omissions.report(new, out)
}

/// The numbers of items that one run has restored.
#[derive(Clone, Copy, Default)]
struct Counts {
    stored: u64,
    /// Messages that an earlier run has stored.
    known: u64,
    ids: u64,
    keys: u64,
    schedules: u64,
    consumers: u64,
}

/// A verified room of a backup, and the parts of it that are to be copied.
struct Plan<'a> {
    args: &'a BackupExtractArgs,
    saved: SavedRoom,
    /// `None` for a room that is neither encrypted nor signed.
    verified: Option<VerifiedRoom>,
    survey: Survey,
    members: Members,
    replay: RosterReplay,
    /// The keys and schedules.
    entries: Vec<StateEntry>,
    /// True if the copy takes the original's subject, and with it the settings that delete messages.
    is_comeback: bool,
    with_members: bool,
    restores_senders: bool,
    spare_admin: Option<String>,
}

impl<'a> Plan<'a> {
    /// Reads and verifies the whole room, without changing anything.
    async fn read(
        session: &Session,
        args: &'a BackupExtractArgs,
        omissions: &mut Omissions,
        out: Output,
    ) -> Result<Self> {
        let client = &session.client;
        let caller = &client.identity().handle;
        let is_comeback = args.room == args.new_room;
        let with_members = args.with_members || (is_comeback && !args.messages_only);
        let now_ms = client.node_time_ms().await?;
        let (saved, contents) =
            SavedRoom::open(&args.dir, args.at.as_deref(), &args.room, client.identity(), now_ms, out)?;
        let policy = saved.row.policy.unwrap_or_default();
        if !policy.persist {
            return Err(Failure::local("the room is ephemeral, so the backup has none of its messages"));
        }
        let verified = match contents {
            Some(contents) => Some(Box::pin(VerifiedRoom::open(session, &args.room, saved.id, contents)).await?),
            None => None,
        };

        let survey =
            Survey::read(&saved, verified.as_ref().map(VerifiedRoom::reader), caller, args.skip_unreadable).await?;
        omissions.count("message", "that this device cannot decrypt or verify", survey.unreadable.len() as u64);
        let restores_senders = is_comeback && client.user(caller).await?.role() == UserRole::Admin;
        if is_comeback && !restores_senders {
            omissions.count("sender", "that only an admin of the cluster can restore", survey.messages_of_others);
        }

        let roster = verified.as_ref().map_or(&saved.members, |verified| &verified.members);
        let spare_admin = client.spare_admin().await?.map(|user| user.to_string());
        let members = Box::pin(Members::check(client, &saved, roster)).await?;
        let replay =
            RosterReplay::new(&saved, &members, spare_admin.as_deref(), with_members, is_comeback, survey.first);
        if with_members {
            members.record_omissions(omissions, out);
            replay.record_history_given_by_hand(client, &saved, omissions).await?;
        }

        let entries = state::read_entries(&saved, verified.as_ref(), args).await?;
        let is_writer =
            |user: &str| roster.iter().any(|member| member.user == user && member.role() >= RoomRole::Member);
        let disowned = state::schedules_of_revoked_devices(client, &entries, &saved.state).await?;
        let may_fire = |schedule: &StateEntry| {
            (!policy.encrypt || is_writer(&schedule.user))
                && !members.has_lost_access(&schedule.user)
                && !disowned.contains(&schedule.name)
        };
        let entries = state::select_entries_to_copy(entries, may_fire, omissions, out);

        let plan = Self {
            args,
            saved,
            verified,
            survey,
            members,
            replay,
            entries,
            is_comeback,
            with_members,
            restores_senders,
            spare_admin,
        };
        if is_comeback {
            plan.record_differences(caller.as_str(), omissions);
        }
        Ok(plan)
    }

    /// Records the remaining ways in which a copy under the original's subject differs from the original.
    fn record_differences(&self, caller: &str, omissions: &mut Omissions) {
        for schedule in self.entries.iter().filter(|entry| entry.kind() == StateKind::Schedule && entry.user != caller)
        {
            omissions.note("author", "of a schedule, which now publishes in your name", &schedule.name);
        }
        let why = "whose messages are stored again if it repeats them";
        omissions.count("named producer", why, self.saved.named_producers);
        if !self.args.messages_only {
            return;
        }

        let why = "because of --messages-only";
        for entry in self.saved.state.iter().filter(|entry| entry.kind() != StateKind::Lock) {
            omissions.note(state::kind_noun(entry.kind()), why, &entry.name);
        }
        for consumer in &self.saved.consumers {
            omissions.note("consumer", why, &consumers::qualified_name(consumer));
        }
        if !self.with_members {
            let is_missing = |user: &&String| !self.replay.adds(user);
            self.members.eligible.keys().filter(is_missing).for_each(|user| omissions.note("member", why, user));
        }
    }

    /// Returns the limits that the copy is to have in the end.
    fn retention(&self) -> Option<RoomRetention> {
        self.saved.row.policy.and_then(|policy| policy.retention).filter(|_| self.is_comeback)
    }

    /// Returns the settings with which the copy is created.
    fn first_settings(&self) -> RoomSettings {
        let row = &self.saved.row;
        let original = row.policy.unwrap_or_default();
        let first = self.replay.first_state();
        // The copy is larger by its added headers, and a full queue would refuse its last messages. These limits come last.
        let retention = self.retention().map(|limits| RoomRetention {
            max_bytes: 0,
            max_messages: if self.saved.was_ever_queue() { 0 } else { limits.max_messages },
            ..limits
        });
        let mut settings = RoomSettings::new(RoomPolicy { share_history: first.shares_history, retention, ..original });
        if first.is_queue {
            settings = settings.until_acked(true);
        }
        if row.id_window_ms > 0 && original.persist {
            settings = settings.id_window(Duration::from_millis(id_window_ms(row)));
        }
        if original.encrypt {
            settings = settings.keyrings(row.keyrings);
            settings.has_readable_ids = self.saved.has_readable_ids();
        }
        if self.with_members && self.verified.as_ref().is_some_and(|verified| verified.takes_guests) && row.keyrings {
            settings = settings.guests(true);
        }
        // A spare admin who joined later is added at that place, like any member.
        settings.private(self.spare_admin.as_ref().is_some_and(|spare| !first.members.contains(spare)))
    }

    /// Identifies the backup's state of the room and the options, so that only the same copy is continued.
    fn source(&self) -> [u8; 32] {
        let revision = self.saved.state.iter().map(|entry| entry.revision).max().unwrap_or_default();
        let row = &self.saved.row;
        let numbers = [row.floor, row.next_sequence, row.deleted_entries, revision];
        let options = [self.with_members, self.args.messages_only];
        let consumers: Vec<_> = self.saved.consumers.iter().map(|consumer| sha256(&consumer.encode_to_vec())).collect();
        sha256(format!("{} {numbers:?} {options:?} {consumers:?}", self.saved.id).as_bytes())
    }

    /// Creates the new room, or finds the one of an earlier run, and makes this run the only one that publishes there.
    async fn begin_copy(&self, client: &Client) -> Result<(RoomId, RoomCopy)> {
        let new = &self.args.new_room;
        let step = format!("create room {new}");
        let id = match Box::pin(client.create_room_with(new, self.first_settings())).await {
            Err(error) if error.code == ErrorCode::AlreadyExists => self.check_existing_room(client, &step).await?,
            created => parse_room_id(&created.during(&step)?.room.room_id)?,
        };
        let asked = RoomCopy {
            source: self.source().to_vec().into(),
            producer_id: client.new_producer_id().to_bytes(),
            restores_senders: self.restores_senders,
            ..RoomCopy::default()
        };
        let copy = client.begin_room_copy(id, asked).await.during(format!("copy the messages into {new}"))?;
        Ok((id, copy))
    }

    /// Returns the id of the room that has the new subject already, if an earlier run may have created it.
    async fn check_existing_room(&self, client: &Client, step: &str) -> Result<RoomId> {
        let new = &self.args.new_room;
        let there = client.room(new).await.during(step)?;
        let id = parse_room_id(&there.room_id)?;
        let wanted = self.first_settings();
        let found = there.policy.unwrap_or_default();
        if id == self.saved.id {
            return Err(conflict_error(new, "the original room"));
        }
        if (found.encrypt, found.sign, found.persist) != (wanted.policy.encrypt, wanted.policy.sign, true)
            || there.keyrings != wanted.keyrings.unwrap_or_default()
        {
            return Err(conflict_error(new, "a room with another policy"));
        }
        let own_key = sha256(client.identity().user_key.as_bytes());
        if client.room_creation(new, id).await.during(step)?.fingerprint != own_key {
            return Err(conflict_error(new, "a room that another user has created"));
        }
        if client.room_copy(id).await.during(step)?.is_some() {
            return Ok(id);
        }

        // The spare admin's event may share sequence 0 with the creation.
        let roster = client.roster(id, 0).await.during(step)?;
        let shares_sequence = roster.get(1).is_some_and(|entry| entry.sequence == 0);
        if there.head + u64::from(shares_sequence) > there.roster_height {
            return Err(conflict_error(new, "other messages"));
        }
        let first = self.replay.first_state();
        let members = client.members(id).await.during(step)?;
        let is_expected = |user: &String| user == client.identity().handle.as_str() || first.members.contains(user);
        if !members.iter().all(|member| is_expected(&member.user)) {
            return Err(conflict_error(new, "a room with other members"));
        }
        let creation = roster.first().and_then(|entry| entry.event.as_ref()?.decode_unverified::<RosterEvent>().ok());
        if wanted.has_readable_ids && creation.is_some_and(|creation| creation.hides_ids) {
            return Err(conflict_error(new, "a room that cannot take the message ids of an earlier version"));
        }
        if found.retention.unwrap_or_default() != wanted.policy.retention.unwrap_or_default()
            || there.guests != wanted.guests.unwrap_or_default()
            || there.id_window_ms != id_window_ms(&self.saved.row)
        {
            return Err(conflict_error(new, "a room with another policy"));
        }
        Ok(id)
    }

    /// Adds everything that the incomplete `copy` in the room `id` lacks.
    async fn fill(
        &self,
        client: &Client,
        id: RoomId,
        copy: &RoomCopy,
        omissions: &mut Omissions,
        out: Output,
    ) -> Result<Counts> {
        let new = &self.args.new_room;
        if self.verified.is_some() && self.is_comeback {
            Box::pin(members::vouch_for_copy(client, new, id, out)).await?;
        }
        let keeps_ids = self.copy_naming_key(id, omissions).await?;
        let is_empty = copy.copied_to == 0;
        // A run that has copied messages has done the removals, and a `consumer put` since then must last.
        if is_empty {
            Box::pin(consumers::repeat_removals(client, &self.saved, id)).await?;
        }
        let held = match self.args.messages_only {
            true => Vec::new(),
            false => consumers::create_paused(client, &self.saved, id, is_empty, omissions).await?,
        };
        let keys = state::copy_missing_entries(client, new, &self.entries, StateKind::Key).await?;

        let producer = ProducerId::from_bytes(&copy.producer_id).map_err(|error| Failure::local(error.to_string()))?;
        let copier = Copier {
            client,
            saved: &self.saved,
            survey: &self.survey,
            reader: self.verified.as_ref().map(VerifiedRoom::reader),
            new,
            restores_senders: self.restores_senders,
        };
        let copied = Box::pin(copier.run(id, producer, copy.copied_to, self.replay.clone(), out)).await;
        let copied = copied.map_err(|failure| failure.during(format!("publish to {new}")))?;
        // Once its consumers run, a work queue deletes what they have finished.
        let is_queue = self.is_comeback && self.saved.was_ever_queue();
        copied.record_omissions(!is_queue || !held.is_empty(), omissions);

        let ids = match keeps_ids {
            true => ids::restore(client, id, &self.saved.ids, &copied.places, &self.survey.unreadable).await?,
            false => 0,
        };
        let is_encrypted = self.saved.row.policy.is_some_and(|policy| policy.encrypt);
        let filled = FilledRoom { client, id, subject: new, is_encrypted, places: &copied.places };
        filled.restore_positions(&held, &self.survey.reasons).await?;
        let floor = self.restore_limits(client, id).await.during(format!("set the limits of {new}"))?;
        if !is_queue && self.retention().is_some_and(|limits| limits.max_bytes > 0 || limits.max_messages > 0) {
            let why = "that the room's limits have deleted, because a copy is larger than its original";
            omissions.count("message", why, copied.places.messages.count_moved_below(floor));
        }
        let schedules = state::copy_missing_entries(client, new, &self.entries, StateKind::Schedule).await?;
        client.finish_room_copy(id).await.during(format!("complete {new}"))?;

        let copier::Copied { stored, known, .. } = copied;
        Ok(Counts { stored, known, ids, keys, schedules, consumers: held.len() as u64 })
    }

    /// Gives the copy `id` the original's naming key, and returns whether any of the original's ids can count there.
    async fn copy_naming_key(&self, id: RoomId, omissions: &mut Omissions) -> Result<bool> {
        // A shared key lets the members of each room test guesses of ids in the other, so it is copied only if ids need it.
        let Some(verified) = self.verified.as_ref().filter(|_| self.saved.has_keyed_ids()) else { return Ok(true) };
        if verified.copy_naming_key(self.saved.id, id).await? {
            return Ok(true);
        }
        let why = "that this device cannot open or the copy cannot take, so a repeated message id is stored again";
        omissions.count("naming key", why, 1);
        Ok(self.saved.has_readable_ids())
    }

    /// Sets the limits that [`first_settings`](Self::first_settings) has put off, and returns the room's floor.
    async fn restore_limits(&self, client: &Client, id: RoomId) -> std::result::Result<u64, unibus_client::Error> {
        let retention = self.retention();
        let found = client.room(id).await?.policy.unwrap_or_default().retention;
        if found.unwrap_or_default() != retention.unwrap_or_default() {
            client.update_room_policy(id, |policy| RoomPolicy { retention, ..policy }).await?;
        }
        Ok(client.room(id).await?.floor)
    }

    fn print_result(&self, counts: Counts, omissions: &Omissions, out: Output) -> Result<()> {
        let room = &self.args.room;
        let new = &self.args.new_room;
        let is_added = |user: &&str| self.replay.adds(user);
        let added: Vec<&str> = self.members.eligible.keys().map(String::as_str).filter(is_added).collect();
        out.json_or_text(
            "backup_extract",
            || {
                json!({
                    "room": new.as_str(), "from": room.as_str(), "stored": counts.stored, "known": counts.known,
                    "message_ids": counts.ids, "keys": counts.keys, "schedules": counts.schedules,
                    "consumers": counts.consumers, "members": added, "erased": self.survey.erased,
                    "left_out": omissions.total(), "omissions": omissions.to_json(),
                })
            },
            || {
                let stored = count(counts.stored, "message");
                format!("{new}: {stored} of {room} stored now, {} known already", thousands(counts.known))
            },
        )?;
        if counts.keys + counts.schedules + counts.consumers > 0 {
            out.notify(format!(
                "{new}: {}, {} and {} restored now",
                count(counts.keys, "key"),
                count(counts.schedules, "schedule"),
                count(counts.consumers, "consumer"),
            ));
        }
        if self.survey.erased > 0 {
            out.notify(format!(
                "note: left out {} that `room erase` had removed",
                count(self.survey.erased, "message")
            ));
        }
        if !added.is_empty() {
            out.hint(format!("members of {new}: {}", added.join(", ")));
        }
        Ok(())
    }
}

fn parse_room_id(bytes: &[u8]) -> Result<RoomId> {
    RoomId::from_bytes(bytes).map_err(|error| Failure::local(format!("look up the new room: {error}")))
}

fn conflict_error(new: &Subject, found: &str) -> Failure {
    Failure::local(format!(
        "cannot copy the messages into {new}, which already exists: found {found}; the destination must be a new \
         room, or one that an earlier run of this command created; nothing was stored"
    ))
    .remedy("choose another room with --as, or remove the existing one: unibusctl room remove ROOM")
}
