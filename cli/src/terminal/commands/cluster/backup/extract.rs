//! The command `backup extract`, which copies one room of a backup into a new room of a running cluster.
//!
//! The n-th entry of the backup is published with the number n of a named producer, so a repeated command continues
//! after the last stored entry. The parts of files get different sequences in the new room, and the messages that refer
//! to them are rewritten to match.
//!
//! Programs may be waiting for the room, so the order matters. The consumers are first created in a paused state. Then
//! come the keys, the messages, the consumers' positions, the schedules, and last the members.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fs;
use std::path::PathBuf;
use std::time::Instant;

use prost::Message as _;
use serde_json::json;
use unibus_client::e2e::{AckFuture, Opened, Refusal};
use unibus_client::internal::{import_messages, import_part};
use unibus_client::state::{Entry as StateEntry, StateKind};
use unibus_client::{Client, Error, Importer, Received, RoomSettings};
use unibus_host::files::data_dir;
use unibus_proto::code::ErrorCode;
use unibus_proto::id::{DeviceId, ProducerId, RoomId};
use unibus_proto::position::Sequence;
use unibus_proto::signed::sha256;
use unibus_proto::state::SCHEDULE_HEADER;
use unibus_proto::subject::Subject;
use unibus_proto::v1::{
    Delivery, RoomMember, RoomPolicy, RoomRole, RosterEntry, RosterEvent, StoredMessage, delivery::Entry,
};

use super::decryption::{SavedReader, VerifiedRoom};
use super::members::{self, Members};
use super::moved_parts::SequenceMap;
use super::saved_files::SavedFiles;
use super::saved_room::SavedRoom;
use super::{PROGRESS_INTERVAL, consumers, require_folder, state};
use crate::base::exit::{Failure, Result};
use crate::base::output::{Output, count, thousands};
use crate::base::warning::WarningCode;
use crate::operations::origin::{OriginHeaders, place};
use crate::session::{During, Session, bus};
use crate::terminal::args::{BackupExtractArgs, Global};

/// Names of the headers that record where each copied message came from, who published it, and when.
pub const ORIGIN_HEADERS: OriginHeaders =
    OriginHeaders { from: "unibus-restored-from", user: "unibus-restored-user", time: "unibus-restored-time" };

/// Maximum number of messages that are decrypted from the backup and encrypted for the new room as one batch.
/// Encryption keys are saved and synced to disk once per batch.
const BATCH_MESSAGES_MAX: usize = 256;
/// A batch is full once its bodies have this many bytes.
const BATCH_BYTES_MAX: usize = 4 << 20;
/// Maximum number of copied messages whose acknowledgements may still be uncollected when the next batch begins. This
/// exceeds the publisher's own limit on messages in flight.
const PENDING_ACKS_MAX: usize = 1_024;
/// Maximum number of names that one warning lists.
const LISTED_NAMES_MAX: usize = 20;

