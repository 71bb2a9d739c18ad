//! Suggests remedies for errors of the key store, the files with this device's keys and trusted rooms.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use unibus_client::{Error, ErrorCode, internal};
use unibus_host::files::data_dir;
use unibus_proto::code::Outcome;

use crate::base::exit::Failure;
use crate::base::output::Output;
use crate::base::warning::WarningCode;

/// Warns if the program runs as root in another user's home directory, as under `sudo -E`. That user could not open the
/// files that root creates there.
pub fn warn_of_foreign_home(out: Output) {
    let Some(dir) = data_dir().filter(|_| rustix::process::geteuid().is_root()) else { return };
    let owner_of = |path: &Path| fs::metadata(path).map_or(0, |found| found.uid());
    let Some(owner) = dir.ancestors().map(owner_of).find(|owner| *owner != 0) else { return };
    // Root also creates the missing folders above its own.
    let top = dir.ancestors().take_while(|path| owner_of(path) == 0).last().unwrap_or(&dir).display();
    out.warn(
        WarningCode::ForeignHome
            .with(format!("root keeps keys in the home of user {owner}; afterwards run: chown -R {owner} '{top}'")),
    );
}

/// Converts an error of the key store to a failure with a remedy for its cause. Returns `None` for other errors.
pub fn to_failure_with_remedy(error: &Error) -> Option<Failure> {
    error.key_store_file().map(|(path, why)| to_failure(error, path, why))
}

fn to_failure(error: &Error, path: &Path, why: Option<io::ErrorKind>) -> Failure {
    let dir = path.parent().unwrap_or(path).display().to_string();
    let remedy = match why {
        Some(io::ErrorKind::PermissionDenied) => {
            let found = describe_file_owner(path);
            format!("sudo chown -R \"$(id -un)\" '{}'   {found}", data_folder_of(path).display())
        }
        Some(io::ErrorKind::ReadOnlyFilesystem) => {
            format!("make {dir} writable, or set UNIBUS_KEY_STORE to a writable folder on a persistent volume")
        }
        Some(io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded) => {
            format!(
                "free space on the disk that holds {dir}, then run the same command again; to see the free space, \
                 run: df -h '{dir}'"
            )
        }
        Some(_) => format!("make {dir} a writable folder, or set XDG_DATA_HOME to another place"),
        None if internal::last_code(error) == ErrorCode::Overloaded => format!(
            "the key store is intact; resume or end the program that holds it (it may be stopped by Ctrl-Z or a \
             debugger), then run the same command again; to find that program, run: fuser -v '{}'",
            path.display()
        ),
        None if error.code == ErrorCode::VersionSkew => {
            "the key store is intact; use the newest version of unibusctl that has run on this device".into()
        }
        None if path.extension().is_some_and(|extension| extension == "pins") => format!(
            "restore the folder {} from a copy, or replace it with an empty one; this device then trusts rooms and \
             users as the nodes show them next, and keys must be compared again",
            path.display()
        ),
        None => format!(
            "move the key store {} elsewhere, so that the next command creates new encryption keys; then, to read old \
             messages again, run `unibusctl key backup restore`",
            path.display()
        ),
    };
    // A lock on the file is temporary, so these codes are kept to let scripts retry.
    let failure = match error.code {
        ErrorCode::Overloaded | ErrorCode::OutcomeUnknown => Failure::of_code(error.code, error.message.clone()),
        _ => Failure::local(error.message.clone()),
    };
    let failure = if error.outcome == Outcome::Unknown { failure.in_doubt() } else { failure };
    failure.remedy(remedy)
}

fn describe_file_owner(path: &Path) -> String {
    let seen = path.ancestors().find_map(|path| fs::metadata(path).ok());
    seen.map_or_else(String::new, |metadata| format!("(it belongs to user {})", metadata.uid()))
}

/// Returns the `unibus` data folder that contains `path`, or `path` itself if it is not inside such a folder. Advice on
/// file ownership names this folder, because `sudo` may have created all of it.
fn data_folder_of(path: &Path) -> &Path {
    path.ancestors().find(|path| path.ends_with("unibus")).unwrap_or(path)
}

#[cfg(test)]
mod tests {

    use super::*;

    #[test]
    fn the_remedy_is_for_the_cause() {
        let path = Path::new("/home/bob/.local/share/unibus/keys/c1/d1.keys");
        let of = |why| to_failure(&Error::new(ErrorCode::Corrupt, "why"), path, why);
        let remedy = |why| of(Some(why)).remedy.unwrap();
        assert!(remedy(io::ErrorKind::PermissionDenied).starts_with("sudo chown -R"));
        assert!(remedy(io::ErrorKind::PermissionDenied).contains("'/home/bob/.local/share/unibus'"));
        assert!(remedy(io::ErrorKind::ReadOnlyFilesystem).contains("writable"));
        assert!(remedy(io::ErrorKind::StorageFull).contains("free space"));
        assert!(remedy(io::ErrorKind::NotADirectory).contains("XDG_DATA_HOME"));
        assert!(of(None).remedy.unwrap().contains("key backup restore"));
        assert_eq!(of(None).code, "LOCAL");
        let pins = to_failure(&Error::new(ErrorCode::Corrupt, "why"), &path.with_extension("pins"), None);
        assert!(pins.remedy.unwrap().starts_with("restore the folder"));
    }

    #[test]
    fn an_intact_store_is_never_discarded() {
        for (code, advice) in [(ErrorCode::Overloaded, "fuser -v '/keys/d1.keys'"), (ErrorCode::VersionSkew, "newest")]
        {
            let failure = to_failure(&Error::new(code, "why"), Path::new("/keys/d1.keys"), None);
            assert_eq!(failure.retry == "safe", code == ErrorCode::Overloaded);
            let remedy = failure.remedy.unwrap();
            assert!(remedy.contains(advice) && !remedy.contains("move"), "{remedy}");
        }
    }

    #[test]
    fn damage_on_a_node_is_another_matter() {
        let error = Error::new(ErrorCode::Corrupt, "read room a.b: node n1 found damage: block 7");
        assert!(to_failure_with_remedy(&error).is_none());
    }
}
