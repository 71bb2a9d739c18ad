//! The error of all configuration files.

use std::path::PathBuf;

/// The reason why a configuration is refused.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// The file cannot be read.
    #[error("read {}: {cause}", path.display())]
    Read {
        /// Path of the configuration file.
        path: PathBuf,
        /// The error of the operating system.
        cause: std::io::Error,
    },
    /// The file is not valid TOML, or a value has the wrong type.
    #[error("{}: {cause}", path.display())]
    Parse {
        /// Path of the configuration file.
        path: PathBuf,
        /// A description of the mistake and its place in the file.
        cause: String,
    },
    /// An unknown key or variable.
    #[error("{place}: unknown key {key:?}{suggestion}")]
    UnknownKey {
        /// The source of the key: the path of a file, or "environment".
        place: String,
        /// The name of the unknown key or variable.
        key: String,
        /// The end of the error message that suggests a similar key, such as `; did you mean "log"?`. Empty if no key
        /// is similar.
        suggestion: String,
    },
    /// An invalid value.
    #[error("{key}: found {found}, expected {expected}")]
    Value {
        /// The configuration key that has the invalid value.
        key: String,
        /// The invalid value, formatted for the error message.
        found: String,
        /// A description of the allowed values.
        expected: String,
    },
}