/// Runs `backup extract`: copies one room of a backup into a new room. After an interruption, running the same command
/// again continues the copy.
pub async fn run(args: &BackupExtractArgs, global: &Global, out: Output) -> Result<()> {
    let (room, new) = (&args.room, &args.new_room);
    require_folder("backup extract", &args.dir)?;
    let step = format!("extract {room} from {}", args.dir.display());
    let session = Session::open(global, out)?;
    let client = session.client.clone();
    let (saved, contents) = SavedRoom::open(&args.dir, args.at.as_deref(), room, client.identity(), out)
        .map_err(|failure| failure.during(&step))?;
    let policy = saved.row.policy.unwrap_or_default();
    if !policy.persist {
        return Err(Failure::local(format!("{step}: the room is ephemeral, so the backup has none of its messages")));
    }
    let verified = match contents {
        Some(contents) => Box::pin(VerifiedRoom::open(&session, room, saved.id, contents)).await.map(Some),
        None => Ok(None),
    };
    let verified = verified.map_err(|failure| failure.during(&step))?;
    let reader = || verified.as_ref().map(VerifiedRoom::reader);
    let (unreadable, files) =
        survey_messages(&saved, reader(), args.skip_unreadable).await.map_err(|failure| failure.during(&step))?;

    let mut omissions = Omissions::default();
    let roster = verified.as_ref().map_or(&saved.members, |verified| &verified.members);
    let entries = read_state(&saved, verified.as_ref(), args).await.map_err(|failure| failure.during(&step))?;
    let is_needed = |member: &&RoomMember| {
        args.with_members || entries.iter().any(|entry| entry.when().is_some() && entry.user == member.user)
    };
    let needed: Vec<RoomMember> = roster.iter().filter(is_needed).cloned().collect();
    let mut members = Members::check(&client, &needed).await?;
    let has_role =
        |user: &str, role: RoomRole| roster.iter().any(|member| member.user == user && member.role() >= role);
    let may_publish = |user: &str| {
        (!policy.encrypt || has_role(user, RoomRole::Member)) && members.left_out.iter().all(|other| other != user)
    };
    let disowned =
        state::schedules_of_revoked_devices(&client, if args.messages_only { &[] } else { &saved.state }).await?;
    let may_fire = |schedule: &StateEntry| may_publish(&schedule.user) && !disowned.contains(&schedule.name);
    let entries = state::select_entries_to_copy(entries, may_fire, &mut omissions);
    omissions.record_unsupported_items(&saved, args);

    let id = create_destination_room(&client, new, &saved, roster).await?;
    if policy.encrypt && room == new {
        Box::pin(members::vouch_for_copy(&client, new, id, roster, out)).await?;
    }
    let importer = open_importer(&client, new, &producer_name(&saved, &unreadable, &files)).await?;
    let known = importer.published_before();
    let done = if known == 0 { find_completed_copy(&client, new, &saved, &unreadable).await? } else { None };
    let receipt = completion_marker_path(&saved, id);
    let was_complete = receipt.as_ref().is_some_and(|path| path.exists());
    if was_complete {
        out.notify(format!("note: an earlier run has completed {new}, so whatever was deleted since stays deleted"));
    }
    let missing: &[StateEntry] = if was_complete { &[] } else { &entries };
    let held = match args.messages_only || was_complete {
        true => Vec::new(),
        false => consumers::create_paused(&client, &saved, id, known == 0 && done.is_none(), &mut omissions).await?,
    };
    let fill = async {
        let keys = state::copy_missing_entries(&client, new, missing, StateKind::Key).await?;
        let counts = match done {
            Some(counts) => counts,
            None => {
                let mut copy = MessageCopier::new(&client, reader(), new, importer, files, known).await?;
                let copied = copy.copy_entries(&saved, &unreadable, new, out).await;
                copied.map_err(|failure| failure.during(format!("publish to {new}")))?
            }
        };
        consumers::restore_positions(&client, &saved, &unreadable, id, &held).await?;
        let schedules = state::copy_missing_entries(&client, new, missing, StateKind::Schedule).await?;
        if !(args.messages_only || was_complete) {
            write_completion_marker(receipt, out);
        }
        if args.with_members {
            let events = fetch_whole_roster(&client, new).await.during(format!("read the roster of {new}"))?;
            let events: Vec<RosterEvent> =
                events.into_iter().filter_map(|it| it.event?.decode_unverified().ok()).collect();
            members.add(&client, new, &events).await?;
            let took_guests = verified.as_ref().is_some_and(|verified| verified.takes_guests);
            if took_guests && events.iter().all(|event| event.guests != Some(true)) {
                admit_guests(&client, new).await?;
            }
        }
        Ok::<_, Failure>(ExtractCounts { keys, schedules, consumers: held.len() as u64, ..counts })
    };
    let mut counts = Box::pin(fill).await.inspect_err(|_| {
        out.warn(
            WarningCode::LeftOut
                .with(format!("{new} is incomplete; to continue, run the same command on this device within a day")),
        );
    })?;
    counts.unreadable = unreadable.len() as u64;
    counts.message_ids = saved.message_ids;
    let wanted = (entries.len() + saved.consumers.len()) as u64 - omissions.count_of_kind("consumer");
    counts.already_present = wanted - counts.keys - counts.schedules - counts.consumers;

    if policy.sign {
        out.warn(
            WarningCode::LeftOut
                .with(format!("{room} was signed, but {new} is not, because a signature holds for one room only")),
        );
    }
    print_extract_result(args, counts, &if args.with_members { members } else { Members::default() }, &omissions, out)
}

/// Returns the path of an empty file whose existence means that this backup's keys, schedules and consumers were
/// already copied to the room `copy`. A repeated run needs it to tell an item that was deleted since from one that was
/// never copied.
fn completion_marker_path(saved: &SavedRoom, copy: RoomId) -> Option<PathBuf> {
    let revision = saved.state.iter().map(|entry| entry.revision).max().unwrap_or_default();
    Some(data_dir()?.join("extracted").join(format!("{copy}-{}-{}-{revision}", saved.id, saved.row.next_sequence)))
}

