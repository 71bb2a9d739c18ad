//! The settings of `node.toml` that `cluster.toml` can set for all nodes.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::LazyLock;

use toml::{Table, Value};

use super::error::ConfigError;
use super::file::{NODE_KEYS, NodeFile};
use super::keys::parse;
use super::overrides::is_tuning;
use crate::env::telemetry;

/// The keys that can be shared. The others name addresses or files of one host, or can never change.
pub(crate) static SHARED_KEYS: LazyLock<Vec<&str>> =
    LazyLock::new(|| NODE_KEYS.iter().copied().filter(|key| is_tuning(key) || key.starts_with("metrics.")).collect());

/// A `node.toml` with only the required keys, in which shared settings are checked.
const EXAMPLE_NODE: &str = r#"
node_id = 1
name = ""
data_dir = ""
listen = { peer = "", client = "", admin = "" }
cluster = { id = "", shards = 1, node = [] }
"#;

/// The values of shared settings by their keys, such as "limits.user_connections".
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct SharedSettings(BTreeMap<&'static str, Value>);

impl SharedSettings {
    /// Takes the shared settings from a parsed file, and ignores its other keys.
    pub fn of(file: &Table) -> Self {
        let find = |key: &str| match key.split_once('.') {
            Some((section, key)) => file.get(section)?.get(key).cloned(),
            None => file.get(key).cloned(),
        };
        Self(SHARED_KEYS.iter().filter_map(|key| Some((*key, find(key)?))).collect())
    }

    pub fn keys(&self) -> impl Iterator<Item = &'static str> + '_ {
        self.0.keys().copied()
    }

    /// Checks the values as a starting node would. The error has the key at fault, and a description.
    pub fn check(&self) -> Result<(), (String, String)> {
        let parse_with = |settings: &Self| {
            let text = settings.apply(EXAMPLE_NODE, &Self::default());
            let file: NodeFile = parse(&text, Path::new(""), &NODE_KEYS, &[])?;
            file.limits.user_connections().map(|_| file)
        };
        // An error about a type does not name its key, so each value is first parsed alone.
        for (key, value) in &self.0 {
            parse_with(&Self(BTreeMap::from([(*key, value.clone())]))).map_err(|error| match error {
                ConfigError::Parse { cause, .. } => {
                    ((*key).into(), format!("{key}: {}", cause.lines().next().unwrap_or_default()))
                }
                error => ((*key).into(), error.to_string()),
            })?;
        }

        let named = |error: ConfigError| match &error {
            ConfigError::Value { key, .. } => (key.clone(), error.to_string()),
            _ => (String::new(), error.to_string()),
        };
        let file = parse_with(self).map_err(named)?;
        file.timing().map_err(named)?;
        file.initial_mtu().map_err(named)?;
        file.metrics.rooms().map_err(named)?;
        file.store.config().map_err(named)?;
        telemetry::check_filter(file.log.as_deref()).map_err(|why| ("log".into(), why.to_string()))?;
        match file.log_format.as_deref() {
            None | Some("text" | "json") => Ok(()),
            Some(found) => Err(("log_format".into(), format!("log_format: found {found:?}, expected text or json"))),
        }
    }

    /// Returns the TOML `text` with these settings, and without the others of `earlier`.
    pub fn apply(&self, text: &str, earlier: &Self) -> String {
        let removed = earlier.keys().map(|key| (key, None));
        with_values(text, removed.chain(self.0.iter().map(|(key, value)| (*key, Some(value.clone())))))
    }
}

/// Returns the TOML `text` with each key set to its value, or removed. If that changes anything, only the comments at
/// the beginning are kept. Text that is not valid TOML is returned as it is.
pub(crate) fn with_values<'a>(text: &str, values: impl IntoIterator<Item = (&'a str, Option<Value>)>) -> String {
    let Ok(before) = text.parse::<Table>() else { return text.into() };
    let mut file = before.clone();
    for (key, value) in values {
        set_value(&mut file, key, value);
    }
    if file == before {
        return text.into();
    }
    let header: String = text.split_inclusive('\n').take_while(|line| line.starts_with('#')).collect();
    format!("{header}{file}")
}

/// Sets or removes a key, together with its section if that becomes empty.
fn set_value(table: &mut Table, key: &str, value: Option<Value>) {
    match (key.split_once('.'), value) {
        (None, Some(value)) => drop(table.insert(key.into(), value)),
        (None, None) => drop(table.remove(key)),
        (Some((name, key)), value) => {
            let mut section = table.get(name).and_then(Value::as_table).cloned().unwrap_or_default();
            set_value(&mut section, key, value);
            set_value(table, name, (!section.is_empty()).then_some(Value::Table(section)));
        }
    }
}
