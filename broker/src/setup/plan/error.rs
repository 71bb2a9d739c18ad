//! The error of creating or changing a plan.

use std::io;
use std::path::PathBuf;

use unibus_broker_core::certificates::certs::CertError;

/// The reason why a plan could not be created or changed.
#[derive(Debug, thiserror::Error)]
pub enum PlanError {
    /// `cluster.toml` has an invalid value.
    #[error("{what}: {why}")]
    Invalid {
        /// The key or option that has the invalid value.
        what: String,
        /// The value found, and the one expected.
        why: String,
    },
    /// The output folder already exists. A plan is never overwritten, because its keys may be in use.
    #[error(
        "{} exists already, and is never overwritten because it may hold keys that are in use; choose another folder \
         with --out, or remove the existing one", .0.display())]
    OutputExists(PathBuf),
    /// A file in the plan's `ca` folder is missing or cannot be read.
    #[error(
        "read {}: {cause}; this command needs the `ca` folder that `unibus-node plan` created for the cluster, which \
         holds the certificate authorities and the list of nodes", path.display())]
    Ledger {
        /// Path of the file that could not be read.
        path: PathBuf,
        /// The reason why the file could not be read.
        cause: String,
    },
    /// A file could not be written.
    #[error("write {}: {cause}", path.display())]
    Write {
        /// Path of the file that could not be written.
        path: PathBuf,
        /// The error of the operating system.
        cause: io::Error,
    },
    /// A certificate could not be made.
    #[error(transparent)]
    Certificate(#[from] CertError),
}

pub(super) fn invalid_value_error<T>(what: &str, found: String, expected: &str) -> Result<T, PlanError> {
    Err(PlanError::Invalid { what: what.into(), why: format!("found {found}, expected {expected}") })
}