fn write_completion_marker(path: Option<PathBuf>, out: Output) {
    let write = |path: PathBuf| path.parent().map_or(Ok(()), fs::create_dir_all).and_then(|()| fs::write(&path, ""));
    if path.is_none_or(|path| write(path).is_err()) {
        out.warn(WarningCode::NotSaved.with(
            "found no writable data folder (XDG_DATA_HOME) to record that the copy is complete, so repeating this \
             command would bring back deleted keys, schedules and consumers",
        ));
    }
}

/// Returns the saved room's keys, locks and schedules. In an encrypted room, they are verified and decrypted first.
async fn read_state(
    saved: &SavedRoom,
    verified: Option<&VerifiedRoom>,
    args: &BackupExtractArgs,
) -> Result<Vec<StateEntry>> {
    if args.messages_only || saved.state.is_empty() {
        return Ok(Vec::new());
    }
    let Some(verified) = verified else {
        return Ok(saved.state.iter().map(|entry| StateEntry::of_plaintext(&args.room, entry.clone())).collect());
    };
    let entries = verified.state().await?;
    let unreadable =
        entries.iter().filter(|entry| entry.kind() != StateKind::Lock).find_map(|entry| entry.value().err());
    match unreadable.filter(|_| !args.skip_unreadable) {
        Some(first) => Err(Failure::local(format!(
            "{} {:?} cannot be decrypted on this device: {}; nothing was copied",
            state::kind_noun(first.kind),
            first.name,
            first.refusal
        ))
        .remedy("run this command as a member who could read it at the time of the backup, or add --skip-unreadable")),
        None => Ok(entries),
    }
}

/// Allows guests (non-members with a publish grant) to publish to the room `new`.
async fn admit_guests(client: &Client, new: &Subject) -> Result<()> {
    let step = format!("admit guests to {new}");
    if !client.room(new).await.during(&step)?.guests {
        client.update_room_with(new, |settings| settings.guests(true)).await.during(&step)?;
    }
    Ok(())
}

/// The keys, locks, schedules, consumers and settings that are not copied to the new room, collected for warnings.
#[derive(Default)]
pub struct Omissions {
    /// The names of the omitted items, grouped by kind of item and reason.
    names: BTreeMap<(&'static str, &'static str), Vec<String>>,
    /// Names of the repeating schedules that should have fired since the backup was taken. The missed messages are not
    /// published.
    pub skipped_schedules: Vec<String>,
}

impl Omissions {
    /// Records that the item `name` is not copied. `noun` is its kind, and `why` completes the warning, as in "left out
    /// 1 consumer whose user is missing".
    pub fn note(&mut self, noun: &'static str, why: &'static str, name: &str) {
        self.names.entry((noun, why)).or_default().push(name.into());
    }

    /// Records the items that the command never tries to copy: retention settings and, with `--messages-only`, all
    /// state and consumers.
    fn record_unsupported_items(&mut self, saved: &SavedRoom, args: &BackupExtractArgs) {
        if args.messages_only {
            let why = "because of --messages-only";
            saved.state.iter().for_each(|entry| self.note(state::kind_noun(entry.kind()), why, &entry.name));
            saved
                .consumers
                .iter()
                .for_each(|consumer| self.note("consumer", why, &consumers::qualified_name(consumer)));
        }
        let why = "that would delete messages; once you have checked the copy, use `unibusctl room update`";
        if saved.row.until_acked {
            self.note("setting", why, "--retain work");
        }
        if saved.row.policy.and_then(|policy| policy.retention).is_some_and(|limits| limits != Default::default()) {
            self.note("setting", why, "the retention limits");
        }
    }

    fn count_of_kind(&self, noun: &str) -> u64 {
        self.names.iter().filter(|((of, _), _)| *of == noun).map(|(_, names)| names.len() as u64).sum()
    }

