//! Releases up to 0.4.0 kept the pins in the file of keys. This module copies them into the folder of pins.
//!
//! The old records stay, so that a program of such a release never finds itself without pins. It would miss all later
//! ones, though. One record that it reads for each encrypted or signed room is therefore replaced with a notice, which
//! makes it refuse those rooms and ask for a newer version.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;

use serde_json::Value;
use unibus_proto::ended::EndedKeys;
use unibus_trust::pins::{PinTrail, Pins};

use super::error::store_error;
use super::keys_file::KeysFile;
use super::{Records, Store, subject_record_name};
use crate::{Error, ErrorCode};

/// The pin that says that the file of keys was imported. A Go program cannot read that file, and refuses the store
/// until this record exists.
const IMPORTED_RECORD: &str = "imported/keys";
/// The record in the file of keys that says that the store has a folder of pins.
const HAS_FOLDER_RECORD: &str = "has-pins-folder";
const ENDS_RECORD: &str = "ended-keys";
const NOTICE: &str = "\"the pins have moved to a folder of their own\"";

/// The kinds of records that keep their names and their content.
const UNCHANGED_KINDS: [&str; 6] = ["compared/", "user/", "unproven/", "replaced/", "invited/", "accepted/"];

/// Fails if the file of keys has lost its folder of pins, as in an incomplete copy. The device would otherwise go on
/// with outdated pins, or with none.
pub(super) fn check_folder_is_present(store: &Store) -> Result<(), Error> {
    if store.pins_dir.exists() {
        return Ok(());
    }
    // A file that cannot be read is reported by the transaction that follows.
    let record = KeysFile::open_to_read(&store.keys_path).and_then(|keys| keys.get(HAS_FOLDER_RECORD));
    if !matches!(record, Ok(Some(_))) {
        return Ok(());
    }
    let why = "the folder of pins is missing; restore it from a copy, or create it empty to give up those pins";
    Err(store_error(ErrorCode::Corrupt, &store.pins_dir, why))
}

/// Returns whether the file of keys may hold pins that the folder lacks.
pub(super) fn is_due(records: &Records<'_>) -> Result<bool, Error> {
    let Some(files) = &records.files else { return Ok(false) };
    if records.store.is_upgraded.load(Ordering::Relaxed) {
        return Ok(false);
    }
    // A reader has nothing to import from a new file, but a writer must leave the notice in it.
    if !files.keys()?.has_records()? {
        return Ok(files.is_writing());
    }
    // Both marks count, because either the file or the folder may have been replaced with an older copy.
    let has_notice = records.get_from_keys_file::<Value>(ENDS_RECORD)?.is_some_and(|ends| ends.is_string());
    let is_upgraded = has_notice && records.get::<bool>(IMPORTED_RECORD)?.is_some();
    records.store.is_upgraded.store(is_upgraded, Ordering::Relaxed);
    Ok(!is_upgraded)
}

/// Imports the pins, in memory if the store cannot be written. A pin that the folder has already stays, so the import
/// can be repeated after a crash.
pub(super) fn run(records: &mut Records<'_>) -> Result<(), Error> {
    let subjects = import_subjects(records)?;
    import_rooms(records, &subjects)?;
    for kind in UNCHANGED_KINDS {
        for owner in old_owners(records, kind)? {
            let name = format!("{kind}{owner}");
            let Some(old) = records.get_from_keys_file::<Value>(&name)? else { continue };
            let was_verified = !old["verified_ms"].is_null();
            match records.get::<Value>(&name)? {
                None => records.put(&name, &old),
                // A key that a person has verified outweighs the one that a Go program has met meanwhile.
                Some(_) if was_verified && kind == "user/" => records.put(&format!("compared/{owner}"), &old),
                Some(_) => {}
            }
        }
    }
    if records.get_from_keys_file::<Value>(ENDS_RECORD)?.is_some_and(|ends| !ends.is_string()) {
        let mut ends: EndedKeys = records.get(ENDS_RECORD)?.unwrap_or_default();
        ends.merge(&records.get_from_keys_file(ENDS_RECORD)?.unwrap_or_default());
        records.put(ENDS_RECORD, &ends);
    }
    records.commit()?;

    records.put(IMPORTED_RECORD, &true);
    records.commit()?;
    if let Some(files) = records.files.as_ref().filter(|files| files.is_writing()) {
        let notice_in = |name: &str| (name.into(), Some(records.seal(name, NOTICE.as_bytes())));
        files.keys()?.write(&[notice_in(ENDS_RECORD), notice_in(HAS_FOLDER_RECORD)])?;
    }
    records.store.is_upgraded.store(true, Ordering::Relaxed);
    Ok(())
}

/// Returns the rooms, subjects or users that have a record of this kind in the file of keys.
fn old_owners(records: &Records<'_>, kind: &str) -> Result<Vec<String>, Error> {
    let Some(files) = &records.files else { return Ok(Vec::new()) };
    Ok(files.keys()?.names(kind)?.iter().map(|name| name[kind.len()..].to_owned()).collect())
}

/// Imports the pins of subjects, and returns the subject of each pinned room by the room's id.
fn import_subjects(records: &mut Records<'_>) -> Result<BTreeMap<String, String>, Error> {
    let mut subjects = BTreeMap::new();
    for kind in ["room/", "signed/", "former/"] {
        for subject in old_owners(records, kind)? {
            let Some(old) = records.get_from_keys_file::<Value>(&format!("{kind}{subject}"))? else { continue };
            let name = subject_record_name(kind, &subject);
            if records.get::<Value>(&name)?.is_none() {
                records.put(&name, &old);
            }
            subjects.extend(old.as_str().map(|room| (room.to_owned(), subject)));
        }
    }
    Ok(subjects)
}

/// Joins the five records of each room into one.
fn import_rooms(records: &mut Records<'_>, subjects: &BTreeMap<String, String>) -> Result<(), Error> {
    let mut rooms = BTreeSet::new();
    for kind in ["creation/", "anchor/", "lineage/", "ended/"] {
        rooms.extend(old_owners(records, kind)?);
    }
    for room in rooms {
        let name = format!("roster/{room}");
        let mut pins: Pins = records.get(&name)?.unwrap_or_default();
        if pins.creation.is_none() {
            let anchor = records.get_from_keys_file(&format!("anchor/{room}"))?.flatten();
            let anchors: PinTrail<_> = records.get_from_keys_file(&format!("anchors/{room}"))?.unwrap_or_default();
            pins.subject = subjects.get(&room).cloned().unwrap_or_default();
            pins.creation = records.get_from_keys_file(&format!("creation/{room}"))?.flatten();
            pins.anchors = anchors.reconciled_with(anchor);
            pins.lineage = records.get_from_keys_file(&format!("lineage/{room}"))?.flatten();
        }
        pins.ended.extend(records.get_from_keys_file::<Vec<u64>>(&format!("ended/{room}"))?.unwrap_or_default());
        records.put(&name, &pins);
    }
    Ok(())
}
