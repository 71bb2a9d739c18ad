//! Shell commands that give a node's data directory what systemd gives the default one: its owner and mode at each
//! start, a wait for its mount, and a place in the unit's sandbox.

use std::path::Path;

use unibus_host::input::text::shell_word;
use unibus_raft_store::identity::{LOCK, WAL_DIR};

/// The `StateDirectory` of the package's unit.
const PACKAGE_DATA_DIR: &str = "/var/lib/unibus";
const DROP_IN_DIR: &str = "/etc/systemd/system/unibus-node.service.d";
/// The directories that `ProtectHome` hides from the node.
const HOME_DIRS: [&str; 2] = ["/home", "/root"];

fn quote(path: &Path) -> String {
    shell_word(&path.to_string_lossy())
}

/// Fails if `dir` cannot be written into a unit as it is.
pub(super) fn check_path(dir: &Path) -> Result<(), String> {
    if dir.is_relative() || dir.to_string_lossy().contains(|it: char| it.is_whitespace() || "%\\\"'".contains(it)) {
        return Err(format!("data_dir: found {dir:?}, expected an absolute path without spaces, quotes or %"));
    }
    Ok(())
}

/// Returns a command that succeeds if a node has stored data in `dir`.
pub(super) fn test_for_data(dir: &Path) -> String {
    format!("[ -e {} ]", quote(&dir.join(WAL_DIR)))
}

/// Returns a command that succeeds if `dir` is in use by others, as `/home` is. They would be locked out.
pub(super) fn test_for_foreign_files(dir: &Path) -> String {
    let lock = quote(&dir.join(LOCK));
    let dir = quote(dir);
    format!(
        "[ -d {dir} ] && [ ! -e {lock} ] && [ $(stat -Lc %U {dir}) != unibus ] && ls {dir}/ | grep -qvxF lost+found"
    )
}

/// Returns a script that makes `dir` usable by the node, and that is safe to repeat while the node runs.
pub(super) fn script_to_prepare(dir: &Path) -> String {
    let drop_in = format!("{DROP_IN_DIR}/data-dir.conf");
    let extend_unit = if dir == Path::new(PACKAGE_DATA_DIR) {
        format!("rm -f {drop_in}")
    } else {
        let lines: String = drop_in_lines(dir).iter().map(|line| format!("echo {}; ", shell_word(line))).collect();
        format!("mkdir -p {DROP_IN_DIR}; {{ {lines}}} >{drop_in}")
    };

    let wal = quote(&dir.join(WAL_DIR));
    let dir = quote(dir);
    // On a disk from another host, the node's files may have another user id.
    let adopt = format!("if [ -e {wal} ] && [ $(stat -c %U {wal}) != unibus ]; then chown -R unibus:unibus {dir}/; fi");
    format!(
        "umask 022; mkdir -p {dir}; chown unibus:unibus {dir}; chmod 700 {dir}; {adopt}; {extend_unit}; \
         systemctl daemon-reload"
    )
}

fn drop_in_lines(dir: &Path) -> Vec<String> {
    let path = dir.display();
    let mut lines = vec![
        "[Unit]".into(),
        format!("RequiresMountsFor={path}"),
        "[Service]".into(),
        format!("ExecStartPre=+install -d -o unibus -g unibus -m 700 {path}"),
        format!("ReadWritePaths={path}"),
    ];
    if HOME_DIRS.iter().any(|home| dir.starts_with(home)) {
        // `ReadWritePaths` has no effect there. The hyphen lets `ExecStartPre` run while the directory is missing.
        lines.extend(["ProtectHome=tmpfs".into(), format!("BindPaths=-{path}")]);
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_unit_waits_for_the_mount_and_opens_only_the_data_directory_below_home() {
        let drop_in = |dir: &str| drop_in_lines(Path::new(dir)).join("\n");

        let below_home = drop_in("/home/unibus");
        assert!(below_home.starts_with("[Unit]\nRequiresMountsFor=/home/unibus\n"), "{below_home}");
        assert!(below_home.ends_with("ProtectHome=tmpfs\nBindPaths=-/home/unibus"), "{below_home}");
        assert!(!drop_in("/homestead/unibus").contains("ProtectHome"));
    }

    #[test]
    fn only_the_default_directory_needs_no_drop_in() {
        assert!(!script_to_prepare(Path::new("/var/lib/unibus/")).contains("RequiresMountsFor"));
        assert!(script_to_prepare(Path::new("/var/lib/unibus/disk")).contains("RequiresMountsFor"));
    }
}
