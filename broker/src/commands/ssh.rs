//! Runs commands on the hosts of a cluster, with the operator's `ssh`. Secrets travel on standard input.
#![allow(clippy::disallowed_methods)] // A tool for operators: processes.

use std::ffi::OsString;
use std::io::{self, Write};
use std::mem::ManuallyDrop;
use std::path::Path;
use std::process::{Command, Stdio};

use unibus_host::input::text::shell_word;
use zeroize::Zeroizing;

/// Options that take precedence over the operator's configuration. The first two give up on a host that is silent for
/// 10 s before the login, or for 45 s after it. The others turn off what only suits interactive logins, as `scp` does.
const OPTIONS: [&str; 6] = [
    "ConnectTimeout=10",
    "ServerAliveInterval=15",
    "RemoteCommand=none",
    "RequestTTY=no",
    "PermitLocalCommand=no",
    "ClearAllForwardings=yes",
];

/// The standard input of a command on a host.
pub(super) enum Input<'a> {
    Nothing,
    Bytes(&'a [u8]),
    /// A tar archive of these entries of a folder.
    Archive(&'a Path, Vec<OsString>),
}

/// Runs a script of `sh` as root, through `sudo` if necessary. The script must be a single line, because some login
/// shells end a quoted string at a line break.
pub(super) fn run_as_root(host: &str, script: &str, input: Input<'_>) -> Result<Zeroizing<String>, String> {
    let elevate = r#"s=; [ "$(id -u)" = 0 ] || s="sudo -n"; exec $s sh -ec "$0""#;
    run(host, &format!("sh -c {} {}", shell_word(elevate), shell_word(script)), input)
}

/// Runs a command on a host, and returns its output. The error is all that ssh and the command have written to
/// standard error, which may be several lines.
fn run(host: &str, command: &str, input: Input<'_>) -> Result<Zeroizing<String>, String> {
    let mut ssh = Command::new("ssh");
    ssh.args(OPTIONS.into_iter().flat_map(|option| ["-o", option])).args(["--", host, command]);
    ssh.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut ssh = ssh.spawn().map_err(|error| format!("run ssh: {error}"))?;
    let mut pipe = ssh.stdin.take().expect("it is piped");

    let (fed, output) = std::thread::scope(|scope| {
        let feeding = scope.spawn(move || match input {
            Input::Nothing => Ok(()),
            Input::Bytes(bytes) => pipe.write_all(bytes).map_err(|error| format!("write to ssh: {error}")),
            Input::Archive(folder, entries) => {
                write_archive(pipe, folder, &entries).map_err(|error| format!("archive {}: {error}", folder.display()))
            }
        });
        let output = ssh.wait_with_output();
        (feeding.join().expect("it does not panic"), output)
    });
    let output = output.map_err(|error| format!("run ssh: {error}"))?;
    let said = Zeroizing::new(output.stdout);
    if !output.status.success() {
        let errors = String::from_utf8_lossy(&output.stderr).trim().replace('\r', "");
        return Err(if errors.is_empty() { output.status.to_string() } else { errors });
    }
    fed.map(|()| Zeroizing::new(String::from_utf8_lossy(&said).into_owned()))
}

/// Writes a tar archive of these entries of a folder, with everything below them.
fn write_archive(mut to: impl Write, folder: &Path, entries: &[OsString]) -> io::Result<()> {
    // A builder that is dropped writes the end of the archive, which would make an incomplete one look whole.
    let mut archive = ManuallyDrop::new(tar::Builder::new(&mut to));
    archive.follow_symlinks(false);
    // `restore --fill` accepts only plain files.
    archive.sparse(false);
    let appended = entries.iter().try_for_each(|entry| match folder.join(entry) {
        path if path.is_dir() => archive.append_dir_all(entry, path),
        path => archive.append_path_with_name(path, entry),
    });
    appended.and_then(|()| archive.finish())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_complete_archive_has_an_end() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("file"), "content").unwrap();
        let has_end = |archive: &[u8]| archive.ends_with(&[0; 1024]);

        let mut archive = Vec::new();
        write_archive(&mut archive, dir.path(), &[".".into()]).unwrap();
        assert!(has_end(&archive));

        archive.clear();
        write_archive(&mut archive, dir.path(), &["file".into(), "missing".into()]).unwrap_err();
        assert!(!archive.is_empty() && !has_end(&archive));
    }
}
