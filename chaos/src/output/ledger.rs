//! The ledger: one line for each run, so that the results of many runs can be added up (`target/chaos-ledger.jsonl`).

use std::fs::OpenOptions;
use std::io::Write;
use std::path::Path;
use std::process::Command;

use serde_json::json;

/// Size of a run.
#[derive(Clone, Copy, Debug)]
pub enum Amount {
    /// Seeds of the simulator.
    Seeds(u64),
    /// Seconds of load on real processes.
    Seconds(u64),
}

/// Appends a line. Its commit is that of the working directory.
pub fn note(ledger: &Path, what: &str, amount: Amount, exit_code: u8) -> Result<(), String> {
    let commit = Command::new("git").args(["describe", "--always", "--dirty"]).output();
    let commit = commit.ok().filter(|output| output.status.success());
    let commit = commit.map(|output| String::from_utf8_lossy(&output.stdout).trim().to_owned());
    let result = ["passed", "FAILED", "unknown"].get(usize::from(exit_code)).unwrap_or(&"harness error");
    let mut line = json!({ "commit": commit, "what": what, "result": result });
    match amount {
        Amount::Seeds(seeds) => line["seeds"] = seeds.into(),
        Amount::Seconds(seconds) => line["seconds"] = seconds.into(),
    }
    let file = OpenOptions::new().create(true).append(true).open(ledger);
    // One write, so that the lines of concurrent runs do not mix.
    let written = file.and_then(|mut file| file.write_all(format!("{line}\n").as_bytes()));
    written.map_err(|error| format!("ledger {}: {error}", ledger.display()))
}
