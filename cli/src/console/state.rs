//! The state that all requests to the console share.

use std::sync::Arc;

use unibus_client::Unibus;

use super::action::Submissions;
use super::guard::Guard;
use super::monitor::Monitor;
use crate::base::stop::ShutdownSignal;
use crate::session::{Global, Session};

/// The state of a running console, which all requests share.
pub struct Console {
    /// The client and the credentials with which operations run.
    pub session: Session,
    /// The SDK handle that has the keys of the user's device.
    pub bus: Unibus,
    /// The global command-line options with which the console was started. Its actions run with the same options.
    pub global: Global,
    /// Authenticates the requests of browsers.
    pub guard: Arc<Guard>,
    /// Polls the cluster, and holds its latest health and metrics.
    pub monitor: Monitor,
    /// The forms that were submitted, and their results.
    pub submissions: Submissions,
    /// Whether the console refuses every action that changes something (`--read-only`).
    pub is_read_only: bool,
    /// Whether the console hides message bodies, values and files (`--no-bodies`).
    pub hides_bodies: bool,
    /// Signals that the console is shutting down. Event streams must end when it fires.
    pub stop: ShutdownSignal,
}