    fn print_warnings(&self, out: Output) {
        let list = |names: &[String]| match names.len() > LISTED_NAMES_MAX {
            true => format!("{}, ...", names[..LISTED_NAMES_MAX].join(", ")),
            false => names.join(", "),
        };
        for ((noun, why), names) in &self.names {
            out.warn(WarningCode::LeftOut.with(format!(
                "left out {} {why}: {}",
                count(names.len() as u64, noun),
                list(names)
            )));
        }
        if !self.skipped_schedules.is_empty() {
            let schedules = count(self.skipped_schedules.len() as u64, "repeating schedule");
            out.warn(WarningCode::LeftOut.with(format!(
                "left out the occurrences since the backup of {schedules}: {}",
                list(&self.skipped_schedules)
            )));
        }
    }
}

/// Returns the producer name under which the copied messages are published. The cluster deduplicates by this name and
/// each message's number, so a repeated `backup extract` continues where the last one stopped. Skipping other
/// `unreadable` messages, or jobs that a work queue has deleted since, would shift the numbers, and therefore gives
/// another name. So do tracked `files`, because an upload cannot continue with parts that were sent without one.
fn producer_name(saved: &SavedRoom, unreadable: &BTreeSet<u64>, files: &SavedFiles) -> String {
    let mut name = format!("extract {} {}", saved.id, saved.row.floor);
    if saved.row.deleted_entries > 0 {
        name = format!("{name} less {}", saved.row.deleted_entries);
    }
    if !files.is_empty() {
        name = format!("{name} with files");
    }
    if unreadable.is_empty() {
        return name;
    }
    let sequences: Vec<u8> = unreadable.iter().flat_map(|sequence| sequence.to_be_bytes()).collect();
    format!("{name} without {}", crate::base::output::hex(&sha256(&sequences)))
}

/// Opens the publisher that writes the copied messages to the room `new`, under the producer name `name`.
async fn open_importer(client: &Client, new: &Subject, name: &str) -> Result<Importer> {
    Box::pin(bus(client.clone())?.importer(new.as_str(), name)).await.during(format!("publish to {new}"))
}

fn print_extract_result(
    args: &BackupExtractArgs,
    counts: ExtractCounts,
    members: &Members,
    omissions: &Omissions,
    out: Output,
) -> Result<()> {
    let added: Vec<&str> = members.eligible.iter().map(|(user, ..)| user.as_str()).collect();
    let (room, new) = (&args.room, &args.new_room);
    out.json_or_text(
        "backup_extract",
        || {
            json!({
                "room": new.as_str(), "from": room.as_str(), "stored": counts.stored, "known": counts.already_stored,
                "left_out": counts.skipped_with_ttl, "unreadable": counts.unreadable,
                "files_without_content": counts.files_without_content,
                "erased": counts.erased, "members": added, "members_left_out": members.left_out,
                "keys_left_out": omissions.count_of_kind("key"),
                "schedules_left_out": omissions.count_of_kind("schedule"),
                "locks_left_out": omissions.count_of_kind("lock"),
                "consumers_left_out": omissions.count_of_kind("consumer"),
                "settings_left_out": omissions.count_of_kind("setting"),
                "schedules_with_skipped_times": omissions.skipped_schedules,
                "keys": counts.keys, "schedules": counts.schedules, "consumers": counts.consumers,
                "others_known": counts.already_present, "message_ids_left_out": counts.message_ids,
            })
        },
        || {
            let stored = count(counts.stored, "message");
            format!("{new}: {stored} of {room} stored now, {} known already", thousands(counts.already_stored))
        },
    )?;
    if counts.skipped_with_ttl > 0 {
        out.warn(WarningCode::LeftOut.with(format!(
            "left out {} with a time to live (`pub --ttl`), because the copies would never expire; to get \
             those that have not expired, {FULL_RESTORE_REMEDY}",
            count(counts.skipped_with_ttl, "message")
        )));
    }
    if counts.keys + counts.schedules + counts.consumers + counts.already_present > 0 {
        out.notify(format!(
            "{new}: {}, {} and {} restored now, {} there already and unchanged",
            count(counts.keys, "key"),
            count(counts.schedules, "schedule"),
            count(counts.consumers, "consumer"),
            thousands(counts.already_present)
        ));
    }
    omissions.print_warnings(out);
    if counts.message_ids > 0 {
        out.warn(WarningCode::LeftOut.with(format!(
            "left out {} (`pub --id`), so a message that its sender repeats is stored and delivered again",
            count(counts.message_ids, "message id")
        )));
    }
    if counts.erased > 0 {
        out.notify(format!("note: left out {} that `room erase` had removed", count(counts.erased, "message")));
    }
    if counts.unreadable > 0 {
        out.warn(WarningCode::LeftOut.with(format!(
            "left out {} that this device cannot decrypt; a member who can read them can extract the room again",
            count(counts.unreadable, "message")
        )));
    }
    if counts.files_without_content > 0 {
        let files = count(counts.files_without_content, "file");
        out.warn(
            WarningCode::LeftOut
                .with(format!("copied the names of {files} whose content is not in the backup, or has a time to live")),
        );
    }
    if !members.left_out.is_empty() {
        out.warn(WarningCode::LeftOut.with(format!(
            "left out {} whose user is revoked, missing or not certified, or has another key than in the backup: {}",
            count(members.left_out.len() as u64, "member"),
            members.left_out.join(", ")
        )));
    }
    if counts.without_origin_headers > 0 {
        let bare = count(counts.without_origin_headers, "message");
        out.warn(WarningCode::LeftOut.with(format!(
            "copied {bare} without the headers that record the original author and time, because adding them \
             would exceed the limits on message headers"
        )));
    }
    if !added.is_empty() {
        out.hint(format!("members of {new}: {}", added.join(", ")));
    }
    if added.is_empty() || !members.left_out.is_empty() {
        out.hint(format!("next: give other users access with `unibusctl room member add {new} USER`"));
    }
    Ok(())
}

