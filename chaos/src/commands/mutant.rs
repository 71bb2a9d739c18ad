//! Planted bugs by name, and the gate that requires each of them to be caught.

use std::process::ExitCode;

use clap::ValueEnum;

use super::sim::{Scenario, Sim, name};
use super::sweep;

/// A bug that the checkers must catch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Mutant {
    /// The write-ahead log answers before its fsync.
    AckBeforeFsync,
    /// A failed sync of the log counts as a good one.
    FailedSyncIgnored,
    /// A torn end of the log is accepted as it is.
    TornTailAccepted,
    /// A follower skips one of 97 entries.
    FollowerSkipsAnEntry,
    /// Snapshots lack the producers.
    SnapshotWithoutProducers,
    /// A snapshot takes over files of rows that have changed since the last one.
    ChangedRowsUnnoticed,
    /// `apply` iterates over a hash table with random keys.
    HashOrderInApply,
    /// A row holds a value that differs between replicas.
    NoiseInARow,
    /// One of 50 sequences of a timeline is skipped.
    SequenceSkipped,
    /// A message that is sent again is stored again.
    StoredAgain,
    /// The answer to a repeated message names another sequence.
    RetryAnsweredOtherwise,
    /// A repeated request is decided again.
    RequestForgotten,
    /// A one-time key is handed out and stays available.
    KeyTwice,
    /// A consumer ignores acknowledgements.
    AckForgotten,
    /// A consumer drops messages that are due again instead of handing them out.
    RedeliveryDropped,
    /// A delivery counts although the answer of its fetch was lost.
    LostDeliveryCounted,
    /// A consumer with a key hands out all messages at once.
    KeyIgnored,
    /// Messages go when the fastest consumer is done, and not the slowest.
    SlowestIgnored,
    /// A new room gets none of the consumers whose filters select it.
    LateRoomIgnored,
    /// A room that gets a message is not listed as having work.
    WorkNotIndexed,
    /// Dead letters that are to be tried again are dropped.
    RevivedDropped,
    /// Message ids are forgotten at once.
    IdsForgottenEarly,
    /// A purge is acknowledged, and deletes nothing.
    PurgeIgnored,
    /// An erase is acknowledged, and changes nothing.
    EraseIgnored,
    /// A rewritten segment file lacks the first entry that each room keeps.
    RewriteDropsOneMore,
    /// A rewritten segment file has the whole record of a run, although some of its messages are deleted.
    RewriteKeepsDeletedOfRun,
    /// A read returns an erased message with the rest of its record, until its file is rewritten.
    ErasedInRunServed,
    /// A wipe leaves the files of the write-ahead log as they are.
    WipeLeavesLog,
    /// A room that was removed can be read on.
    RemovalIgnored,
    /// A node that is cut off goes on deciding who may read and publish in ephemeral rooms.
    LeaseNeverLapses,
    /// A member who was removed from a room still receives its messages.
    RemovalUnnoticed,
    /// Open streams do not notice that a user's access is gone.
    FenceUnnoticed,
    /// Shards are not told that a user's access is gone.
    FenceNotTold,
    /// Shards ignore the news that a user's access is gone.
    AccessChangeIgnored,
    /// A subscriber that changes nodes resumes one entry too late.
    ResumeOneLate,
    /// A subscriber that changes nodes resumes one entry too early.
    ResumeOneEarly,
    /// A leader answers reads without confirming that it still leads.
    ReadsUnconfirmed,
    /// A leader accepts answers to earlier heartbeats as the confirmation of a read (rarely caught).
    ReadsByOpenraft,
    /// Log time follows the clock of the leader alone.
    OneClockDecides,
    /// A node with an older copy of its directory goes on voting.
    OldCopyVotes,
    /// A backup has what one node has applied, which may lack acknowledged messages.
    BackupUnconfirmed,
    /// A restored cluster hands out one-time keys from before.
    KeysSurviveRestore,
    /// After a restore, subscribers resume at their old positions.
    CutIgnored,
    /// The acknowledgement of a job that a restore has lost settles the job that has its sequence.
    LostJobAcknowledged,
    /// New letters get the sequences of those that a restore has lost.
    LetterSequencesReused,
    /// A device gives keys to a member whose removal a restore has lost.
    LostRemovalForgotten,
    /// Messages are stored under a keyring of an earlier roster, which a new member cannot open.
    OldKeyringAccepted,
    /// A device does not pin the room that it has created (caught by the scenario lying-nodes).
    OwnRoomUnpinned,
    /// A restarted leader stands for election at once (needs no special build; the scenario leader-restore must pass).
    EnableLeaderRestore,
    /// An answer to a heartbeat counts only if it comes before the next heartbeat is due.
    LateHeartbeatsLost,
    /// A repeated write of a key is judged again.
    WriteJudgedAgain,
    /// A node reads keys from its own replica, which may be behind.
    StateBarrierSkipped,
    /// Keys expire without a change that watchers see.
    SilentExpiry,
    /// Revisions are counted from 1 on, so that fencing tokens repeat after a restore.
    RevisionsCounted,
    /// A write is accepted although its lock was lost.
    FenceUnchecked,
    /// A schedule stays at the occurrence that has just fired.
    ScheduleNotAdvanced,
}

impl Mutant {
    /// Plants the bug in the whole process.
    #[cfg(feature = "mutants")]
    pub fn plant(self) -> Result<(), String> {
        // Each crate knows its own bugs.
        unibus_trust::mutants::enable(&name(self));
        unibus_raft_store::mutants::enable(name(self).leak());
        Ok(())
    }

    /// Refuses: this build has no planted bugs.
    #[cfg(not(feature = "mutants"))]
    pub fn plant(self) -> Result<(), String> {
        if self == Self::EnableLeaderRestore {
            return Ok(());
        }
        Err("--mutant: this build has no planted bugs; build with `--features mutants`".into())
    }
}

/// Tries each planted bug on one seed after another until it is caught, on as many seeds as `sim` names.
pub fn gate(sim: &Sim) -> ExitCode {
    let mut escaped = 0;
    println!("| planted bug | caught as | seeds |\n|---|---|---|");
    let rare = [Mutant::EnableLeaderRestore, Mutant::ReadsByOpenraft];
    let of_walk = [Mutant::LateRoomIgnored, Mutant::WorkNotIndexed, Mutant::RevivedDropped, Mutant::IdsForgottenEarly];
    for mutant in Mutant::value_variants().iter().filter(|mutant| !rare.contains(mutant) && !of_walk.contains(mutant)) {
        let scenario = (*mutant == Mutant::OwnRoomUnpinned).then_some(Scenario::LyingNodes);
        let sim = Sim { mutant: Some(*mutant), scenario, every_mutant: false, ..sim.clone() };
        match sweep::until_caught(&sim) {
            Ok(Some((seeds, broken))) => println!("| `{}` | {broken} | {seeds} |", name(*mutant)),
            Ok(None) => {
                escaped += 1;
                println!("| `{}` | **not caught** | {} |", name(*mutant), sim.seeds);
            }
            Err(why) => {
                eprintln!("{why}");
                return ExitCode::from(3);
            }
        }
    }
    ExitCode::from(u8::from(escaped > 0))
}
