//! Parses the configuration files. It lists the known keys and those that variables and flags may override, and
//! suggests corrections for misspelt keys.

use std::ffi::OsString;
use std::path::Path;

use serde::de::DeserializeOwned;
use unibus_host::files::holds_secret;
use unibus_host::input::{text, units};

use super::ConfigError;

/// Prefix of the environment variables that override the file.
pub const ENV_PREFIX: &str = "UNIBUS_NODE_";
/// Environment variables that replace command-line flags. clap reads them, and they override no key of the file.
const FLAG_VARIABLES: [&str; 4] =
    ["UNIBUS_NODE_CONFIG", "UNIBUS_NODE_BUNDLE", "UNIBUS_NODE_NAME", "UNIBUS_NODE_FORM_UNTIL"];
/// Keys of `node.toml`; `[]` marks a list of tables.
pub const NODE_KEYS: &[&str] = &[
    "node_id",
    "name",
    "join",
    "data_dir",
    "log",
    "log_format",
    "listen.peer",
    "listen.client",
    "listen.admin",
    "tls.peer_cert",
    "tls.peer_key",
    "tls.peer_ca",
    "tls.client_cert",
    "tls.client_key",
    "tls.client_ca",
    "tls.sign_key",
    "timing.heartbeat_ms",
    "timing.election_min_ms",
    "timing.election_max_ms",
    "quic.initial_mtu",
    "limits.user_messages_per_second",
    "limits.user_bytes_per_second",
    "limits.user_connections",
    "admin.token_file",
    "admin.client_ca",
    "metrics.rooms",
    "store.wal_file_bytes",
    "store.checkpoint_log_bytes",
    "store.snapshot_log_bytes",
    "store.segment_bytes",
    "store.snapshot_bytes_per_second",
    "store.compaction_bytes_per_second",
    "store.disk_low_bytes",
    "store.disk_reserve_bytes",
    "cluster.id",
    "cluster.shards",
    "cluster.node[].id",
    "cluster.node[].name",
    "cluster.node[].peer",
    "cluster.node[].client",
    "cluster.node[].sign_key",
];
/// Keys of `cluster.toml`.
pub const CLUSTER_KEYS: &[&str] = &[
    "shards",
    "also_known_as",
    "node[].name",
    "node[].host",
    "node[].peer_host",
    "node[].peer_port",
    "node[].client_port",
    "node[].admin_port",
    "node[].data_dir",
];
/// The keys of `node.toml` that environment variables and flags may override. Only keys that may differ between hosts
/// are listed, never those that all nodes must share.
const OVERRIDABLE_KEYS: &[&str] = &[
    "data_dir",
    "log",
    "log_format",
    "listen.peer",
    "listen.client",
    "listen.admin",
    "timing.heartbeat_ms",
    "timing.election_min_ms",
    "timing.election_max_ms",
    "quic.initial_mtu",
    "limits.user_messages_per_second",
    "limits.user_bytes_per_second",
    "limits.user_connections",
    "admin.token_file",
    "admin.client_ca",
    "store.wal_file_bytes",
    "store.checkpoint_log_bytes",
    "store.snapshot_log_bytes",
    "store.snapshot_bytes_per_second",
    "store.compaction_bytes_per_second",
    "store.disk_low_bytes",
    "store.disk_reserve_bytes",
];

/// A configuration key and its value as text, from a flag or an environment variable. It overrides the file.
pub type Override = (String, String);

/// Returns the overrides that this process's `UNIBUS_NODE_*` environment variables set. Other variables are ignored,
/// even if they are not valid UTF-8.
///
/// # Errors
/// When a variable of `unibus-node` is not valid UTF-8, or is unknown.
pub fn own_overrides() -> Result<Vec<Override>, ConfigError> {
    let is_own = |name: &OsString| {
        name.as_encoded_bytes().starts_with(ENV_PREFIX.as_bytes()) && FLAG_VARIABLES.iter().all(|flag| name != flag)
    };
    let own = std::env::vars_os().filter(|(name, _)| is_own(name));
    let text = |(name, value): (OsString, OsString)| {
        let key = name.to_string_lossy().into_owned();
        let invalid = || ConfigError::Value {
            key: key.clone(),
            found: "bytes that are not UTF-8".into(),
            expected: "text".into(),
        };
        Ok((name.into_string().map_err(|_| invalid())?, value.into_string().map_err(|_| invalid())?))
    };
    env_overrides(own.map(text).collect::<Result<Vec<_>, _>>()?.into_iter())
}

