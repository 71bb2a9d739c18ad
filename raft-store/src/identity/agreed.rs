//! Settings that must be equal on all nodes of a cluster and can never change. With different values, the same log
//! would produce different replicas.
//!
//! A data directory records them in the file `agreed`, which is fixed once the log has an entry. Nodes also compare
//! them whenever they open a stream.

use std::path::Path;

use unibus_proto::peer;

use super::text::Fields;
use super::{IdentityError, read_fields_file, write_fields_file};
use crate::env::Env;
use crate::store::StoreConfig;

const AGREED_FILE: &str = "agreed";
const AGREED_FILE_TYPE: &str = "unibus-agreed";

/// The settings that determine the layout of the data, and must therefore be equal on all nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Agreed {
    /// Number of Raft groups: one for each shard, plus one for the cluster's metadata. It determines which shard stores
    /// a room or a user.
    pub groups: u32,
    /// Size in bytes at which a segment file is sealed and the next one begins.
    pub segment_bytes: u64,
}

/// A setting that differs between two nodes, or between a directory and its configuration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Differing {
    /// The setting's key in the configuration file.
    pub key: &'static str,
    /// The value on this node or, when a directory is checked, the value stored in the directory.
    pub one: u64,
    /// The value on the peer or, when a directory is checked, the configured value.
    pub other: u64,
}

impl Agreed {
    /// Extracts the settings that all nodes must share from a store's configuration.
    pub fn of(config: &StoreConfig) -> Self {
        Self { groups: config.groups, segment_bytes: config.segment_bytes }
    }

    /// Returns the first setting that differs.
    pub fn differs(self, other: Self) -> Option<Differing> {
        let shards = |agreed: Self| u64::from(agreed.groups.saturating_sub(1));
        let settings = [
            Differing { key: "cluster.shards", one: shards(self), other: shards(other) },
            Differing { key: "store.segment_bytes", one: self.segment_bytes, other: other.segment_bytes },
        ];
        settings.into_iter().find(|setting| setting.one != setting.other)
    }

    /// Records these settings in `dir`. Fails if `dir` was written with different ones, unless it has no log entries
    /// yet (`is_blank`).
    pub(crate) async fn check_and_save<E: Env>(self, env: &E, dir: &Path, is_blank: bool) -> Result<(), IdentityError> {
        let found = Self::load(env, dir).await?;
        if found == Some(self) {
            return Ok(());
        }
        match found.and_then(|found| found.differs(self)).filter(|_| !is_blank) {
            Some(setting) => Err(IdentityError::OtherSetting { path: dir.to_path_buf(), setting }),
            None => self.save(env, dir).await,
        }
    }

    /// Loads the settings that are recorded in `dir`. Returns `None` if none are recorded.
    pub async fn load<E: Env>(env: &E, dir: &Path) -> Result<Option<Self>, IdentityError> {
        let file = &dir.join(AGREED_FILE);
        let Some(fields) = read_fields_file(env, file, AGREED_FILE_TYPE).await? else { return Ok(None) };
        Ok(Some(Self {
            groups: fields.parse_value(file, "groups", "a number of groups")?,
            segment_bytes: fields.parse_value(file, "segment-bytes", "a number of bytes")?,
        }))
    }

    async fn save<E: Env>(self, env: &E, dir: &Path) -> Result<(), IdentityError> {
        let mut fields = Fields::new(AGREED_FILE_TYPE);
        fields.push("groups", self.groups);
        fields.push("segment-bytes", self.segment_bytes);
        write_fields_file(env, dir, AGREED_FILE, fields).await
    }
}

impl From<Agreed> for peer::Agreed {
    fn from(Agreed { groups, segment_bytes }: Agreed) -> Self {
        Self { groups, segment_bytes }
    }
}

impl From<peer::Agreed> for Agreed {
    fn from(peer::Agreed { groups, segment_bytes }: peer::Agreed) -> Self {
        Self { groups, segment_bytes }
    }
}
