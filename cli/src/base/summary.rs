//! The human-readable result of an operation, which both the terminal and the console show.

use unibus_client::Comparison;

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

/// A note or warning that accompanies a result. The terminal prints it on standard error.
#[derive(Clone)]
pub struct Remark {
    /// The text of the remark.
    pub text: String,
    /// True if the remark is only for people, and is omitted under `--json`.
    pub is_hint: bool,
}

impl Summary {
    /// Creates a summary with one line of data.
    pub fn line(text: impl Into<String>) -> Self {
        Self { lines: vec![text.into()], ..Self::default() }
    }

    /// Adds a remark that is omitted under `--json`.
    pub fn hint(mut self, text: impl Into<String>) -> Self {
        self.remarks.push(Remark { text: text.into(), is_hint: true });
        self
    }

    /// Adds a remark that is printed even under `--json`.
    pub fn notify(mut self, text: impl Into<String>) -> Self {
        self.remarks.push(Remark { text: text.into(), is_hint: false });
        self
    }

    /// Adds a warning that the message described by `what` was dropped because its id had been used before. No warning
    /// is added if `content` shows that both messages are equal.
    pub fn warn_of_duplicate(self, what: &str, content: Comparison) -> Self {
        let (finding, remedy) = match content {
            Comparison::Same => return self,
            Comparison::Different => ("different content", "publish it with another --id"),
            _ => ("content that this device cannot compare", "if it differs, publish it with another --id"),
        };
        self.hint(format!("warning: {what} was dropped, because its id was already used for {finding}; {remedy}"))
    }
}
