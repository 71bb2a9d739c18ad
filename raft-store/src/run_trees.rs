//! Keeps the hash trees of the records that were split last. Workers that fetch a few jobs at a time split the same record
//! many times, and its tree takes a hash of all its bytes.

use std::collections::VecDeque;
use std::sync::Arc;

use parking_lot::Mutex;
use unibus_proto::id::RoomId;
use unibus_proto::position::Sequence;
use unibus_proto::run::Tree;
use unibus_proto::v1::RunItem;

/// Maximum number of trees that a shard keeps, of at most 4 KiB each. A consumer needs two or three at a time.
const TREES_MAX: usize = 64;

/// A record's room and first sequence. The record at such a place never changes: a wipe replaces it by single messages.
type RecordPlace = (RoomId, Sequence);

/// The trees of a shard's recently split records, the newest first.
#[derive(Default)]
pub(crate) struct RunTrees(Mutex<VecDeque<(RecordPlace, Arc<Tree>)>>);

impl RunTrees {
    /// Returns the tree over the `items` of the record at `place`, or `None` if they are malformed.
    pub fn get_or_build(&self, place: RecordPlace, items: &[RunItem]) -> Option<Arc<Tree>> {
        if let Some((_, tree)) = self.0.lock().iter().find(|(known, _)| *known == place) {
            return Some(tree.clone());
        }

        let tree = Arc::new(Tree::over(items)?);
        let mut trees = self.0.lock();
        trees.truncate(TREES_MAX - 1);
        trees.push_front((place, tree.clone()));
        Some(tree)
    }
}
