//! The SDK's folders import only those below them, and one module reads the texts of errors.

use std::fs;
use std::path::{Path, PathBuf};

/// From the bottom up.
const LAYERS: [&str; 8] = ["error", "transport", "raw", "admin", "e2e", "state", "bus", "credentials"];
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

#[test]
fn imports_point_down() {
    let root = sources(&Path::new(SOURCES).join("lib.rs")).remove(0).1;
    let layer_of = |name: &str| {
        let mut exports = root.split(';').filter_map(|statement| statement.strip_prefix("pub use "));
        let folder = exports.find(|export| words(export).any(|word| word == name)).and_then(|it| words(it).next());
        LAYERS.iter().position(|layer| *layer == name).or(LAYERS.iter().position(|layer| Some(*layer) == folder))
    };
    assert_eq!(layer_of("Unibus"), Some(6));

    for (level, layer) in LAYERS.iter().enumerate() {
        for (path, code) in sources(&Path::new(SOURCES).join(layer)) {
            for rest in code.split("crate::").skip(1) {
                let count = if rest.starts_with('{') { usize::MAX } else { 1 };
                for name in words(rest.split('}').next().unwrap()).take(count) {
                    assert!(layer_of(name) <= Some(level), "{} imports {name} from above", path.display());
                }
            }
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
