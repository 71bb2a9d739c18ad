//! Compaction: the leader of a shard decides which segment files are rewritten, and proposes each rewrite.
//!
//! The leader rewrites sparse files to free their space, and merges small files. During a wipe, it rewrites every file
//! that contains deleted bytes. It first computes the new file without writing it, so that the log entry can state the
//! file's hash. Compaction keeps no essential state of its own: the next leader continues from the rows.

mod choice;
mod survey;

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use prost::Message;
use unibus_machine::level::WIPES_LEVEL;
use unibus_machine::{FLOORS_MAX, GAPS_MAX, Gaps, Omissions};
use unibus_proto::id::RoomId;
use unibus_proto::log::{Proposal, RoomRange, RoomSequence, SegmentRewrite, WipeDone, proposal::Command, reply::Reply};
use unibus_proto::position::Sequence;
use unibus_proto::row::Wipes;
use unibus_proto::stored::segment::{last_segment, rewritten_id};

use crate::env::{Env, InstantOf, WatchReceiver, now, pause, timeout};
use crate::error::StoreError;
use crate::group::Group;
use crate::replica::RewriteLimiter;
use crate::segment::{CopyError, TimelineError};
use crate::watched::WatchReceiverOf;
use choice::FileUsage;
use survey::Survey;

/// Interval at which the leader checks whether a wipe (removal of deleted data from the files) has begun.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Minimum interval at which the leader looks for segment files of which at least a third is deleted.
const COMPACTION_CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Extra time, per segment file, between two searches for files to compact. It keeps a shard with many files from being
/// examined constantly.
const COMPACTION_CHECK_INTERVAL_PER_FILE: Duration = Duration::from_millis(2);
/// Timeout for committing a proposal. After a timeout, the next round of compaction plans again.
const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(5);

/// The reason why a round of compaction ended early. The next round tries again.
#[derive(Debug, thiserror::Error)]
enum CompactionError {
    #[error(transparent)]
    Read(#[from] TimelineError),
    #[error(transparent)]
    Copy(#[from] CopyError),
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error("{0}")]
    Other(String),
}

struct Compactor<E: Env> {
    group: Group<E>,
    rewrite_limiter: Arc<RewriteLimiter<E>>,
    segment_bytes: u64,
    survey: Survey<E>,
    /// The earliest time at which the files are next examined for compaction.
    next_survey_at: InstantOf<E>,
    /// The applied log index at the last search for files to compact, if that search found no file with a third or more
    /// deleted. No new search runs until the applied index changes.
    last_clean_index: Option<u64>,
}

/// Compacts a shard whenever this node leads it, until the store stops.
pub(super) async fn run_compactor<E: Env>(
    group: Group<E>,
    rewrite_limiter: Arc<RewriteLimiter<E>>,
    segment_bytes: u64,
    mut stop: WatchReceiverOf<E, bool>,
) {
    let survey = Survey::new();
    let mut compactor =
        Compactor { group, rewrite_limiter, segment_bytes, survey, next_survey_at: now::<E>(), last_clean_index: None };
    let work = async {
        loop {
            pause::<E>(POLL_INTERVAL).await;
            if compactor.group.is_leader()
                && let Err(error) = Box::pin(compactor.run_compaction_round()).await
            {
                tracing::debug!(group = %compactor.group.id(), %error, "compaction is put off");
            }
        }
    };
    tokio::select! {
        biased;
        _ = stop.changed() => {}
        () = work => {}
    }
}

impl<E: Env> Compactor<E> {
    async fn run_compaction_round(&mut self) -> Result<(), CompactionError> {
        let row = self.group.view(|machine| machine.group_row());
        let wipes = row.wipes.unwrap_or_default();
        // On a full disk a wipe may have to wait for the space that this frees.
        let wiped = if wipes.asked > wipes.done { Box::pin(self.rewrite_files_for_wipe(wipes)).await } else { Ok(()) };
        let is_due = now::<E>() >= self.next_survey_at && self.last_clean_index != Some(self.group.applied_index());
        if row.feature_level >= WIPES_LEVEL && is_due {
            Box::pin(self.compact_sparse_and_small_files()).await?;
        }
        wiped
    }

