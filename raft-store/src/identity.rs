//! The identity of a data directory: its cluster id, its node id, and a UUID of the directory itself.
//!
//! The identity is created once, in three fsynced steps: the ids are written to `identity.minting`, the store creates
//! its WAL, and the file is renamed to `identity` to confirm that both exist. After a crash in between, the WAL is
//! created again. An identity without a WAL, or a WAL without an identity, means a lost or partly copied disk. Such a
//! directory is refused, because a node that has forgotten its votes can make the cluster lose acknowledged data.
//!
//! The file `promise` stores the state of cluster formation: the plan's hash, the node that initialises the cluster
//! and, once the cluster has formed, its members.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use unibus_proto::id::{ClusterId, DirectoryId, NodeId};

use crate::env::{Disk, DiskFile, Env, OpenMode, Rng, create_dir_durable, write_whole};
use crate::error::REPLACE_NODE;

mod agreed;
mod text;

pub use agreed::{Agreed, Differing};
use text::Fields;

/// The newest format of a data directory that this version reads and writes.
pub const FORMAT_VERSION: u32 = 1;

const IDENTITY_FILE: &str = "identity";
const PENDING_IDENTITY_FILE: &str = "identity.minting";
const PROMISE_FILE: &str = "promise";
/// Name of the file in the data directory that a process locks while it uses the directory.
pub const LOCK: &str = "lock";
/// The directory of the write-ahead log inside the data directory.
pub const WAL_DIR: &str = "wal";

/// Identifies a data directory, and the cluster and node to which it belongs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Identity {
    /// The cluster to which the directory belongs.
    pub cluster: ClusterId,
    /// The node to which the directory belongs.
    pub node: NodeId,
    /// A random id that is generated when the directory is first used, so that a replaced disk is recognised.
    pub directory: DirectoryId,
    /// The settings that must be equal on all nodes. With `None`, they are not compared with those of peers.
    pub agreed: Option<Agreed>,
}

/// The reason why a data directory is refused.
#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    /// The directory belongs to another cluster.
    #[error(
        "data directory {path}: it belongs to cluster {found}, expected cluster {expected}; \
         point the node at its own directory"
    )]
    OtherCluster {
        /// Path of the data directory.
        path: PathBuf,
        /// The cluster id that is stored in the directory.
        found: ClusterId,
        /// The cluster id in the node's configuration.
        expected: ClusterId,
    },
    /// The directory belongs to another node.
    #[error(
        "data directory {path}: it belongs to node {found}, expected node {expected}; \
         point the node at its own directory"
    )]
    OtherNode {
        /// Path of the data directory.
        path: PathBuf,
        /// The node id that is stored in the directory.
        found: NodeId,
        /// The node id in the node's configuration.
        expected: NodeId,
    },
    /// The directory has a newer format than this version can read.
    #[error(
        "data directory {path}: format version {found}, expected at most {FORMAT_VERSION}; \
         start the newer unibus-node that wrote it"
    )]
    NewerVersion {
        /// Path of the data directory.
        path: PathBuf,
        /// The format version that is stored in the directory.
        found: u32,
    },
    /// Another process has locked the directory.
    #[error("data directory {path}: in use by another process, expected to be the only one; stop the other node")]
    InUse {
        /// Path of the data directory.
        path: PathBuf,
    },
    /// The directory has an identity but no write-ahead log: it was partly wiped, or a disk was lost.
    #[error(
        "data directory {path}: it has an identity (node {node}) but no write-ahead log, expected both; the disk was \
         wiped or lost. Under its old id, the node could make the cluster lose acknowledged data, so {REPLACE_NODE}"
    )]
    WithoutWal {
        /// Path of the data directory.
        path: PathBuf,
        /// The node id that is stored in the directory.
        node: NodeId,
    },
    /// The directory has a write-ahead log but no identity: it was only partly copied.
    #[error(
        "data directory {path}: it has a write-ahead log but no identity, expected both; restore the file `identity`, \
         or {REPLACE_NODE}"
    )]
    WithoutIdentity {
        /// Path of the data directory.
        path: PathBuf,
    },
    /// The directory was written with a different value of a setting that determines the layout of the data.
    #[error(
        "data directory {path}: it was written with {} = {}, but the node was started with {}; this setting must be \
         the same on all nodes and can never change, so set it back in node.toml",
        setting.key, setting.one, setting.other
    )]
    OtherSetting {
        /// Path of the data directory.
        path: PathBuf,
        /// The setting, with the directory's value and the configured one.
        setting: Differing,
    },
    /// One of the directory's identity files is damaged.
    #[error("{file}: found {found}, expected {expected}; {REPLACE_NODE}")]
    Damaged {
        /// Path of the damaged file.
        file: PathBuf,
        /// The contents that were found.
        found: String,
        /// The contents that were expected.
        expected: &'static str,
    },
    /// A file operation failed.
    #[error("{step} {path}: {source}")]
    Io {
        /// The failed operation.
        step: &'static str,
        /// The file or directory on which the operation failed.
        path: PathBuf,
        /// The operating system's error.
        source: io::Error,
    },
}

