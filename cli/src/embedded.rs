//! Commands that run inside a long-running process: the console runs the commands that its pages show.
//!
//! Such a command has no terminal. [`Embedded`] stands in for the standard streams and for the answer to a
//! confirmation prompt, and lends the command a client that is signed in already.

use std::io::Cursor;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::io::AsyncRead;
use unibus_client::Client;

tokio::task_local! {
    static CURRENT: Arc<Embedded>;
}

/// The surroundings of one embedded command.
pub struct Embedded {
    /// The client that the command uses instead of one of its own.
    pub client: Client,
    /// The command's arguments, for remedies that repeat it.
    pub words: Vec<String>,
    /// The command's standard input.
    pub input: Bytes,
    /// The name that the user has typed to confirm a destructive command.
    pub typed: Option<String>,
    /// Everything that the command has said so far.
    pub transcript: Mutex<Transcript>,
}

/// The output of an embedded command.
#[derive(Clone, Default)]
pub struct Transcript {
    /// Lines of standard output.
    pub data: Vec<String>,
    /// Lines of standard error.
    pub messages: Vec<String>,
    /// The confirmation for which the command has stopped.
    pub question: Option<Question>,
    /// The id of the changes that the command has planned.
    pub plan: Option<String>,
}

/// The request to confirm a destructive command.
#[derive(Clone)]
pub struct Question {
    /// The effect that the command would have, as a sentence.
    pub consequence: String,
    /// The name that the user must type.
    pub name: String,
}

impl Embedded {
    /// Runs a command in these surroundings. Tasks that the command spawns are outside of them.
    pub async fn run<T>(self: Arc<Self>, command: impl Future<Output = T>) -> T {
        CURRENT.scope(self, command).await
    }

    /// The surroundings of the current task, if it runs an embedded command.
    pub fn current() -> Option<Arc<Self>> {
        CURRENT.try_with(Arc::clone).ok()
    }

    /// Returns whether the user has typed the name. Otherwise records the question.
    pub fn confirms(&self, consequence: &str, name: &str) -> bool {
        let is_confirmed = self.typed.as_deref().is_some_and(|typed| typed.trim() == name);
        if !is_confirmed {
            self.transcript.lock().question = Some(Question { consequence: consequence.into(), name: name.into() });
        }
        is_confirmed
    }
}

/// The standard input of the current command.
pub fn stdin() -> Box<dyn AsyncRead + Unpin + Send> {
    match Embedded::current() {
        Some(embedded) => Box::new(Cursor::new(embedded.input.clone())),
        None => Box::new(tokio::io::stdin()),
    }
}

/// The number of bytes that [`stdin`] has left; `None` for a pipe or a device.
pub fn stdin_size() -> Option<u64> {
    if let Some(embedded) = Embedded::current() {
        return Some(embedded.input.len() as u64);
    }
    let size = u64::try_from(rustix::fs::fstat(std::io::stdin()).ok()?.st_size).ok()?;
    size.checked_sub(rustix::fs::tell(std::io::stdin()).ok()?).filter(|left| *left > 0)
}
