//! The first `unibusctl` commands for a new user: `demo` runs a few, and both `demo` and `dev` print suggestions.

use std::env;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use tokio::process::Command;
use unibus_host::input::text::shell_word;

use super::admin::Admin;
use crate::commands::ctl::{CLI_PROGRAM_NAME, find_beside_executable, find_on_path, find_program};

const DEMO_ROOM: &str = "hello";
const READ_ALL_ARGS: [&str; 5] = ["sub", DEMO_ROOM, "--from", "earliest", "--until-end"];

/// The path of the `unibusctl` executable on this machine.
pub(super) struct Unibusctl(PathBuf);

impl Unibusctl {
    /// Finds `unibusctl` beside this executable, or else on the `PATH`.
    pub fn find() -> Result<Self, String> {
        find_program().map(Self).ok_or_else(|| {
            format!(
                "start a local cluster: found no {CLI_PROGRAM_NAME} beside this program or on the PATH; install both \
                 programs, or build both with `cargo programs` in a clone of the repository"
            )
        })
    }

    pub fn path(&self) -> &Path {
        &self.0
    }

    /// Publishes a message to an encrypted room and reads it, showing each command with its output.
    pub async fn publish_and_read_demo_message(&self, admin: &Admin) -> Result<(), String> {
        let mut look = self.build_command(admin, &["room", "info", DEMO_ROOM]);
        let has_room = look.stdout(Stdio::null()).stderr(Stdio::null()).status().await.is_ok_and(|it| it.success());
        if !has_room {
            self.run_and_show(admin, &["room", "create", DEMO_ROOM]).await?;
        }
        self.run_and_show(admin, &["pub", DEMO_ROOM, "a first message"]).await?;
        self.run_and_show(admin, &READ_ALL_ARGS).await?;
        println!();
        Ok(())
    }

    async fn run_and_show(&self, admin: &Admin, arguments: &[&str]) -> Result<(), String> {
        let line = format_command_line(admin, arguments);
        println!("$ {line}");
        match self.build_command(admin, arguments).status().await {
            Ok(status) if status.success() => Ok(()),
            Ok(status) => Err(format!("demo: `{line}` failed with {status}; the nodes keep running")),
            Err(error) => Err(format!("demo: run {}: {error}; the nodes keep running", self.0.display())),
        }
    }

    fn build_command(&self, admin: &Admin, arguments: &[&str]) -> Command {
        let mut command = Command::new(&self.0);
        command.args(["--profile", &admin.profile_name]).args(arguments).stdin(Stdio::null()).kill_on_drop(true);
        command
    }
}

/// Prints suggested next commands, ready to paste into another terminal.
pub(super) fn print_suggested_commands(admin: &Admin, has_room: bool, node_pid: Option<u32>) {
    println!("From another terminal:");
    if let Some(program) = find_beside_executable().filter(|program| find_on_path().as_ref() != Some(program)) {
        let folder = program.parent().unwrap_or(Path::new("/"));
        println!("  export PATH={}:\"$PATH\"", shell_word(&folder.to_string_lossy()));
    }
    let print = |arguments: &[&str]| println!("  {}", format_command_line(admin, arguments));
    print(&["status"]);
    if !has_room {
        print(&["room", "create", DEMO_ROOM]);
    }
    print(&["pub", DEMO_ROOM, "the door code is 4711"]);
    if let Some(pid) = node_pid {
        println!("  kill -9 {pid}");
    }
    print(&READ_ALL_ARGS);
    println!("\nTo see the cluster in a browser:");
    print(&["console"]);
    println!(
        "\nCtrl-C stops the nodes; the next `unibus-node dev` resumes them. --fresh deletes all their data and starts anew."
    );
}

fn format_command_line(admin: &Admin, arguments: &[&str]) -> String {
    let profile = ["--profile", &admin.profile_name];
    let is_chosen = admin.is_default && env::var_os("UNIBUS_PROFILE").is_none();
    let options: &[&str] = if is_chosen { &[] } else { &profile };
    let words = [&[CLI_PROGRAM_NAME], options, arguments].concat();
    words.into_iter().map(shell_word).collect::<Vec<_>>().join(" ")
}
