//! The context in which an operation runs: the signed-in client, and a way to interact with the user.

use std::sync::Arc;

use unibus_client::{Client, Credentials};

use crate::base::again::CommandLine;
use crate::base::exit::Result;
use crate::base::warning::{Warning, refuse_if_strict};
use crate::session::profile::SelectedProfile;
use crate::session::{Global, Session};

/// How an operation shows messages to its user and asks for confirmation. The terminal and the console implement it.
pub trait Dialog: Send + Sync {
    /// Shows progress or a note.
    fn notify(&self, text: &str);

    /// Shows a warning.
    fn warn(&self, warning: Warning);

    /// Shows `consequence`, and asks the user to confirm it by typing `name`. Fails if they do not. If nobody can be
    /// asked, as in a script, it fails only if `is_loss` says that data would be lost.
    fn confirm(&self, consequence: &str, name: &str, is_loss: bool) -> Result<()>;

    /// Shows a warning about a part of the operation that was not done.
    fn warn_of_undone(&self, warning: Warning) {
        self.warn(warning);
    }

    /// Returns the command line that would run this operation.
    fn again(&self) -> CommandLine;
}

/// What an operation needs from its front end: the client, the global options, and the dialog with the user.
#[derive(Clone)]
pub struct Context {
    /// The client; it signs in with its first call.
    pub client: Client,
    /// The credentials of the client.
    pub credentials: &'static Credentials,
    /// The profile; `None` if the credentials come from the environment.
    pub chosen: Option<&'static SelectedProfile>,
    /// The command-line options that all commands share, such as `--json` and `--timeout`.
    pub global: Global,
    dialog: Arc<dyn Dialog>,
}

impl Context {
    /// Creates the context for an operation that runs in `session`.
    pub fn new(session: Session, global: Global, dialog: Arc<dyn Dialog>) -> Self {
        let Session { client, credentials, chosen } = session;
        Self { client, credentials, chosen, global, dialog }
    }

    /// Shows progress or a note.
    pub fn notify(&self, text: impl AsRef<str>) {
        self.dialog.notify(text.as_ref());
    }

    /// Shows a message to the user, except under `--json`.
    pub fn hint(&self, text: impl AsRef<str>) {
        if !self.global.json {
            self.notify(text);
        }
    }

    /// Shows a warning. For one about the input, use [`warn_or_refuse`](Self::warn_or_refuse).
    pub fn warn(&self, warning: Warning) {
        self.dialog.warn(warning);
    }

    /// Warns of a part of the operation that was not done. In the terminal, the exit code is then not 0.
    pub fn warn_of_undone(&self, warning: Warning) {
        self.dialog.warn_of_undone(warning);
    }

    /// Shows warnings, or fails if `--strict` refuses one of them. Call it before anything changes.
    pub fn warn_or_refuse(&self, warnings: impl IntoIterator<Item = Warning>) -> Result<()> {
        let warnings = Vec::from_iter(warnings);
        refuse_if_strict(self.global.strict, &warnings)?;
        warnings.into_iter().for_each(|warning| self.warn(warning));
        Ok(())
    }

    /// Asks the user to confirm a destructive action by typing `name`. A script without a terminal is not asked, and
    /// continues.
    pub fn confirm(&self, consequence: &str, name: &str) -> Result<()> {
        self.dialog.confirm(consequence, name, false)
    }

    /// Asks the user to confirm an irreversible loss of data by typing `name`. A script without a terminal must pass
    /// `--yes`.
    pub fn confirm_loss(&self, consequence: &str, name: &str) -> Result<()> {
        self.dialog.confirm(consequence, name, true)
    }

    /// Asks a person to vouch for what a key that may be stolen has signed, by typing `name`. Returns false with `--yes`,
    /// which is given before anybody has seen the list.
    pub fn is_vouched_for(&self, consequence: &str, name: &str) -> bool {
        !self.global.yes && self.confirm_loss(consequence, name).is_ok()
    }

    /// Returns the command line that would run this operation, for remedies that suggest running it again.
    pub fn again(&self) -> CommandLine {
        self.dialog.again()
    }
}
