//! Compaction: the leader of a shard decides which segment files are rewritten, and proposes each rewrite.
//!
//! It rewrites sparse files to free their space, joins small files, and during a wipe rewrites every file that has
//! deleted bytes. It first computes the new file without writing it, so that the log can state its hash. It keeps no
//! state that matters: the next leader continues from the rows.

mod choice;
mod survey;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use prost::Message;
use unibus_machine::{FLOORS_MAX, Omissions};
use unibus_proto::feature::WIPES_LEVEL;
use unibus_proto::id::RoomId;
use unibus_proto::log::{Proposal, RoomSequence, SegmentRewrite, WipeDone, proposal::Command, reply::Reply};
use unibus_proto::position::Sequence;
use unibus_proto::row::Wipes;
use unibus_proto::stored::segment::{last_segment, rewritten_id};

use crate::env::{Env, InstantOf, WatchReceiver, now, pause, timeout};
use crate::error::StoreError;
use crate::group::Group;
use crate::replica::Copier;
use crate::segment::{CopyError, TimelineError};
use crate::watched::WatchReceiverOf;
use choice::File;
use survey::Survey;

/// Interval at which the leader checks whether a wipe has begun.
const PERIOD: Duration = Duration::from_secs(1);
/// Shortest interval at which it looks for sparse files.
const SURVEY_PERIOD: Duration = Duration::from_secs(2);
/// Time that each file adds to that interval, so that a large shard is not surveyed all the time.
const SURVEY_PERIOD_PER_FILE: Duration = Duration::from_millis(2);
/// Longest wait for the commit of a proposal. The next round plans again.
const PATIENCE: Duration = Duration::from_secs(5);

/// The reason why a round ended early. The next one tries again.
#[derive(Debug, thiserror::Error)]
enum Interrupted {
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
    copier: Arc<Copier<E>>,
    segment_bytes: u64,
    survey: Survey<E>,
    /// The earliest time of the next survey.
    survey_at: InstantOf<E>,
    /// The applied index at the last survey, if that found no sparse file.
    clean_at: Option<u64>,
}

