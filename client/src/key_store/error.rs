//! The errors of the key store. Each names the file or folder to which its remedy applies.

use std::fmt::Display;
use std::io;
use std::path::Path;

use crate::error::reason::Detail;
use crate::{Error, ErrorCode, Situation};

pub(super) fn no_directory_error() -> Error {
    let message = "this program keeps its keys only in memory, but keys that travel in letters need a lasting key store; \
         set UNIBUS_KEY_STORE to a writable directory that outlives the program, or ask an admin of the room to switch \
         it to keyrings: unibusctl room update SUBJECT --keyrings";
    Error { situation: Situation::KeyStore, ..Error::new(ErrorCode::Invalid, message) }
}

pub(super) fn locked_error(path: &Path) -> Error {
    store_error(ErrorCode::Overloaded, path, "another program of this device keeps the file locked")
}

pub(super) fn io_error(path: &Path, error: &io::Error) -> Error {
    store_error(ErrorCode::Corrupt, path, error).with_detail(Detail::KeyStore(path.into(), Some(error.kind())))
}

pub(super) fn store_error(code: ErrorCode, path: &Path, why: impl Display) -> Error {
    let error = Error::new(code, format!("keys of this device in {}: {why}", path.display()));
    Error { situation: Situation::KeyStore, ..error }.with_detail(Detail::KeyStore(path.into(), None))
}

/// Returns whether an error proves that a file does not exist.
pub(super) fn is_absent(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::NotADirectory | io::ErrorKind::NotFound)
}
