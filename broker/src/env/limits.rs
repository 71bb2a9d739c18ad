//! Counts and logs what the node's ports refuse or drop at a limit. Like the log and the file descriptors, the counts
//! belong to the process. Any host can cause a refusal, so each limit logs at most one line a minute.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

const LOG_INTERVAL: Duration = Duration::from_secs(60);

static TALLIES: Mutex<BTreeMap<Limit, Tally>> = Mutex::new(BTreeMap::new());

/// A limit at which a port refuses or drops a connection or a datagram.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Limit {
    /// All connections of the client port.
    Connections,
    /// The client connections from one address that have not signed in.
    AddressConnections,
    /// The client connections of one user.
    UserConnections,
    /// The time within which a client must complete the TLS handshake and sign in.
    SignInTime,
    /// The file descriptors of the process or the host, without which no port can accept a connection.
    OpenFiles,
    /// The connections of the admin port.
    AdminConnections,
    /// The connections to the peer port from nodes that are not members.
    GuestConnections,
    /// The datagrams to the peer port from unknown addresses.
    Datagrams,
}

impl Limit {
    const ALL: [Self; 8] = [
        Self::Connections,
        Self::AddressConnections,
        Self::UserConnections,
        Self::SignInTime,
        Self::OpenFiles,
        Self::AdminConnections,
        Self::GuestConnections,
        Self::Datagrams,
    ];

    /// Returns the stable name of the limit in the log and in `/metrics`.
    fn name(self) -> &'static str {
        match self {
            Self::Connections => "connections",
            Self::AddressConnections => "address-connections",
            Self::UserConnections => "user-connections",
            Self::SignInTime => "sign-in-time",
            Self::OpenFiles => "open-files",
            Self::AdminConnections => "admin-connections",
            Self::GuestConnections => "guest-connections",
            Self::Datagrams => "datagrams",
        }
    }

    /// Counts one refusal. Logs `description` with the number of refusals since the limit's previous line, unless that
    /// line is recent.
    pub(crate) fn record_refusal(self, description: impl Display) {
        let to_log = TALLIES.lock().entry(self).or_default().count(Instant::now());
        let Some(refused) = to_log else { return };
        let limit = self.name();
        if self == Self::SignInTime {
            // Port scanners and the health checks of load balancers reach this limit on a healthy node.
            tracing::info!(limit, refused, "{description}");
        } else {
            tracing::warn!(limit, refused, "{description}");
        }
    }
}

/// Returns the name of every limit with its number of refusals since the process started.
pub(crate) fn refusal_totals() -> Vec<(&'static str, u64)> {
    let tallies = TALLIES.lock();
    Limit::ALL.iter().map(|limit| (limit.name(), tallies.get(limit).map_or(0, |tally| tally.total))).collect()
}

/// The refusals at one limit.
#[derive(Default)]
struct Tally {
    total: u64,
    unlogged: u64,
    logged_at: Option<Instant>,
}

impl Tally {
    /// Counts one refusal. If a log line is due, returns the number of refusals that it stands for.
    fn count(&mut self, now: Instant) -> Option<u64> {
        self.total += 1;
        self.unlogged += 1;
        if self.logged_at.is_some_and(|at| now < at + LOG_INTERVAL) {
            return None;
        }
        self.logged_at = Some(now);
        Some(std::mem::take(&mut self.unlogged))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_refusal_is_logged_at_once_and_the_next_line_counts_those_in_between() {
        let mut tally = Tally::default();
        let begun = Instant::now();

        let lines = [0, 1, 59, 60, 61, 500].map(|seconds| tally.count(begun + Duration::from_secs(seconds)));

        assert_eq!(lines, [Some(1), None, None, Some(3), None, Some(2)]);
        assert_eq!(tally.total, 6);
    }
}
