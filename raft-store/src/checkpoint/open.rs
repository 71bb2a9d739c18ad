//! Opening the tree of a group. It must be the one that the checkpoint file names, with the right rows; any
//! other tree is discarded.

use super::file::{self, CheckpointFile};
use super::{Current, DISOWNED, Home, MARKER_KEY, Marker, OPENING, TREE, TreeOf, Wear};
use crate::env::{Disk, Env};
use crate::error::{StoreError, io_at};
use crate::tree::DAMAGED;

/// The reason why there is no usable tree.
enum Refused {
    /// There never was one.
    Blank,
    /// It cannot be trusted.
    Discard(String),
}

type Opened<E> = Result<Current<E>, Refused>;

fn discard<T>(why: impl Into<String>) -> Result<T, Refused> {
    Err(Refused::Discard(why.into()))
}

impl<E: Env> Home<E> {
    /// Opens the verified tree, or a blank one.
    pub(super) async fn open(&self) -> Result<Current<E>, StoreError> {
        let opened = match self.refusal().await? {
            Some(why) => discard(why),
            None => {
                self.set(OPENING).await?;
                Box::pin(self.open_existing()).await?
            }
        };
        let current = match opened {
            Ok(current) => current,
            Err(refused) => {
                if let Refused::Discard(why) = refused {
                    let dir = self.dir.display();
                    tracing::warn!(group = %self.owner.group, %dir, %why, "tables are discarded and rebuilt from snapshot and log");
                }
                self.start_over().await?
            }
        };
        self.clear(DAMAGED).await?;
        self.clear(OPENING).await?;
        self.remove_others(current.number).await?;
        Ok(current)
    }

    /// The reason why the tree must not even be opened, if there is one.
    async fn refusal(&self) -> Result<Option<String>, StoreError> {
        if self.is_set(DISOWNED).await? {
            return Ok(Some("its state differs from that of most nodes".into()));
        }
        if self.is_set(DAMAGED).await? {
            return Ok(Some("it returned wrong data when it was last used".into()));
        }
        let opening = self.is_set(OPENING).await?;
        Ok(opening.then(|| "the previous start ended while opening it".into()))
    }

    async fn open_existing(&self) -> Result<Opened<E>, StoreError> {
        let file = match file::read(&self.env, &self.dir, self.owner).await {
            Ok(Some(file)) => file,
            Ok(None) if self.trees().await?.is_empty() => return Ok(Err(Refused::Blank)),
            Ok(None) => return Ok(discard("the checkpoint file is not there")),
            Err(StoreError::Damaged(damage)) => {
                return Ok(discard(format!("the checkpoint file is damaged: {}", damage.found)));
            }
            Err(error) => return Err(error),
        };
        let dir = self.tree_dir(file.tree);
        if !self.env.disk().exists(&dir).await.map_err(io_at("look for", &dir))? {
            return Ok(discard(format!("{} is not there", dir.display())));
        }
        match self.open_tree(file.tree).await? {
            Ok(tree) => Ok(self.adopt(tree, file).await),
            Err(error) => Ok(discard(format!("it does not open: {error}"))),
        }
    }

    /// Checks the opened tree against the checkpoint file, and brings it to the newer checkpoint if a crash
    /// left it at the one before.
    async fn adopt(&self, tree: TreeOf<E>, file: CheckpointFile) -> Opened<E> {
        let marker = match self.rows(&tree).get(&MARKER_KEY) {
            Ok(Some(marker)) => marker,
            Ok(None) => return discard("it has no marker"),
            Err(error) => return discard(error.to_string()),
        };
        let (found, newest) = (<[u8; 32]>::from(blake3::hash(&marker)), file.marker.name());
        if found == file.base && found != newest {
            let changed = file.rows.into_iter();
            self.put(&tree, changed, &file.marker).await.or_else(discard)?;
        } else if found != newest {
            return discard("its marker matches neither the newest checkpoint nor the previous one");
        }
        let current = Current::new(file.tree, tree, file.marker, Wear::UNKNOWN);
        if current.marker.sum.bytes <= self.config.check_bytes {
            self.verify(&current.tree, &current.marker).await.or_else(discard)?;
        }
        Ok(current)
    }

    /// Removes the old trees and the checkpoint file, and creates a blank tree.
    async fn start_over(&self) -> Result<Current<E>, StoreError> {
        let trees = self.trees().await?;
        let path = file::path_in(&self.dir);
        if self.env.disk().exists(&path).await.map_err(io_at("look for", &path))? {
            self.env.disk().remove_file(&path).await.map_err(io_at("remove", &path))?;
        }
        for number in &trees {
            self.remove_tree(*number).await?;
        }
        let number = trees.last().map_or(1, |last| last + 1);
        let blank = Box::pin(self.build(number, Marker::default(), None)).await?;
        self.name(number, &blank.marker).await?;
        Ok(blank)
    }

    /// Removes trees that a rebuild or a renewal left behind.
    pub(super) async fn remove_others(&self, number: u64) -> Result<(), StoreError> {
        for other in self.trees().await?.into_iter().filter(|other| *other != number) {
            self.remove_tree(other).await?;
        }
        Ok(())
    }

    /// The numbers of the existing trees, ascending.
    async fn trees(&self) -> Result<Vec<u64>, StoreError> {
        let names = self.env.disk().list(&self.dir).await.map_err(io_at("list", &self.dir))?;
        let mut numbers: Vec<u64> = names.iter().filter_map(|name| name.strip_prefix(TREE)?.parse().ok()).collect();
        numbers.sort_unstable();
        Ok(numbers)
    }
}