/// A lock on a directory, held while this process uses it.
pub struct DirectoryLock<E: Env>(<E::Disk as Disk>::Lock);

impl Identity {
    /// Locks `dir`, which is created if missing, and loads its identity; an empty directory gets a new one.
    /// Keep the lock as long as the node lives.
    pub async fn open<E: Env>(
        env: &E,
        dir: &Path,
        cluster: ClusterId,
        node: NodeId,
    ) -> Result<(Self, DirectoryLock<E>), IdentityError> {
        create_dir_durable(env.disk(), dir).await.map_err(io_at("create", dir))?;
        let lock = lock_data_directory::<E>(env, dir).await?;
        let found = match Self::load(env, dir).await? {
            Some(found) => found,
            None => Self::create_pending_identity(env, dir, cluster, node).await?,
        };
        let path = || dir.to_path_buf();
        if found.cluster != cluster {
            return Err(IdentityError::OtherCluster { path: path(), found: found.cluster, expected: cluster });
        }
        if found.node != node {
            return Err(IdentityError::OtherNode { path: path(), found: found.node, expected: node });
        }
        Ok((found, lock))
    }

    /// Returns this identity with `agreed` attached. These are the settings that must be equal on all nodes.
    pub fn agreeing(self, agreed: Agreed) -> Self {
        Self { agreed: Some(agreed), ..self }
    }

    /// Loads the identity in `dir`; `None` if the directory is blank. Refuses an identity without a WAL, and
    /// a WAL without an identity.
    pub async fn load<E: Env>(env: &E, dir: &Path) -> Result<Option<Self>, IdentityError> {
        let wal = has_wal(env, dir).await?;
        if let Some(found) = Self::read_identity_file(env, &dir.join(IDENTITY_FILE)).await? {
            let without = IdentityError::WithoutWal { path: dir.to_path_buf(), node: found.node };
            return if wal { Ok(Some(found)) } else { Err(without) };
        }
        match Self::read_identity_file(env, &dir.join(PENDING_IDENTITY_FILE)).await? {
            Some(minting) => Ok(Some(minting)),
            None if wal => Err(IdentityError::WithoutIdentity { path: dir.to_path_buf() }),
            None => Ok(None),
        }
    }

    /// Returns whether the creation of the data directory was left unfinished: its identity file is written, but its
    /// write-ahead log was never recorded as complete. Any log in such a directory is discarded.
    pub(crate) async fn is_creation_unfinished<E: Env>(env: &E, dir: &Path) -> Result<bool, IdentityError> {
        let minted = path_exists(env, &dir.join(IDENTITY_FILE)).await?;
        Ok(!minted && path_exists(env, &dir.join(PENDING_IDENTITY_FILE)).await?)
    }

    /// Completes the creation of a data directory, by recording durably that both its identity file and its write-ahead
    /// log exist.
    pub(crate) async fn finish_directory_creation<E: Env>(env: &E, dir: &Path) -> Result<(), IdentityError> {
        let to = dir.join(IDENTITY_FILE);
        env.disk().rename(&dir.join(PENDING_IDENTITY_FILE), &to).await.map_err(io_at("rename", &to))?;
        env.disk().sync_dir(dir).await.map_err(io_at("sync", dir))
    }

    async fn create_pending_identity<E: Env>(
        env: &E,
        dir: &Path,
        cluster: ClusterId,
        node: NodeId,
    ) -> Result<Self, IdentityError> {
        let mut uuid = [0; 16];
        env.rng().fill(&mut uuid);
        let identity = Self { cluster, node, directory: DirectoryId(uuid), agreed: None };
        let mut fields = Fields::new("unibus-directory");
        fields.push("cluster", identity.cluster);
        fields.push("node", identity.node);
        fields.push("directory", identity.directory);
        write_fields_file(env, dir, PENDING_IDENTITY_FILE, fields).await?;
        Ok(identity)
    }

    async fn read_identity_file<E: Env>(env: &E, file: &Path) -> Result<Option<Self>, IdentityError> {
        let Some(fields) = read_fields_file(env, file, "unibus-directory").await? else { return Ok(None) };
        Ok(Some(Self {
            cluster: fields.parse_value(file, "cluster", "a cluster id")?,
            node: NodeId(fields.parse_value(file, "node", "a node id")?),
            directory: fields.parse_value(file, "directory", "a directory id")?,
            agreed: None,
        }))
    }
}

/// The record of what a node agreed to while the cluster was being formed: the cluster's plan, which node initialises
/// the cluster, and the first members. It is stored on disk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Promise {
    /// SHA-256 hash of the cluster's plan.
    pub plan_hash: [u8; 32],
    /// Id of the data directory of the node that initialises the cluster.
    pub initializer: DirectoryId,
    /// The first membership, once the cluster has formed.
    pub formed: Option<BTreeMap<NodeId, DirectoryId>>,
}

