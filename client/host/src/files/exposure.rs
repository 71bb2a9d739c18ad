//! Checks the permissions of secret files. All unibus programs apply this rule.
//!
//! A secret is refused if every user may read it and the program may write it. Any other file may have been mounted
//! by Kubernetes, Docker or systemd with a mode that the program cannot change, so it causes at most a warning.

use std::collections::BTreeSet;
use std::io::{self, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::{fmt, fs};

use rustix::fs::{Access, StatVfsMountFlags, access, statvfs};
use rustix::process::{getegid, geteuid, getgroups};

use super::FileError;
use crate::warning::{Warning, WarningCode};

pub(super) const GROUP_BITS: u32 = 0o070;
pub(super) const OTHERS_READ: u32 = 0o004;
const OTHERS_BITS: u32 = 0o007;
const WRITE_BITS: u32 = 0o222;
const ROOT_UID: u32 = 0;

/// The function that takes the warnings in place of standard error.
static REPORTER: OnceLock<fn(Warning)> = OnceLock::new();

/// A secret file whose permissions let more users access it than necessary. `Display` prints the problem and its
/// remedy.
#[derive(Clone, Debug)]
pub struct Exposure {
    path: PathBuf,
    mode: u32,
    owner: u32,
    /// The effective user id of this process.
    user: u32,
    is_writable: bool,
    is_on_read_only_mount: bool,
}

impl Exposure {
    /// Examines a file. Returns `None` if it is protected, missing, or not a regular file, such as a pipe.
    pub fn of(path: &Path) -> Option<Self> {
        let file = fs::metadata(path).ok().filter(fs::Metadata::is_file)?;
        let found = Self {
            path: path.into(),
            mode: file.mode() & 0o777,
            owner: file.uid(),
            user: geteuid().as_raw(),
            // The kernel lets root write a file of any mode.
            is_writable: file.mode() & WRITE_BITS != 0 && access(path, Access::WRITE_OK).is_ok(),
            is_on_read_only_mount: statvfs(path).is_ok_and(|mount| mount.f_flag.contains(StatVfsMountFlags::RDONLY)),
        };
        found.is_exposed().then_some(found)
    }

    fn is_exposed(&self) -> bool {
        let is_own = self.owner == self.user;
        // Orchestrators mount secrets as readable for all, and rely on the container to keep other users out.
        if self.is_on_read_only_mount && (self.owner == ROOT_UID || !is_own) {
            return false;
        }
        // If another user owns the file, this process may need the group bits, which also hold the mask of an access
        // control list.
        let needless = if is_own { GROUP_BITS | OTHERS_BITS } else { OTHERS_BITS };
        self.mode & needless != 0
    }

    /// Returns whether the file is so exposed that it must not be used. A lesser exposure causes only a warning.
    pub fn is_refused(&self) -> bool {
        self.mode & OTHERS_READ != 0 && self.is_writable
    }

    /// The permission bits.
    pub fn mode(&self) -> u32 {
        self.mode
    }

    /// Returns advice on how to protect the file so that this program can still read it.
    pub fn remedy(&self) -> String {
        let path = self.path.display();
        if self.is_on_read_only_mount {
            "it is mounted read-only, so give its source the mode 600".into()
        } else if self.user == self.owner || self.user == ROOT_UID {
            format!("run: chmod 600 {path}")
        } else {
            format!("run as root: chgrp {} {path} && chmod 640 {path}", getegid().as_raw())
        }
    }

    /// Returns the warning about this file.
    pub fn warning(&self) -> Warning {
        WarningCode::SecretExposed.with(self.to_string())
    }

    /// Reports the warning, once per file and process.
    #[allow(clippy::disallowed_types, reason = "this crate does not depend on parking_lot")]
    fn warn(&self) {
        static WARNED: std::sync::Mutex<BTreeSet<PathBuf>> = std::sync::Mutex::new(BTreeSet::new());
        if WARNED.lock().is_ok_and(|mut warned| warned.insert(self.path.clone())) {
            match REPORTER.get() {
                Some(report) => report(self.warning()),
                None => drop(writeln!(io::stderr(), "{}", self.warning())),
            }
        }
    }
}

impl fmt::Display for Exposure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let path = self.path.display();
        write!(f, "{path}: mode {:o} lets other users access this secret; {}", self.mode, self.remedy())
    }
}

/// Passes this process's warnings about secret files to `report`, instead of printing them on standard error. Only the
/// first call counts.
#[doc(hidden)]
pub fn on_exposure(report: fn(Warning)) {
    REPORTER.get_or_init(|| report);
}

/// Checks the permissions of a secret file. Fails if the file is [refused](Exposure::is_refused). A lesser exposure
/// prints one warning on standard error.
pub fn check_secret(path: &Path) -> Result<(), FileError> {
    let Some(exposure) = Exposure::of(path) else { return Ok(()) };
    if exposure.is_refused() {
        return Err(FileError::Mode { path: path.into(), mode: exposure.mode });
    }
    exposure.warn();
    Ok(())
}

/// Warns once on standard error if other users can access a secret file. Unlike [`check_secret`], it never fails.
pub fn warn_if_exposed(path: &Path) {
    if let Some(exposure) = Exposure::of(path) {
        exposure.warn();
    }
}

/// Returns whether a group is the effective group of this process, or one of its supplementary groups.
pub fn is_own_group(gid: u32) -> bool {
    getegid().as_raw() == gid || getgroups().is_ok_and(|groups| groups.iter().any(|group| group.as_raw() == gid))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secrets_are_judged_as_the_cases_say() {
        for case in include_str!("exposure.txt").lines().filter(|line| !line.starts_with('#')) {
            let words: Vec<&str> = case.split_whitespace().collect();
            let file = Exposure {
                path: "key".into(),
                mode: u32::from_str_radix(words[0], 8).unwrap(),
                owner: words[1].parse().unwrap(),
                user: words[2].parse().unwrap(),
                is_writable: words[3] == "writable",
                is_on_read_only_mount: words[3] == "mounted",
            };
            let verdict = match (file.is_exposed(), file.is_refused()) {
                (false, _) => "accepted",
                (true, false) => "warning",
                (true, true) => "refused",
            };
            assert_eq!(verdict, words[4], "{case}");
            assert!(!file.is_exposed() || file.remedy().contains(words[5]), "{case}: {file}");
        }
    }
}