/// Returns the overrides that the given environment variables set. Variables that replace flags are skipped, and an
/// unknown `UNIBUS_NODE_*` variable is an error.
pub fn env_overrides(vars: impl Iterator<Item = (String, String)>) -> Result<Vec<Override>, ConfigError> {
    let name = |key: &str| format!("{ENV_PREFIX}{}", key.replace('.', "_").to_uppercase());
    let known: Vec<String> = OVERRIDABLE_KEYS.iter().map(|key| name(key)).collect();
    let mut overrides = Vec::new();
    for (variable, value) in vars.filter(|(variable, _)| variable.starts_with(ENV_PREFIX)) {
        match OVERRIDABLE_KEYS.iter().find(|key| name(key) == variable) {
            Some(key) => overrides.push(((*key).into(), value)),
            None if FLAG_VARIABLES.contains(&variable.as_str()) => {}
            None => {
                let suggestion = suggest_similar_key(&variable, known.iter().map(String::as_str).chain(FLAG_VARIABLES));
                return Err(ConfigError::UnknownKey { place: "environment".into(), key: variable, suggestion });
            }
        }
    }
    Ok(overrides)
}

/// Parses the TOML `text` of the file `path`, and applies the `overrides`. A key that is not in `known` is an error.
pub fn parse<T: DeserializeOwned>(
    text: &str,
    path: &Path,
    known: &[&str],
    overrides: &[Override],
) -> Result<T, ConfigError> {
    let wrong = |cause: String| ConfigError::Parse { path: path.into(), cause };
    let mut table = parse_toml_table(text, path)?;
    reject_unknown_keys(&table, "", known, path)?;
    for (key, value) in overrides {
        apply_override(&mut table, key, value);
    }
    convert_units(&mut table).map_err(wrong)?;
    table.try_into().map_err(|error: toml::de::Error| wrong(error.to_string()))
}

/// Replaces sizes and durations such as `"1.5 GiB"` and `"2s"` with numbers in the unit that their key names.
fn convert_units(table: &mut toml::Table) -> Result<(), String> {
    for (section, keys) in table.iter_mut() {
        let Some(keys) = keys.as_table_mut() else { continue };
        for (key, value) in keys.iter_mut() {
            let Some(text) = value.as_str() else { continue };
            let number = if key.ends_with("_ms") {
                units::duration(text).map(|duration| duration.as_millis() as u64)
            } else if key.ends_with("_bytes_per_second") {
                units::size(text.strip_suffix("/s").unwrap_or(text))
            } else if key.ends_with("_bytes") {
                units::size(text)
            } else {
                continue;
            };
            let too_large = |_| format!("found {text:?}, expected at most {} bytes", i64::MAX);
            let number = number.and_then(|number| i64::try_from(number).map_err(too_large));
            *value = toml::Value::Integer(number.map_err(|problem| format!("{section}.{key}: {problem}"))?);
        }
    }
    Ok(())
}

/// Parses TOML text into an untyped table. The error never quotes credentials.
pub(super) fn parse_toml_table(text: &str, path: &Path) -> Result<toml::Table, ConfigError> {
    let table = text.parse::<toml::Table>();
    // The parser quotes the wrong line.
    let cause = |error: toml::de::Error| match holds_secret(text) {
        true => "found credentials, expected a TOML file; a node bundle is passed with --bundle".into(),
        false => text::explain_syntax_error(&error.to_string(), text, error.span()),
    };
    table.map_err(|error| ConfigError::Parse { path: path.into(), cause: cause(error) })
}

fn reject_unknown_keys(table: &toml::Table, prefix: &str, known: &[&str], path: &Path) -> Result<(), ConfigError> {
    for (key, value) in table {
        let full = format!("{prefix}{key}");
        let below = |separator: &str| known.iter().any(|known| known.starts_with(&format!("{full}{separator}")));
        match value {
            _ if known.contains(&full.as_str()) => {}
            toml::Value::Table(table) if below(".") => reject_unknown_keys(table, &format!("{full}."), known, path)?,
            toml::Value::Array(items) if below("[].") => {
                for table in items.iter().filter_map(toml::Value::as_table) {
                    reject_unknown_keys(table, &format!("{full}[]."), known, path)?;
                }
            }
            // The section has another type: serde reports the expected one.
            _ if below(".") || below("[].") => {}
            _ => {
                let suggestion = match known.contains(&key.as_str()) {
                    true => "; it belongs at the top of the file, above all lines in [brackets]".into(),
                    false => suggest_similar_key(&full, known.iter().copied()),
                };
                return Err(ConfigError::UnknownKey { place: path.display().to_string(), key: full, suggestion });
            }
        }
    }
    Ok(())
}

fn apply_override(table: &mut toml::Table, key: &str, text: &str) {
    let value = text.parse::<i64>().map_or_else(|_| toml::Value::String(text.into()), toml::Value::Integer);
    match key.split_once('.') {
        None => drop(table.insert(key.into(), value)),
        Some((section, key)) => {
            let section = table.entry(section).or_insert_with(|| toml::Value::Table(toml::Table::new()));
            if let Some(section) = section.as_table_mut() {
                section.insert(key.into(), value);
            }
        }
    }
}

fn suggest_similar_key<'a>(key: &str, known: impl Iterator<Item = &'a str>) -> String {
    let nearest = known.map(|known| (strsim::levenshtein(key, known), known)).min();
    match nearest {
        Some((distance, known)) if distance <= key.len() / 3 + 1 => format!("; did you mean {known:?}?"),
        _ => String::new(),
    }
}
