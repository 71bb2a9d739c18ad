//! Verifies the sealed segments of all groups slowly and continuously, one after another, and repairs damaged
//! ones.

use std::sync::Arc;
use std::time::Duration;

use crate::env::{Env, WatchReceiver, sleep};
use crate::group::Group;
use crate::repair::Repair;
use crate::watched::WatchReceiverOf;

/// Pause before each pass over all segments. The first pause also keeps scrubbing from slowing the node's startup.
const PAUSE_BETWEEN_PASSES: Duration = Duration::from_secs(60);

/// Minimum duration of a pass over all segments, so that an idle node does not reread a small store constantly.
const SCRUB_PASS_SECONDS_MIN: u64 = 3600;

/// Verifies sealed segments continuously until the store stops, at no more than `bytes_per_second`. A rate of 0
/// disables this.
pub(super) async fn run_scrubber<E: Env>(
    groups: Vec<Group<E>>,
    bytes_per_second: u64,
    mut stop: WatchReceiverOf<E, bool>,
) {
    if bytes_per_second == 0 {
        return;
    }
    tokio::select! {
        biased;
        _ = stop.changed() => {}
        () = scrub_forever(&groups, bytes_per_second) => {}
    }
}

async fn scrub_forever<E: Env>(groups: &[Group<E>], bytes_per_second: u64) {
    loop {
        sleep::<E>(PAUSE_BETWEEN_PASSES).await;
        let mut files = Vec::new();
        for segments in groups.iter().map(|group| &group.0.replica.segments) {
            let entries = segments.scrubbable().into_iter().filter_map(|id| segments.sealed(id));
            files.extend(entries.map(|entry| (segments, entry)));
        }
        let pace = scrub_rate(files.iter().map(|(_, entry)| entry.length).sum(), bytes_per_second);
        let pause = |bytes: u64| sleep::<E>(Duration::from_secs_f64(bytes as f64 / pace as f64));
        for (segments, entry) in files {
            segments.scrub(entry.id, pause).await;
        }
    }
}

/// Returns the rate for verifying `bytes` of segments: slow enough to take an hour, and at most `bytes_per_second`.
fn scrub_rate(bytes: u64, bytes_per_second: u64) -> u64 {
    (bytes / SCRUB_PASS_SECONDS_MIN).clamp(1, bytes_per_second)
}

/// Requests a new snapshot of a group whenever a peer asks for the group's state for a repair. The existing snapshot
/// may be damaged, or too old for the peer's log.
pub(super) async fn snapshot_on_peer_request<E: Env>(
    groups: Vec<Group<E>>,
    repair: Arc<Repair<E>>,
    mut stop: WatchReceiverOf<E, bool>,
) {
    let mut asked = repair.asked();
    loop {
        tokio::select! {
            biased;
            _ = stop.changed() => return,
            changed = asked.changed() => if changed.is_err() { return },
        }
        let wanted = *asked.borrow_watched();
        groups.iter().filter(|group| Some(group.id()) == wanted).for_each(|group| group.0.replica.request_snapshot());
    }
}

/// Fetches damaged segments of a group from the other nodes as soon as they are found.
pub(super) async fn repair_damaged_segments<E: Env>(
    group: Group<E>,
    repair: Arc<Repair<E>>,
    mut stop: WatchReceiverOf<E, bool>,
) {
    let segments = &group.0.replica.segments;
    let mut damage = segments.damage();
    let mending = async {
        loop {
            for entry in segments.damaged().into_iter().filter_map(|id| segments.sealed(id)) {
                match repair.segment(group.id(), &entry).await {
                    Ok(true) => segments.mark_repaired(entry.id),
                    Ok(false) => {}
                    Err(error) => tracing::error!(%error, "a damaged segment could not be repaired"),
                }
            }
            if damage.changed().await.is_err() {
                return;
            }
        }
    };
    tokio::select! {
        biased;
        _ = stop.changed() => {}
        () = mending => {}
    }
}

#[cfg(test)]
mod tests {
    use super::scrub_rate;

    #[test]
    fn a_small_store_is_read_once_an_hour_and_a_large_one_at_the_pace_allowed() {
        let mib = 1 << 20;
        assert_eq!(scrub_rate(3600 * mib, 2 * mib), mib);
        assert_eq!(scrub_rate(1 << 40, 2 * mib), 2 * mib);
        assert_eq!(scrub_rate(0, 1), 1, "never nothing: it is divided by");
    }
}
