//! The error for credentials that cannot be loaded.

use std::fmt;

use unibus_host::files::FileError;

use super::environment::PASSPHRASE_FILE_VARIABLE;
use crate::{Error, ErrorCode};

/// The reason why credentials cannot be loaded, with a remedy. It names their source and never holds a secret.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CredentialsError {
    message: String,
    remedy: String,
    is_about_identity: bool,
}

impl CredentialsError {
    pub(super) fn new(message: impl Into<String>, remedy: impl Into<String>) -> Self {
        Self { message: message.into(), remedy: remedy.into(), is_about_identity: false }
    }

    /// Builds the error for an identity or a bundle that cannot be opened. `remedy` is used if the file is missing or
    /// damaged.
    pub(super) fn from_identity_error(error: &FileError, remedy: impl Into<String>) -> Self {
        let remedy = match error {
            FileError::Mode { path, .. } => format!("chmod 600 {}", path.display()),
            FileError::Sealed { .. } => {
                format!("set {PASSPHRASE_FILE_VARIABLE} to a private file that contains the passphrase")
            }
            FileError::Passphrase { .. } => "try again; a lost passphrase cannot be recovered".into(),
            _ => remedy.into(),
        };
        Self::new(error.to_string(), remedy).with_identity_at_fault(true)
    }

    pub(super) fn with_identity_at_fault(self, is_about_identity: bool) -> Self {
        Self { is_about_identity, ..self }
    }

    /// Prefixes the message with the source of the credentials.
    pub(super) fn with_source(self, source: &str) -> Self {
        Self { message: format!("{source}: {}", self.message), ..self }
    }

    /// Returns what went wrong: the source of the credentials, what was found there, and what was expected.
    pub fn message(&self) -> &str {
        &self.message
    }

    /// The way to repair the credentials.
    pub fn remedy(&self) -> &str {
        &self.remedy
    }

    /// Returns whether the identity is missing or unusable, rather than another part of the credentials.
    #[doc(hidden)]
    pub fn is_about_identity(&self) -> bool {
        self.is_about_identity
    }
}

impl fmt::Display for CredentialsError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}; {}", self.message, self.remedy)
    }
}

impl std::error::Error for CredentialsError {}

impl From<CredentialsError> for Error {
    fn from(error: CredentialsError) -> Self {
        Self::new(ErrorCode::Invalid, error.to_string())
    }
}
