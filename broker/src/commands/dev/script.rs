//! `dev` for scripts and tests: `--json` describes the cluster in one line of JSON, and `--control` reads commands from
//! standard input.

use std::io::Write;

use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender};

use super::admin::Admin;
use super::child::{self, Child};
use super::root::TrustCommands;

/// Sends each line of standard input to `commands`, and returns when the input ends.
pub(super) async fn read_commands(commands: UnboundedSender<String>) {
    let mut lines = BufReader::new(tokio::io::stdin()).split(b'\n');
    while let Ok(Some(line)) = lines.next_segment().await {
        commands.send(String::from_utf8_lossy(&line).into_owned()).ok();
    }
}

/// Prints the cluster's description as a line of JSON, then supervises the nodes and answers each command with another
/// line. Returns only on a failure.
pub(super) async fn serve_control_commands(
    children: &mut [Child],
    trust: &TrustCommands<'_>,
    mut commands: UnboundedReceiver<String>,
) -> Result<(), String> {
    let mut answer = describe_cluster(children, trust.admin);
    loop {
        writeln!(std::io::stdout(), "{answer}").map_err(|error| format!("write to standard output: {error}"))?;

        let command = tokio::select! {
            biased;
            failure = child::supervise_nodes(children) => return failure,
            Some(command) = commands.recv() => command,
        };
        answer = match execute_control_command(&command, children, trust).await {
            Ok(()) => describe_cluster(children, trust.admin),
            Err(why) => json!({ "error": why }),
        };
    }
}

fn describe_cluster(children: &[Child], admin: &Admin) -> Value {
    let node = |child: &Child| {
        json!({
            "name": child.name(),
            "pid": child.running_pid(),
            "client": child.file.listen.client,
            "admin": child.file.listen.admin,
            "peer": child.file.listen.peer,
            "dir": child.folder.to_string_lossy(),
        })
    };
    let nodes: Vec<Value> = children.iter().map(node).collect();
    json!({
        "nodes": nodes,
        "ca": admin.ca.to_string_lossy(),
        "identity": admin.identity.to_string_lossy(),
        "profile": admin.profile_name,
    })
}

async fn execute_control_command(
    command: &str,
    children: &mut [Child],
    trust: &TrustCommands<'_>,
) -> Result<(), String> {
    let words: Vec<&str> = command.split_whitespace().collect();
    match words.as_slice() {
        ["stop", names @ ..] => child::stop_nodes(select_nodes(children, names)?).await,
        ["kill", names @ ..] => {
            for child in select_nodes(children, names)? {
                child.kill().await;
            }
        }
        ["start", names @ ..] => start_nodes(select_nodes(children, names)?, trust).await?,
        _ => return Err(format!("found the command {command:?}, expected stop, kill or start, as in \"stop n1\"")),
    }
    Ok(())
}

/// Returns the nodes with these names. An unknown name is an error, and so is an empty list.
fn select_nodes<'a>(children: &'a mut [Child], names: &[&str]) -> Result<Vec<&'a mut Child>, String> {
    let known: Vec<&str> = children.iter().map(Child::name).collect();
    if names.is_empty() || names.iter().any(|name| !known.contains(name)) {
        return Err(format!("found the nodes {:?}, expected one or more of: {}", names.join(" "), known.join(" ")));
    }
    Ok(children.iter_mut().filter(|child| names.contains(&child.name())).collect())
}

/// Starts the given nodes and waits until they are ready. All are started first, because a node becomes ready only with
/// a quorum. Their folders may have been restored meanwhile, so a closed cluster is opened.
async fn start_nodes(mut children: Vec<&mut Child>, trust: &TrustCommands<'_>) -> Result<(), String> {
    for child in &mut children {
        if child.try_exit_status().is_some() {
            child.restart().map_err(|error| format!("start {}: {error}", child.name()))?;
        }
    }
    let outside = super::wait_until_ready(async || super::poll_readiness(&mut children).await).await?;
    match children.iter().find(|child| !outside.contains_key(child.name())) {
        Some(member) => trust.open_if_closed(&member.socket()).await.map(drop),
        None => Ok(()),
    }
}