/// Creates the new room, or reuses the one that an earlier run has created. Returns the room's id.
async fn create_destination_room(
    client: &Client,
    new: &Subject,
    saved: &SavedRoom,
    roster: &[RoomMember],
) -> Result<RoomId> {
    let step = format!("create room {new}");
    // The copy has no members yet, and is of no use to them unless it shares its history.
    let encrypt = saved.row.policy.is_some_and(|policy| policy.encrypt);
    let mut settings =
        RoomSettings::new(RoomPolicy { encrypt, persist: true, share_history: encrypt, ..RoomPolicy::default() });
    if encrypt && !saved.row.keyrings {
        settings = settings.keyrings(false);
    }
    if let Some(spare) = client.spare_admin().await.during(&step)? {
        settings = settings.private(roster.iter().all(|member| member.user != spare.as_str()));
    }
    let id = |bytes: &[u8]| RoomId::from_bytes(bytes).map_err(|error| Failure::local(format!("{step}: {error}")));
    match Box::pin(client.create_room_with(new, settings)).await {
        Err(error) if error.code == ErrorCode::AlreadyExists => {}
        created => return id(&created.during(&step)?.room.room_id),
    }

    let there = client.room(new).await.during(&step)?;
    let id = id(&there.room_id)?;
    if !there.policy.is_some_and(|policy| policy.encrypt == encrypt && policy.persist) {
        return Err(destination_conflict_error(new, "a room with another policy"));
    }
    if id == saved.id {
        return Err(destination_conflict_error(new, "the original room"));
    }
    if client.room_creation(new, id).await.during(&step)?.fingerprint != sha256(client.identity().user_key.as_bytes()) {
        return Err(destination_conflict_error(new, "a room that another user has created"));
    }
    Box::pin(client.complete_room(new)).await.during(&step)?;
    Ok(id)
}

fn destination_conflict_error(new: &Subject, found: &str) -> Failure {
    Failure::local(format!(
        "cannot copy the messages into {new}, which already exists: found {found}; the destination must be a new \
         room, or one that an earlier run of this command created; nothing was stored"
    ))
    .remedy("choose another room with --as, or remove the existing one: unibusctl room remove ROOM")
}

