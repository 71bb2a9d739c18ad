//! Every warning is provoked, and found in each output mode. The cases are in `cases.sh`, which is read at run time.

mod sources;

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use serde_json::Value;
use unibus_host::warning::{Topic, WarningCode};

use crate::dev::{Dev, Home};
use crate::live::positions::restore;

const CASES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/warnings/cases.sh");
/// The prefixes of the functions that are cases.
const KINDS: [&str; 4] = ["shared_", "alone_", "stopped_", "restored_"];
/// The variable with the names of the cases to run, separated by spaces. Without it, all run.
const SELECTION: &str = "WARNING_CASES";

/// One run of a command in one mode, as `cases.sh` has recorded it.
struct Record {
    codes: String,
    /// `text`, `json`, `answer` of the gate or the MCP server, or `refused` by `--strict`.
    mode: String,
    command: String,
    exit: String,
    out: String,
    err: String,
    /// Whether the command has changed the state that its case observes.
    has_changed: bool,
}

impl Record {
    fn read(folder: &Path) -> Self {
        let read = |name: &str| String::from_utf8_lossy(&fs::read(folder.join(name)).unwrap_or_default()).into_owned();
        Self {
            codes: read("codes"),
            mode: read("mode"),
            command: read("command"),
            exit: read("exit"),
            out: read("out"),
            err: read("err"),
            has_changed: read("before") != read("after"),
        }
    }

    /// Returns what is wrong with this run, if it should have raised the warning `name`.
    fn fault(&self, name: &str) -> Option<&'static str> {
        let Some(code) = WarningCode::ALL.iter().find(|code| code.as_str() == name) else {
            return Some("the table lacks this code");
        };
        let text_lines: Vec<_> = self.err.lines().filter(|line| line.starts_with("warning: ")).collect();
        let has_json = |text: &str| {
            text.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok()).any(|it| has_warning(&it, name))
        };
        let is_found = match self.mode.as_str() {
            "refused" if self.has_changed => return Some("the refused command has changed something"),
            "refused" => {
                let has_code = self.out.contains(name) || self.err.contains(name);
                return (self.exit != "2" || !has_code).then_some("expected a refusal with this code");
            }
            "text" => text_lines.iter().any(|line| line.starts_with(&format!("warning: [{name}] "))),
            "json" => has_json(&self.err) && text_lines.is_empty(),
            "answer" => has_json(&self.out),
            _ => return Some("the mode is unknown"),
        };
        if !is_found {
            return Some("the warning is missing, or does not have the form of this mode");
        }
        // Otherwise the state could not show that a refusal comes too late.
        (code.topic() == Topic::Input && !self.has_changed).then_some("the accepted command has not changed the state")
    }
}

/// Returns whether `value`, or a value within it, has the warning `name` in one of the two documented forms.
fn has_warning(value: &Value, name: &str) -> bool {
    let is_text = |text: &Value| text.as_str().is_some_and(|text| !text.is_empty());
    let position = value["warning_codes"].as_array().and_then(|codes| codes.iter().position(|code| *code == name));
    if position.is_some_and(|at| is_text(&value["warnings"][at]) || is_text(&value["problems"][at])) {
        return true;
    }
    match value {
        _ if value["warning"] == name => is_text(&value["message"]),
        Value::Array(items) => items.iter().any(|item| has_warning(item, name)),
        Value::Object(fields) => fields.values().any(|field| has_warning(field, name)),
        _ => false,
    }
}

/// The results of some cases.
#[derive(Default)]
struct Findings {
    /// The pairs of code and mode that have a record.
    tried: BTreeSet<(String, String)>,
    faults: Vec<String>,
}

impl Findings {
    fn run(&mut self, home: &Home, case: &str) {
        let status = home.command("timeout").args(["300", "bash", CASES, case]).status().unwrap();
        let folder = home.path().join(case);
        if !status.success() {
            let log = fs::read_to_string(folder.join("log")).unwrap_or_default();
            self.faults.push(format!("{case}: its set-up has failed ({status}):\n{log}"));
        }

        let folders = (1..).map(|number: u32| folder.join(format!("records/{number}")));
        for record in folders.take_while(|folder| folder.exists()).map(|folder| Record::read(&folder)) {
            let Record { codes, mode, command, exit, out, err, .. } = &record;
            for name in codes.split(' ') {
                self.tried.insert((name.to_owned(), mode.clone()));
                if let Some(fault) = record.fault(name) {
                    self.faults.push(format!(
                        "{case}: {name} in mode {mode}: {fault}\n$ {command}\nexit code {exit}\n{out:.2000}{err:.2000}"
                    ));
                }
            }
        }
    }

    fn run_on_own_node(&mut self, case: &str) {
        let dev = Dev::single();
        if case.starts_with("stopped_") {
            self.run(&dev.stop(), case);
        } else if case.starts_with("restored_") {
            self.run(&dev, "before_restore");
            self.run(&restore(dev, "saved", 2), case);
        } else {
            self.run(&dev, case);
        }
    }

    /// Adds a fault for each code that lacks a case in one of its modes.
    fn require_all_codes(&mut self) {
        for code in WarningCode::ALL.iter().filter(|code| code.topic() != Topic::Program) {
            let name = code.as_str();
            let has = |mode: &str| self.tried.contains(&(name.to_owned(), mode.to_owned()));
            // Only the gate accepts a time that has passed.
            let is_shown = if *code == WarningCode::TimePassed { has("answer") } else { has("text") && has("json") };
            if !is_shown || has("refused") != (code.topic() == Topic::Input) {
                self.faults.push(format!(
                    "{name} needs a case in cases.sh: `refusable` if it is about the input, and otherwise `warns`"
                ));
            }
        }
    }
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "the cases need /dev/full and user namespaces")]
fn every_warning_is_found_in_each_mode() {
    let script = fs::read_to_string(CASES).unwrap();
    let selection = std::env::var(SELECTION).ok();
    let functions = script.lines().filter_map(|line| line.strip_suffix("() {"));
    let mut cases: Vec<&str> = functions.filter(|name| KINDS.iter().any(|kind| name.starts_with(kind))).collect();
    cases.retain(|case| selection.as_ref().is_none_or(|names| names.split(' ').any(|name| name == *case)));
    assert!(!cases.is_empty(), "{SELECTION} names no case of {CASES}");
    let (shared, own): (Vec<&str>, Vec<&str>) = cases.into_iter().partition(|case| case.starts_with("shared_"));

    let mut findings = Findings::default();
    std::thread::scope(|scope| {
        let others = scope.spawn(|| {
            let mut findings = Findings::default();
            own.iter().for_each(|case| findings.run_on_own_node(case));
            findings
        });
        let dev = Dev::single();
        shared.iter().for_each(|case| findings.run(&dev, case));
        let others = others.join().unwrap();
        findings.tried.extend(others.tried);
        findings.faults.extend(others.faults);
    });

    if selection.is_none() {
        findings.require_all_codes();
    }
    assert!(findings.faults.is_empty(), "{} faults:\n\n{}", findings.faults.len(), findings.faults.join("\n\n"));
}