impl Promise {
    /// Loads what this node agreed to during cluster formation from the data directory `dir`. Returns `None` if it has
    /// agreed to nothing yet.
    pub async fn load<E: Env>(env: &E, dir: &Path) -> Result<Option<Self>, IdentityError> {
        let file = &dir.join(PROMISE_FILE);
        let Some(fields) = read_fields_file(env, file, "unibus-promise").await? else { return Ok(None) };
        let plan: ClusterId = fields.parse_value(file, "plan", "32 hexadecimal digits")?;
        let rest: ClusterId = fields.parse_value(file, "plan-rest", "32 hexadecimal digits")?;
        let mut plan_hash = [0; 32];
        plan_hash[..16].copy_from_slice(&plan.0);
        plan_hash[16..].copy_from_slice(&rest.0);
        let members =
            fields.values_named("member").map(|member| parse_member(file, member)).collect::<Result<_, _>>()?;
        let formed = fields.parse_value::<u32>(file, "formed", "0 or 1")? == 1;
        let initializer = fields.parse_value(file, "initializer", "a directory id")?;
        Ok(Some(Self { plan_hash, initializer, formed: formed.then_some(members) }))
    }

    /// Durably stores what this node has agreed to during cluster formation in the data directory `dir`, replacing any
    /// earlier record.
    pub async fn save<E: Env>(&self, env: &E, dir: &Path) -> Result<(), IdentityError> {
        let (plan, rest) = self.plan_hash.split_at(16);
        let half = |bytes: &[u8]| ClusterId::from_bytes(bytes).expect("16 of 32 bytes");
        let mut fields = Fields::new("unibus-promise");
        fields.push("plan", half(plan));
        fields.push("plan-rest", half(rest));
        fields.push("initializer", self.initializer);
        fields.push("formed", u32::from(self.formed.is_some()));
        for (node, directory) in self.formed.iter().flatten() {
            fields.push("member", format_args!("{node} {directory}"));
        }
        write_fields_file(env, dir, PROMISE_FILE, fields).await
    }
}

fn parse_member(file: &Path, member: &str) -> Result<(NodeId, DirectoryId), IdentityError> {
    let parse = || {
        let (node, directory) = member.split_once(' ')?;
        Some((NodeId(node.parse().ok()?), directory.parse().ok()?))
    };
    parse().ok_or_else(|| IdentityError::Damaged {
        file: file.to_path_buf(),
        found: format!("member {member:?}"),
        expected: "a node id and a directory id",
    })
}

async fn lock_data_directory<E: Env>(env: &E, dir: &Path) -> Result<DirectoryLock<E>, IdentityError> {
    let file = dir.join(LOCK);
    match env.disk().lock(&file).await {
        Ok(lock) => Ok(DirectoryLock(lock)),
        Err(e) if e.kind() == io::ErrorKind::WouldBlock => Err(IdentityError::InUse { path: dir.to_path_buf() }),
        Err(e) => Err(io_at("lock", &file)(e)),
    }
}

async fn has_wal<E: Env>(env: &E, dir: &Path) -> Result<bool, IdentityError> {
    let wal = dir.join(WAL_DIR);
    if !path_exists(env, &wal).await? {
        return Ok(false);
    }
    Ok(env.disk().list(&wal).await.map_err(io_at("list", &wal))?.iter().any(|name| name.ends_with(".wal")))
}

async fn path_exists<E: Env>(env: &E, path: &Path) -> Result<bool, IdentityError> {
    env.disk().exists(path).await.map_err(io_at("look for", path))
}

async fn read_fields_file<E: Env>(env: &E, file: &Path, what: &'static str) -> Result<Option<Fields>, IdentityError> {
    if !path_exists(env, file).await? {
        return Ok(None);
    }
    let read = async {
        let open = env.disk().open(file, OpenMode::Read).await?;
        let len = open.len().await?.min(text::FILE_BYTES_MAX);
        open.read_at(0, len as usize).await
    };
    let bytes = read.await.map_err(io_at("read", file))?;
    match Fields::parse(file, what, &bytes) {
        Ok(fields) => Ok(Some(fields)),
        Err(error) => {
            let fields = Fields::correct_bit_flip(file, what, &bytes).ok_or(error)?;
            tracing::warn!(file = %file.display(), "corrected one flipped bit");
            if let (Some(dir), Some(name)) = (file.parent(), file.file_name()) {
                // If this fails, the next start corrects the file again.
                write_fields_file(env, dir, &name.to_string_lossy(), fields.clone()).await.ok();
            }
            Ok(Some(fields))
        }
    }
}

async fn write_fields_file<E: Env>(env: &E, dir: &Path, name: &str, fields: Fields) -> Result<(), IdentityError> {
    let text = fields.into_file_text().into();
    write_whole(env.disk(), dir, name, text).await.map_err(io_at("write", &dir.join(name)))
}

fn io_at<'a>(step: &'static str, path: &'a Path) -> impl FnOnce(io::Error) -> IdentityError + 'a {
    move |source| IdentityError::Io { step, path: path.to_path_buf(), source }
}

#[cfg(test)]
mod tests;
