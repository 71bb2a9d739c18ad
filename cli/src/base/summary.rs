//! The human-readable result of an operation, which both the terminal and the console show.

use std::fmt;

use crate::base::warning::Warning;

/// The human-readable result of an operation: lines of data, remarks, and an exit code.
#[derive(Clone, Default)]
pub struct Summary {
    /// The lines of data. The terminal prints them on standard output, except under `--json`.
    pub lines: Vec<String>,
    /// The remarks that follow the data.
    pub remarks: Vec<Remark>,
    /// The exit code with which the process ends after printing this result.
    pub exit: u8,
    /// After `apply`, the hash that identifies the planned changes. Passing a dry run's hash to `apply --plan` ensures
    /// that exactly those changes are made.
    pub plan: Option<String>,
}

/// A message that accompanies a result. The terminal prints it on standard error.
#[derive(Clone, Debug, PartialEq)]
pub enum Remark {
    /// A text only for people, which is omitted under `--json`.
    Hint(String),
    /// A text that is printed even under `--json`.
    Note(String),
    /// A warning, which every mode shows.
    Warning(Warning),
}

impl fmt::Display for Remark {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Hint(text) | Self::Note(text) => f.write_str(text),
            Self::Warning(warning) => write!(f, "{warning}"),
        }
    }
}

impl Summary {
    /// Creates a summary with one line of data.
    pub fn line(text: impl Into<String>) -> Self {
        Self { lines: vec![text.into()], ..Self::default() }
    }

    /// Adds a remark that is omitted under `--json`.
    pub fn hint(mut self, text: impl Into<String>) -> Self {
        self.remarks.push(Remark::Hint(text.into()));
        self
    }

    /// Adds a remark that is printed even under `--json`.
    pub fn notify(mut self, text: impl Into<String>) -> Self {
        self.remarks.push(Remark::Note(text.into()));
        self
    }

    /// Adds a warning.
    pub fn warn(mut self, warning: Warning) -> Self {
        self.remarks.push(Remark::Warning(warning));
        self
    }
}
