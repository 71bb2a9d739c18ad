//! The root of trust of a `dev` cluster. `unibusctl trust init` creates it, as it does for `install`.

use std::env;
use std::ffi::OsStr;
use std::path::Path;
use std::process::Stdio;

use tokio::process::Command;

use super::admin::Admin;
use crate::commands::admin_add;
use crate::commands::install::{ROOT_FILE, ROOT_UNFINISHED_FILE};

/// The only variables of unibus that `trust init` inherits. The others may name another cluster, user or root.
const INHERITED_VARIABLES: [&str; 2] = ["UNIBUS_KEY_STORE", "UNIBUS_PASSPHRASE_FILE"];

/// Creates the cluster's root or finishes its creation, and has the root certify the admin if nobody has. `socket` is
/// the local socket of a node.
///
/// Fails only for a new admin in a cluster without a root. Other failures are printed, because their remedies need the
/// running cluster.
pub(super) async fn ensure_root(unibusctl: &Path, admin: &Admin, dir: &Path, socket: &Path) -> Result<(), String> {
    let file = dir.join(ROOT_FILE);
    let is_unfinished = dir.join(ROOT_UNFINISHED_FILE).exists();
    let Some(root) = admin_add::find_root(socket).await?.filter(|_| !is_unfinished) else {
        match create_root(unibusctl, admin, &file).await {
            Ok(()) if admin.is_new => {}
            Ok(()) => eprintln!("created the cluster's root of trust, in {}", file.display()),
            Err(why) if admin.is_new => return Err(format!("create the root of trust: {why}")),
            Err(why) => eprintln!(
                "create the root of trust: {why}\nEncrypted rooms need an admin to finish that with `unibusctl trust init`."
            ),
        }
        return Ok(());
    };

    // The root of a restored cluster may never have seen this admin.
    if admin.note.is_none()
        && !admin_add::is_certified(socket, &root, admin.key_fingerprint).await?
        && let Err(why) = certify_admin(unibusctl, admin, &file).await
    {
        eprintln!(
            "{0} is not certified: {why}\nEncrypted rooms need a certified admin to run `unibusctl trust init --user {0}`.",
            admin.handle
        );
    }
    Ok(())
}

async fn create_root(unibusctl: &Path, admin: &Admin, file: &Path) -> Result<(), String> {
    let mut command = build_trust_init(unibusctl);
    command.args(["--profile", &admin.profile_name, "--out"]).arg(file);
    run(command).await
}

/// Certifies the admin with the root's credential bundle in `file`.
async fn certify_admin(unibusctl: &Path, admin: &Admin, file: &Path) -> Result<(), String> {
    if !file.exists() {
        return Err(format!("the root's file {} does not exist", file.display()));
    }
    let mut command = build_trust_init(unibusctl);
    command.args(["--user", &admin.handle]).env("UNIBUS_CREDENTIALS_FILE", file);
    // The bundle has the addresses and the authority from before a restore.
    command.env("UNIBUS_NODES", admin.nodes.join(",")).env("UNIBUS_CA_FILE", &admin.ca);
    run(command).await
}

fn build_trust_init(unibusctl: &Path) -> Command {
    let mut command = Command::new(unibusctl);
    command.args(["trust", "init", "--yes"]).stdin(Stdio::null()).kill_on_drop(true);
    for (name, _) in env::vars_os().filter(|(name, _)| !is_inherited(name)) {
        command.env_remove(name);
    }
    command
}

fn is_inherited(variable: &OsStr) -> bool {
    variable.to_str().is_none_or(|name| !name.starts_with("UNIBUS_") || INHERITED_VARIABLES.contains(&name))
}

/// Runs `command` quietly. The error has its messages.
async fn run(mut command: Command) -> Result<(), String> {
    let output = command.output().await.map_err(|error| format!("run unibusctl: {error}"))?;
    if output.status.success() {
        return Ok(());
    }
    let said = String::from_utf8_lossy(&output.stderr);
    Err(format!("`unibusctl trust init` ended with {}:\n{}", output.status, said.trim()))
}
