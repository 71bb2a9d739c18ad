//! Opens the messages that schedules publish in encrypted and signed rooms. Such a message carries the schedule as its
//! author signed it, so the reader checks that the nodes have fired it at one of its times, and only once.

use std::collections::{BTreeMap, VecDeque};

use prost::Message as _;
use unibus_proto::signed::sha256;
use unibus_proto::state::{DUE_HEADER, MISSED_HEADER, PROOF_HEADER, SCHEDULE_HEADER, firing_headers};
use unibus_proto::v1::timetable::Times;
use unibus_proto::v1::{RoomRole, SealedBody, StateContent, StateEntry, StateKind, StateTerms};

use super::entries::open_entry;
use crate::e2e::keyrings::tickets::KeyringReader;
use crate::e2e::messages::Opened;
use crate::e2e::messages::inbound::Plaintext;
use crate::error::refusal::Refusal;
use crate::trust::rooms::VerifiedRooms;
use crate::trust::verifier::Verifier;
use crate::{Error, Position, Received};

/// The maximum number of schedule occurrences that a reader remembers to detect replays. They take about 6 MiB.
const REMEMBERED_FIRINGS_MAX: usize = 65_536;
/// The tolerated difference between the clocks of a schedule's author, the nodes and the reader, in milliseconds.
const CLOCK_SKEW_MAX_MS: u64 = 5 * 60_000;

/// Identifies one firing of a schedule: the hash of the schedule's signature, and the due time in milliseconds since
/// the Unix epoch.
type Occurrence = ([u8; 16], u64);

/// The occurrences of schedules that a reader has seen, with their positions, in order to detect replays.
#[derive(Default)]
pub(crate) struct SeenFirings {
    stored_at: BTreeMap<Occurrence, Position>,
    occurrences_oldest_first: VecDeque<Occurrence>,
}

impl SeenFirings {
    /// Remembers where a schedule's occurrence was stored. Returns whether it was seen before at another sequence, with
    /// no restore of the cluster in between.
    fn is_replay(&mut self, occurrence: Occurrence, place: Position) -> bool {
        if let Some(first) = self.stored_at.get_mut(&occurrence) {
            if !first.is_in_history(place.history) {
                *first = place;
            }
            return first.sequence != place.sequence;
        }
        self.stored_at.insert(occurrence, place);
        self.occurrences_oldest_first.push_back(occurrence);
        if self.occurrences_oldest_first.len() > REMEMBERED_FIRINGS_MAX
            && let Some(oldest) = self.occurrences_oldest_first.pop_front()
        {
            self.stored_at.remove(&oldest);
        }
        false
    }
}

/// True if a message claims to come from a signed schedule.
pub(crate) fn is_firing(message: &Received) -> bool {
    message.headers.last().is_some_and(|header| header.name == PROOF_HEADER)
}

/// Reconstructs a signed schedule from a message that the schedule has published. Returns the schedule, and the time at
/// which the message was due, in milliseconds. Returns `None` unless the message has exactly the headers that a
/// schedule's message must have.
fn parse_firing(message: &Received, is_encrypted: bool) -> Option<(StateEntry, u64)> {
    let (proof, shown) = message.headers.split_last()?;
    let mut content = StateContent::from_proof(&proof.value)?;
    content.body =
        if is_encrypted { SealedBody::decode(message.body.clone()).ok()?.ciphertext } else { message.body.clone() };

    let added = shown.strip_prefix(&content.terms.as_ref()?.headers[..])?;
    let value = |name: &str| added.iter().find(|header| header.name == name).map(|header| &header.value);
    let name = value(SCHEDULE_HEADER)?.clone();
    let due_ms = value(DUE_HEADER)?.parse().ok()?;
    let missed = value(MISSED_HEADER).map_or(Some(0), |missed| missed.parse().ok())?;
    let is_exact = added == firing_headers(&name, due_ms, missed) && !message.ephemeral;

    let entry = StateEntry {
        kind: StateKind::Schedule.into(),
        name,
        user: message.user.to_string(),
        device_id: message.device.to_bytes(),
        content: Some(content),
        ..StateEntry::default()
    };
    is_exact.then_some((entry, due_ms))
}