    /// Rewrites the segment files that are small, or of which at least a third is deleted. Stops early if a wipe
    /// (removal of all deleted data from the files) begins.
    async fn compact_sparse_and_small_files(&mut self) -> Result<(), CompactionError> {
        let asked = self.group.view(|machine| machine.wipes()).asked;
        while self.group.view(|machine| machine.wipes()).asked == asked {
            let index = self.group.applied_index();
            let files = self.measure_files().await?;
            self.next_survey_at =
                now::<E>() + COMPACTION_CHECK_INTERVAL + COMPACTION_CHECK_INTERVAL_PER_FILE * files.len() as u32;
            let Some(chosen) = choice::choose_files_to_rewrite(&files, self.segment_bytes) else {
                self.last_clean_index = Some(index).filter(|_| !files.iter().any(FileUsage::is_sparse));
                break;
            };
            let files = &files[chosen];
            let (rewrite, _) = self.prepare_rewrite(files).await?;
            // The messages that are left of a run take more space once its record is split.
            let frees_nothing = rewrite.length >= files.iter().map(|file| file.bytes).sum();
            if frees_nothing && files.iter().any(FileUsage::is_sparse) {
                files.iter().for_each(|file| self.survey.count_as_full(file.id));
                continue;
            }
            self.propose_rewrite(rewrite).await?;
        }
        Ok(())
    }

    /// Rewrites each segment file that still holds deleted data which the current wipe must remove from disk. Then
    /// records in the log that this is done (`WipeDone`).
    async fn rewrite_files_for_wipe(&mut self, wipes: Wipes) -> Result<(), CompactionError> {
        let mut rewrites = self.group.view(|machine| machine.group_row().rewrites);
        let mut files = self.measure_files().await?;
        let surveyed = files.last().map_or(0, |file| last_segment(file.id) + 1);
        let unsealed = self.group.view(|machine| machine.segment_files(surveyed, 1));
        if unsealed.first().is_some_and(|(segment, _)| *segment < wipes.below_segment) {
            return Ok(());
        }

        // Deletions may go on for ever, so each file is chosen once.
        let is_dirty =
            |file: &&FileUsage| file.rooms_with_deletions > 0 || (1..=wipes.expired_ms).contains(&file.expires_ms);
        let mut todo: BTreeSet<u64> = files.iter().filter(is_dirty).map(|file| file.id).collect();
        for (room, sequence) in self.group.view(|machine| machine.erasing(None)) {
            todo.extend(self.group.0.replica.segments.find_file_of_record(room, Sequence(sequence)).await?);
        }
        while let Some(at) = files.iter().position(|file| todo.contains(&file.id)) {
            let chosen = choice::extend_with_neighbours(&files, at..at + 1, self.segment_bytes);
            let (rewrite, incomplete) = self.prepare_rewrite(&files[chosen]).await?;
            self.propose_rewrite(rewrite).await?;
            todo.extend(incomplete);
            rewrites += 1;
            files = self.measure_files().await?;
        }
        // A rewrite that was proposed before the wipe, and committed late, may have carried deleted bytes to a new
        // file.
        if self.group.view(|machine| machine.group_row().rewrites) != rewrites {
            return Ok(());
        }
        self.propose(Command::WipeDone(WipeDone { number: wipes.asked })).await
    }

    async fn measure_files(&mut self) -> Result<Vec<FileUsage>, CompactionError> {
        self.group.0.replica.wait_for_rewrites().await?;
        Ok(self.survey.measure_files(&self.group).await?)
    }

