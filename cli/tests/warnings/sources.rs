//! No program can give a warning without a code of the table, and the warnings that only SDKs give have tests there.

use std::fs;
use std::path::{Path, PathBuf};

use regex_lite::Regex;
use unibus_host::warning::{Topic, WarningCode};

const WORKSPACE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");

/// For each folder: the pattern of a warning without a code, and the files that define how a warning gets its code.
const UNCODED: [(&str, &str, &[&str]); 6] = [
    ("cli/src", r#"(?i)"warning:"#, &[]),
    ("client/c/src", r"warn!|eprintln!", &[]),
    ("client/src", r"warn!\(", &["transport/warnings.rs"]),
    ("client/go", r#"slog\.Warn|LevelWarn|"warning:"#, &["fault/warning.go", "credentials/exposure.go"]),
    ("client/python/src", r"log\.warning\(|logging\.WARNING", &["_errors.py"]),
    ("client/typescript/src", r"(?:console|[lL]ogger)\.warn\(", &[]),
];

/// The files with code below a path, with their text.
fn files(path: &Path) -> Vec<(PathBuf, String)> {
    if path.is_dir() {
        return fs::read_dir(path).unwrap().flat_map(|entry| files(&entry.unwrap().path())).collect();
    }
    let is_code = path.extension().is_some_and(|found| ["rs", "go", "py", "ts"].iter().any(|known| found == *known));
    Vec::from_iter(is_code.then(|| (path.to_owned(), fs::read_to_string(path).unwrap())))
}

fn files_in(folder: &str) -> Vec<(PathBuf, String)> {
    let found = files(&Path::new(WORKSPACE).join(folder));
    assert!(!found.is_empty(), "{folder} has no code");
    found
}

fn is_go_test(path: &Path) -> bool {
    path.to_string_lossy().ends_with("_test.go")
}

#[test]
fn every_warning_has_a_code_of_the_table() {
    let named = Regex::new(r#"\b[wW]arn\(\s*"([^"]*)""#).unwrap();
    for (folder, uncoded, definitions) in UNCODED {
        let uncoded = Regex::new(uncoded).unwrap();
        for (path, text) in files_in(folder) {
            if is_go_test(&path) || definitions.iter().any(|file| path.ends_with(file)) {
                continue;
            }
            // The search is slow in a debug build, and few lines can match.
            let lines: Vec<&str> = text.lines().collect();
            let is_candidate = |line: &str| line.contains("arn") || line.contains("ARN") || line.contains("eprintln");
            for (at, _) in lines.iter().enumerate().filter(|(_, line)| is_candidate(line)) {
                // The code may be on the line after the call.
                let place = lines[at..lines.len().min(at + 2)].join("\n");
                assert!(!uncoded.is_match(&place), "{} gives a warning without a code: {place}", path.display());
                for found in named.captures_iter(&place) {
                    let is_known = WarningCode::ALL.iter().any(|code| code.as_str() == &found[1]);
                    assert!(is_known, "{}: client/host/src/warning.rs lacks the code {}", path.display(), &found[1]);
                }
            }
        }
    }
}

#[test]
fn a_warning_that_only_sdks_give_has_a_test_in_one_of_them() {
    let mut tests = files_in("client/go");
    tests.retain(|(path, _)| is_go_test(path));
    tests.extend(files_in("client/python/tests"));
    tests.extend(files_in("client/typescript/test"));
    let cli = files_in("cli/src");

    for code in WarningCode::ALL.iter().filter(|code| code.topic() == Topic::Program) {
        let name = code.as_str();
        assert!(tests.iter().any(|(_, text)| text.contains(name)), "no test of an SDK expects {name}");
        let variant = format!("WarningCode::{code:?}");
        assert!(cli.iter().all(|(_, text)| !text.contains(&variant)), "unibusctl gives {name}; change its topic");
    }
}