/// Checks whether an earlier `backup extract` has already copied all messages to the room `new`. This is needed once
/// the nodes have forgotten that run's deduplication state.
///
/// Returns the earlier run's counts if the copy is complete, and `None` if the room has no messages. Fails otherwise.
async fn find_completed_copy(
    client: &Client,
    new: &Subject,
    saved: &SavedRoom,
    unreadable: &BTreeSet<u64>,
) -> Result<Option<ExtractCounts>> {
    let step = format!("read {new}");
    let Some(last) = client.look_back(new, |_| true).await.during(&step)? else { return Ok(None) };
    let range = client.fetch(new, last.sequence.0, 1).await.during(&step)?;
    let Some(Entry::Message(last)) = range.deliveries.into_iter().next().and_then(|last| last.entry) else {
        return Err(destination_conflict_error(new, "other messages"));
    };
    let from = last.headers.iter().find(|header| header.name == ORIGIN_HEADERS.from).map(|header| &*header.value);
    let (mut newest, mut messages) = (None, 0);
    let mut entries = saved.entries();
    for entry in &mut entries {
        if let Delivery { sequence, entry: Some(Entry::Message(_)), .. } = entry?
            && !unreadable.contains(&sequence)
        {
            newest = Some(sequence);
            messages += 1;
        }
    }
    // The copy of a room without messages may have those of its schedules by now.
    let is_firing = last.headers.iter().any(|header| header.name == SCHEDULE_HEADER);
    match newest.map_or(is_firing, |newest| from == Some(&*place(&saved.row.subject, newest))) {
        true => Ok(Some(ExtractCounts {
            already_stored: messages,
            skipped_with_ttl: entries.skipped(),
            erased: entries.erased(),
            ..ExtractCounts::default()
        })),
        false => Err(destination_conflict_error(new, "other messages, or a partial copy that is more than a day old")),
    }
}

/// The advice on how to recover messages that `backup extract` does not copy.
const FULL_RESTORE_REMEDY: &str =
    "restore the whole backup as a separate cluster: unibus-node restore DIR --hosts cluster.toml";

/// Reads every message of the backup's room before anything is copied. Returns the sequences of those that this device
/// cannot decrypt, and the room's files. Fails if there are such messages, unless `may_be_skipped` is set.
async fn survey_messages(
    saved: &SavedRoom,
    reader: Option<SavedReader>,
    may_be_skipped: bool,
) -> Result<(BTreeSet<u64>, SavedFiles)> {
    let mut files = SavedFiles::default();
    let mut unreadable = BTreeSet::new();
    let mut first = None;
    let mut batch = DecryptionBatch::default();
    let mut entries = saved.entries().peekable();
    while let Some(delivery) = entries.next() {
        let Delivery { sequence, time_ms, entry } = delivery?;
        match entry {
            Some(Entry::Message(message)) => batch.push(to_received(saved, sequence, time_ms, message)?),
            Some(Entry::Part(_)) => files.add_part(sequence),
            _ => {}
        }
        if !batch.is_full() && entries.peek().is_some() {
            continue;
        }
        let messages: Vec<_> = match &reader {
            Some(reader) => {
                let opened = reader.open(batch.take()).await.during("decrypt a message")?;
                opened.into_iter().map(|opened| (opened.message, opened.refusal)).collect()
            }
            None => batch.take().into_iter().map(|message| (message, None)).collect(),
        };
        for (message, refusal) in messages {
            if let Some(refusal) = refusal {
                unreadable.insert(message.sequence.0);
                first.get_or_insert_with(|| undecryptable_error(&message, refusal));
            } else if let Some(blob) = message.blob() {
                files.add_message(message.sequence.0, &blob.parts);
            }
        }
    }
    match first.filter(|_| !may_be_skipped) {
        Some(first) => {
            Err(first.during(format!("found {} that cannot be read", count(unreadable.len() as u64, "message"))))
        }
        None => Ok((unreadable, files)),
    }
}

fn undecryptable_error(message: &Received, refusal: Refusal) -> Failure {
    let why = format!("sequence {} cannot be decrypted on this device: {refusal}", message.sequence);
    Failure::of_code(Error::unreadable(message, refusal).code, why).remedy(
        "run this command as a member who could decrypt all messages of the room when the backup was made, such as the spare \
         admin with UNIBUS_CREDENTIALS_FILE=recovery.credentials; if that member's keys are missing on this device, first \
         run `unibusctl key backup restore`. To copy only the other messages, add --skip-unreadable",
    )
}

/// A batch of messages that are decrypted together.
#[derive(Default)]
struct DecryptionBatch {
    messages: Vec<Received>,
    bytes: usize,
}

impl DecryptionBatch {
    fn push(&mut self, message: Received) {
        self.bytes += message.body.len();
        self.messages.push(message);
    }

    fn is_full(&self) -> bool {
        self.messages.len() >= BATCH_MESSAGES_MAX || self.bytes >= BATCH_BYTES_MAX
    }

    fn take(&mut self) -> Vec<Received> {
        std::mem::take(self).messages
    }
}

