//! The root of trust of a `dev` cluster, and its opening after a restore. `unibusctl` does both, as it does for `install`.

use std::env;
use std::ffi::OsStr;
use std::path::Path;
use std::process::{Output, Stdio};

use tokio::process::Command;

use super::admin::Admin;
use crate::commands::admin_add;
use crate::commands::install::{ROOT_FILE, ROOT_UNFINISHED_FILE};

/// The only variables of unibus that `unibusctl` inherits. The others may name another cluster, user or root.
const INHERITED_VARIABLES: [&str; 2] = ["UNIBUS_KEY_STORE", "UNIBUS_PASSPHRASE_FILE"];

/// Runs the `trust` commands of `unibusctl` for the cluster in one directory.
pub(super) struct TrustCommands<'a> {
    pub unibusctl: &'a Path,
    pub admin: &'a Admin,
    pub dir: &'a Path,
}

impl TrustCommands<'_> {
    /// Opens the cluster if it is closed, and makes sure that its access log has a root and the admin. `socket` is
    /// the local socket of a node.
    ///
    /// Fails only for a new admin in a cluster without a root. Other failures are printed, because their remedies need
    /// the running cluster.
    pub async fn prepare_cluster(&self, socket: &Path) -> Result<(), String> {
        if !self.open_if_closed(socket).await? {
            return Ok(());
        }
        if admin_add::find_root(socket).await?.is_none() || self.dir.join(ROOT_UNFINISHED_FILE).exists() {
            return self.create_root().await;
        }
        // The log may not have begun yet, and that of a restored cluster may never have seen this admin.
        if self.admin.note.is_none() && !admin_add::is_in_access_log(socket, &self.admin.user_key).await? {
            self.sign_admin().await;
        }
        Ok(())
    }

    /// Opens the cluster of the node at `socket` after a restore or a recovery. Returns false if it stays closed.
    pub async fn open_if_closed(&self, socket: &Path) -> Result<bool, String> {
        if !admin_add::is_closed(socket).await? {
            return Ok(true);
        }
        let mut command = if self.admin.identity.exists() { self.as_admin() } else { self.as_root_or_admin() };
        command.args(["open", "--plan"]).arg(self.dir);
        let output = capture(command).await?;
        // Standard output may belong to a script.
        eprint!("{}{}", String::from_utf8_lossy(&output.stderr), String::from_utf8_lossy(&output.stdout));

        let is_closed = admin_add::is_closed(socket).await?;
        if is_closed {
            let dir = self.dir.display();
            eprintln!("The cluster stays closed until an admin runs `unibusctl trust open --plan {dir}`.");
        }
        Ok(!is_closed)
    }

    async fn create_root(&self) -> Result<(), String> {
        let file = self.dir.join(ROOT_FILE);
        let mut command = self.as_admin();
        command.args(["init", "--out"]).arg(&file);
        match run_init(command).await {
            Ok(()) if self.admin.is_new => {}
            Ok(()) => eprintln!("created the cluster's root of trust, in {}", file.display()),
            Err(why) if self.admin.is_new => return Err(format!("create the root of trust: {why}")),
            Err(why) => eprintln!(
                "create the root of trust: {why}\nEncrypted rooms need an admin to finish that with `unibusctl trust init`."
            ),
        }
        Ok(())
    }

    async fn sign_admin(&self) {
        let handle = &self.admin.handle;
        let mut command = self.as_root_or_admin();
        command.arg("init");
        if let Err(why) = run_init(command).await {
            eprintln!(
                "the access log lacks {handle}: {why}\nEncrypted rooms need the root or another admin to run `unibusctl \
                 trust init`."
            );
        }
    }

    fn as_admin(&self) -> Command {
        let mut command = self.build_command();
        command.env("UNIBUS_PROFILE", &self.admin.profile_name);
        command
    }

    /// Returns a command that signs in as the root, or as the admin if the directory lacks the root's bundle.
    fn as_root_or_admin(&self) -> Command {
        let file = self.dir.join(ROOT_FILE);
        if !file.exists() {
            return self.as_admin();
        }
        let mut command = self.build_command();
        command.env("UNIBUS_CREDENTIALS_FILE", file);
        // The bundle has the addresses and the authority from before a restore.
        command.env("UNIBUS_NODES", self.admin.nodes.join(",")).env("UNIBUS_CA_FILE", &self.admin.ca);
        command
    }

    fn build_command(&self) -> Command {
        let mut command = Command::new(self.unibusctl);
        command.args(["--yes", "trust"]).stdin(Stdio::null()).kill_on_drop(true);
        for (name, _) in env::vars_os().filter(|(name, _)| !is_inherited(name)) {
            command.env_remove(name);
        }
        command
    }
}

fn is_inherited(variable: &OsStr) -> bool {
    variable.to_str().is_none_or(|name| !name.starts_with("UNIBUS_") || INHERITED_VARIABLES.contains(&name))
}

async fn capture(mut command: Command) -> Result<Output, String> {
    command.output().await.map_err(|error| format!("run unibusctl: {error}"))
}

/// Runs `trust init` quietly. The error has its messages.
async fn run_init(command: Command) -> Result<(), String> {
    let output = capture(command).await?;
    if output.status.success() {
        return Ok(());
    }
    let said = String::from_utf8_lossy(&output.stderr);
    Err(format!("`unibusctl trust init` ended with {}:\n{}", output.status, said.trim()))
}
