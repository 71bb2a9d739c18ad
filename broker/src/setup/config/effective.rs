//! The effective configuration of a node: every key with its value and origin. Keys and certificates are listed as
//! paths, so it contains no secrets.

use std::collections::BTreeMap;
use std::path::Path;

use unibus_proto::limits::CONNECTIONS_PER_USER_MAX;
use unibus_proto::v1::ConfigValue;
use unibus_raft_store::RaftTiming;

use super::error::ConfigError;
use super::file::{NODE_KEYS, NodeFile, read_text};
use super::keys::{Override, parse_toml_table};

/// Returns every configuration key with its value and its origin: flag, env, file or default. `file` must have been
/// read from `path` with these overrides.
pub fn effective(
    path: &Path,
    file: &NodeFile,
    from_env: &[Override],
    from_flags: &[Override],
) -> Result<Vec<ConfigValue>, ConfigError> {
    let wrong = |cause: String| ConfigError::Parse { path: path.into(), cause };
    let written = flatten_table(&parse_toml_table(&read_text(path)?, path)?);
    let used = flatten_table(&toml::Table::try_from(file).map_err(|error| wrong(error.to_string()))?);
    let overridden = |overrides: &[Override], key: &str| overrides.iter().any(|(set, _)| set == key);
    let origin = |key: &str| match key {
        _ if overridden(from_flags, key) => "flag",
        _ if overridden(from_env, key) => "env",
        _ if written.contains_key(key) => "file",
        _ => "default",
    };
    let value = |key: &str| ConfigValue {
        key: key.into(),
        value: used.get(key).cloned().unwrap_or_else(|| default_value_of(key, file)),
        origin: origin(key).into(),
    };
    let expanded = NODE_KEYS.iter().flat_map(|key| expand_list_key(key, &used));
    Ok(expanded.map(|key| value(&key)).collect())
}

/// Expands a list key such as `cluster.node[].id` into one key for each item in `used`. Any other key is returned
/// unchanged.
fn expand_list_key(key: &str, used: &BTreeMap<String, String>) -> Vec<String> {
    let Some((list, field)) = key.split_once("[].") else { return vec![key.into()] };
    let items = (0..).map(|at| format!("{list}[{at}].{field}"));
    items.take_while(|item| used.contains_key(item)).collect()
}

/// The datagram size with which quinn starts by default (RFC 9000, section 14).
const QUINN_INITIAL_MTU: u16 = 1_200;

/// Returns the default value, as text, of a key that `file` does not set.
fn default_value_of(key: &str, file: &NodeFile) -> String {
    let timing = || {
        let RaftTiming { heartbeat, election_min, election_max } = RaftTiming::default();
        file.timing().ok().flatten().unwrap_or([heartbeat, election_min, election_max])
    };
    let store = || file.store.config().unwrap_or_default();
    match key {
        "log" => crate::env::telemetry::DEFAULT_FILTER.into(),
        "log_format" => "text".into(),
        "join" => file.join.to_string(),
        "limits.user_messages_per_second" | "limits.user_bytes_per_second" => "unlimited".into(),
        "limits.user_connections" => CONNECTIONS_PER_USER_MAX.to_string(),
        "admin.token_file" | "admin.client_ca" | "metrics.rooms" => "none".into(),
        "quic.initial_mtu" => QUINN_INITIAL_MTU.to_string(),
        "store.wal_file_bytes" => store().wal.file_bytes.to_string(),
        "store.checkpoint_log_bytes" => store().checkpoint_log_bytes.to_string(),
        "store.snapshot_log_bytes" => store().snapshot_log_bytes.to_string(),
        "store.compaction_bytes_per_second" => store().compaction_bytes_per_second.to_string(),
        "store.segment_bytes" => store().segment_bytes.to_string(),
        "store.snapshot_bytes_per_second" => store().snapshot_bytes_per_second.to_string(),
        "timing.heartbeat_ms" => timing()[0].as_millis().to_string(),
        "timing.election_min_ms" => timing()[1].as_millis().to_string(),
        "timing.election_max_ms" => timing()[2].as_millis().to_string(),
        "store.disk_low_bytes" => store().space.low_bytes.to_string(),
        "store.disk_reserve_bytes" => store().space.reserve_bytes.to_string(),
        _ => String::new(),
    }
}

fn flatten_table(table: &toml::Table) -> BTreeMap<String, String> {
    let mut flat = BTreeMap::new();
    table.iter().for_each(|(key, value)| flatten_into(key.clone(), value, &mut flat));
    flat
}

fn flatten_into(key: String, value: &toml::Value, flat: &mut BTreeMap<String, String>) {
    match value {
        toml::Value::Table(table) => {
            table.iter().for_each(|(name, value)| flatten_into(format!("{key}.{name}"), value, flat));
        }
        toml::Value::Array(items) if !items.iter().any(toml::Value::is_table) => {
            let text = |item: &toml::Value| item.as_str().map_or_else(|| item.to_string(), Into::into);
            drop(flat.insert(key, items.iter().map(text).collect::<Vec<String>>().join(", ")));
        }
        toml::Value::Array(items) => {
            (0..).zip(items).for_each(|(at, item): (usize, _)| flatten_into(format!("{key}[{at}]"), item, flat));
        }
        toml::Value::String(text) => drop(flat.insert(key, text.clone())),
        other => drop(flat.insert(key, other.to_string())),
    }
}
