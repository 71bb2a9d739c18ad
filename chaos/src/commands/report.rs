//! Reports of scenarios: a page and a history file for each, and one page for all.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use unibus_sim_node::history::History;
use unibus_sim_node::history::file;
use unibus_sim_node::history::file::About;
use unibus_sim_node::invariants;

use super::live::{HARNESS_ERROR, UNKNOWN};
use crate::output::chart;

/// Extension of history files.
const SEEN: &str = "jsonl";
const ALL: &str = "index.html";

/// Adds the report of a run to a directory.
pub fn add(dir: &Path, about: About, history: History) -> Result<(), String> {
    let page = dir.join(format!("{}.html", about.title));
    let written = fs::create_dir_all(dir)
        .and_then(|()| file::write(&page.with_extension(SEEN), &about, &history))
        .and_then(|()| fs::write(&page, chart::page(&about.title.clone(), &[(about, history)])));
    written.map_err(|error| failed(&page, &error))?;
    eprintln!("report: {}", page.display());
    Ok(())
}

fn failed(path: &Path, error: &io::Error) -> String {
    format!("report {}: {error}", path.display())
}

/// Runs the subcommand `report`.
pub fn show(dir: &Path) -> ExitCode {
    match all(dir) {
        Ok((0, _)) => {
            println!("{}: no runs found; `unibus-chaos run --all --report {0}` adds some", dir.display());
            ExitCode::from(UNKNOWN)
        }
        Ok((runs, broken)) => {
            println!("{} runs, {broken} with a broken promise: {}", runs, dir.join(ALL).display());
            ExitCode::from(u8::from(broken > 0))
        }
        Err(why) => {
            eprintln!("{why}");
            ExitCode::from(HARNESS_ERROR)
        }
    }
}

/// Puts all runs on one page. Returns the number of runs, and of those with a broken promise.
fn all(dir: &Path) -> Result<(usize, usize), String> {
    let names = fs::read_dir(dir).map_err(|error| failed(dir, &error))?;
    let mut files: Vec<PathBuf> = names.flatten().map(|entry| entry.path()).collect();
    files.retain(|path| path.extension().is_some_and(|ending| ending == SEEN));
    files.sort();
    let (mut runs, mut broken) = (Vec::new(), 0);
    for path in &files {
        let (mut about, history) = file::read(path).map_err(|error| failed(path, &error))?;
        let found = invariants::check(&history);
        broken += usize::from(!found.is_empty());
        let new = found.iter().map(ToString::to_string).filter(|found| !about.broken.contains(found));
        about.broken.extend(new.collect::<Vec<_>>());
        runs.push((about, history));
    }
    if !runs.is_empty() {
        let page = dir.join(ALL);
        fs::write(&page, chart::page("unibus under faults", &runs)).map_err(|error| failed(&page, &error))?;
    }
    Ok((runs.len(), broken))
}
