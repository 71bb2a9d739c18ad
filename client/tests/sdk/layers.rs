//! The SDK's folders import and call only those below them, and one module reads the texts of errors.

use std::fs;
use std::path::{Path, PathBuf};

/// From the bottom up.
const LAYERS: [&str; 18] = [
    "error",
    "transport",
    "message",
    "rpc",
    "admin",
    "e2e",
    "bus",
    "read",
    "publish",
    "files",
    "state",
    "work",
    "request",
    "rooms",
    "compat",
    "close",
    "credentials",
    "internal",
];
const SOURCES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/src");

/// The Rust files below a path, without comments and tests.
fn sources(path: &Path) -> Vec<(PathBuf, String)> {
    if path.file_stem().is_some_and(|name| name.to_string_lossy().ends_with("tests")) {
        return Vec::new();
    }
    if path.is_dir() {
        return fs::read_dir(path).unwrap().flat_map(|entry| sources(&entry.unwrap().path())).collect();
    }
    if path.extension().is_none_or(|extension| extension != "rs") {
        return Vec::new();
    }
    let text = fs::read_to_string(path).unwrap();
    let lines = text.split("\nmod tests {").next().unwrap().lines();
    vec![(path.into(), lines.map(str::trim).filter(|line| !line.starts_with("//")).collect())]
}

fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split(|c: char| !c.is_alphanumeric() && c != '_').filter(|word| !word.is_empty())
}

/// The files of each layer, with the layer's level.
fn layered_sources() -> Vec<(usize, PathBuf, String)> {
    let mut found = Vec::new();
    for entry in fs::read_dir(SOURCES).unwrap() {
        let path = entry.unwrap().path();
        let name = path.file_stem().unwrap().to_str().unwrap();
        if ["lib", "testing"].contains(&name) {
            continue;
        }
        let level = LAYERS.iter().position(|layer| *layer == name).unwrap_or_else(|| panic!("{name} has no level"));
        found.extend(sources(&path).into_iter().map(|(path, code)| (level, path, code)));
    }
    found
}

#[test]
fn imports_point_down() {
    let root = sources(&Path::new(SOURCES).join("lib.rs")).remove(0).1.replace("#[doc(hidden)]", "");
    let layer_of = |name: &str| {
        let mut exports = root.split(';').filter_map(|statement| statement.strip_prefix("pub use "));
        let folder = exports.find(|export| words(export).any(|word| word == name)).and_then(|it| words(it).next());
        LAYERS.iter().position(|layer| *layer == name).or(LAYERS.iter().position(|layer| Some(*layer) == folder))
    };
    assert_eq!(layer_of("RoomPublisher").map(|level| LAYERS[level]), Some("publish"));

    for (level, path, code) in layered_sources() {
        // A released path may lead to an item that lives further up.
        let code = code.replace("pub use crate::compat::", "");
        for rest in code.split("crate::").skip(1) {
            let count = if rest.starts_with('{') { usize::MAX } else { 1 };
            for name in words(rest.split('}').next().unwrap()).take(count) {
                assert!(layer_of(name) <= Some(level), "{} imports {name} from above", path.display());
            }
        }
    }
}

/// Features add methods to `Client`, and calling one needs no import.
#[test]
fn calls_of_the_client_point_down() {
    // The keys of a room's history are passed on as a file, and a successor's access depends on the room's consumers.
    let exceptions = [("history.rs", "write_blob"), ("history.rs", "read_blob"), ("succession.rs", "list_consumers")];
    let sources = layered_sources();
    let mut methods = Vec::new();
    for (level, path, _) in &sources {
        for block in fs::read_to_string(path).unwrap().split("\nimpl<P: Platform> Client<P> {").skip(1) {
            let signatures = block.split("\n}").next().unwrap().lines().filter(|line| line.starts_with("    pub"));
            let names = signatures.filter_map(|line| words(line.split_once("fn ")?.1).next());
            methods.extend(names.map(|name| (*level, name.to_owned())));
        }
    }
    assert!(methods.iter().any(|(level, name)| LAYERS[*level] == "publish" && name == "publisher"));

    for (level, path, code) in &sources {
        for (_, name) in methods.iter().filter(|(defined_at, _)| defined_at > level) {
            let is_exception = exceptions.iter().any(|(file, method)| path.ends_with(file) && name == method);
            let calls = code.contains(&format!("client.{name}("));
            assert!(is_exception || !calls, "{} calls {name} from above", path.display());
        }
    }
}

#[test]
fn only_one_module_reads_the_texts_of_errors() {
    let folders = [".", "../c/src", "../../cli/src"].map(|folder| Path::new(SOURCES).join(folder));
    for (path, code) in folders.iter().flat_map(|folder| sources(folder)) {
        for method in ["contains", "starts_with", "ends_with", "strip_prefix", "strip_suffix", "split_once"] {
            // This call only avoids naming a step twice.
            let code = code.replace(".message.starts_with(step.as_ref())", "");
            let reads = code.contains(&format!(".message.{method}("));
            assert!(!reads || path.ends_with("error/reason.rs"), "{}: add a `Reason` instead", path.display());
        }
    }
}
