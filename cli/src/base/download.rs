//! Gives a downloaded file its final name.

use std::path::Path;
use std::{fs, io};

/// Renames `partial` to `path`, unless a file of that name has appeared during the download.
pub fn rename_without_replacing(partial: &Path, path: &Path) -> io::Result<()> {
    match fs::hard_link(partial, path) {
        Ok(()) => fs::remove_file(partial),
        Err(_) if fs::symlink_metadata(path).is_ok() => {
            let message = format!("{} appeared during the download and was not overwritten", path.display());
            Err(io::Error::new(io::ErrorKind::AlreadyExists, message))
        }
        // Some file systems, such as FAT, have no hard links.
        Err(_) => fs::rename(partial, path),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_that_has_appeared_meanwhile_is_kept() {
        let folder = tempfile::tempdir().unwrap();
        let [partial, taken, free] = ["partial", "taken", "free"].map(|name| folder.path().join(name));
        fs::write(&partial, "download").unwrap();
        fs::write(&taken, "own").unwrap();

        assert_eq!(rename_without_replacing(&partial, &taken).unwrap_err().kind(), io::ErrorKind::AlreadyExists);
        assert_eq!(fs::read_to_string(&taken).unwrap(), "own");

        rename_without_replacing(&partial, &free).unwrap();
        assert_eq!(fs::read_to_string(&free).unwrap(), "download");
        assert!(!partial.exists());
    }
}
