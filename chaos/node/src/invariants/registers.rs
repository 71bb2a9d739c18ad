//! I8 (P4): a read of users, grants, rooms, members or consumers shows everything that was answered before it began,
//! writes and reads, through any node.

use std::collections::BTreeMap;

use super::Violation;
use crate::history::History;
use crate::history::registers::{Read, Register, Registers};

const INVARIANT: &str = "I8 reads are linearizable";

/// The lowest version that a register can have from a moment on.
struct Known<'a> {
    since: u64,
    version: u64,
    /// The node that showed it. `None` if its write was acknowledged.
    by: Option<&'a str>,
}

/// Known versions of a register, by time.
#[derive(Default)]
struct Timeline<'a> {
    known: Vec<Known<'a>>,
    /// Time at which the write of each version began.
    begun: Vec<(u64, u64)>,
}

/// Fails if a read is not linearizable.
pub fn check(history: &History) -> Result<(), Violation> {
    broken(&history.registers).into_iter().next().map_or(Ok(()), Err)
}

/// Returns every read whose answer was not possible.
pub fn broken(Registers { writes, reads }: &Registers) -> Vec<Violation> {
    let mut timelines: BTreeMap<Register, Timeline> = BTreeMap::new();
    for write in writes {
        let timeline = timelines.entry(write.register).or_default();
        timeline.begun.push((write.began, write.version));
        timeline.known.extend(write.acked.map(|since| Known { since, version: write.version, by: None }));
    }
    for read in reads {
        let known = Known { since: read.ended, version: read.found.least, by: Some(&read.node) };
        timelines.entry(read.register).or_default().known.push(known);
    }
    for Timeline { known, .. } in timelines.values_mut() {
        known.sort_by_key(|known| known.since);
        // From here on each entry holds the highest version known by then.
        for at in 1..known.len() {
            if known[at - 1].version > known[at].version {
                (known[at].version, known[at].by) = (known[at - 1].version, known[at - 1].by);
            }
        }
    }
    reads.iter().filter_map(|read| judge(read, &timelines[&read.register])).collect()
}

fn judge(read: &Read, Timeline { known, begun }: &Timeline) -> Option<Violation> {
    let Read { register, node, began, ended, found } = read;
    let before = known.partition_point(|known| known.since < *began);
    let expected = before.checked_sub(1).map(|last| &known[last]).filter(|known| known.version > found.most);
    let written = begun[..begun.partition_point(|(at, _)| at <= ended)].last().map_or(0, |(_, version)| *version);
    let expected = match expected {
        Some(Known { version, by: None, .. }) => {
            format!("{version} or a later one, whose write was acknowledged before")
        }
        Some(Known { version, by: Some(by), .. }) => format!("{version} or a later one, which {by} had shown before"),
        None if found.least > written => format!("{written} at most, as nobody had written more"),
        None => return None,
    };
    let what =
        format!("{register}: asked at {began} ns, {node} answered version {found} at {ended} ns, expected {expected}");
    Some(Violation { invariant: INVARIANT, what })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::registers::{Kind, Versions, Write};

    const USERS: Register = Register { kind: Kind::Users, writer: 0 };

    fn read(began: u64, found: Versions) -> Read {
        Read { register: USERS, node: "n1".into(), began, ended: began + 10, found }
    }

    /// Version 1 is acknowledged at 20 ns; version 2 begins at 100 ns and never gets an answer.
    fn judge(reads: Vec<Read>) -> Result<(), Violation> {
        let write = |version, began, acked| Write { register: USERS, version, began, acked };
        let writes = vec![write(1, 10, Some(20)), write(2, 100, None)];
        check(&History { registers: Registers { writes, reads }, ..History::default() })
    }

    #[test]
    fn passes_what_was_written_meanwhile_or_has_no_answer() {
        assert_eq!(judge(vec![read(5, Versions::exactly(0))]), Ok(()), "it began before the answer");
        assert_eq!(judge(vec![read(15, Versions::exactly(1))]), Ok(()), "written, and not yet answered");
        assert_eq!(judge(vec![read(30, Versions::of_row(1, true))]), Ok(()));
        assert_eq!(judge(vec![read(110, Versions::exactly(1)), read(150, Versions::exactly(2))]), Ok(()));
    }

    #[test]
    fn catches_a_read_that_lacks_what_was_acknowledged() {
        for found in [Versions::exactly(0), Versions::of_row(1, false)] {
            let broken = judge(vec![read(30, found)]).unwrap_err();
            assert!(broken.what.contains("expected 1 or a later one, whose write was acknowledged"), "{broken}");
        }
    }

    #[test]
    fn catches_a_read_that_lacks_what_another_has_shown() {
        let reads = vec![read(110, Versions::exactly(2)), read(121, Versions::exactly(1))];
        assert!(judge(reads).unwrap_err().what.contains("which n1 had shown"));
    }

    #[test]
    fn catches_a_version_that_nobody_wrote() {
        assert!(judge(vec![read(30, Versions::exactly(2))]).unwrap_err().what.contains("nobody had written more"));
    }
}
