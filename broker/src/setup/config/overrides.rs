//! The environment variables that override keys of `node.toml`.

use std::ffi::OsString;

use super::error::ConfigError;
use super::file::NODE_KEYS;
use super::keys::{Override, suggest_similar_key};

/// Prefix of the environment variables that override the file.
pub const ENV_PREFIX: &str = "UNIBUS_NODE_";
/// Environment variables that replace command-line flags. clap reads them, and they override no key of the file.
const FLAG_VARIABLES: [&str; 4] =
    ["UNIBUS_NODE_CONFIG", "UNIBUS_NODE_BUNDLE", "UNIBUS_NODE_NAME", "UNIBUS_NODE_FORM_UNTIL"];

/// Returns whether `key` tunes a node, so that it may be set for one host or for all.
pub(super) fn is_tuning(key: &str) -> bool {
    match key.split_once('.') {
        None => matches!(key, "log" | "log_format"),
        // All replicas must close a segment at the same entry, so its size can never change.
        Some(("store", "segment_bytes")) => false,
        Some((section, _)) => matches!(section, "timing" | "quic" | "limits" | "store"),
    }
}

/// Returns the keys that environment variables and flags may override: those that may differ between hosts.
fn overridable_keys() -> impl Iterator<Item = &'static str> {
    let is_of_host = |key: &str| key == "data_dir" || key.starts_with("listen.") || key.starts_with("admin.");
    NODE_KEYS.iter().copied().filter(move |key| is_tuning(key) || is_of_host(key))
}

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
    let known: Vec<String> = overridable_keys().map(name).collect();
    let mut overrides = Vec::new();
    for (variable, value) in vars.filter(|(variable, _)| variable.starts_with(ENV_PREFIX)) {
        match overridable_keys().find(|key| name(key) == variable) {
            Some(key) => overrides.push((key.into(), value)),
            None if FLAG_VARIABLES.contains(&variable.as_str()) => {}
            None => {
                let suggestion = suggest_similar_key(&variable, known.iter().map(String::as_str).chain(FLAG_VARIABLES));
                return Err(ConfigError::UnknownKey { place: "environment".into(), key: variable, suggestion });
            }
        }
    }
    Ok(overrides)
}
