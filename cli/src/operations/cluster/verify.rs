//! Compares the contents of all replicas, for `unibusctl verify`.

use unibus_proto::id::GroupId;
use unibus_proto::v1::{GroupVerification, ReplicaContent, VerifyResponse};

use crate::base::exit::{Exit, Result};
use crate::base::output::{count, hex};
use crate::operations::{Context, Summary};
use crate::session::During;

/// Asks the nodes to compare the contents of their replicas of each Raft group, and returns the result.
pub async fn compare(cx: &Context) -> Result<VerifyResponse> {
    cx.client.verify().await.during("verify")
}

/// Summarises a comparison of replicas, with one line for each Raft group. The exit code is that of [`verdict`].
pub fn summary(found: &VerifyResponse) -> Summary {
    let exit = verdict(found);
    let lines = rows(found).iter().map(|row| row.join("\t")).collect();
    let mut summary = Summary { lines, exit: exit.number(), ..Summary::default() };
    for group in &found.groups {
        let differences = group.differences.iter().map(|what| format!("DIFFERS: {what}"));
        let missing = group.missing.iter().map(|what| format!("not compared: {what}"));
        summary = differences.chain(missing).fold(summary, Summary::hint);
    }
    summary.hint(describe_verdict(found, exit))
}

/// Returns the exit code for a comparison: `Failed` if replicas differ, `Partly` if some were not compared, and
/// otherwise `Done`.
pub fn verdict(found: &VerifyResponse) -> Exit {
    match () {
        () if found.groups.iter().any(|group| !group.differences.is_empty()) => Exit::Failed,
        () if found.groups.iter().any(|group| !group.missing.is_empty()) => Exit::Partly,
        () => Exit::Done,
    }
}

fn describe_verdict(found: &VerifyResponse, exit: Exit) -> String {
    match exit {
        Exit::Done => format!("all replicas of {} hold the same data", count(found.groups.len() as u64, "group")),
        Exit::Partly => "the replicas that could be compared hold the same data; the others are listed above".into(),
        _ => "replicas DIFFER: stop the node that disagrees with the majority, and keep its data directory".into(),
    }
}

fn compared_replicas(group: &GroupVerification) -> impl Iterator<Item = &ReplicaContent> {
    group.replicas.iter().filter(|replica| replica.missing.is_empty())
}

/// Returns a table row for each Raft group: its name, log index, compared replicas, segments, hash and verdict.
pub fn rows(found: &VerifyResponse) -> Vec<Vec<String>> {
    let row = |group: &GroupVerification| {
        let first = compared_replicas(group).next();
        let word = match (group.differences.is_empty(), group.missing.is_empty()) {
            (false, _) => "DIFFERS",
            (true, false) => "not all compared",
            (true, true) => "same",
        };
        vec![
            GroupId(group.group).to_string(),
            group.index.to_string(),
            format!("{} of {}", compared_replicas(group).count(), group.replicas.len()),
            first.map_or(0, |replica| replica.segments.len()).to_string(),
            first.map_or_else(|| "-".into(), |replica| hex(&replica.state_hash).chars().take(16).collect()),
            word.into(),
        ]
    };
    found.groups.iter().map(row).collect()
}