/// Decrypts messages of the saved room, and fails if one is unreadable.
async fn decrypt_all(reader: &SavedReader, messages: Vec<Received>) -> Result<Vec<Received>> {
    let mut opened = Vec::with_capacity(messages.len());
    for Opened { message, refusal, .. } in reader.open(messages).await.during("decrypt a message")? {
        match refusal {
            None => opened.push(message),
            Some(refusal) => return Err(undecryptable_error(&message, refusal)),
        }
    }
    Ok(opened)
}

/// Converts a stored message of the backup to the form in which a subscription would have delivered it.
pub fn to_received(saved: &SavedRoom, sequence: u64, time_ms: u64, message: StoredMessage) -> Result<Received> {
    let invalid = |error: unibus_proto::id::InvalidId| Failure::local(format!("sequence {sequence}: {error}"));
    Ok(Received {
        room_id: saved.id,
        subject: saved.row.subject.as_str().into(),
        sequence: Sequence(sequence),
        ephemeral: false,
        time_ms,
        user: message.user.into(),
        device: DeviceId::from_bytes(&message.device_id).map_err(invalid)?,
        producer: ProducerId::from_bytes(&message.producer_id).map_err(invalid)?,
        number: message.number,
        headers: message.headers,
        body: message.body,
        loaded_file: None,
    })
}

/// The numbers of items that one run of `backup extract` has copied or left out.
#[derive(Clone, Copy, Debug, Default)]
struct ExtractCounts {
    /// Messages that this run has stored.
    stored: u64,
    /// Messages that an earlier run had already stored.
    already_stored: u64,
    /// Number of messages that were copied without the headers that name their origin, because adding those would have
    /// exceeded the header limits.
    without_origin_headers: u64,
    /// Messages that are not copied because they have a time to live.
    skipped_with_ttl: u64,
    /// Messages that were erased before the backup.
    erased: u64,
    /// Messages that are not copied because this device cannot decrypt them.
    unreadable: u64,
    /// Number of message ids that the room in the backup remembered for deduplication. These ids are not copied.
    message_ids: u64,
    /// Number of messages that refer to an uploaded file and were copied without the file's content.
    files_without_content: u64,
    /// Keys that this run has restored.
    keys: u64,
    /// Schedules that this run has restored.
    schedules: u64,
    /// Consumers whose positions this run has restored.
    consumers: u64,
    /// Keys, schedules and consumers that the new room already had. They are left unchanged.
    already_present: u64,
}

/// Publishes the saved room's messages and file parts to the new room.
struct MessageCopier {
    importer: Importer,
    /// Decrypts the saved messages, if the saved room is encrypted.
    reader: Option<SavedReader>,
    batch: DecryptionBatch,
    /// The acknowledgements that are still awaited, oldest first. For a part of an uploaded file, the first element is
    /// the part's sequence in the backup.
    pending_acks: VecDeque<(Option<u64>, AckFuture)>,
    parts: SequenceMap,
    files: SavedFiles,
    /// Number of messages and file parts that earlier, interrupted runs of `backup extract` have already copied.
    entries_stored_before: u64,
    /// Sequences that changes of members or settings occupy in the new room. Empty unless an earlier run has stored
    /// entries.
    roster: Vec<u64>,
    /// Whether the new room also has entries that did not come from `backup extract`, such as other users' messages.
    has_foreign_entries: bool,
    counts: ExtractCounts,
}

impl MessageCopier {
    async fn new(
        client: &Client,
        reader: Option<SavedReader>,
        new: &Subject,
        importer: Importer,
        files: SavedFiles,
        entries_stored_before: u64,
    ) -> Result<Self> {
        let (roster, head) = if entries_stored_before > 0 {
            fetch_roster_sequences_and_head(client, new).await.during(format!("read {new}"))?
        } else {
            (vec![], 0)
        };
        Ok(Self {
            importer,
            reader,
            files,
            batch: DecryptionBatch::default(),
            pending_acks: VecDeque::new(),
            parts: SequenceMap::default(),
            has_foreign_entries: entries_stored_before > 0 && head + 1 != entries_stored_before + roster.len() as u64,
            entries_stored_before,
            roster,
            counts: ExtractCounts::default(),
        })
    }

