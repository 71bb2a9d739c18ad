//! `help --json`: a machine-readable list of all commands, with each one's effect, required right and output schema.

use clap::Command as ClapCommand;
use serde_json::{Value, json};

use super::command;

/// The effect of a command on the cluster, or on local files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Effect {
    Read,
    Write,
    /// The command deletes something, and no option can undo that.
    Destroy,
}
use Effect::{Destroy, Read, Write};

impl Effect {
    fn as_str(self) -> &'static str {
        match self {
            Read => "read",
            Write => "write",
            Destroy => "destroy",
        }
    }
}

/// One row per command: its name, its effect, the right that it requires, and the schema of its `--json` output without
/// the prefix `unibus.cli.v1.`. The schema is empty if the command prints only text.
const COMMANDS: &[(&str, Effect, &str, &str)] = &[
    ("pub", Write, "publish in the room", "publish"),
    ("sub", Read, "subscribe to the room", "message"),
    ("consume", Write, "subscribe to the room", "message"),
    ("consumer put", Write, "subscribe to the room", "consumer"),
    ("consumer list", Read, "subscribe to the room", "consumer_list"),
    ("consumer retry", Write, "subscribe to the room", "consumer_retry"),
    ("consumer skip", Destroy, "subscribe to the room", "consumer"),
    ("consumer reset", Write, "subscribe to the room", "consumer"),
    ("consumer pause", Write, "subscribe to the room", "consumer"),
    ("consumer resume", Write, "subscribe to the room", "consumer"),
    ("consumer dead list", Read, "subscribe to the room", "dead_list"),
    ("consumer dead show", Read, "subscribe to the room", "message"),
    ("consumer dead retry", Write, "subscribe to the room", "consumer_retry"),
    ("consumer dead move", Write, "subscribe to the source room, publish in the destination room", "consumer_moved"),
    ("consumer dead drop", Destroy, "subscribe to the room", "consumer_dropped"),
    ("consumer remove", Destroy, "subscribe to the room", "consumer_removed"),
    ("request", Write, "publish and subscribe in the room", "message"),
    ("reply", Write, "publish and subscribe in the room", ""),
    ("explain", Read, "subscribe to the room", "explain"),
    ("blob put", Write, "publish in the room", "blob"),
    ("blob get", Read, "subscribe to the room", "blob"),
    ("chat", Write, "subscribe to the room, and publish in it to write", "chat_message"),
    ("console", Write, "what its pages and actions need", "console"),
    ("gate", Write, "what its requests need", "gate"),
    ("gate token", Write, "none: a file here", "gate_token"),
    ("mcp", Write, "what its tools need", ""),
    ("agent new", Write, "admin of the cluster", "agent"),
    ("agent ask", Write, "publish in the agent's inbox", "agent_answer"),
    ("agent list", Read, "publish in agent.*.live", "agent_list"),
    ("kv get", Read, "subscribe to the room", "key"),
    ("kv put", Write, "publish in the room", "key_put"),
    ("kv delete", Destroy, "publish in the room", "key_deleted"),
    ("kv list", Read, "subscribe to the room", "key_list"),
    ("kv watch", Read, "subscribe to the room", "key_change"),
    ("kv import", Write, "publish and subscribe in the room", "keys_imported"),
    ("kv export", Read, "subscribe to the room", "keys_exported"),
    ("kv run", Write, "subscribe to the room; runs a command here", ""),
    ("kv reseal", Write, "publish and subscribe in the room", "keys_resealed"),
    ("kv accept", Destroy, "subscribe to the room", "keys_accepted"),
    ("kv share", Write, "subscribe to the room", "keys_shared"),
    ("lock", Write, "publish and subscribe in the room; runs a command here", ""),
    ("lock list", Read, "subscribe to the room", "lock_list"),
    ("lock watch", Read, "subscribe to the room", "lock_change"),
    ("lock break", Destroy, "admin of the room, or the user who holds the lock", "lock_broken"),
    ("schedule put", Write, "publish in the room", "schedule_put"),
    ("schedule list", Read, "subscribe to the room", "schedule_list"),
    ("schedule resume", Write, "publish in the room", "handover"),
    ("schedule remove", Destroy, "publish in the room", "schedule_removed"),
    ("room create", Write, "member of the cluster", "room"),
    ("room update", Write, "admin of the room", "room"),
    ("room list", Read, "member of the cluster", "room_list"),
    ("room info", Read, "subscribe to the room", "room"),
    ("room accept-restore", Destroy, "subscribe to the room", "restore_accepted"),
    ("room accept-plaintext", Destroy, "publish in the room", "plaintext_accepted"),
    ("room accept-new", Destroy, "subscribe to the room", "room_accepted"),
    ("room remove", Destroy, "admin of the room", "room_removed"),
    ("room erase", Destroy, "admin of the room", "message_erased"),
    ("room purge", Destroy, "admin of the room or of the cluster", "room"),
    ("room member add", Write, "admin of the room", "member_change"),
    ("room member share", Write, "admin of the room", "history"),
    ("room member remove", Destroy, "admin of the room", "member_change"),
    ("room member role", Write, "admin of the room", "member_change"),
    ("room member list", Read, "subscribe to the room", "member_list"),
    ("user add", Write, "admin of the cluster", "user_add"),
    ("user invite", Write, "admin of the cluster, and of its rooms", "invitation"),
    ("user invitation list", Read, "admin of the cluster", "invitation_list"),
    ("user invitation withdraw", Destroy, "admin of the cluster", "invitation_withdraw"),
    ("user list", Read, "admin of the cluster", "user_list"),
    ("user info", Read, "member of the cluster", "user"),
    ("user role", Write, "admin of the cluster", "user"),
    ("user revoke", Destroy, "admin of the cluster", "user"),
    ("user hand-over", Write, "admin of the rooms", "handover"),
    ("user reinstate", Write, "admin of the cluster", "user"),
    ("user rekey", Destroy, "admin of the cluster", "user"),
    ("user readmit", Write, "admin of the rooms", "handover"),
    ("join", Write, "none: an invitation", "join"),
    ("service new", Write, "admin of the cluster, and of its rooms", "service"),
    ("service rotate", Destroy, "the keeper; or admin of the cluster, and of its rooms", "service_rotate"),
    ("service refresh", Write, "member of the cluster", "service_refresh"),
    ("grant add", Write, "admin of the cluster", "grant"),
    ("grant remove", Destroy, "admin of the cluster", "grant"),
    ("grant list", Read, "member of the cluster; admin of the cluster for other users", "grant_list"),
    ("auth can-i", Read, "member of the cluster; admin of the cluster for other users", "auth_can_i"),
    ("identity new", Write, "none: a file here", "identity"),
    ("identity seal", Write, "none: a file here", "identity"),
    ("identity unseal", Write, "none: a file here", "identity"),
    ("device list", Read, "member of the cluster", "devices"),
    ("device add", Write, "the user's key", "device"),
    ("device verify", Write, "member of the cluster", "verified_device"),
    ("device retire", Destroy, "the user's key", "device"),
    ("device revoke", Destroy, "the user's key", "device"),
    ("key backup create", Write, "the user's key", "recovery_key"),
    ("key backup restore", Write, "member of the cluster", "restored_backup"),
    ("key backup update", Write, "member of the cluster", "key_backup"),
    ("key backup status", Read, "member of the cluster", "key_backup"),
    ("key share", Write, "member of the cluster", "shared_keyrings"),
    ("trust init", Write, "admin of the cluster", "trust_init"),
    ("trust open", Write, "none: the plan, or a node's socket", "trust_open"),
    ("trust root", Write, "member of the cluster", "trust_root"),
    ("trust room", Write, "admin of the cluster", "trust_room"),
    ("trust show", Read, "member of the cluster", "trust_show"),
    ("whoami", Read, "member of the cluster", "whoami"),
    ("status", Read, "member of the cluster", "status"),
    ("top", Read, "member of the cluster; admin of the cluster to see users and their consumers", "top"),
    ("check", Write, "member of the cluster", "check"),
    ("check room", Read, "subscribe to the room", "check_room"),
    ("check consumer", Read, "subscribe to the room", "check_consumer"),
    ("check node", Read, "member of the cluster", "check_node"),
    ("check cert", Read, "member of the cluster", "check_cert"),
    ("check posture", Read, "admin of the cluster", "check_posture"),
    ("verify", Read, "admin of the cluster", "verify"),
    ("policy show", Read, "member of the cluster", "policy"),
    ("policy plaintext allow", Write, "admin of the cluster", "policy"),
    ("policy plaintext forbid", Write, "admin of the cluster", "policy"),
    ("policy quota", Write, "admin of the cluster", "quotas"),
    ("audit tail", Read, "admin of the cluster", "audit"),
    ("audit verify", Read, "admin of the cluster", "audit_verify"),
    ("export", Read, "admin of the cluster", "org"),
    ("apply", Write, "admin of the cluster, and of its rooms", "apply"),
    ("backup create", Write, "admin of the cluster, or granted backup", "backup"),
    ("backup extract", Write, "member of the cluster", "backup_extract"),
    ("backup list", Read, "none: a folder here", "backup_list"),
    ("backup verify", Read, "none: a folder here", "backup_verify"),
    ("group list", Read, "member of the cluster", "group_list"),
    ("group transfer", Write, "admin of the cluster", "group_transfer"),
    ("cert status", Read, "member of the cluster", "cert_status"),
    ("config effective", Read, "admin of the cluster", "config"),
    ("node list", Read, "admin of the cluster", "node_list"),
    ("node add", Write, "admin of the cluster", "node"),
    ("node drain", Write, "admin of the cluster", "node"),
    ("node undrain", Write, "admin of the cluster", "node"),
    ("node move", Write, "admin of the cluster", "node"),
    ("node spares", Write, "admin of the cluster", "node_spares"),
    ("node remove", Destroy, "admin of the cluster", "node"),
    ("node replace", Destroy, "admin of the cluster", "node"),
    ("profile add", Write, "none: a file here", "profile"),
    ("profile list", Read, "none: a file here", "profile_list"),
    ("profile use", Write, "none: a file here", "profile_use"),
    ("profile show", Read, "none: a file here", "profile"),
    ("profile rm", Destroy, "none: a file here", "profile_rm"),
    ("support-bundle", Write, "admin of the cluster; writes a local file", "support_bundle"),
    ("completions", Read, "none", ""),
    ("man", Write, "none: files here", ""),
];

