//! Reads `cluster.toml`, and reports each mistake with its line.

use std::path::Path;
use std::sync::LazyLock;

use serde::Deserialize;
use toml::de::{DeTable, DeValue};
use unibus_host::input::address;

use super::error::PlanError;
use super::hosts::{ClusterFile, Host, default_shards};
use crate::setup::config::{self, ConfigError, SHARED_KEYS, SharedSettings};

/// The keys of `cluster.toml`, apart from the settings for all nodes; `[]` marks a list of tables.
pub static CLUSTER_KEYS: LazyLock<Vec<&str>> = LazyLock::new(config::keys_of::<TypedKeys>);

/// The whole content of a `cluster.toml`.
#[derive(Clone)]
pub(crate) struct HostList {
    pub cluster: ClusterFile,
    /// `also_known_as`: further names under which clients reach any node.
    pub aliases: Vec<String>,
    pub settings: SharedSettings,
}

#[derive(Deserialize)]
struct TypedKeys {
    #[serde(default)]
    also_known_as: Vec<String>,
    #[serde(default = "default_shards")]
    shards: u32,
    node: Vec<Host>,
}

/// Reads and checks `cluster.toml`.
pub fn read_cluster_file(path: &Path) -> Result<ClusterFile, ConfigError> {
    HostList::read(path).map(|list| list.cluster)
}

impl HostList {
    /// Reads and checks `cluster.toml`.
    pub fn read(path: &Path) -> Result<Self, ConfigError> {
        let written = config::read_text(path)?;
        let place = |key: &str, node| find_line(&written, key, node).map(|line| format!("line {line}: "));
        let wrong = |place: Option<String>, why: String| ConfigError::Parse {
            path: path.into(),
            cause: place.unwrap_or_default() + &why,
        };

        let table = match config::parse(&written, path, &[&CLUSTER_KEYS[..], &SHARED_KEYS[..]].concat(), &[]) {
            Err(ConfigError::UnknownKey { place, key, suggestion }) => {
                let line = find_line(&written, &key, None).map(|line| format!(": line {line}"));
                return Err(ConfigError::UnknownKey { place: place + &line.unwrap_or_default(), key, suggestion });
            }
            parsed => parsed?,
        };
        // Only the text has positions, so the types are checked there and not in the table.
        let typed = toml::from_str::<TypedKeys>(&written);
        let TypedKeys { also_known_as, shards, node } = typed.map_err(|error| wrong(None, error.to_string()))?;

        let aliases: Result<Vec<String>, String> = also_known_as.iter().map(|alias| address::host(alias)).collect();
        let aliases = aliases.map_err(|why| wrong(place("also_known_as", None), format!("also_known_as: {why}")))?;
        let settings = SharedSettings::of(&table);
        settings.check().map_err(|(key, why)| wrong(place(&key, None), why))?;
        let cluster = ClusterFile { shards, node }.canonical().map_err(|problem| {
            // A missing key has its default, and the line of the node's name stands for it.
            let of_node = |key| place(&format!("node[].{key}"), problem.node);
            let place = match problem.node {
                Some(_) => of_node(problem.key).or_else(|| of_node("name")),
                None => place(problem.key, None),
            };
            wrong(place, PlanError::from(problem).to_string())
        })?;
        Ok(Self { cluster, aliases, settings })
    }
}

/// Returns the number of the line with `key`, which is written like "limits.user_connections" or "node[].host". `entry`
/// selects one table of a list; without it, the first table with the key counts.
fn find_line(text: &str, key: &str, entry: Option<usize>) -> Option<usize> {
    let offset = find_offset(DeTable::parse(text).ok()?.get_ref(), key, entry)?;
    Some(1 + text[..offset].matches('\n').count())
}

fn find_offset(table: &DeTable<'_>, key: &str, entry: Option<usize>) -> Option<usize> {
    let (first, rest) = key.split_once('.').map_or((key, None), |(first, rest)| (first, Some(rest)));
    let (name, value) = table.iter().find(|(name, _)| name.get_ref() == first.trim_end_matches("[]"))?;
    let Some(rest) = rest else { return Some(name.span().start) };
    let within = |value: &DeValue<'_>| find_offset(value.as_table()?, rest, entry);
    match (value.get_ref().as_array(), entry) {
        (Some(items), Some(entry)) => within(items.get(entry)?.get_ref()),
        (Some(items), None) => items.iter().find_map(|item| within(item.get_ref())),
        (None, _) => within(value.get_ref()),
    }
}
