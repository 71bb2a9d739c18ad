//! Resolves the names of peers. A look-up can take far longer than a dial: if the first name server is down, glibc asks
//! the next one after 5 s. So each look-up runs to its end in a task of its own, and its result is kept for later dials.
#![allow(clippy::disallowed_methods, clippy::disallowed_types)] // Production only: tokio's tasks, time and channels.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;
use unibus_raft_store::obstacle::LOOK_UP_FAILED;

/// Time that a connection attempt waits for a fresh DNS result before it uses the cached one. A working name server
/// answers within this time.
const REFRESH_TIMEOUT: Duration = Duration::from_millis(200);

/// The result of a DNS look-up: the addresses of a name, or the reason why it has none.
type LookupResult = Result<Vec<SocketAddr>, String>;

/// A cache of the peers' DNS look-ups, keyed by `host:port`.
#[derive(Default)]
pub(super) struct DnsCache(Mutex<BTreeMap<String, watch::Sender<DnsEntry>>>);

#[derive(Default)]
struct DnsEntry {
    /// The addresses from the last successful look-up or, if there was none, the last error. `None` until the first
    /// look-up ends.
    resolution: Option<LookupResult>,
    /// True while a DNS look-up of this name runs. A look-up occupies a thread, so concurrent callers wait for the same
    /// one.
    is_pending: bool,
}

impl DnsCache {
    /// Looks up `host:port`. If that is slow or fails, returns the last addresses that were found. Cancel safe.
    pub async fn resolve(&self, address: &str) -> LookupResult {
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
            tokio::spawn(refresh_dns_entry(address.into(), name.clone()));
        }

        let is_first = name.borrow().resolution.is_none();
        let patience = if is_first { Duration::MAX } else { REFRESH_TIMEOUT };
        drop(tokio::time::timeout(patience, results.changed()).await);
        name.borrow().resolution.clone().expect("a look-up has ended")
    }
}

async fn refresh_dns_entry(address: String, name: watch::Sender<DnsEntry>) {
    let found: LookupResult = match tokio::net::lookup_host(&address).await {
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
