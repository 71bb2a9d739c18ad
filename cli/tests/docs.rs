//! Checks that the links, files and tests named in the documents exist.

use std::fs;
use std::path::{Path, PathBuf};

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("the crate lies in the workspace")
}

/// All files with this ending below a directory, without build output and hidden files.
fn files(directory: &Path, ending: &str) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in fs::read_dir(directory).unwrap().map(Result::unwrap) {
        let (name, path) = (entry.file_name(), entry.path());
        let is_ours = name != "target" && name != "node_modules" && !name.to_string_lossy().starts_with('.');
        if is_ours && path.is_dir() {
            found.extend(files(&path, ending));
        } else if is_ours && name.to_string_lossy().ends_with(ending) {
            found.push(path);
        }
    }
    found
}

/// The words between backticks, outside of blocks.
fn quoted(text: &str) -> Vec<&str> {
    let lines = text.split("```").step_by(2).flat_map(str::lines);
    lines.flat_map(|line| line.split('`').skip(1).step_by(2)).flat_map(str::split_whitespace).collect()
}

#[test]
fn documents_name_source_files_that_exist() {
    let sources = files(root(), ".rs");
    let (mut named, mut missing) = (0, Vec::new());
    for document in files(root(), ".md") {
        let text = fs::read_to_string(&document).unwrap();
        for path in quoted(&text).into_iter().filter(|word| word.ends_with(".rs")) {
            named += 1;
            // Documents may omit the beginning of a path.
            if !sources.iter().any(|source| source.ends_with(path)) {
                missing.push(format!("{}: {path}", document.strip_prefix(root()).unwrap().display()));
            }
        }
    }
    assert!(missing.is_empty(), "named and not there: {missing:#?}");
    assert!(named > 50, "found only {named} names of files");
}

/// The targets of a page's links within the repository.
fn links(text: &str) -> Vec<&str> {
    let starts = text.split("```").step_by(2).flat_map(|prose| prose.split("](").skip(1));
    starts.filter_map(|rest| rest.split(')').next()).filter(|target| !target.contains("://")).collect()
}

/// The anchors that code hosts give to the headings of a page.
fn anchors(text: &str) -> Vec<String> {
    let headings = text.split("```").step_by(2).flat_map(str::lines).filter(|line| line.starts_with('#'));
    let titles = headings.map(|line| line.trim_start_matches(['#', ' ']).to_lowercase().replace(' ', "-"));
    titles.map(|title| title.replace(|c: char| !c.is_alphanumeric() && c != '-' && c != '_', "")).collect()
}

#[test]
fn links_lead_to_files_and_headings_that_exist() {
    let mut count = 0;
    let mut broken = Vec::new();
    for document in files(root(), ".md") {
        for link in links(&fs::read_to_string(&document).unwrap()) {
            count += 1;
            let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
            let target = if file.is_empty() { document.clone() } else { document.parent().unwrap().join(file) };
            let has_anchor = || anchors(&fs::read_to_string(&target).unwrap()).iter().any(|found| found == anchor);
            let resolves = target.exists() && (anchor.is_empty() || has_anchor());
            if !resolves {
                broken.push(format!("{}: {link}", document.display()));
            }
        }
    }
    assert!(broken.is_empty(), "broken links: {broken:#?}");
    assert!(count > 100, "found only {count} links");
}

#[test]
fn the_index_links_to_every_page() {
    let manual = root().join("docs");
    let index = fs::read_to_string(manual.join("README.md")).unwrap();
    let linked: Vec<PathBuf> = links(&index).into_iter().chain(["README.md"]).map(|link| manual.join(link)).collect();
    let missing: Vec<PathBuf> = files(&manual, ".md").into_iter().filter(|page| !linked.contains(page)).collect();
    assert!(missing.is_empty(), "not in docs/README.md: {missing:#?}");
}

#[test]
fn code_and_scripts_name_pages_that_exist() {
    // Listed by name: a checkout may also hold the data of a `dev` cluster.
    let folders = [".ci", "broker", "chaos", "cli", "client", "deploy", "docs", "proto", "raft-store"];
    let sources = folders.into_iter().flat_map(|folder| files(&root().join(folder), ""));
    let mut count = 0;
    let mut missing = Vec::new();
    for file in sources.chain([root().join("Cargo.toml"), root().join("CONTRIBUTING.md")]) {
        let Ok(text) = String::from_utf8(fs::read(&file).unwrap()) else { continue };
        for (start, _) in text.match_indices("docs/") {
            let word = text[start..].split(|c: char| !c.is_alphanumeric() && !"/-_.".contains(c)).next().unwrap();
            let path = word.trim_end_matches('.');
            count += 1;
            if path.ends_with(".md") && !root().join(path).exists() {
                missing.push(format!("{}: {path}", file.display()));
            }
        }
    }
    assert!(missing.is_empty(), "named and not there: {missing:#?}");
    assert!(count > 20, "found only {count} paths");
}