/// Prefix of the benchmark commands. They have no rows in [`COMMANDS`], because they all create their own rooms and
/// need the same right.
const BENCH_PREFIX: &str = "bench ";

/// Returns whether the program's arguments are exactly `help --json` or `--json help`.
pub fn is_catalogue_requested(mut arguments: impl Iterator<Item = std::ffi::OsString>) -> bool {
    let words = [arguments.next(), arguments.next()].map(|word| word.and_then(|word| word.into_string().ok()));
    let [Some(first), Some(second)] = words else { return false };
    let is_help = matches!((&*first, &*second), ("help", "--json") | ("--json", "help"));
    is_help && arguments.next().is_none()
}

/// Builds the output of `help --json`, which describes every command and its arguments.
pub fn catalogue() -> Value {
    let mut found = Vec::new();
    for_each_command(&command(), "", &mut |page, path| {
        let about = |name: &str| COMMANDS.iter().find(|(path, ..)| *path == name);
        let (effect, right, schema) = match (about(path), path.strip_prefix(BENCH_PREFIX)) {
            (Some((_, effect, right, schema)), _) => (*effect, *right, (*schema).to_owned()),
            (None, Some(test)) => (Write, "member of the cluster", format!("bench_{test}")),
            (None, None) => return,
        };
        let arguments = page.get_arguments().filter(|argument| !argument.is_global_set());
        let arguments = arguments.map(|argument| {
            json!({
                "name": argument.get_long().map_or_else(|| argument.get_id().to_string(), |long| format!("--{long}")),
                "required": argument.is_required_set(),
                "about": argument.get_help().map(ToString::to_string),
            })
        });
        found.push(json!({
            "command": format!("unibusctl {path}"),
            "about": page.get_about().map(ToString::to_string),
            "effect": effect.as_str(),
            "right": right,
            "output": (!schema.is_empty()).then(|| format!("unibus.cli.v1.{schema}")),
            "arguments": arguments.collect::<Vec<_>>(),
        }));
    });
    json!({ "commands": found, "errors": "unibus.cli.v1.error" })
}

