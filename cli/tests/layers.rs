//! In `unibusctl`, `unibus-node` and the node's core, a module imports only those below it. So no front end imports
//! another, and the files of `setup/` form no circle.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

/// The path of a module from its crate's root.
type Module = Vec<String>;

/// Each module of a crate that is a file, with the other such modules that it declares or names.
fn imports(sources: &str) -> BTreeMap<Module, BTreeSet<Module>> {
    let mut files = BTreeMap::new();
    read_files(&Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(sources), &Module::new(), &mut files);

    let file_of = |mut path: Module| {
        while !path.is_empty() && !files.contains_key(&path) {
            path.pop();
        }
        path
    };
    let imported_by = |module: &Module, text: &str| {
        let (code, tests) = text.split_once("\nmod tests {").unwrap_or((text, ""));
        let named = paths(module, code).into_iter().chain(paths(&[&module[..], &["tests".into()]].concat(), tests));
        let children = files.keys().filter(|other| other.starts_with(module)).cloned();
        named.map(file_of).chain(children).filter(|other| other != module).collect()
    };
    files.iter().map(|(module, text)| (module.clone(), imported_by(module, text))).collect()
}

/// Reads the Rust files in the folder of `module`, without their comments. The crate's root is left out.
fn read_files(folder: &Path, module: &Module, files: &mut BTreeMap<Module, String>) {
    for entry in fs::read_dir(folder).unwrap() {
        let path = entry.unwrap().path();
        let name = path.file_stem().unwrap().to_str().unwrap();
        let child = if name == "mod" { module.clone() } else { [&module[..], &[name.into()]].concat() };
        if path.is_dir() {
            read_files(&path, &child, files);
        } else if path.extension().is_some_and(|it| it == "rs") && child != ["lib"] && child != ["main"] {
            let text = fs::read_to_string(&path).unwrap();
            let code: Vec<_> = text.lines().filter(|line| !line.trim_start().starts_with("//")).collect();
            files.insert(child, code.join("\n"));
        }
    }
}

/// The paths in the code of `module` that begin with `crate` or `super`.
fn paths(module: &Module, code: &str) -> Vec<Module> {
    let mut found = Vec::new();
    for (start, _) in code.match_indices("crate::").chain(code.match_indices("super::")) {
        if !code[..start].ends_with("::") {
            read_path(module.clone(), &code[start..], &mut found);
        }
    }
    found
}

/// Follows the path at the start of `code` from `path` on, into all its braces. Returns the remaining code.
fn read_path<'a>(mut path: Module, code: &'a str, found: &mut Vec<Module>) -> &'a str {
    if code.starts_with('{') {
        let mut rest = code;
        while !rest.starts_with('}') {
            rest = read_path(path.clone(), rest[1..].trim_start(), found);
            rest = &rest[rest.find([',', '}']).unwrap()..];
        }
        return &rest[1..];
    }

    let (word, rest) = code.split_at(code.find(|c: char| !c.is_alphanumeric() && !"_*".contains(c)).unwrap());
    match word {
        // Nothing follows the last comma of a list.
        "" => return rest,
        "crate" => path.clear(),
        "super" => drop(path.pop()),
        _ => path.push(word.into()),
    }
    match rest.strip_prefix("::") {
        Some(rest) => read_path(path, rest, found),
        None => {
            found.push(path);
            rest
        }
    }
}

/// `layers` lists the top-level modules from the bottom up. Those of one layer must not import each other.
fn assert_imports_point_down(sources: &str, layers: &[&[&str]]) {
    let level = |name: &str| {
        layers.iter().position(|layer| layer.contains(&name)).unwrap_or_else(|| panic!("{name} belongs to no layer"))
    };
    for (module, imported) in imports(sources) {
        let own_level = level(&module[0]);
        // An empty path leads to what the crate's root takes from other crates.
        for other in imported.iter().filter_map(|path| path.first()) {
            assert!(*other == module[0] || level(other) < own_level, "{} imports {other}", module.join("::"));
        }
    }
}

#[test]
fn paths_are_resolved_from_their_module() {
    let code = "use super::{a, b::{self, C as D},\n}; use crate::e::*; fn f() { super::super::g::h(); }";
    let found = paths(&vec!["x".into(), "y".into()], code);
    let found: BTreeSet<_> = found.iter().map(|path| path.join("::")).collect();
    assert_eq!(found, ["x::a", "x::b::self", "x::b::C", "e::*", "g::h"].map(String::from).into());
}

#[test]
fn imports_point_down_in_unibusctl() {
    let layers: [&[&str]; 4] =
        [&["base"], &["session"], &["http", "operations"], &["console", "gate", "mcp", "terminal"]];
    assert_imports_point_down("cli/src", &layers);

    let is_shared_operation = |(module, imported): (Module, BTreeSet<Module>)| {
        module[0] == "console" && imported.iter().any(|path| path.first().is_some_and(|it| it == "operations"))
    };
    assert!(imports("cli/src").into_iter().any(is_shared_operation));
    assert!(imports("cli/src").values().flatten().all(|path| !path.is_empty()), "a module imports from main.rs");
}

#[test]
fn imports_point_down_in_the_core_of_the_node() {
    let layers: [&[&str]; 7] = [
        &["certificates", "counters", "failure"],
        &["cluster", "spans"],
        &["shard"],
        &["delivery"],
        &["service"],
        &["api"],
        &["node"],
    ];
    assert_imports_point_down("broker/core/src", &layers);
}

#[test]
fn imports_point_down_in_unibus_node() {
    let layers: [&[&str]; 7] = [&["os"], &["env"], &["cluster"], &["setup"], &["node"], &["api"], &["commands"]];
    assert_imports_point_down("broker/src", &layers);
}

#[test]
fn the_files_of_setup_form_no_circle() {
    let mut left = imports("broker/src");
    left.retain(|module, _| module[0] == "setup");
    assert!(!left.is_empty());

    // Takes away the files that import none of those that are left, until only circles and their users remain.
    while let Some((lowest, _)) = left.iter().find(|(_, imported)| imported.iter().all(|it| !left.contains_key(it))) {
        let lowest = lowest.clone();
        left.remove(&lowest);
    }
    let names: Vec<_> = left.keys().map(|module| module.join("::")).collect();
    assert!(names.is_empty(), "some of these import each other: {names:?}");
}
