//! Resolves the names of peers. A look-up can take far longer than a dial: if the first name server is down, glibc asks
//! the next one after 5 s. So each look-up runs to its end in a task of its own, and its result is kept for later dials.
#![allow(clippy::disallowed_methods, clippy::disallowed_types)] // Production only: tokio's tasks, time and channels.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;
use unibus_raft_store::obstacle::LOOK_UP_FAILED;

/// Time for which a dial waits for a new result if it has an earlier one. A working name server answers within it.
const REFRESH_TIMEOUT: Duration = Duration::from_millis(200);

/// The addresses of a name, or the reason why it has none.
type Resolution = Result<Vec<SocketAddr>, String>;

/// The look-ups of all peers, by `host:port`.
#[derive(Default)]
pub(super) struct Names(Mutex<BTreeMap<String, watch::Sender<Name>>>);

#[derive(Default)]
struct Name {
    /// The last addresses that were found, or else the last failure; `None` until the first look-up ends.
    resolution: Option<Resolution>,
    /// True while a look-up runs. Each one occupies a thread, so all callers share it.
    is_pending: bool,
}

impl Names {
    /// Looks up `host:port`. If that is slow or fails, returns the last addresses that were found. Cancel safe.
    pub async fn resolve(&self, address: &str) -> Resolution {
        if let Ok(literal) = address.parse() {
            return Ok(vec![literal]);
        }
        let name = self.0.lock().entry(address.into()).or_default().clone();
        let mut results = name.subscribe();
        let mut was_pending = false;
        // Only the end of a look-up wakes its callers.
        name.send_if_modified(|name| {
            was_pending = std::mem::replace(&mut name.is_pending, true);
            false
        });
        if !was_pending {
            tokio::spawn(look_up(address.into(), name.clone()));
        }

        let is_first = name.borrow().resolution.is_none();
        let patience = if is_first { Duration::MAX } else { REFRESH_TIMEOUT };
        drop(tokio::time::timeout(patience, results.changed()).await);
        name.borrow().resolution.clone().expect("a look-up has ended")
    }
}

async fn look_up(address: String, name: watch::Sender<Name>) {
    let found: Resolution = match tokio::net::lookup_host(&address).await {
        Ok(addresses) => Ok(addresses.collect()),
        Err(error) => Err(format!("{LOOK_UP_FAILED}: {error}; check DNS or /etc/hosts")),
    };
    name.send_modify(|name| {
        name.is_pending = false;
        match (found, &name.resolution) {
            (Err(why), Some(Ok(known))) => tracing::debug!(address, why, ?known, "dialling the last known addresses"),
            (found, _) => name.resolution = Some(found),
        }
    });
}
