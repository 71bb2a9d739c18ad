//! Unpacks a backup archive from standard input into a temporary folder, for `unibus-node restore -`.

use std::fs;
use std::io::{self, IsTerminal};
use std::path::{Path, PathBuf};

use unibus_host::backup::BackupDir;
use unibus_host::backup::stream::Streamed;

const UNPACKED_DIR_SUFFIX: &str = ".backup";

/// A temporary folder that holds an unpacked backup, and is deleted on drop.
pub struct UnpackedBackup {
    dir: PathBuf,
}

impl Drop for UnpackedBackup {
    fn drop(&mut self) {
        if let Err(error) = fs::remove_dir_all(&self.dir) {
            eprintln!("warning: remove {}: {error}", self.dir.display());
        }
    }
}

impl UnpackedBackup {
    /// Unpacks the backup on standard input into a new folder beside `out`.
    pub fn unpack_stdin_beside(out: &Path) -> Result<Self, String> {
        if io::stdin().is_terminal() {
            return Err("standard input is a terminal, expected the output of `unibusctl backup create -`; run: \
                        unibus-node restore - < FILE"
                .into());
        }
        let mut name = out.file_name().unwrap_or_default().to_owned();
        name.push(UNPACKED_DIR_SUFFIX);
        let dir = out.with_file_name(name);
        // Never a folder that is there: it may be somebody's only backup.
        fs::create_dir(&dir).map_err(|error| {
            format!("unpack the backup to {}: {error}; choose an --out on a disk with more free space", dir.display())
        })?;
        let unpacked = Self { dir };
        let read = BackupDir::create(&unpacked.dir)
            .and_then(|(backups, _lock)| Streamed::read(io::stdin().lock(), "standard input", Some(&backups)));
        read.map_err(|error| error.to_string())?;
        Ok(unpacked)
    }

    /// Returns the path of the folder with the backup.
    pub fn dir(&self) -> &Path {
        &self.dir
    }
}
