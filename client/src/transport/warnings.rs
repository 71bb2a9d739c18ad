//! The outlet through which every warning of the SDK leaves it.

use parking_lot::Mutex;
use unibus_host::warning::Warning;

type Listener = Box<dyn Fn(Warning) + Send>;

/// Logs a warning that a result or an event also tells the caller about. Listeners do not get it, because their programs
/// report it from there, together with its job or request.
pub(crate) fn log(warning: &Warning) {
    tracing::warn!(warning = warning.code.as_str(), "{}", warning.message);
}

/// The listeners for one client's warnings. They belong to the programs that have no subscriber for `tracing`:
/// `unibusctl` and the library behind Python and TypeScript.
#[derive(Default)]
pub(crate) struct Warnings {
    listeners: Mutex<Vec<Listener>>,
}

impl Warnings {
    /// Calls `listener` for each later warning. It must not call the client.
    pub fn listen(&self, listener: impl Fn(Warning) + Send + 'static) {
        self.listeners.lock().push(Box::new(listener));
    }

    /// Logs a warning that no result or event carries. Returns when all listeners have it, so that it is not lost if the
    /// program ends next.
    pub fn raise(&self, warning: &Warning) {
        log(warning);
        for listener in self.listeners.lock().iter() {
            listener(warning.clone());
        }
    }
}