/// Checks that the schedule's timetable includes `due_ms`, and that this time has come. Returns the time that
/// identifies the occurrence, in milliseconds since the Unix epoch.
fn check_due_time(terms: &StateTerms, due_ms: u64, now_ms: u64) -> Result<u64, Refusal> {
    let timetable = terms.timetable.as_ref().filter(|timetable| timetable.check().is_ok()).ok_or(Refusal::Forged)?;
    let occurrence_ms = match timetable.times {
        // A delay runs on log time, which the reader does not know.
        Some(Times::AfterMs(delay_ms)) => terms.signed_ms.saturating_add(delay_ms),
        Some(Times::AtMs(time_ms)) if time_ms.max(1) == due_ms => time_ms,
        _ => {
            // A schedule that is put again keeps the one occurrence that was already due.
            let is_late_enough = timetable
                .next_after(due_ms)
                .is_none_or(|next| next.saturating_add(CLOCK_SKEW_MAX_MS) > terms.signed_ms);
            if timetable.next_after(due_ms.saturating_sub(1)) != Some(due_ms) || !is_late_enough {
                return Err(Refusal::Forged);
            }
            due_ms
        }
    };
    // The reader's clock may be the wrong one, so an early message is to be tried again.
    if occurrence_ms > now_ms.saturating_add(CLOCK_SKEW_MAX_MS) { Err(Refusal::KeyPending) } else { Ok(occurrence_ms) }
}

impl SeenFirings {
    /// Verifies and decrypts a message that a schedule has published. Removes the header with the schedule's signature
    /// from a valid message, and the body from an invalid one.
    pub async fn open(
        &mut self,
        verifier: &Verifier,
        rooms: &mut VerifiedRooms,
        keyrings: &mut KeyringReader,
        mut message: Received,
    ) -> Result<Opened, Error> {
        let opened = self.verify_firing(verifier, rooms, keyrings, &message).await?;
        let refusal = opened.as_ref().err().copied();
        match opened {
            Ok(plaintext) => {
                message.headers.pop();
                plaintext.replace_in(&mut message);
            }
            Err(_) => message.body.clear(),
        }
        Ok(Opened { message, refusal, is_plain: false })
    }

    async fn verify_firing(
        &mut self,
        verifier: &Verifier,
        rooms: &mut VerifiedRooms,
        keyrings: &mut KeyringReader,
        message: &Received,
    ) -> Result<Result<Plaintext, Refusal>, Error> {
        let room = message.room_id;
        let is_encrypted = !rooms.is_signed(&message.subject, room);
        let Some((entry, due_ms)) = parse_firing(message, is_encrypted) else { return Ok(Err(Refusal::Forged)) };
        let mut author = match open_entry(verifier, rooms, keyrings, room, &entry).await? {
            Ok(author) => author,
            Err(refusal) => return Ok(Err(refusal)),
        };

        let may_publish = |rooms: &VerifiedRooms| {
            let roster = &rooms[room];
            let standing = roster.role_and_key_at(&message.user, message.sequence.0);
            standing.is_some_and(|(role, pinned)| role >= RoomRole::Member && pinned == author.fingerprint)
                && !roster.has_ended_device(&message.device.0, message.sequence.0)
        };
        if !may_publish(rooms) {
            verifier.read_roster(rooms, room).await?;
        }
        if !may_publish(rooms) {
            return Ok(Err(Refusal::GhostSender));
        }

        if let Some((headers, _)) = &mut author.plaintext.labels {
            let signed_count = entry.terms().map_or(0, |terms| terms.headers.len());
            headers.extend_from_slice(&message.headers[signed_count..message.headers.len() - 1]);
        }
        let content = entry.content.unwrap_or_default();
        let schedule = *sha256(&content.signature).first_chunk().expect("a hash has 32 bytes");
        let now_ms = verifier.client().core.platform.wall_ms();
        let occurrence = match check_due_time(&content.terms.unwrap_or_default(), due_ms, now_ms) {
            Ok(occurrence_ms) => (schedule, occurrence_ms),
            Err(refusal) => return Ok(Err(refusal)),
        };

        let place_in = |rooms: &VerifiedRooms| Position::of(message, rooms[room].history());
        // A restore that has lost a firing makes it fire again, and the roster tells of that restore.
        if self.is_replay(occurrence, place_in(rooms)) {
            verifier.read_roster(rooms, room).await?;
        }
        if self.is_replay(occurrence, place_in(rooms)) {
            // A rollback of all disks does the same, and only the position of the first firing tells of it.
            let first = self.stored_at[&occurrence];
            if first.time_ms().is_none() || verifier.client().cut_before(first).await?.is_none() {
                return Ok(Err(Refusal::Replay));
            }
            self.stored_at.insert(occurrence, place_in(rooms));
        }
        Ok(Ok(author.plaintext))
    }
}
