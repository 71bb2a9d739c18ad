//! Fuzz targets: readers of foreign bytes, each called with arbitrary input. A target panics when a promise is broken;
//! refusing the input is always right. `src/bin/unibus-fuzz.rs` lets libFuzzer search for such input, and a unit test
//! replays the corpus in `chaos/corpus/TARGET/`.

mod codecs;
mod runs;
mod texts;

use prost::Message;
use unibus_machine::{Entry, Machine, MemoryRows};
use unibus_proto::id::{ClusterId, GroupId};
use unibus_proto::log::Proposal;

/// The cluster that the signed documents of the corpus belong to.
const CLUSTER: ClusterId = ClusterId([7; 16]);

/// A function that takes arbitrary bytes.
pub type Target = fn(&[u8]);

/// Every target, by name.
pub const TARGETS: [(&str, Target); 17] = [
    ("access-page", codecs::access_page),
    ("certificate", texts::certificate),
    ("certificate-paths", codecs::certificate_paths),
    ("config", texts::config),
    ("credentials", texts::credentials),
    ("deliveries", codecs::deliveries),
    ("envelope", runs::envelope),
    ("machine", machine),
    ("peer-frame", codecs::peer_frame),
    ("policy", texts::policy),
    ("raft-codec", codecs::raft_codec),
    ("run-message", runs::run_message),
    ("run-record", runs::run_record),
    ("signed", codecs::signed),
    ("stored-run", runs::stored_run),
    ("subject", texts::subject),
    ("wal-frame", codecs::wal_frame),
];

/// Replays a log of proposals, of meta or of a shard by the first byte. Whatever clients and nodes put into a log,
/// `apply` refuses it or leaves consistent rows, and the same log gives the same replies.
fn machine(bytes: &[u8]) {
    let Some((group, log)) = bytes.split_first() else { return };
    let group = GroupId(u32::from(group % 2));
    let replay = || {
        let mut machine = Machine::new(group, CLUSTER, MemoryRows::default());
        let (mut rest, mut index, mut replies) = (log, 0, Vec::new());
        while let Ok(proposal) = Proposal::decode_length_delimited(&mut rest) {
            index += 1;
            replies.push(machine.apply(Entry { group, index, term: 1 }, proposal).reply);
            if rest.is_empty() {
                break;
            }
        }
        assert_eq!(machine.check(), Ok(()));
        replies
    };
    assert_eq!(replay(), replay());
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::path::Path;

    use super::*;

    #[test]
    fn the_corpora_break_no_promise() {
        for (name, target) in TARGETS {
            let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("corpus").join(name);
            let files: Vec<_> = fs::read_dir(&dir).expect("each target has a corpus").collect();
            assert!(!files.is_empty(), "{} is empty", dir.display());
            for file in files {
                target(&fs::read(file.expect("a file").path()).expect("read"));
            }
        }
    }
}
