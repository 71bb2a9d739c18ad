//! The SDK's folders import and call only those below them. In the whole product, only the decoders read the
//! texts of errors, and causes and feature levels each have one table.

use std::fs;
use std::path::{Path, PathBuf};

/// From the bottom up.
const LAYERS: [&str; 21] = [
    "error",
    "journal",
    "transport",
    "message",
    "rpc",
    "admin",
    "key_store",
    "trust",
    "e2e",
    "bus",
    "read",
    "state",
    "publish",
    "files",
    "work",
    "request",
    "rooms",
    "opening",
    "close",
    "credentials",
    "internal",
];
const SOURCES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/src");
const WORKSPACE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");
/// The folders with the product's Rust and Go code.
const PRODUCT: [&str; 11] = [
    "proto/src",
    "proto/trust/src",
    "raft-store/machine/src",
    "raft-store/src",
    "broker/core/src",
    "broker/src",
    "client/host/src",
    "client/src",
    "client/c/src",
    "client/go",
    "cli/src",
];
const CAUSES: &str = "proto/src/reason.rs";
const GO_CAUSES: &str = "client/go/internal/fault/cause.go";

/// The Rust and Go files below a path, without comments, line breaks, tests and generated code.
fn sources(path: &Path) -> Vec<(PathBuf, String)> {
    let name = path.file_stem().unwrap_or_default().to_string_lossy();
    if ["tests", "_test", ".pb", "generated"].iter().any(|ending| name.ends_with(ending)) {
        return Vec::new();
    }
    if path.is_dir() {
        return fs::read_dir(path).unwrap().flat_map(|entry| sources(&entry.unwrap().path())).collect();
    }
    if path.extension().is_none_or(|extension| extension != "rs" && extension != "go") {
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
        for rest in code.split("crate::").skip(1) {
            let count = if rest.starts_with('{') { usize::MAX } else { 1 };
            for name in words(rest.split('}').next().unwrap()).take(count) {
                assert!(layer_of(name) <= Some(level), "{} imports {name} from above", path.display());
            }
        }
    }
}

#[test]
fn imports_point_down_inside_e2e() {
    // The parts of one layer must not import each other, so keyrings and letters know nothing of one another.
    let layers: [&[&str]; 7] = [
        &["olm_keys", "timeout"],
        &["messages"],
        &["backup"],
        &["keyrings", "letters"],
        &["digest", "state"],
        &["sealer"],
        &["opener"],
    ];
    let level = |name: &str| layers.iter().position(|layer| layer.contains(&name));
    let folder = Path::new(SOURCES).join("e2e");
    let mut imports = 0;

    for (path, code) in sources(&folder) {
        let within = path.strip_prefix(&folder).unwrap();
        let part = words(within.to_str().unwrap()).next().unwrap();
        if part == "mod" {
            continue;
        }
        let own_level = level(part).unwrap_or_else(|| panic!("{part} has no level"));
        // In the part's own top file, `super` is `e2e` itself.
        let is_top = within.components().count() == 1 || within.ends_with(format!("{part}/mod.rs"));
        let paths = code.replace(if is_top { "super::" } else { "super::super::" }, "crate::e2e::");

        for rest in paths.split("crate::e2e::").skip(1) {
            let name = words(rest).next().unwrap();
            let is_below = !rest.starts_with('{') && level(name).is_some_and(|level| level < own_level);
            assert!(name == part || is_below, "{} imports {name}, which is no part below {part}", path.display());
            imports += 1;
        }
    }
    assert!(imports > 0);
}

