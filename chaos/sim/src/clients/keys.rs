//! Publishing and taking of one-time keys while nodes die. The owner and the takers repeat requests that got no answer,
//! and takers also repeat those that got one.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use openraft_rt::AsyncRuntime;
use unibus_client::Client;
use unibus_host::files::Identity;
use unibus_proto::id::ClusterId;
use unibus_proto::v1::{ClaimKeysRequest, ClaimKeysResponse, DeviceName, OneTimeKey, PublishKeysRequest, Signed};
use unibus_sim_node::history::record::Recorder;
use unibus_sim_node::invariants::Violation;
use unibus_sim_node::plan::Plan;
use unibus_sim_node::sim::executor::Domain;
use unibus_sim_node::sim::random::Random;
use unibus_sim_node::sim::runtime::SimRuntime;

use crate::run::{Run, liveness};

/// Number of clients that take keys.
pub const TAKERS: u64 = 2;
/// Longest pause of a taker between two requests.
const PAUSE_MS_MAX: u64 = 300;
/// Number of keys that are published at a time. The last [`AGAIN`] before them are published again, as if no answer had
/// come.
const BATCH: u64 = 6;
const AGAIN: u64 = 3;
/// Number of requests to a restored cluster. Whatever it hands out was probably taken after the backup.
const TAKEN_AFTER_RESTORE: u8 = 3;

/// The surroundings in which keys are published and taken: the simulator, or real processes.
#[derive(Clone)]
pub struct Exchange {
    /// Records the taken keys.
    pub recorder: Recorder,
    /// Ends the exchange when set.
    pub stop: Arc<AtomicBool>,
    /// Sleeps in virtual or real time.
    pub sleep: fn(Duration) -> BoxFuture<'static, ()>,
}

impl Exchange {
    fn is_open(&self) -> bool {
        !self.stop.load(Ordering::Relaxed)
    }

    /// Takes keys of a device, and repeats each answered request: the second answer must equal the first.
    pub async fn take(self, client: Client, device: DeviceName, mut random: Random) {
        while self.is_open() {
            let (mut id, devices) = ([0; 16], vec![device.clone()]);
            random.fill(&mut id);
            let request = ClaimKeysRequest { request_id: id.to_vec().into(), devices, room: None };
            if let Ok(first) = client.claim(request.clone()).await {
                ids(&first).for_each(|id| self.recorder.took_key(id));
                (self.sleep)(Duration::from_millis(random.below(PAUSE_MS_MAX))).await;
                if let Ok(again) = client.claim(request).await {
                    self.recorder.asked_again(first == again);
                }
            }
            (self.sleep)(Duration::from_millis(random.below(PAUSE_MS_MAX))).await;
        }
    }

    /// Publishes the keys of a device, some of them again.
    pub async fn own(self, owner: Client, cluster: ClusterId, mut random: Random) {
        let mut next = 1;
        while self.is_open() {
            if publish(&owner, cluster, next).await {
                next += BATCH;
            }
            (self.sleep)(Duration::from_millis(random.below(PAUSE_MS_MAX * BATCH))).await;
        }
    }
}

/// The ids of keys that were handed out.
fn ids(taken: &ClaimKeysResponse) -> impl Iterator<Item = u64> + '_ {
    let keys = taken.keys.iter().filter_map(|claimed| claimed.key.as_ref());
    keys.filter_map(|key| Some(key.decode_unverified::<OneTimeKey>().ok()?.key_id))
}

/// The device whose keys are taken.
pub fn device_of(owner: &Client) -> DeviceName {
    owner.identity().device_name()
}

impl Run {
    /// Starts the owner of a device, who publishes keys, and the clients that take them.
    pub(crate) async fn start_keys(&self, plan: &Plan) {
        let (owner, load) = (self.client().await, self.load());
        let (recorder, stop) = (load.recorder.clone(), load.stop.clone());
        let exchange = Exchange { recorder, stop, sleep: |time| SimRuntime::sleep(time).boxed() };
        for taker in 0..TAKERS {
            let random = Random::stream(plan.seed, "keys", taker);
            let take = exchange.clone().take(self.client().await, device_of(&owner), random);
            let _detached = self.handle.spawn_in(Domain::HARNESS, take);
        }
        let random = Random::stream(plan.seed, "keys", TAKERS);
        let _detached = self.handle.spawn_in(Domain::HARNESS, exchange.own(owner, load.cluster, random));
    }

    /// Takes keys of the device from a restored cluster, before its owner has published new ones.
    pub(crate) async fn take_keys(&self) -> Result<(), Violation> {
        let client = self.client().await;
        for number in 0..TAKEN_AFTER_RESTORE {
            let (request_id, devices) = (vec![number; 16].into(), vec![device_of(&client)]);
            let taken = client.claim(ClaimKeysRequest { request_id, devices, room: None }).await;
            let taken = taken.map_err(|error| liveness(format!("take a one-time key: {error}")))?;
            ids(&taken).for_each(|id| self.recorder.took_key(id));
        }
        Ok(())
    }
}

/// Publishes the keys from `next` on, and some of those before. True if the request was answered.
async fn publish(owner: &Client, cluster: ClusterId, next: u64) -> bool {
    let ids = next.saturating_sub(AGAIN).max(1)..next + BATCH;
    let one_time_keys = ids.map(|id| key(owner.identity(), cluster, id)).collect();
    owner.publish_keys(PublishKeysRequest { one_time_keys, ..PublishKeysRequest::default() }).await.is_ok()
}

/// The key with an id. It is always the same, as the owner keeps it. No session is begun with it.
fn key(owner: &Identity, cluster: ClusterId, key_id: u64) -> Signed {
    let key = OneTimeKey {
        user: owner.handle.to_string(),
        device_id: owner.device_id().to_bytes(),
        key_id,
        key: key_id.to_be_bytes().repeat(4).into(),
        fallback: false,
    };
    Signed::sign(cluster, &key, &[&owner.device_key])
}
