//! Copies the shared settings of `cluster.toml` into the nodes' `node.toml`. The plan keeps them in a file of their
//! own too. New nodes get them from there, and it tells which keys to remove when they leave `cluster.toml`.

use std::collections::BTreeSet;
use std::path::Path;

use super::error::PlanError;
use super::folder::{listen_addresses, replace_file};
use super::hosts::Host;
use super::ledger::folders;
use super::staging::Staging;
use crate::setup::config::{self, Listen, SharedSettings};

const SETTINGS_FILE: &str = "ca/settings.toml";

/// Reads the shared settings of the plan in `out`.
pub(super) fn load(out: &Path) -> Result<SharedSettings, PlanError> {
    let path = out.join(SETTINGS_FILE);
    if path.exists() {
        read_table(&path).map(|table| SharedSettings::of(&table))
    } else {
        Ok(SharedSettings::default())
    }
}

pub(super) fn save(settings: &SharedSettings, out: &Path) -> Result<(), PlanError> {
    if load(out)? == *settings {
        return Ok(());
    }
    let text = settings.apply("# The shared settings of cluster.toml.\n", &SharedSettings::default());
    replace_file(&out.join(SETTINGS_FILE), text.as_bytes())
}

/// Makes `settings` the shared settings of all nodes of the plan in `out`. Returns true if a node's settings have
/// changed.
pub(crate) fn share_settings(settings: &SharedSettings, out: &Path) -> Result<bool, PlanError> {
    let _staging = Staging::within(out)?;
    let earlier = load(out)?;
    let mut is_changed = false;
    for folder in folders(out)? {
        let path = folder.path.join("node.toml");
        let written = read_text(&path)?;
        let shared = settings.apply(&written, &earlier);
        if shared != written {
            replace_file(&path, shared.as_bytes())?;
            is_changed = true;
        }
    }
    save(settings, out)?;
    Ok(is_changed)
}

/// Makes the node of `host` listen on the addresses that a new node on that host would have, before it moves there.
pub(crate) fn listen_at(host: &Host, out: &Path) -> Result<(), PlanError> {
    let _staging = Staging::within(out)?;
    let path = out.join(&host.name).join("node.toml");
    let written = read_text(&path)?;
    let Listen { peer, client, .. } = listen_addresses(host);
    let moved =
        config::with_values(&written, [("listen.peer", Some(peer.into())), ("listen.client", Some(client.into()))]);
    replace_file(&path, moved.as_bytes())
}

/// Returns the keys that could be shared and are set in a `node.toml` of the plan in `out`, but not in `shared`. New
/// and restored nodes lack them. Without `shared`, the plan's own shared settings count.
pub(crate) fn list_unshared_settings(out: &Path, shared: Option<&SharedSettings>) -> BTreeSet<&'static str> {
    let own = load(out).unwrap_or_default();
    let mut keys = BTreeSet::new();
    for folder in folders(out).unwrap_or_default() {
        keys.extend(SharedSettings::of(&read_table(&folder.path.join("node.toml")).unwrap_or_default()).keys());
    }
    keys.retain(|key| shared.unwrap_or(&own).keys().all(|shared| shared != *key));
    keys
}

fn read_text(path: &Path) -> Result<String, PlanError> {
    let text = config::read_text(path).map_err(|error| unreadable(path, error))?;
    Ok(text.to_string())
}

fn read_table(path: &Path) -> Result<toml::Table, PlanError> {
    config::parse(&read_text(path)?, path, &config::NODE_KEYS, &[]).map_err(|error| unreadable(path, error))
}

fn unreadable(path: &Path, error: config::ConfigError) -> PlanError {
    PlanError::Ledger { path: path.into(), cause: error.to_string() }
}