    /// Computes the log entry that compacts the adjacent segment `files` into one. An entry can list the deletions of
    /// only a limited number of rooms and gaps. If some did not fit, also returns the new file's id, so that the caller can
    /// compact it again.
    async fn prepare_rewrite(&self, files: &[FileUsage]) -> Result<(SegmentRewrite, Option<u64>), CompactionError> {
        let segments = &self.group.0.replica.segments;
        let row = self.group.view(|machine| machine.group_row());
        let number = row.rewrites.saturating_add(1);
        let sources: Vec<u64> = files.iter().map(|file| file.id).collect();
        let id = rewritten_id(sources.last().copied().map_or(0, last_segment), number);
        let (omissions, gaps, is_complete) = self.collect_omissions(&sources, row.wipes.unwrap_or_default()).await?;

        self.require_space(files.iter().map(|file| file.live_bytes).sum()).await?;
        let new =
            Box::pin(segments.dry_run_rewrite(&sources, (id, &omissions, &gaps), &self.rewrite_limiter.rate_limiter))
                .await?;

        let place = |(room, sequence): (RoomId, u64)| RoomSequence { room_id: room.to_bytes(), sequence };
        let rewrite = SegmentRewrite {
            number,
            files: sources,
            floors: omissions.floors.into_iter().map(place).collect(),
            erased: omissions.erased.into_iter().map(place).collect(),
            expired_ms: omissions.expired_ms,
            length: new.entry.length,
            hash: new.entry.hash.to_vec().into(),
            expires_ms: new.expires_ms,
            gaps: gaps
                .ranges()
                .map(|(room, Range { start, end })| RoomRange { room_id: room.to_bytes(), start, end })
                .collect(),
        };
        Ok((rewrite, (!is_complete).then_some(id)))
    }

    async fn propose_rewrite(&self, rewrite: SegmentRewrite) -> Result<(), CompactionError> {
        let (files, bytes) = (rewrite.files.len(), rewrite.length);
        self.require_space(bytes).await?;
        self.propose(Command::SegmentRewrite(rewrite)).await?;
        tracing::debug!(group = %self.group.id(), files, bytes, "rewrote segments");
        Ok(())
    }

    async fn require_space(&self, file_bytes: u64) -> Result<(), CompactionError> {
        let space = self.group.space();
        let needed = file_bytes + space.marks().reserve_bytes;
        let found = space.require_free_bytes("a rewritten segment file, in addition to the reserve", needed).await;
        found.map_err(CompactionError::Other)
    }

    /// Returns what a rewrite of `sources` should leave out, and whether that covers all of their deleted records.
    async fn collect_omissions(
        &self,
        sources: &[u64],
        wipes: Wipes,
    ) -> Result<(Omissions, Gaps, bool), CompactionError> {
        let mut omissions = Omissions { expired_ms: wipes.expired_ms, ..Omissions::default() };
        let erasing: BTreeSet<_> = self.group.view(|machine| machine.erasing(None)).into_iter().collect();
        let mut found_gaps = Vec::new();
        for id in sources {
            let rooms = self.group.0.replica.segments.read_rooms_in_file(*id).await?;
            let deleted = survey::find_deleted_records(&self.group, &rooms).await;
            omissions.floors.extend(deleted.floors);
            found_gaps.extend(deleted.gaps.ranges());
            for (room, runs) in &rooms {
                omissions.erased.extend(erasing.range((*room, runs.first.0)..(*room, runs.end().0)));
            }
        }
        let is_complete = omissions.floors.len() <= FLOORS_MAX;
        if !is_complete && sources.len() > 1 {
            return Err(CompactionError::Other(
                "more rooms have deleted entries than when the files were chosen".into(),
            ));
        }
        omissions.floors = omissions.floors.into_iter().take(FLOORS_MAX).collect();
        let is_complete = is_complete && found_gaps.len() <= GAPS_MAX;
        // The longest gaps free the most space.
        found_gaps.sort_by_key(|(_, range)| Reverse(range.end - range.start));
        let mut gaps = Gaps::default();
        found_gaps.into_iter().take(GAPS_MAX).for_each(|(room, range)| gaps.insert(room, range));
        Ok((omissions, gaps, is_complete))
    }

    async fn propose(&self, command: Command) -> Result<(), CompactionError> {
        // Log time stays as it is.
        let proposal = Proposal { at_ms: 0, command: Some(command), ..Proposal::default() }.encode_to_vec().into();
        let why = match timeout::<E, _>(PROPOSAL_TIMEOUT, self.group.propose(proposal)).await {
            Some(Ok(committed)) => match committed.reply.reply {
                Some(Reply::Rejected(reject)) => reject.message,
                _ => return Ok(()),
            },
            Some(Err(error)) => error.to_string(),
            None => format!("not committed within {PROPOSAL_TIMEOUT:?}"),
        };
        Err(CompactionError::Other(why))
    }
}
