//! Runs commands on the hosts of a cluster, with the operator's `ssh`. Secrets travel on standard input.
#![allow(clippy::disallowed_methods)] // A tool for operators: processes.

use std::ffi::OsString;
use std::io::Write;
use std::path::Path;
use std::process::{Command, Stdio};

use zeroize::Zeroizing;

/// The standard input of a command on a host.
pub(super) enum Input<'a> {
    Nothing,
    Bytes(&'a [u8]),
    /// A tar archive of these entries of a folder.
    Archive(&'a Path, Vec<OsString>),
}

/// Quotes a text as one word of a shell.
pub(super) fn quote(text: &str) -> String {
    format!("'{}'", text.replace('\'', r"'\''"))
}

/// Runs a script of `sh` as root, through `sudo` if necessary. The script must be a single line, because some login
/// shells end a quoted string at a line break.
pub(super) fn run_as_root(host: &str, script: &str, input: Input<'_>) -> Result<Zeroizing<String>, String> {
    let elevate = r#"s=; [ "$(id -u)" = 0 ] || s="sudo -n"; exec $s sh -ec "$0""#;
    run(host, &format!("sh -c {} {}", quote(elevate), quote(script)), input)
}

/// Runs a command on a host, and returns its output. The error is the last line of the command's errors.
pub(super) fn run(host: &str, command: &str, input: Input<'_>) -> Result<Zeroizing<String>, String> {
    let mut ssh = Command::new("ssh");
    ssh.args(["-o", "ConnectTimeout=10", "--", host, command]);
    ssh.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut ssh = ssh.spawn().map_err(|error| format!("run ssh: {error}"))?;
    let mut pipe = ssh.stdin.take().expect("it is piped");

    let (fed, output) = std::thread::scope(|scope| {
        let feeding = scope.spawn(move || match input {
            Input::Nothing => Ok(()),
            Input::Bytes(bytes) => pipe.write_all(bytes).map_err(|error| format!("write to ssh: {error}")),
            Input::Archive(folder, entries) => {
                let mut tar = Command::new("tar");
                let status = tar.arg("-C").arg(folder).args(["-c", "--"]).args(entries).stdout(pipe).status();
                let status = status.map_err(|error| format!("run tar: {error}"))?;
                if status.success() { Ok(()) } else { Err(format!("tar: {status}")) }
            }
        });
        let output = ssh.wait_with_output();
        (feeding.join().expect("it does not panic"), output)
    });
    let output = output.map_err(|error| format!("run ssh: {error}"))?;
    let said = Zeroizing::new(output.stdout);
    if !output.status.success() {
        let errors = String::from_utf8_lossy(&output.stderr);
        return Err(errors.trim().lines().last().map_or_else(|| output.status.to_string(), str::to_owned));
    }
    fed.map(|()| Zeroizing::new(String::from_utf8_lossy(&said).into_owned()))
}