/// Features add methods to `Client`, and calling one needs no import.
#[test]
fn calls_of_the_client_point_down() {
    // The keys of a room's history are passed on as a file, and a successor's access depends on the room's consumers.
    let exceptions = [("history.rs", "write_blob"), ("history.rs", "read_blob"), ("succession.rs", "list_consumers")];
    let sources = layered_sources();
    let mut methods = Vec::new();
    for (level, path, _) in &sources {
        for block in fs::read_to_string(path).unwrap().split("\nimpl Client {").skip(1) {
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

fn product_sources() -> Vec<(PathBuf, String)> {
    PRODUCT.iter().flat_map(|folder| sources(&Path::new(WORKSPACE).join(folder))).collect()
}

#[test]
fn only_the_decoders_read_the_texts_of_errors() {
    let decoders = [
        CAUSES,
        GO_CAUSES,
        "client/src/error/reason.rs",
        "raft-store/src/obstacle.rs",
        // These read the errors of libraries.
        "client/src/error/cause.rs",
        "broker/core/src/api/status.rs",
        "raft-store/src/tree/sled_trees.rs",
    ];
    let exceptions = [
        // These only reword a message: they avoid naming a step twice, and replace a remedy.
        ".message.starts_with(step.as_ref())",
        "abandoned.zip(failure.message.rsplit_once(",
        // `unibus-node dev` reads this report from its own program.
        "why.contains(STARTING_REASON)",
    ];
    let mut readings = Vec::new();
    for method in
        ["contains", "starts_with", "ends_with", "strip_prefix", "strip_suffix", "split", "split_once", "rsplit_once"]
    {
        readings.extend(["message", "why", "error.to_string()"].map(|text| format!("{text}.{method}(")));
    }
    for function in ["Contains", "HasPrefix", "HasSuffix", "Cut", "CutPrefix", "CutSuffix", "Index"] {
        let texts = ["message", "why", "err.Error()", "err.Message", "e.Message", "failure.Message", "reject.Message"];
        readings.extend(texts.map(|text| format!("strings.{function}({text},")));
    }

    let mut found = Vec::new();
    for (path, code) in product_sources().iter().filter(|(path, _)| !decoders.iter().any(|it| path.ends_with(it))) {
        let code = exceptions.iter().fold(code.clone(), |code, exception| code.replace(exception, ""));
        found.extend(readings.iter().filter(|it| code.contains(*it)).map(|it| format!("{}: {it}", path.display())));
    }
    assert!(found.is_empty(), "add a `Reason`, or between nodes a `Refusal`, instead: {found:#?}");
}

#[test]
fn no_phrase_of_a_cause_is_typed_twice() {
    // Joins the lines of a string in Rust, and the parts of one in Go.
    let joined = |code: &str| code.replace('\\', "").replace("\" +\"", "").replace("\"+\"", "");
    let table = joined(&sources(&Path::new(WORKSPACE).join(CAUSES))[0].1);
    let rows = table.rsplit_once("reasons! {").unwrap().1.split_once('}').unwrap().0;
    let phrases: Vec<&str> =
        rows.split('"').skip(1).step_by(2).map(|it| it.trim_start_matches([';', ',', ' '])).collect();
    assert!(phrases.contains(&"no space left in its quota"), "{phrases:?}");

    let mut found = Vec::new();
    for (path, code) in product_sources() {
        let code = joined(&code);
        let allowed = usize::from(path.ends_with(CAUSES) || path.ends_with(GO_CAUSES));
        let repeated = phrases.iter().filter(|phrase| code.matches(**phrase).count() > allowed);
        found.extend(repeated.map(|phrase| format!("{}: {phrase}", path.display())));
    }
    assert!(found.is_empty(), "take these phrases from the table of causes: {found:#?}");
}

#[test]
fn only_the_state_machine_knows_earlier_feature_levels() {
    for (path, code) in product_sources() {
        let definitions = code.split("_LEVEL: u32 = ").skip(1);
        let levels: Vec<u32> = definitions.map(|rest| words(rest).next().unwrap().parse().unwrap_or(0)).collect();
        let is_table = path.ends_with("proto/src/feature.rs") || path.ends_with("machine/src/level.rs");
        assert_eq!(!levels.is_empty(), is_table, "{}: define levels in one of the two tables", path.display());
        assert!(levels.is_sorted(), "the levels must ascend: {levels:?}");
        let is_store = path.components().any(|part| part.as_os_str() == "raft-store");
        assert!(is_store || !code.contains("unibus_machine::level"), "{}: rely on BASE_LEVEL", path.display());
    }
}
