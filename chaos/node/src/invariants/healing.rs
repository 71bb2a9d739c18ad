//! I32: a node id votes from one directory only, and an id that a spare has replaced never serves again.

use super::Violation;
use crate::history::History;

const INVARIANT: &str = "I32 an id belongs to one directory";

/// Fails if an id has outlived its disk, or a disk its id.
pub fn check(history: &History) -> Result<(), Violation> {
    let broken = |what| Err(Violation { invariant: INVARIANT, what });
    if let Some((id, directories)) = history.healing.directories.iter().find(|(_, all)| all.len() > 1) {
        return broken(format!("node {id} has voted from the directories {directories:?}"));
    }
    match history.healing.revived.first() {
        Some(id) => broken(format!("node {id} was replaced, and became ready again with its old disk")),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use unibus_proto::id::{DirectoryId, NodeId};

    use super::*;
    use crate::history::testing::honest;

    #[test]
    fn catches_a_new_directory_that_votes_under_the_old_id() {
        let mut history = honest();
        history.healing.directories.insert(NodeId(3), [DirectoryId([1; 16])].into());
        history.healing.directories.insert(NodeId(103), [DirectoryId([2; 16])].into());
        assert_eq!(check(&history), Ok(()));
        history.healing.directories.entry(NodeId(3)).or_default().insert(DirectoryId([3; 16]));
        assert!(check(&history).unwrap_err().what.contains("node 3 has voted"));
    }

    #[test]
    fn catches_a_replaced_node_that_serves() {
        let mut history = honest();
        history.healing.revived.push(NodeId(3));
        assert!(check(&history).is_err());
    }
}
