//! Opens a group's tree at startup. A tree is used only if the checkpoint file names it and its rows match that file.
//! Any other tree is discarded.

use super::file::{self, CheckpointFile};
use super::{
    Current, DIVERGED_FLAG_FILE, MARKER_KEY, Marker, OPENING_FLAG_FILE, TREE_DIR_PREFIX, TreeDirectory, TreeOf,
    WriteStats,
};
use crate::env::{Disk, Env};
use crate::error::{StoreError, io_at};
use crate::tree::DAMAGED;

/// The reason why a starting group has no usable tree (on-disk map of rows), and must begin with an empty one.
enum NoUsableTree {
    /// The group is new: its tree (on-disk key-value map) was never created.
    NeverCreated,
    /// The existing tree cannot be trusted, for the given reason.
    Untrusted(String),
}

type OpenResult<E> = Result<Current<E>, NoUsableTree>;

fn untrusted_tree_error<T>(why: impl Into<String>) -> Result<T, NoUsableTree> {
    Err(NoUsableTree::Untrusted(why.into()))
}

impl<E: Env> TreeDirectory<E> {
    /// Opens and verifies the current tree. Creates an empty tree if there is no usable one.
    pub(super) async fn open(&self) -> Result<Current<E>, StoreError> {
        let opened = match self.reason_to_discard().await? {
            Some(why) => untrusted_tree_error(why),
            None => {
                self.create_flag_file(OPENING_FLAG_FILE).await?;
                Box::pin(self.open_existing_tree()).await?
            }
        };
        let current = match opened {
            Ok(current) => current,
            Err(refused) => {
                if let NoUsableTree::Untrusted(why) = refused {
                    let dir = self.dir.display();
                    tracing::warn!(group = %self.owner.group, %dir, %why, "tables are discarded and rebuilt from snapshot and log");
                }
                self.reset_to_empty_tree().await?
            }
        };
        self.remove_flag_file(DAMAGED).await?;
        self.remove_flag_file(OPENING_FLAG_FILE).await?;
        self.remove_other_trees(current.number).await?;
        Ok(current)
    }

    /// Returns the reason, if any, to discard the tree without opening it.
    async fn reason_to_discard(&self) -> Result<Option<String>, StoreError> {
        if self.flag_file_exists(DIVERGED_FLAG_FILE).await? {
            return Ok(Some("its state differs from that of most nodes".into()));
        }
        if self.flag_file_exists(DAMAGED).await? {
            return Ok(Some("it returned wrong data when it was last used".into()));
        }
        let opening = self.flag_file_exists(OPENING_FLAG_FILE).await?;
        Ok(opening.then(|| "the previous start ended while opening it".into()))
    }

    async fn open_existing_tree(&self) -> Result<OpenResult<E>, StoreError> {
        let file = match file::read_checkpoint_file(&self.env, &self.dir, self.owner).await {
            Ok(Some(file)) => file,
            Ok(None) if self.list_tree_numbers().await?.is_empty() => return Ok(Err(NoUsableTree::NeverCreated)),
            Ok(None) => return Ok(untrusted_tree_error("the checkpoint file is not there")),
            Err(StoreError::Damaged(damage)) => {
                return Ok(untrusted_tree_error(format!("the checkpoint file is damaged: {}", damage.found)));
            }
            Err(error) => return Err(error),
        };
        let dir = self.tree_dir(file.tree);
        if !self.env.disk().exists(&dir).await.map_err(io_at("look for", &dir))? {
            return Ok(untrusted_tree_error(format!("{} is not there", dir.display())));
        }
        match self.open_tree(file.tree).await? {
            Ok(tree) => Ok(self.verify_and_recover(tree, file).await),
            Err(error) => Ok(untrusted_tree_error(format!("it does not open: {error}"))),
        }
    }

    /// Verifies an opened tree against the checkpoint file. If a crash interrupted the last checkpoint, completes it.
    async fn verify_and_recover(&self, tree: TreeOf<E>, file: CheckpointFile) -> OpenResult<E> {
        let marker = match self.rows(&tree).get(&MARKER_KEY) {
            Ok(Some(marker)) => marker,
            Ok(None) => return untrusted_tree_error("it has no marker"),
            Err(error) => return untrusted_tree_error(error.to_string()),
        };
        let (found, newest) = (<[u8; 32]>::from(blake3::hash(&marker)), file.marker.name());
        if found == file.base && found != newest {
            let changed = file.rows.into_iter();
            self.write_rows_and_marker(&tree, changed, &file.marker).await.or_else(untrusted_tree_error)?;
        } else if found != newest {
            return untrusted_tree_error("its marker matches neither the newest checkpoint nor the previous one");
        }
        let current = Current::new(file.tree, tree, file.marker, WriteStats::UNKNOWN);
        if current.marker.sum.bytes <= self.config.check_bytes {
            self.verify_row_sum(&current.tree, &current.marker).await.or_else(untrusted_tree_error)?;
        }
        Ok(current)
    }

    /// Removes the old trees and the checkpoint file, and creates a blank tree.
    async fn reset_to_empty_tree(&self) -> Result<Current<E>, StoreError> {
        let trees = self.list_tree_numbers().await?;
        let path = file::checkpoint_file_path(&self.dir);
        if self.env.disk().exists(&path).await.map_err(io_at("look for", &path))? {
            self.env.disk().remove_file(&path).await.map_err(io_at("remove", &path))?;
        }
        for number in &trees {
            self.remove_tree(*number).await?;
        }
        let number = trees.last().map_or(1, |last| last + 1);
        let blank = Box::pin(self.build_tree(number, Marker::default(), None)).await?;
        self.make_tree_current(number, &blank.marker).await?;
        Ok(blank)
    }

    /// Removes all of the group's trees (on-disk key-value maps) except the one with the serial number `number`.
    /// Rebuilding or copying a tree leaves such others behind.
    pub(super) async fn remove_other_trees(&self, number: u64) -> Result<(), StoreError> {
        for other in self.list_tree_numbers().await?.into_iter().filter(|other| *other != number) {
            self.remove_tree(other).await?;
        }
        Ok(())
    }

    /// Returns the serial numbers of the trees (on-disk key-value maps) in the group's directory, in ascending order.
    async fn list_tree_numbers(&self) -> Result<Vec<u64>, StoreError> {
        let names = self.env.disk().list(&self.dir).await.map_err(io_at("list", &self.dir))?;
        let mut numbers: Vec<u64> =
            names.iter().filter_map(|name| name.strip_prefix(TREE_DIR_PREFIX)?.parse().ok()).collect();
        numbers.sort_unstable();
        Ok(numbers)
    }
}
