//! The command references, made from the help pages of both programs.

use std::collections::BTreeMap;
use std::process::Command;

use clap::CommandFactory;
use serde_json::Value;

use crate::{assert_current, introduction};

/// Width of the help pages: fixed, so that the terminal of the test does not change them.
const COLUMNS: usize = 110;
/// What stands between the name of an option and its explanation in a help page.
const EXPLANATION_START: &str = "\n          ";

fn unibusctl(arguments: &str) -> String {
    let mut command = Command::new(env!("CARGO_BIN_EXE_unibusctl"));
    command.env_clear().env("COLUMNS", COLUMNS.to_string());
    let output = command.args(arguments.split_whitespace()).output().unwrap();
    assert!(output.status.success(), "unibusctl {arguments}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

fn code_block(help: &str) -> String {
    let lines: Vec<&str> = help.trim_end().lines().map(str::trim_end).collect();
    format!("```text\n{}\n```\n", lines.join("\n"))
}

/// Leaves out the options that the first page has already listed.
fn without_global_options(help: &str) -> String {
    let mut is_global = false;
    let mut kept = Vec::new();
    for line in help.lines() {
        if line.starts_with(char::is_alphabetic) {
            is_global = line == "Options of every command:";
        }
        if !is_global {
            kept.push(line);
        }
    }
    kept.join("\n")
}

/// The command that first explains each option or argument, by its group of commands and its whole text.
#[derive(Default)]
struct Explained(BTreeMap<(String, String), String>);

impl Explained {
    /// Replaces each long explanation that an earlier command of the same group has too by that command's name.
    fn shorten(&mut self, command: &str, help: &str) -> String {
        let group = command.split(' ').nth(1).unwrap();
        let paragraphs = help.split("\n\n").map(|paragraph| {
            let (title, entry) = match paragraph.split_once(":\n") {
                Some((title, entry)) if !title.starts_with(' ') => (format!("{title}:\n"), entry),
                _ => (String::new(), paragraph),
            };
            let Some((name, explanation)) = entry.split_once(EXPLANATION_START) else { return paragraph.to_owned() };
            let first = self.0.entry((group.to_owned(), entry.to_owned())).or_insert_with(|| command.to_owned());
            let is_long_entry = name.trim_start().starts_with(['-', '<']) && explanation.contains('\n');
            match is_long_entry && first != command {
                true => format!("{title}{name}{EXPLANATION_START}See `{first}`"),
                false => paragraph.to_owned(),
            }
        });
        paragraphs.collect::<Vec<_>>().join("\n\n")
    }
}

#[test]
fn every_command_of_unibusctl_is_in_the_reference() {
    let path = "docs/reference/unibusctl.md";
    let catalogue: Value = serde_json::from_str(&unibusctl("help --json")).unwrap();
    let commands = catalogue["commands"].as_array().unwrap();
    assert!(commands.len() > 90, "found only {} commands", commands.len());

    let mut page = introduction(path) + &code_block(&unibusctl("--help"));
    let mut explained = Explained::default();
    for command in commands {
        let name = command["command"].as_str().unwrap();
        let help = unibusctl(&format!("{} --help", name.trim_start_matches("unibusctl")));
        page += &format!("\n## {name}\n\n{}", code_block(&explained.shorten(name, &without_global_options(&help))));
        if let Some(schema) = command["output"].as_str() {
            page += &format!("\nSchema of `--json`: `{schema}`.\n");
        }
    }
    assert_current(path, &page);
}

/// The help of a command, followed by a section for each visible subcommand.
fn sections(command: &mut clap::Command) -> String {
    let mut text = code_block(&command.render_long_help().to_string());
    for child in command.get_subcommands_mut().filter(|child| !child.is_hide_set() && child.get_name() != "help") {
        text += &format!("\n## {}\n\n", child.get_bin_name().unwrap());
        text += &sections(child);
    }
    text
}

fn without_environment(command: clap::Command) -> clap::Command {
    command.term_width(COLUMNS).mut_args(|arg| arg.hide_env_values(true)).mut_subcommands(without_environment)
}

#[test]
fn every_command_of_unibus_node_is_in_the_reference() {
    let path = "docs/reference/unibus-node.md";
    let mut command = without_environment(unibus_broker::commands::args::Cli::command());
    command.build();
    assert_current(path, &(introduction(path) + &sections(&mut command)));
}
