//! Copies the keys and schedules of a saved room to the new room, for `backup extract`.

use std::collections::{BTreeMap, BTreeSet};

use futures::future::try_join_all;
use unibus_client::Client;
use unibus_client::state::{Entry, StateKind};
use unibus_proto::code::ErrorCode;
use unibus_proto::id::Handle;
use unibus_proto::subject::Subject;
use unibus_proto::v1::StateEntry;
use unibus_proto::v1::timetable::Times;

use super::decryption::VerifiedRoom;
use super::omissions::Omissions;
use super::saved_room::SavedRoom;
use crate::base::exit::{Failure, Result};
use crate::base::output::Output;
use crate::base::time::now_ms;
use crate::operations::people::device::devices;
use crate::operations::state::state_of;
use crate::session::During;
use crate::terminal::args::BackupExtractArgs;

/// Maximum number of keys or schedules that are written concurrently, so that a distant client does not wait a round
/// trip for each.
const CONCURRENT_WRITES_MAX: usize = 32;

/// Returns the saved room's keys, locks and schedules. In an encrypted or signed room, they are verified first.
pub async fn read_entries(
    saved: &SavedRoom,
    verified: Option<&VerifiedRoom>,
    args: &BackupExtractArgs,
) -> Result<Vec<Entry>> {
    if args.messages_only || saved.state.is_empty() {
        return Ok(Vec::new());
    }
    let Some(verified) = verified else {
        return Ok(saved.state.iter().map(|entry| Entry::of_plaintext(&args.room, entry.clone())).collect());
    };
    let entries = verified.state().await?;
    let unreadable =
        entries.iter().filter(|entry| entry.kind() != StateKind::Lock).find_map(|entry| entry.value().err());
    match unreadable.filter(|_| !args.skip_unreadable) {
        Some(first) => Err(Failure::local(format!(
            "{} {:?} cannot be decrypted on this device: {}; nothing was copied",
            kind_noun(first.kind),
            first.name,
            first.refusal
        ))
        .remedy("run this command as a member who could read it at the time of the backup, or add --skip-unreadable")),
        None => Ok(entries),
    }
}

/// Returns those of a backup's keys and schedules that can be copied to the new room, and records in `omissions` the
/// others whose time is not over. `may_fire` returns whether a schedule's author may still publish.
pub fn select_entries_to_copy(
    mut entries: Vec<Entry>,
    may_fire: impl Fn(&Entry) -> bool,
    omissions: &mut Omissions,
    out: Output,
) -> Vec<Entry> {
    entries.retain(|entry| {
        let why = match entry.kind() {
            // The holder of a lock has lost it with the room.
            StateKind::Lock | StateKind::Unspecified => return false,
            StateKind::Key if is_due(entry) => return false,
            _ if entry.value().is_err() => "that this device cannot decrypt",
            // Putting such a schedule would resume it in the caller's name.
            StateKind::Schedule if entry.suspended().is_some() => "that had been suspended",
            StateKind::Schedule if !may_fire(entry) => "whose author has lost access",
            StateKind::Key | StateKind::Schedule => return true,
        };
        omissions.note(kind_noun(entry.kind()), why, &entry.name);
        false
    });

    for entry in entries.iter().filter(|entry| is_due(entry)) {
        if entry
            .when()
            .is_some_and(|when| matches!(when.timetable().times, Some(Times::EveryMs(_) | Times::Calendar(_))))
        {
            out.notify(format!("note: schedule {} skips its occurrences since the backup", entry.name));
        }
    }
    entries
}

/// Returns the names of the saved schedules that were written by a device that is no longer valid: it was revoked since
/// the backup, or its user's key was replaced.
pub async fn schedules_of_revoked_devices(
    client: &Client,
    wanted: &[Entry],
    saved: &[StateEntry],
) -> Result<BTreeSet<String>> {
    if wanted.is_empty() {
        return Ok(BTreeSet::new());
    }
    let mut by_author = BTreeMap::<&str, Vec<&StateEntry>>::new();
    for schedule in saved.iter().filter(|entry| entry.kind() == StateKind::Schedule) {
        by_author.entry(&schedule.user).or_default().push(schedule);
    }

    let mut names = BTreeSet::new();
    for (author, mut schedules) in by_author {
        if let Ok(user) = author.parse::<Handle>() {
            let listed = match devices(client, &user, &format!("list the devices of {user}")).await {
                Err(failure) if failure.code == ErrorCode::UserNotFound.as_str() => Vec::new(),
                listed => listed?.0,
            };
            for device in listed.iter().filter(|device| device.state != "revoked") {
                schedules.retain(|schedule| schedule.device_id != device.id.0[..]);
            }
        }
        names.extend(schedules.into_iter().map(|schedule| schedule.name.clone()));
    }
    Ok(names)
}

fn is_due(entry: &Entry) -> bool {
    entry.due_ms.is_some_and(|due_ms| due_ms <= now_ms())
}

/// Returns the noun that messages use for an entry of this kind: "key", "schedule" or "lock".
pub fn kind_noun(kind: StateKind) -> &'static str {
    match kind {
        StateKind::Key => "key",
        StateKind::Schedule => "schedule",
        StateKind::Lock | StateKind::Unspecified => "lock",
    }
}

/// Writes those `entries` of one kind that the room `new` does not have yet, and returns how many it wrote.
pub async fn copy_missing_entries(client: &Client, new: &Subject, entries: &[Entry], kind: StateKind) -> Result<u64> {
    let entries: Vec<&Entry> = entries.iter().filter(|entry| entry.kind() == kind).collect();
    if entries.is_empty() {
        return Ok(0);
    }
    let state = state_of(client, new).await?;
    let mut stored = 0;
    for batch in entries.chunks(CONCURRENT_WRITES_MAX) {
        let writes: Vec<_> = batch.iter().map(|entry| state.put_copy(entry)).collect();
        let written = try_join_all(writes).await.during(format!("copy the {}s to {new}", kind_noun(kind)))?;
        stored += written.into_iter().map(u64::from).sum::<u64>();
    }
    Ok(stored)
}
