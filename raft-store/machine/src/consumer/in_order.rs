//! Ordering keys. Entries with the same key are handed out one after another: the first that is neither acknowledged
//! nor dead goes to a worker, and the later ones wait. The state machine cannot read stored messages, so the node puts
//! the keys of the next entries into the fetch command ([`EntryKeys`]).

use std::collections::{BTreeMap, BTreeSet};

use unibus_proto::log::EntryKeys;
use unibus_proto::row::UnackedRun;
use unibus_proto::signed::sha256;
use unibus_proto::v1::Header;

/// Returns a hash of the value of `header` among a job's headers as nodes see them; 0 if it is missing.
pub fn ordering_key_hash(headers: &[Header], header: &str) -> u64 {
    // The gate, like HTTP/2, writes the names of headers in lower case.
    let similar = || headers.iter().find(|found| found.name.eq_ignore_ascii_case(header));
    let value = headers.iter().find(|found| found.name == header).or_else(similar);
    value.map_or(0, |found| {
        let hash = sha256(found.value.as_bytes());
        u64::from_le_bytes(*hash.first_chunk().expect("32 bytes")).max(1)
    })
}

/// Selects from a consumer's unacknowledged entries those that may be delivered again: the first entry of each ordering
/// key, and all entries without a key. The `due_ms` of each is the earliest log time of its delivery.
pub(super) fn redelivery_candidates(runs: &[UnackedRun]) -> Vec<UnackedRun> {
    let mut held_until = BTreeMap::new();
    for run in runs.iter().filter(|run| run.key != 0 && !run.dead && !run.waits) {
        let until: &mut u64 = held_until.entry(run.key).or_default();
        *until = run.due_ms.max(*until);
    }
    let mut seen = BTreeSet::new();
    let candidate = |run: &UnackedRun| match run.key {
        0 => Some(*run),
        key if seen.insert(key) => {
            // A retried dead letter must wait while a worker holds a later entry with the same key.
            let until = held_until.get(&key).copied().unwrap_or_default();
            Some(UnackedRun { count: 1, due_ms: run.due_ms.max(until), ..*run })
        }
        _ => None,
    };
    runs.iter().filter(|run| !run.dead).filter_map(candidate).collect()
}

/// Returns the ordering keys that have an entry which is neither acknowledged nor dead.
pub(super) fn unfinished_ordering_keys(runs: &[UnackedRun]) -> BTreeSet<u64> {
    runs.iter().filter(|run| !run.dead).map(|run| run.key).collect()
}

/// Returns the hash of an entry's ordering key, or `None` if the fetch did not include it in `keys`.
pub(super) fn ordering_key_of(keys: &EntryKeys, sequence: u64) -> Option<u64> {
    let at = sequence.checked_sub(keys.first_sequence)?;
    keys.hashes.get(usize::try_from(at).ok()?).copied()
}
