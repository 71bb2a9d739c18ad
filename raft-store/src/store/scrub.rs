//! Verifies the sealed segments of all groups slowly and continuously, one after another, and repairs damaged
//! ones.

use std::sync::Arc;
use std::time::Duration;

use crate::env::{Env, WatchReceiver, sleep};
use crate::group::Group;
use crate::repair::Repair;
use crate::watched::WatchReceiverOf;

/// Pause before each round. The first one also keeps this work out of the node's start.
const PAUSE: Duration = Duration::from_secs(60);

/// Shortest duration of a round, so that an idle node does not keep reading a small store.
const ROUND_SECONDS: u64 = 3600;

/// Verifies segments until the store stops, at `bytes_per_second` at most; 0 turns it off.
pub(super) async fn run<E: Env>(groups: Vec<Group<E>>, bytes_per_second: u64, mut stop: WatchReceiverOf<E, bool>) {
    if bytes_per_second == 0 {
        return;
    }
    tokio::select! {
        biased;
        _ = stop.changed() => {}
        () = rounds(&groups, bytes_per_second) => {}
    }
}

async fn rounds<E: Env>(groups: &[Group<E>], bytes_per_second: u64) {
    loop {
        sleep::<E>(PAUSE).await;
        let mut files = Vec::new();
        for segments in groups.iter().map(|group| &group.0.replica.segments) {
            let entries = segments.scrubbable().into_iter().filter_map(|id| segments.sealed(id));
            files.extend(entries.map(|entry| (segments, entry)));
        }
        let pace = pace(files.iter().map(|(_, entry)| entry.length).sum(), bytes_per_second);
        let pause = |bytes: u64| sleep::<E>(Duration::from_secs_f64(bytes as f64 / pace as f64));
        for (segments, entry) in files {
            segments.scrub(entry.id, pause).await;
        }
    }
}

/// The rate of a round over `bytes`, in bytes per second.
fn pace(bytes: u64, bytes_per_second: u64) -> u64 {
    (bytes / ROUND_SECONDS).clamp(1, bytes_per_second)
}

/// Builds a snapshot of a group when another node asks for its state. The latest one may be older than that
/// node's log, or damaged.
pub(super) async fn renew<E: Env>(groups: Vec<Group<E>>, repair: Arc<Repair<E>>, mut stop: WatchReceiverOf<E, bool>) {
    let mut asked = repair.asked();
    loop {
        tokio::select! {
            biased;
            _ = stop.changed() => return,
            changed = asked.changed() => if changed.is_err() { return },
        }
        let wanted = *asked.borrow_watched();
        groups.iter().filter(|group| Some(group.id()) == wanted).for_each(|group| group.0.replica.ask_snapshot());
    }
}

/// Fetches damaged segments of a group from the other nodes as soon as they are found.
pub(super) async fn mend<E: Env>(group: Group<E>, repair: Arc<Repair<E>>, mut stop: WatchReceiverOf<E, bool>) {
    let segments = &group.0.replica.segments;
    let mut damage = segments.damage();
    let mending = async {
        loop {
            for entry in segments.damaged().into_iter().filter_map(|id| segments.sealed(id)) {
                match repair.segment(group.id(), &entry).await {
                    Ok(true) => segments.mended(entry.id),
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
    use super::pace;

    #[test]
    fn a_small_store_is_read_once_an_hour_and_a_large_one_at_the_pace_allowed() {
        let mib = 1 << 20;
        assert_eq!(pace(3600 * mib, 2 * mib), mib);
        assert_eq!(pace(1 << 40, 2 * mib), 2 * mib);
        assert_eq!(pace(0, 1), 1, "never nothing: it is divided by");
    }
}