/// Compacts a shard whenever this node leads it, until the store stops.
pub(super) async fn run<E: Env>(
    group: Group<E>,
    copier: Arc<Copier<E>>,
    segment_bytes: u64,
    mut stop: WatchReceiverOf<E, bool>,
) {
    let survey = Survey::new();
    let mut compactor = Compactor { group, copier, segment_bytes, survey, survey_at: now::<E>(), clean_at: None };
    let work = async {
        loop {
            pause::<E>(PERIOD).await;
            if compactor.group.is_leader()
                && let Err(error) = Box::pin(compactor.round()).await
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
    async fn round(&mut self) -> Result<(), Interrupted> {
        let row = self.group.view(|machine| machine.group_row());
        let wipes = row.wipes.unwrap_or_default();
        // On a full disk a wipe may have to wait for the space that this frees.
        let wiped = if wipes.asked > wipes.done { Box::pin(self.wipe(wipes)).await } else { Ok(()) };
        let is_due = now::<E>() >= self.survey_at && self.clean_at != Some(self.group.applied_index());
        if row.feature_level >= WIPES_LEVEL && is_due {
            Box::pin(self.free_space()).await?;
        }
        wiped
    }

    /// Rewrites the files that are sparse or small now, unless a wipe begins in between.
    async fn free_space(&mut self) -> Result<(), Interrupted> {
        let asked = self.group.view(|machine| machine.wipes()).asked;
        while self.group.view(|machine| machine.wipes()).asked == asked {
            let index = self.group.applied_index();
            let files = self.files().await?;
            self.survey_at = now::<E>() + SURVEY_PERIOD + SURVEY_PERIOD_PER_FILE * files.len() as u32;
            let Some(chosen) = choice::next(&files, self.segment_bytes) else {
                self.clean_at = Some(index).filter(|_| !files.iter().any(File::is_sparse));
                break;
            };
            self.rewrite(&files[chosen]).await?;
        }
        Ok(())
    }

    /// Rewrites each file that has bytes which a wipe must remove, and records that the wipe is done.
    async fn wipe(&mut self, wipes: Wipes) -> Result<(), Interrupted> {
        let mut rewrites = self.group.view(|machine| machine.group_row().rewrites);
        let mut files = self.files().await?;
        let surveyed = files.last().map_or(0, |file| last_segment(file.id) + 1);
        let unsealed = self.group.view(|machine| machine.segment_files(surveyed, 1));
        if unsealed.first().is_some_and(|(segment, _)| *segment < wipes.below_segment) {
            return Ok(());
        }

        // Deletions may go on for ever, so each file is chosen once.
        let is_dirty = |file: &&File| file.cut_rooms > 0 || (1..=wipes.expired_ms).contains(&file.expires_ms);
        let mut todo: BTreeSet<u64> = files.iter().filter(is_dirty).map(|file| file.id).collect();
        for (room, sequence) in self.group.view(|machine| machine.erasing(None)) {
            todo.extend(self.group.0.replica.segments.file_of(room, Sequence(sequence)).await?);
        }
        while let Some(at) = files.iter().position(|file| todo.contains(&file.id)) {
            let chosen = choice::widen(&files, at..at + 1, self.segment_bytes);
            todo.extend(self.rewrite(&files[chosen]).await?);
            rewrites += 1;
            files = self.files().await?;
        }
        // A rewrite that was proposed before the wipe, and committed late, may have carried deleted bytes to a new file.
        if self.group.view(|machine| machine.group_row().rewrites) != rewrites {
            return Ok(());
        }
        self.propose(Command::WipeDone(WipeDone { number: wipes.asked })).await
    }

    async fn files(&mut self) -> Result<Vec<File>, Interrupted> {
        self.group.0.replica.rewritten().await?;
        Ok(self.survey.files(&self.group).await?)
    }

    /// Proposes a rewrite of adjacent files. Returns the id of the new file if it still has deleted records, because
    /// they belong to more rooms than one rewrite may name.
    async fn rewrite(&self, files: &[File]) -> Result<Option<u64>, Interrupted> {
        let segments = &self.group.0.replica.segments;
        let row = self.group.view(|machine| machine.group_row());
        let number = row.rewrites.saturating_add(1);
        let sources: Vec<u64> = files.iter().map(|file| file.id).collect();
        let id = rewritten_id(sources.last().copied().map_or(0, last_segment), number);
        let (omissions, is_complete) = self.omissions(&sources, row.wipes.unwrap_or_default()).await?;

        let space = self.group.space();
        let needed = files.iter().map(|file| file.live_bytes).sum::<u64>() + space.marks().reserve_bytes;
        space
            .check("a rewritten segment file, in addition to the reserve", needed)
            .await
            .map_err(Interrupted::Other)?;
        let new = Box::pin(segments.rehearse(&sources, (id, &omissions), &self.copier.pace)).await?;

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
        };
        self.propose(Command::SegmentRewrite(rewrite)).await?;
        let before: u64 = files.iter().map(|file| file.bytes).sum();
        tracing::debug!(group = %self.group.id(), files = files.len(), before, after = new.entry.length, "rewrote segments");
        Ok((!is_complete).then_some(id))
    }

    /// The deleted parts of files, and whether these are all of them.
    async fn omissions(&self, sources: &[u64], wipes: Wipes) -> Result<(Omissions, bool), Interrupted> {
        let mut omissions = Omissions { expired_ms: wipes.expired_ms, ..Omissions::default() };
        let erasing: BTreeSet<_> = self.group.view(|machine| machine.erasing(None)).into_iter().collect();
        for id in sources {
            let rooms = self.group.0.replica.segments.rooms_of(*id).await?;
            omissions.floors.extend(survey::floors(&self.group, &rooms).await);
            for (room, runs) in &rooms {
                omissions.erased.extend(erasing.range((*room, runs.first.0)..(*room, runs.end().0)));
            }
        }
        let is_complete = omissions.floors.len() <= FLOORS_MAX;
        if !is_complete && sources.len() > 1 {
            return Err(Interrupted::Other("more rooms have deleted entries than when the files were chosen".into()));
        }
        omissions.floors = omissions.floors.into_iter().take(FLOORS_MAX).collect();
        Ok((omissions, is_complete))
    }

    async fn propose(&self, command: Command) -> Result<(), Interrupted> {
        // Log time stays as it is.
        let proposal = Proposal { at_ms: 0, command: Some(command) }.encode_to_vec().into();
        let why = match timeout::<E, _>(PATIENCE, self.group.propose(proposal)).await {
            Some(Ok(committed)) => match committed.reply.reply {
                Some(Reply::Rejected(reject)) => reject.message,
                _ => return Ok(()),
            },
            Some(Err(error)) => error.to_string(),
            None => format!("not committed within {PATIENCE:?}"),
        };
        Err(Interrupted::Other(why))
    }
}
