//! The nodes of a profile: those that its user wrote, and those that were learnt from the cluster since.
//!
//! Learnt addresses are in a file beside the profile, which stays as it was written. So a profile still connects when
//! all its nodes were replaced, one after another.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use unibus_host::files::{PUBLIC_MODE, read_credential_text, rewrite};

use crate::{Client, ClientConfig};

const LEARNT_NODES_FORMAT: &str = "unibus.nodes.v1";

/// The addresses with which a profile reaches its cluster.
#[derive(Clone, Debug)]
#[doc(hidden)]
pub struct ProfileNodes {
    profile: PathBuf,
    written: Vec<String>,
    learnt: LearntNodesFile,
}

/// The content of the file that holds the node addresses learnt from the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct LearntNodesFile {
    format: String,
    /// The addresses that the profile had when this file was written. The file is ignored if they have changed since.
    written: Vec<String>,
    /// host:port of the nodes' gRPC listeners, as the cluster names them.
    nodes: Vec<String>,
    /// True if none of the profile's addresses belongs to a node any more, and a learnt address has answered.
    all_replaced: bool,
}

impl ProfileNodes {
    /// Combines the addresses `written` in the file `profile` with those that were learnt for that profile. A damaged
    /// file of learnt addresses is ignored.
    pub fn of(profile: &Path, written: &[String]) -> Self {
        let text = read_credential_text(&learnt_path(profile)).unwrap_or_default();
        let learnt = serde_json::from_str(&text).ok();
        let learnt = learnt.filter(|it: &LearntNodesFile| it.format == LEARNT_NODES_FORMAT && it.written == written);
        Self { profile: profile.into(), written: written.into(), learnt: learnt.unwrap_or_default() }
    }

    /// Returns the node addresses that were learnt from the cluster and are not written in the profile.
    pub fn learnt(&self) -> impl Iterator<Item = &String> {
        self.learnt.nodes.iter().filter(|node| !self.written.contains(node))
    }

    /// Returns a client configuration with the node addresses to try first. These are the addresses in the profile or,
    /// if none of them belongs to a node any more, those learnt from the cluster.
    pub fn config(&self) -> ClientConfig {
        ClientConfig::new(if self.learnt.all_replaced { &self.learnt.nodes } else { &self.written })
    }

    /// Gives a client the addresses that [`config`](Self::config) left out, as a fallback if none of the others
    /// answers.
    pub fn complete(&self, client: &Client) {
        client.add_nodes(if self.learnt.all_replaced { &self.written } else { &self.learnt.nodes });
    }

    /// Saves the node addresses that a client has learnt, and returns whether they had changed. The profile itself is
    /// never written. If the profile's file is read-only, nothing is saved.
    pub fn follow(&mut self, client: &Client) -> io::Result<bool> {
        self.save_learnt_nodes(client.node_addresses(), client.node_in_use())
    }

    fn save_learnt_nodes(&mut self, nodes: Vec<String>, in_use: Option<String>) -> io::Result<bool> {
        if nodes.is_empty() {
            return Ok(false);
        }
        let is_written = |node: &String| self.written.contains(node);
        // Behind a tunnel the cluster's own addresses lead nowhere: a written one has answered.
        let all_replaced = !nodes.iter().any(is_written) && in_use.is_some_and(|node| !is_written(&node));
        let is_known = nodes.len() == self.written.len() && nodes.iter().all(is_written);
        let now = match is_known {
            true => LearntNodesFile::default(),
            false => LearntNodesFile {
                format: LEARNT_NODES_FORMAT.into(),
                written: self.written.clone(),
                nodes,
                all_replaced,
            },
        };
        if now == self.learnt || fs::metadata(&self.profile)?.permissions().readonly() {
            return Ok(false);
        }
        let path = learnt_path(&self.profile);
        if is_known {
            fs::remove_file(&path)?;
        } else {
            let mut text = serde_json::to_string_pretty(&now)?;
            text.push('\n');
            rewrite(&path, text.as_bytes(), PUBLIC_MODE)?;
        }
        self.learnt = now;
        Ok(true)
    }
}

/// Returns the path of the file that holds the learnt node addresses of a profile.
#[doc(hidden)]
pub fn learnt_path(profile: &Path) -> PathBuf {
    profile.with_extension("nodes")
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    fn nodes(ids: &[u8]) -> Vec<String> {
        ids.iter().map(|id| format!("10.0.0.{id}:7400")).collect()
    }

    #[test]
    fn a_profile_whose_nodes_were_all_replaced_still_connects() {
        let dir = tempfile::tempdir().unwrap();
        let profile = dir.path().join("ops.eu.json");
        fs::write(&profile, "as its user wrote it").unwrap();
        let mut written = nodes(&[1, 2, 3]);
        written.reverse();
        let read = || ProfileNodes::of(&profile, &written);
        let in_use = |id: u8| nodes(&[id]).pop();
        assert!(!read().save_learnt_nodes(nodes(&[1, 2, 3]), in_use(1)).unwrap(), "nothing is new");
        assert_eq!(read().config().nodes, written);

        assert!(read().save_learnt_nodes(nodes(&[2, 3, 4]), in_use(2)).unwrap());
        assert!(!read().save_learnt_nodes(nodes(&[2, 3, 4]), in_use(2)).unwrap(), "it is known now");
        assert_eq!(read().learnt().collect::<Vec<_>>(), [&nodes(&[4])[0]]);
        assert_eq!(read().config().nodes, written, "what was written comes first");

        assert!(read().save_learnt_nodes(nodes(&[4, 5, 6]), in_use(5)).unwrap());
        assert_eq!(read().config().nodes, nodes(&[4, 5, 6]));
        assert!(read().save_learnt_nodes(nodes(&[4, 5, 6]), in_use(1)).unwrap(), "a tunnel leads there");
        assert_eq!(read().config().nodes, written);

        assert_eq!(fs::read_to_string(&profile).unwrap(), "as its user wrote it");
        assert_eq!(ProfileNodes::of(&profile, &nodes(&[9])).learnt().count(), 0, "another cluster");
        assert!(read().save_learnt_nodes(nodes(&[1, 2, 3]), in_use(1)).unwrap());
        assert!(!learnt_path(&profile).exists(), "nothing is left to know");
    }

    #[test]
    fn beside_a_read_only_profile_nothing_is_written() {
        let dir = tempfile::tempdir().unwrap();
        let profile = dir.path().join("ops.json");
        fs::write(&profile, "").unwrap();
        fs::set_permissions(&profile, fs::Permissions::from_mode(0o444)).unwrap();
        assert!(!ProfileNodes::of(&profile, &nodes(&[1])).save_learnt_nodes(nodes(&[2]), None).unwrap());
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
        fs::set_permissions(&profile, fs::Permissions::from_mode(0o600)).unwrap();
        fs::write(learnt_path(&profile), "{damaged").unwrap();
        assert!(ProfileNodes::of(&profile, &nodes(&[1])).save_learnt_nodes(nodes(&[2]), None).unwrap());
    }
}
