//! `unibus-node plan --send`: copies the folders of a plan to their hosts over ssh. Keys travel on standard input.
#![allow(clippy::disallowed_methods)] // A tool for operators: files and a terminal.

use std::fs::{self, DirEntry};
use std::io::{BufRead, IsTerminal};
use std::path::{Path, PathBuf};

use serde::Deserialize;

use super::ssh::{self, Input};
use crate::setup::plan::{self, Folder};

/// A shell command that prints the host's version of `unibus-node`, and then its `/etc/unibus/node.toml` if that
/// exists. The command is a single line, because some shells end a quoted string at a line break.
const INSPECT_SCRIPT: &str = concat!(
    r#"sh -c 's=; [ "$(id -u)" = 0 ] || s="sudo -n"; echo $(unibus-node --version 2>/dev/null); "#,
    r#"$s sh -c "if [ -e /etc/unibus/node.toml ]; then cat /etc/unibus/node.toml; fi"'"#
);

/// A shell command that unpacks a tar archive from standard input into `/etc/unibus.new`, and renames that to
/// `/etc/unibus`. It fails if `/etc/unibus` exists and is not empty.
const INSTALL_SCRIPT: &str = concat!(
    r#"sh -c 's=; [ "$(id -u)" = 0 ] || s="sudo -n"; $s sh -c "set -e; umask 077; "#,
    "rm -rf /etc/unibus.new; mkdir /etc/unibus.new; tar -x -C /etc/unibus.new --no-same-owner; ",
    "mv -T /etc/unibus.new /etc/unibus; ",
    r#"if [ -e /usr/lib/tmpfiles.d/unibus.conf ]; then systemd-tmpfiles --create unibus.conf; fi"'"#
);

/// Whether the node that the cluster's plan assigns to a host is already installed there.
enum HostState {
    /// The host has no node yet. The string is the version of `unibus-node` there, or empty if it is not installed.
    NotSetUp(String),
    /// The host is already set up as the node that the folder is for.
    AlreadySetUp,
}

/// Runs `plan --send`: inspects each host, prints what would be copied, and copies the folders after confirmation.
pub fn run(out: &Path, is_confirmed: bool) -> Result<(), String> {
    let folders = plan::folders(out).map_err(|error| error.to_string())?;
    let (mut free, mut problems) = (Vec::new(), Vec::new());
    for folder in &folders {
        let (name, host) = (&folder.name, &folder.host);
        match inspect_host(folder) {
            Ok(HostState::AlreadySetUp) => println!("{name}  {host}  already has its folder"),
            Ok(HostState::NotSetUp(version)) => {
                let program = if version.is_empty() { "unibus-node is not installed" } else { &version };
                println!("{name}  {host}  {} -> /etc/unibus ({program})", folder.path.display());
                free.push((folder, !version.is_empty()));
            }
            Err(why) => {
                println!("{name}  {host}  nothing can be copied: {why}");
                problems.push(name.as_str());
            }
        }
    }
    if !free.is_empty() && !is_confirmed && !confirm(&format!("copy {} folder(s) to the hosts?", free.len()))? {
        eprintln!("nothing was copied; pass --yes to copy without confirmation");
        return Ok(());
    }
    for (folder, is_installed) in free {
        match copy_folder(folder) {
            Ok(()) => {
                println!("{}  {}  has its folder now", folder.name, folder.host);
                if folder.path.join(plan::RESTORED_DIR).exists() {
                    eprintln!(
                        "  on that host: move the restored data into place and start the node, as \
                               /etc/unibus/README.txt describes"
                    );
                    continue;
                }
                let start = "systemctl enable --now unibus-node";
                match is_installed {
                    true => eprintln!("  ssh {} {start}", folder.host),
                    false => {
                        eprintln!(
                            "  on that host: install the package unibus, then {start}; or see /etc/unibus/README.txt"
                        )
                    }
                }
            }
            Err(why) => {
                println!("{}  {}  not copied: {why}", folder.name, folder.host);
                problems.push(&folder.name);
            }
        }
    }
    match problems[..] {
        [] => Ok(()),
        _ => Err(format!(
            "plan --send: {} did not get their folders; fix the problems above and run the command again",
            problems.join(", ")
        )),
    }
}

fn inspect_host(folder: &Folder) -> Result<HostState, String> {
    let own = folder.path.join("node.toml");
    let text = fs::read_to_string(&own).map_err(|error| format!("read {}: {error}", own.display()))?;
    let own = Identity::of(&text).map_err(|error| format!("{}: {error}", own.display()))?;
    let answer = ssh::run(&folder.host, INSPECT_SCRIPT, Input::Nothing)?;
    let (version, config) = answer.split_once('\n').ok_or("its shell did not run `sh`")?;
    if config.is_empty() {
        return match find_data_dir_in_folder(&folder.path)? {
            None => Ok(HostState::NotSetUp(version.into())),
            Some(data) => Err(format!(
                "{} contains this node's data, which --send does not copy; copy the node's folder to its host \
                 yourself, and start the node only on that host",
                data.display()
            )),
        };
    }
    match Identity::of(config).map_err(|error| format!("its /etc/unibus/node.toml: {error}"))? {
        found if found == own => Ok(HostState::AlreadySetUp),
        Identity { node_id, cluster } => Err(format!(
            "the host is already set up as node {node_id} of cluster {}, but this folder is for node {} of cluster \
             {}; use another host or, if the existing node is permanently lost, remove /etc/unibus on that host",
            cluster.id, own.node_id, own.cluster.id
        )),
    }
}

/// Returns the data directory inside a node's `folder`, if it has one: the node has run from there, or would run from
/// there with restored data. Such a folder must not be copied, because two nodes with the same data could confirm
/// different entries.
fn find_data_dir_in_folder(folder: &Path) -> Result<Option<PathBuf>, String> {
    let is_data = |entry: &DirEntry| entry.file_name() != plan::RESTORED_DIR && entry.path().is_dir();
    Ok(list_folder_entries(folder)?.iter().find(|entry| is_data(entry)).map(DirEntry::path))
}

fn list_folder_entries(folder: &Path) -> Result<Vec<DirEntry>, String> {
    let entries = fs::read_dir(folder).and_then(Iterator::collect);
    entries.map_err(|error| format!("read {}: {error}", folder.display()))
}

/// The node id and cluster id in a `node.toml`, which never change.
#[derive(PartialEq, Deserialize)]
struct Identity {
    node_id: u64,
    cluster: Cluster,
}

#[derive(PartialEq, Deserialize)]
struct Cluster {
    id: String,
}

impl Identity {
    fn of(text: &str) -> Result<Self, String> {
        toml::from_str(text).map_err(|error| error.message().to_owned())
    }
}

/// Unpacks a node's folder on its host. The folder itself is not archived, so that it gets its mode there.
fn copy_folder(folder: &Folder) -> Result<(), String> {
    let entries = list_folder_entries(&folder.path)?.iter().map(DirEntry::file_name).collect();
    ssh::run(&folder.host, INSTALL_SCRIPT, Input::Archive(&folder.path, entries)).map(drop)
}

/// Asks a question on the terminal, and returns true if the answer is yes. Returns false if there is no terminal.
pub(super) fn confirm(question: &str) -> Result<bool, String> {
    if !std::io::stdin().is_terminal() {
        return Ok(false);
    }
    eprint!("{question} [y/N] ");
    let mut answer = String::new();
    std::io::stdin().lock().read_line(&mut answer).map_err(|error| format!("read the answer: {error}"))?;
    Ok(matches!(answer.trim(), "y" | "Y" | "yes"))
}
