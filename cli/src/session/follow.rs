//! Keeps the addresses of a profile's nodes up to date while nodes come and go.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use unibus_client::{Client, Credentials, ProfileNodes};

/// Interval at which a long-running command saves the node addresses for its profile.
const SAVE_INTERVAL: Duration = Duration::from_secs(600);

/// Saves the node addresses that this process's client has learnt, for later uses of the profile. Clones share their
/// state.
#[derive(Clone, Debug, Default)]
pub struct NodeAddressRecorder(Arc<Mutex<Option<(Client, ProfileNodes)>>>);

impl NodeAddressRecorder {
    /// Starts to save the node addresses of `client` periodically. Only the first call has an effect.
    pub fn begin(&self, client: &Client, nodes: ProfileNodes) {
        let mut followed = self.0.lock();
        if followed.is_some() {
            return;
        }
        *followed = Some((client.clone(), nodes));
        let again = self.clone();
        tokio::spawn(async move {
            loop {
                tokio::time::sleep(SAVE_INTERVAL).await;
                again.record();
            }
        });
    }

    /// Saves the node addresses that the client has learnt. Write errors are ignored, so that they do not fail the
    /// command.
    pub fn record(&self) {
        if let Some((client, nodes)) = &mut *self.0.lock() {
            nodes.follow(client).ok();
        }
    }
}

/// Returns the addresses with which a second identity can reach the cluster of `credentials`. They include those that a
/// profile has learnt, because all of its own may have been retired.
pub fn known_addresses(credentials: &Credentials) -> Vec<String> {
    let profile = credentials.profile_nodes();
    credentials.nodes().iter().chain(profile.iter().flat_map(|nodes| nodes.learnt())).cloned().collect()
}