#[test]
fn the_security_page_names_tests_that_exist() {
    let code: String = files(root(), ".rs").iter().map(|file| fs::read_to_string(file).unwrap()).collect();
    let page = fs::read_to_string(root().join("docs/SECURITY.md")).unwrap();
    let tests: Vec<&str> = quoted(&page).into_iter().filter(|word| word.matches('_').count() >= 3).collect();
    let missing: Vec<_> = tests.iter().filter(|name| !code.contains(&format!("fn {name}("))).collect();
    assert!(missing.is_empty(), "no such tests: {missing:#?}");
    assert!(tests.len() > 20, "found only {tests:?}");
}

#[test]
fn words_between_backticks_are_found() {
    let text = "a `b.rs` c `d e/f.rs`\n```\n`not.rs`\n```\n`g.rs`";
    assert_eq!(quoted(text), ["b.rs", "d", "e/f.rs", "g.rs"]);
}

/// Comments begin with their subject, as CONTRIBUTING.md asks for: one of 200 may open with a question word.
#[test]
fn comments_open_with_their_subject_and_call_users_they() {
    const QUESTIONS: [&str; 9] = ["who", "whom", "whose", "what", "where", "that", "how", "whoever", "whatever"];
    let (mut comments, mut questions, mut he) = (0, Vec::new(), Vec::new());
    for file in files(root(), ".rs").into_iter().chain(files(root(), ".proto")) {
        let text = fs::read_to_string(&file).unwrap();
        let name = file.strip_prefix(root()).unwrap().display();
        let mut before = "";
        for (number, line) in (1..).zip(text.lines().map(str::trim_start)) {
            if let Some(comment) = line.strip_prefix("//") {
                let mut words = comment.trim_start_matches(['/', '!']).split(|c: char| !c.is_alphanumeric());
                let is_doc = comment.starts_with(['/', '!']) || name.to_string().ends_with(".proto");
                if is_doc && !before.starts_with("//") {
                    comments += 1;
                    let first = words.clone().find(|word| !word.is_empty()).unwrap_or_default().to_lowercase();
                    if QUESTIONS.contains(&&*first) {
                        questions.push(format!("{name}:{number}: {line}"));
                    }
                }
                if words.any(|word| ["he", "his", "him", "himself"].contains(&word.to_lowercase().as_str())) {
                    he.push(format!("{name}:{number}: {line}"));
                }
            }
            before = line;
        }
    }
    assert!(comments > 5_000, "found only {comments} comments");
    assert!(questions.len() * 200 <= comments, "{} of {comments}: {questions:#?}", questions.len());
    assert!(he.is_empty(), "{he:#?}");
}

/// Promises (P) and invariants (I) are cited by number; each has a row in the table of one document.
#[test]
fn every_cited_promise_and_invariant_has_a_row() {
    let row_names = |document: &str| -> Vec<String> {
        let text = fs::read_to_string(root().join(document)).unwrap();
        let rows = text.lines().filter_map(|line| line.strip_prefix("| ")?.split('|').next());
        rows.flat_map(|names| names.split(", ").map(|name| name.trim().to_owned()).collect::<Vec<_>>()).collect()
    };
    let known = [row_names("docs/internals/promises.md"), row_names("docs/internals/testing.md")].concat();
    let is_citation = |word: &str| {
        let number = word.strip_prefix(['P', 'I']).unwrap_or_default();
        matches!(number.len(), 1 | 2) && number.bytes().all(|digit| digit.is_ascii_digit())
    };
    let (mut cited, mut unknown) = (0, Vec::new());
    for file in [".rs", ".proto", ".md"].into_iter().flat_map(|ending| files(root(), ending)) {
        let text = fs::read_to_string(&file).unwrap();
        for word in text.split(|c: char| !c.is_alphanumeric() && c != '_').filter(|word| is_citation(word)) {
            cited += 1;
            if !known.iter().any(|name| name == word) {
                unknown.push(format!("{}: {word}", file.strip_prefix(root()).unwrap().display()));
            }
        }
    }
    assert!(unknown.is_empty(), "cited, and in no table: {unknown:#?}");
    assert!(cited > 100, "found only {cited} citations");
}
