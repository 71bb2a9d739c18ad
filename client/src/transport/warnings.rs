//! The warnings of a client that no result or event carries to the caller.

use parking_lot::Mutex;
use unibus_proto::warning::Warning;

type Listener = Box<dyn Fn(Warning) + Send>;

/// Logs the warnings of one client, and passes them to the programs that have no subscriber for `tracing`: `unibusctl`
/// and the library behind Python and TypeScript.
#[derive(Default)]
pub(crate) struct Warnings {
    listeners: Mutex<Vec<Listener>>,
}

impl Warnings {
    /// Calls `listener` for each later warning. It must not call the client.
    pub fn listen(&self, listener: impl Fn(Warning) + Send + 'static) {
        self.listeners.lock().push(Box::new(listener));
    }

    /// Logs a warning, and returns when all listeners have it, so that it is not lost if the program ends next.
    pub fn raise(&self, warning: &Warning) {
        tracing::warn!(warning = warning.code.as_str(), "{}", warning.message);
        for listener in self.listeners.lock().iter() {
            listener(warning.clone());
        }
    }
}
