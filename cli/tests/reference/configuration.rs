//! The reference of configuration keys. The page has the descriptions; defaults and variables come from the code.

use std::collections::BTreeSet;
use std::{fs, iter};

use unibus_broker::setup::config::{self, ENV_PREFIX, NODE_KEYS};
use unibus_broker::setup::plan::{CLUSTER_KEYS, Host};
use unibus_proto::limits::SHARDS_DEFAULT;

use crate::{assert_current, edit_rows, read};

/// The keys that have no default.
const NODE_FILE: &str = r#"
node_id = 1
name = "n1"
data_dir = "data"
[listen]
peer = "127.0.0.1:1"
client = "127.0.0.1:2"
admin = "127.0.0.1:3"
[cluster]
id = "00000000000000000000000000000001"
shards = 8
node = []
"#;

/// The keys of both files that have a default, with that default.
fn defaults() -> Vec<(String, String)> {
    let dir = tempfile::tempdir().expect("a directory");
    let path = dir.path().join("node.toml");
    fs::write(&path, NODE_FILE).expect("writes");
    let file = config::load(&path, &[]).expect("a configuration");
    let values = config::effective(&path, &file, &[], &[]).expect("its values");
    let folder = format!("{}/", dir.path().display());
    let node = values.into_iter().filter(|value| value.origin == "default" && !value.value.is_empty());
    let node = node.map(|value| (value.key, value.value.replace(&folder, "")));

    let host = Host::new("n1", "localhost");
    let cluster = [
        ("shards", SHARDS_DEFAULT.to_string()),
        ("node[].peer_port", host.peer_port.to_string()),
        ("node[].client_port", host.client_port.to_string()),
        ("node[].admin_port", host.admin_port.to_string()),
        ("node[].data_dir", host.data_dir.display().to_string()),
    ];
    node.chain(cluster.map(|(key, value)| (key.to_owned(), value))).collect()
}

fn has_variable(key: &str) -> bool {
    let variable = format!("{ENV_PREFIX}{}", key.replace('.', "_").to_uppercase());
    config::env_overrides(iter::once((variable, String::new()))).is_ok()
}

#[test]
fn every_key_is_in_the_reference_with_its_default() {
    let path = "docs/reference/configuration.md";
    let defaults = defaults();
    let mut missing: BTreeSet<&str> = NODE_KEYS.iter().chain(&*CLUSTER_KEYS).copied().collect();
    let page = edit_rows(&read(path), |cells| {
        if !cells[0].starts_with('`') {
            return;
        }
        let key = cells[0].replace('`', "");
        assert!(missing.remove(key.as_str()), "{path}: {key} is unknown, or listed twice");
        let default = defaults.iter().find(|(name, _)| *name == key);
        cells[1] = default.map(|(_, value)| format!("`{value}`")).unwrap_or_default();
        if NODE_KEYS.contains(&key.as_str()) {
            cells[2] = if has_variable(&key) { "yes".into() } else { String::new() };
        }
    });
    assert!(missing.is_empty(), "{path}: add a row that describes each of {missing:?}");
    assert_current(path, &page);
}
