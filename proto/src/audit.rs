//! The hash chain of the audit log. Each entry contains the hash of the previous entry, and the log's head contains the
//! hash of the last entry. Nobody can change, remove or insert an entry without also changing the head.

use prost::Message;

use crate::signed::sha256;
use crate::v1::AuditEntry;

/// Returns the SHA-256 of an audit entry, which the next entry stores as its `previous_hash`.
pub fn hash(entry: &AuditEntry) -> [u8; 32] {
    sha256(&entry.encode_to_vec())
}

/// Checks that `entries` form an unbroken chain that ends at the log's head, which is given by its sequence and hash.
/// The error names the faulty entry and the fault. Entries before the first given entry are not checked.
pub fn check_chain(entries: &[AuditEntry], (head, head_hash): (u64, &[u8])) -> Result<(), String> {
    for pair in entries.windows(2) {
        let [before, entry] = pair else { continue };
        check_entry_follows(before, entry)?;
    }
    match entries.last() {
        Some(last) if last.sequence != head => Err(format!("the log ends at {}, expected {head}", last.sequence)),
        Some(last) if hash(last)[..] != *head_hash => Err(format!("entry {head} is not the one that was written last")),
        None if head > 0 => Err(format!("the log is empty, expected entries up to {head}")),
        _ => Ok(()),
    }
}

fn check_entry_follows(before: &AuditEntry, entry: &AuditEntry) -> Result<(), String> {
    if entry.sequence != before.sequence + 1 {
        return Err(format!("entry {} follows entry {}: entries are missing", entry.sequence, before.sequence));
    }
    if hash(before)[..] != entry.previous_hash {
        return Err(format!("entry {} is not the one that entry {} followed", before.sequence, entry.sequence));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn log(count: u64) -> Vec<AuditEntry> {
        let mut log: Vec<AuditEntry> = Vec::new();
        for sequence in 1..=count {
            let previous_hash = log.last().map(|last| hash(last).to_vec().into()).unwrap_or_default();
            log.push(AuditEntry { sequence, object: format!("user {sequence}"), previous_hash, ..Default::default() });
        }
        log
    }

    #[test]
    fn any_change_is_noticed() {
        let good = log(5);
        let hash = hash(&good[4]);
        let head = (5, &hash[..]);
        assert_eq!(check_chain(&good, head), Ok(()));
        assert_eq!(check_chain(&good[2..], head), Ok(()), "the oldest may be gone");
        for at in 0..5 {
            let mut edited = good.clone();
            edited[at].actor = "nobody".into();
            assert!(check_chain(&edited, head).is_err(), "entry {at} is edited");
            let mut cut = good.clone();
            cut.remove(at);
            assert_eq!(check_chain(&cut, head).is_ok(), at == 0, "entry {at} is missing");
        }
        assert!(check_chain(&[], head).is_err());
    }
}
