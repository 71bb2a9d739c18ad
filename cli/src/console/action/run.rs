//! Runs the operation of a submitted form, and collects the operation's messages and its request for confirmation.

use std::sync::Arc;

use parking_lot::Mutex;
use tokio::runtime::Handle;

use super::{Action, Values};
use crate::base::again::CommandLine;
use crate::base::exit::{Failure, Happened, Result};
use crate::base::warning::Warning;
use crate::console::command::Command;
use crate::console::page::Page;
use crate::operations::{Context, Dialog, Summary};
use crate::session::Global;

/// A prompt that asks the user to confirm a destructive operation by typing a name.
#[derive(Clone)]
pub struct Question {
    /// The effect that the operation would have, as a sentence.
    pub consequence: String,
    /// The name that the user must type.
    pub name: String,
}

/// The result of running an action, with the output to show to the user.
pub struct Outcome {
    /// The equivalent `unibusctl` command, in shell syntax.
    pub line: String,
    /// The progress messages and warnings that the operation has emitted.
    pub messages: Vec<String>,
    /// The confirmation question, if the operation stopped because the user has not confirmed it yet.
    pub question: Option<Question>,
    /// The operation's summary, or its failure.
    pub result: Result<Summary>,
    /// The number of times that a secret output may still be shown, or `None` if the output has no secret.
    pub(super) views_left: Option<Mutex<u32>>,
}

impl Outcome {
    /// Lets one more page show a secret output. Each submission of the form does this, because after a double click the
    /// browser discards the page that follows the first one.
    pub(super) fn allow_view(&self) {
        if let Some(views_left) = &self.views_left {
            *views_left.lock() += 1;
        }
    }

    /// Returns whether a page may show the output. For a secret output, this uses up one view.
    pub fn take_view(&self) -> bool {
        let Some(views_left) = &self.views_left else { return true };
        let mut views_left = views_left.lock();
        let has_view = *views_left > 0;
        *views_left = views_left.saturating_sub(1);
        has_view
    }

    /// Returns whether the operation has certainly changed nothing, so that the same form may be submitted again.
    pub fn had_no_effect(&self) -> bool {
        self.result.as_ref().is_err_and(|failure| failure.happened == Happened::No)
    }
}

/// Collects an operation's messages and its confirmation question for display in a browser. The console cannot prompt
/// during an HTTP request, so a question aborts the operation. The user answers by submitting the form again.
struct BrowserDialog {
    command: CommandLine,
    typed_name: Option<String>,
    messages: Mutex<Vec<String>>,
    question: Mutex<Option<Question>>,
}

impl Dialog for BrowserDialog {
    fn notify(&self, text: &str) {
        self.messages.lock().push(text.into());
    }

    fn warn(&self, warning: Warning) {
        self.notify(&warning.to_string());
    }

    fn confirm(&self, consequence: &str, name: &str, _is_loss: bool) -> Result<()> {
        if self.typed_name.as_deref().is_some_and(|typed_name| typed_name.trim() == name) {
            return Ok(());
        }
        *self.question.lock() = Some(Question { consequence: consequence.into(), name: name.into() });
        Err(Failure::local("not confirmed"))
    }

    fn again(&self) -> CommandLine {
        self.command.clone()
    }
}

fn build_browser_context(page: &Page, command: &Command, typed_name: Option<String>) -> (Context, Arc<BrowserDialog>) {
    let global = Global { json: false, yes: false, ..page.console.global.clone() };
    let command = command.to_repeatable_command_line(&global);
    let browser =
        Arc::new(BrowserDialog { command, typed_name, messages: Mutex::default(), question: Mutex::default() });
    (Context::new(page.console.session.clone(), global, browser.clone()), browser)
}

impl Page {
    /// Returns the context (client, credentials and options) in which a page can run a read-only CLI operation, and a
    /// function that returns the operation's notes and warnings once it has ended.
    pub fn context(&self) -> (Context, impl FnOnce() -> Vec<String> + Send + use<>) {
        let (cx, browser) = build_browser_context(self, &Command::default(), None);
        (cx, move || browser.messages.lock().clone())
    }
}

impl Action {
    /// Runs the operation on a separate thread, which continues to the end even if the returned future is dropped.
    /// `typed_name` is the name that the user has entered as confirmation.
    pub(super) fn start(
        &'static self,
        page: &Page,
        values: Values,
        typed_name: Option<String>,
    ) -> impl Future<Output = Outcome> + use<> {
        let command = values.command(self, false);
        let line = command.line(&page.console.global);
        let (cx, browser) = build_browser_context(page, &command, typed_name);
        let run = self.run;
        let thread = tokio::task::spawn_blocking(move || Handle::current().block_on(run(&cx, &values)));

        async move {
            let result = thread.await.unwrap_or_else(|_| Err(Failure::local("the action has crashed").in_doubt()));
            let result = result.map_err(|failure| self.name_fields_in(failure));
            let messages = std::mem::take(&mut *browser.messages.lock());
            let question = browser.question.lock().take();
            Outcome { line, messages, question, result, views_left: self.shows_secret.then(Mutex::default) }
        }
    }
}
