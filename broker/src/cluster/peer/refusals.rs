//! Logs failed handshakes at the peer port. Any host can cause them, so only a few become warnings.
#![allow(clippy::disallowed_methods, clippy::disallowed_types)] // Production only: the system's time.

use std::collections::VecDeque;
use std::fmt::Display;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use unibus_broker_core::api::connection::source;
use unibus_raft_store::obstacle::Cause;

const WARNING_PERIOD: Duration = Duration::from_secs(60);
/// Maximum number of warnings per [`WARNING_PERIOD`], which amounts to about 10 MB of log a day.
const WARNINGS_MAX: usize = 30;
/// Maximum number of warnings per [`WARNING_PERIOD`] for one source address, so that a flood does not hide a peer
/// with a wrong certificate.
const SOURCE_WARNINGS_MAX: usize = 5;

/// A rate-limited log of failed handshakes. It remembers the time and source address of each recent warning.
#[derive(Default)]
pub(super) struct RefusalLog(Mutex<VecDeque<(Instant, IpAddr)>>);

impl RefusalLog {
    /// Logs a failed handshake: as a warning within the limits, and at debug level beyond them.
    pub fn log(&self, from: SocketAddr, error: impl Display) {
        // The search for spares dials other ids on purpose, and reports a failure itself if it matters.
        if Cause::of_network(&error) != Cause::OtherId && self.may_warn(Instant::now(), source(from.ip())) {
            tracing::warn!(%from, %error, "peer refused: handshake failed");
        } else {
            tracing::debug!(%from, %error, "peer refused: handshake failed");
        }
    }

    fn may_warn(&self, now: Instant, source: IpAddr) -> bool {
        let mut warnings = self.0.lock();
        warnings.retain(|(at, _)| now < *at + WARNING_PERIOD);
        let of_source = warnings.iter().filter(|(_, other)| *other == source).count();
        let may_warn = warnings.len() < WARNINGS_MAX && of_source < SOURCE_WARNINGS_MAX;
        if may_warn {
            warnings.push_back((now, source));
        }
        may_warn
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warnings_are_limited_for_each_source_and_in_all() {
        let refusals = RefusalLog::default();
        let now = Instant::now();
        let warned = |at, host: u8| (0..100).filter(|_| refusals.may_warn(at, [192, 0, 2, host].into())).count();
        assert_eq!((1..=7).map(|host| warned(now, host)).collect::<Vec<_>>(), [5, 5, 5, 5, 5, 5, 0]);
        assert_eq!(warned(now + WARNING_PERIOD, 1), 5);
    }
}