/// Calls `seen` for each runnable command in the tree below `command`, and passes the command's full name, such as
/// `room member add`.
fn for_each_command(command: &ClapCommand, path: &str, seen: &mut impl FnMut(&ClapCommand, &str)) {
    let children = command.get_subcommands().filter(|child| child.get_name() != "help");
    if !path.is_empty() && !command.is_subcommand_required_set() {
        seen(command, path);
    }
    for child in children {
        let path = format!("{path} {}", child.get_name());
        for_each_command(child, path.trim_start(), seen);
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn the_catalogue_has_every_command_and_no_other() {
        let mut there = BTreeSet::new();
        for_each_command(&command(), "", &mut |_, path| {
            there.insert(path.to_owned());
        });
        there.retain(|path| !path.starts_with(BENCH_PREFIX));
        let listed: BTreeSet<_> = COMMANDS.iter().map(|(path, ..)| (*path).to_owned()).collect();
        let missing: Vec<_> = there.symmetric_difference(&listed).collect();
        assert!(missing.is_empty(), "not in both: {missing:?}");
        let catalogue = catalogue();
        let commands = catalogue["commands"].as_array().unwrap();
        assert!(commands.len() > COMMANDS.len());
        assert!(commands.iter().all(|command| command["about"].is_string()));
    }

    #[test]
    fn only_the_whole_manual_is_asked_for_as_json() {
        let is_catalogue_requested = |line: &str| is_catalogue_requested(line.split(' ').map(Into::into));
        assert!(is_catalogue_requested("help --json") && is_catalogue_requested("--json help"));
        assert!(
            !is_catalogue_requested("help pub")
                && !is_catalogue_requested("help --json pub")
                && !is_catalogue_requested("help")
        );
    }
}