    async fn copy_entries(
        &mut self,
        saved: &SavedRoom,
        unreadable: &BTreeSet<u64>,
        new: &Subject,
        out: Output,
    ) -> Result<ExtractCounts> {
        let (mut reported, mut entries) = (Instant::now(), 0);
        let mut deliveries = saved.entries();
        for delivery in &mut deliveries {
            let Delivery { sequence, time_ms, entry } = delivery?;
            let (message, is_part) = match entry {
                Some(Entry::Message(message)) if !unreadable.contains(&sequence) => (message, false),
                Some(Entry::Part(part)) => (part, true),
                _ => continue,
            };
            entries += 1;
            if entries <= self.entries_stored_before {
                self.counts.already_stored += u64::from(!is_part);
                if is_part && self.has_foreign_entries {
                    return Err(destination_conflict_error(new, "other messages mixed with those of an earlier run"));
                }
                if is_part {
                    self.parts.push(sequence, sequence_of_entry(entries, &self.roster));
                }
            } else if is_part {
                self.publish_batch(saved).await?;
                let answer = import_part(&self.importer, self.files.upload_of(sequence), message.body).await?;
                self.pending_acks.push_back((Some(sequence), answer));
            } else {
                self.batch.push(to_received(saved, sequence, time_ms, message)?);
                if self.batch.is_full() {
                    self.publish_batch(saved).await?;
                }
            }
            if reported.elapsed() > PROGRESS_INTERVAL {
                reported = Instant::now();
                out.hint(format!("at sequence {sequence} of {}", saved.row.next_sequence - 1));
            }
        }
        self.publish_batch(saved).await?;
        self.wait_for_acks(0).await?;
        Ok(ExtractCounts { skipped_with_ttl: deliveries.skipped(), erased: deliveries.erased(), ..self.counts })
    }

    /// Publishes the batched messages to the new room, after decrypting them and adding the headers that record their
    /// origin.
    async fn publish_batch(&mut self, saved: &SavedRoom) -> Result<()> {
        let mut messages = self.batch.take();
        if let Some(reader) = &self.reader {
            messages = decrypt_all(reader, messages).await?;
        }
        let mut restored = Vec::with_capacity(messages.len());
        for mut message in messages {
            if let Some(mut blob) = message.blob() {
                // All parts come before the message.
                self.wait_for_acks(0).await?;
                let places = self.parts.translate_parts(&blob.parts);
                self.counts.files_without_content += u64::from(places.is_empty() && !blob.parts.is_empty());
                blob.parts = places;
                message.body = blob.encode_to_vec().into();
            }
            let upload = self.files.upload_of(message.sequence.0);
            let (message, is_bare) = ORIGIN_HEADERS.add(message, &saved.row.subject, None);
            self.counts.without_origin_headers += u64::from(is_bare);
            restored.push((message, upload));
        }
        self.counts.stored += restored.len() as u64;
        if !restored.is_empty() {
            let answers = import_messages(&self.importer, restored).await?;
            self.pending_acks.extend(answers.into_iter().map(|answer| (None, answer)));
        }
        self.wait_for_acks(PENDING_ACKS_MAX).await
    }

    /// Waits until at most `left` acknowledgements are pending, and records the new sequences of file parts.
    async fn wait_for_acks(&mut self, left: usize) -> Result<()> {
        while self.pending_acks.len() > left {
            let Some((part, answer)) = self.pending_acks.pop_front() else { break };
            let ack = answer.await?;
            if let Some(part) = part {
                self.parts.push(part, ack.sequence.0);
            }
        }
        Ok(())
    }
}

/// Returns the sequences at which a room's members or settings were changed, and the sequence of the room's newest
/// entry.
async fn fetch_roster_sequences_and_head(
    client: &Client,
    room: &Subject,
) -> std::result::Result<(Vec<u64>, u64), Error> {
    let roster = fetch_whole_roster(client, room).await?;
    Ok((roster.iter().map(|entry| entry.sequence).collect(), client.room(room).await?.head))
}

/// Fetches all changes of a room's members and settings, page by page, without verifying their signatures.
async fn fetch_whole_roster(client: &Client, room: &Subject) -> std::result::Result<Vec<RosterEntry>, Error> {
    let mut roster = Vec::new();
    loop {
        let page = client.roster(room, roster.len() as u64).await?;
        if page.is_empty() {
            return Ok(roster);
        }
        roster.extend(page);
    }
}

/// Returns the sequence at which a room has stored its `number`-th message or file part, counting from 1. `roster`
/// lists the sequences that are taken by changes of members or settings instead.
fn sequence_of_entry(number: u64, roster: &[u64]) -> u64 {
    roster.iter().fold(number - 1, |place, event| if *event <= place { place + 1 } else { place })
}
