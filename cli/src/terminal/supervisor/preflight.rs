//! Checks that a command could be started, without running it.

use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io::{ErrorKind, Read};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use rustix::fs::{Access, access};
use tokio::process::Command;

use super::Variables;
use crate::base::exit::{Failure, Result};
use crate::base::{os, output};

/// The directories that the C library searches without `PATH`.
const DEFAULT_PATH: &str = "/usr/local/bin:/bin:/usr/bin";
/// Number of bytes at the start of a script that Linux searches for the name of the interpreter.
const SHEBANG_BYTES: u64 = 256;
/// Safety margin in bytes when a command is checked against the system's size limit for arguments and environment
/// variables. It covers the paths of the program and its interpreter, and variables that a shell adds.
const ARGUMENT_RESERVE_BYTES: usize = 8 << 10;

/// Fails if the program or its interpreter is missing, if the program is incomplete, or if the variables are too large.
pub fn check_command_can_start(command: &[String], variables: &Variables) -> Result<()> {
    let name = &command[0];
    let checked = check_program(name, variables).and_then(|()| check_argument_size_limit(command, variables));
    checked.map_err(|failure| failure.during(format!("run {name:?}")))
}

fn check_program(name: &str, variables: &Variables) -> Result<()> {
    let program = find_executable(name, variables)?;
    let mut head = Vec::new();
    File::open(&program).and_then(|file| file.take(SHEBANG_BYTES).read_to_end(&mut head)).ok();
    if program.metadata().is_ok_and(|file| file.len() < minimum_elf_file_size(&head).unwrap_or(1)) {
        return Err(Failure::local("the file is empty or cut short"));
    }
    if is_being_written(&program) {
        return Err(Failure::local("the file is open for writing"));
    }
    shebang_interpreters(&head).iter().try_for_each(|interpreter| find_executable(interpreter, variables).map(drop))
}

/// Returns the minimum size of a complete 64-bit little-endian ELF file that starts with `head`: the offset of its
/// section table, which comes last. Returns `None` for other formats.
fn minimum_elf_file_size(head: &[u8]) -> Option<u64> {
    const E_SHOFF: usize = 0x28;
    let offset = head.get(E_SHOFF..).and_then(|rest| rest.first_chunk::<8>());
    head.starts_with(b"\x7fELF\x02\x01").then(|| offset.map_or(u64::MAX, |bytes| u64::from_le_bytes(*bytes)))
}

/// Returns whether a process that this user may inspect has a file open for writing, so that Linux would not run it.
fn is_being_written(program: &Path) -> bool {
    let Ok(program) = program.canonicalize() else { return false };
    let list = |dir: PathBuf| std::fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
    // The mode of such a link is the access mode of its descriptor.
    list("/proc".into()).flat_map(|process| list(process.join("fd"))).any(|link| {
        link.read_link().is_ok_and(|target| target == program)
            && link.symlink_metadata().is_ok_and(|link| link.mode() & 0o200 != 0)
    })
}

/// Looks for an executable file as `execvp` does.
fn find_executable(name: &str, variables: &Variables) -> Result<PathBuf> {
    let is_executable = |path: &PathBuf| path.is_file() && access(path, Access::EXEC_OK).is_ok();
    let missing = |place: &str| Failure::local(format!("found no executable file {name:?}{place}"));
    if name.contains('/') {
        return Some(PathBuf::from(name)).filter(is_executable).ok_or_else(|| missing(""));
    }

    let search = |path: &OsStr| std::env::split_paths(path).map(|dir| dir.join(name)).find(is_executable);
    if let Some(path) = variables.get("PATH") {
        return search(OsStr::from_bytes(path)).ok_or_else(|| {
            missing(" in the directories of the key PATH").remedy("rename that key, or leave it out with --only")
        });
    }
    let path = std::env::var_os("PATH").unwrap_or_else(|| OsString::from(DEFAULT_PATH));
    search(&path).ok_or_else(|| missing(" in PATH"))
}

/// Returns the programs that a script's `#!` line names. `#!/usr/bin/env python3` names two.
fn shebang_interpreters(head: &[u8]) -> Vec<String> {
    let head = String::from_utf8_lossy(head);
    let line = head.strip_prefix("#!").and_then(|rest| rest.split_once('\n')).map_or("", |(line, _)| line);
    match line.split([' ', '\t']).filter(|word| !word.is_empty()).collect::<Vec<_>>()[..] {
        [env, name] if env.ends_with("/env") && !name.starts_with('-') => vec![env.into(), name.into()],
        [interpreter, ..] => vec![interpreter.into()],
        [] => Vec::new(),
    }
}

/// Fails if the command's arguments and environment variables together exceed the system's size limit.
///
/// The limit depends on the system and on `ulimit -s`, so it is tested by starting this executable with dummy arguments
/// of the same sizes. The real values are not used, because they may be secret.
fn check_argument_size_limit(command: &[String], variables: &Variables) -> Result<()> {
    let sizes = || variables.iter().map(|(name, value)| name.len() + 1 + value.len());
    let fillers =
        sizes().chain(command.iter().map(String::len)).chain([ARGUMENT_RESERVE_BYTES]).map(|size| "x".repeat(size));
    let mut trial = Command::new(os::own_executable()?);
    trial.arg("--version").args(fillers).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());

    match trial.kill_on_drop(true).spawn() {
        Ok(_) => Ok(()),
        Err(error) if error.kind() == ErrorKind::ArgumentListTooLong => {
            let size = output::bytes(sizes().sum::<usize>() as u64);
            Err(Failure::local(format!("the variables have {size}, which exceeds the limit of this system"))
                .remedy("select fewer keys with --only or --prefix; `getconf ARG_MAX` prints the limit"))
        }
        Err(error) => Err(Failure::local(error.to_string())),
    }
}
