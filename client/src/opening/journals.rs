//! Collects the journals of an opening: this machine's, and those that running programs have handed in to the nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use futures::{StreamExt as _, stream};
use unibus_proto::id::{ClusterId, DeviceId, Handle};
use unibus_proto::signed::Document;
use unibus_proto::v1::{self, ActorProof, ClosedStatus, DeviceBundle, HandInRequest, Signed};
use unibus_trust::{VerifiedDevice, verify_bundle};

use super::plan::{Plan, Source};
use crate::Error;
use crate::journal::Log;
use crate::rpc::closed::ClosedCluster;
use crate::transport::nodes::Target;
use crate::transport::platform::timeout;

/// The time after which a node that does not answer is left out. It is down, as a majority has answered already.
const NODE_TIMEOUT: Duration = Duration::from_secs(5);
/// Number of reads that an opening has in flight. A node serves no more on a connection without a sign-in.
pub(super) const CONCURRENT_READS: usize = 4;

/// The journals of an opening.
pub(super) struct Journals {
    pub log: Log,
    /// This machine's device lists, roster events and gifts.
    pub changes: v1::Journal,
    /// The journals of other programs, each with its user. Their content is not verified yet.
    pub foreign: Vec<(Handle, v1::Journal)>,
}

impl Journals {
    /// Reads all journals, and names them in `plan`, as well as those that could not be had.
    pub async fn collect(cluster: &ClosedCluster<'_>, status: &ClosedStatus, plan: &mut Plan) -> Result<Self, Error> {
        let client = cluster.client;
        let (journal, place) = client.core.journal();
        let log = journal.log(&place)?;
        let changes = journal.changes(&place)?;
        plan.sources.push(Source { user: None, known_until_ms: log.checked_ms.min(status.history) });

        let holders = find_holders(cluster, status, plan).await;
        let fetch = |(device, node): (Bytes, Target)| async move { cluster.journal(&node, device).await };
        let handed_in: Vec<_> = stream::iter(holders).map(fetch).buffered(CONCURRENT_READS).collect().await;

        let mut foreign = Vec::new();
        let mut known_until = BTreeMap::new();
        for request in handed_in {
            match request.map_err(|error| error.message).and_then(|it| verify(client.cluster_id(), status.history, &it))
            {
                Ok((user, device, journal)) => {
                    // An earlier command of the operator has handed in this machine's journal too.
                    if device != client.identity().device_id() || journal.access_checked_ms > log.checked_ms {
                        let known_until_ms: &mut u64 = known_until.entry(user.clone()).or_default();
                        *known_until_ms = journal.access_checked_ms.min(status.history).max(*known_until_ms);
                    }
                    foreign.push((user, journal));
                }
                Err(why) => plan.warnings.push(format!("a journal is left out: {why}")),
            }
        }
        let sources = known_until.into_iter().map(|(user, known_until_ms)| Source { user: Some(user), known_until_ms });
        plan.sources.extend(sources);
        Ok(Self { log, changes, foreign })
    }
}

/// Asks every node for the devices whose journals it holds. Returns one node for each device.
async fn find_holders(cluster: &ClosedCluster<'_>, status: &ClosedStatus, plan: &mut Plan) -> BTreeMap<Bytes, Target> {
    let core = &cluster.client.core;
    status.topology.iter().for_each(|topology| core.nodes().apply_topology(topology));
    let nodes = match &core.config.pin {
        Some(only) => vec![only.clone()],
        None => core.nodes().members().to_vec(),
    };
    // The client may know a node under an address that works, and that the topology lacks.
    let targets: Vec<Target> = nodes.into_iter().map(Target::Only).chain([core.target(Target::Any)]).collect();
    let answers =
        join_all(targets.iter().map(|node| timeout(&core.platform, NODE_TIMEOUT, cluster.status_at(node)))).await;

    let mut holders = BTreeMap::new();
    let mut refused = BTreeSet::new();
    for (node, answer) in targets.iter().zip(answers) {
        match (answer, node) {
            (Some(Ok(status)), _) => {
                for device in status.journals {
                    holders.entry(device).or_insert_with(|| node.clone());
                }
                refused.extend(status.refused_users);
            }
            (_, Target::Only(address)) => {
                let node = core.nodes().label(address);
                plan.warnings
                    .push(format!("node {node} does not answer, so the journals that only it holds are left out"));
            }
            _ => {}
        }
    }
    plan.warnings
        .extend(refused.iter().map(|user| format!("a node has refused a journal of {user} for lack of space")));
    holders
}

/// Returns a journal that was handed in, with its user and device.
fn verify(
    cluster: ClusterId,
    history: u64,
    request: &HandInRequest,
) -> Result<(Handle, DeviceId, v1::Journal), String> {
    let (Some(signed), Some(actor)) = (&request.journal, &request.actor) else {
        return Err("its node no longer holds it".into());
    };
    let (user, device, journal) = verify_signer::<v1::Journal>(cluster, signed, actor)?;
    if journal.history != history {
        return Err(format!("{user} has handed it in after another restore"));
    }
    Ok((user, device.id, journal))
}

/// Checks that the device in `actor` has signed a document. Returns its user, the device and the document.
pub(super) fn verify_signer<D: Document>(
    cluster: ClusterId,
    signed: &Signed,
    actor: &ActorProof,
) -> Result<(Handle, VerifiedDevice, D), String> {
    let bundle = actor.bundle.clone().unwrap_or_default();
    let named = bundle.decode_unverified::<DeviceBundle>().map_err(|error| error.to_string())?.user;
    let user: Handle = named.parse().map_err(|_| "its signer has no valid name".to_owned())?;
    let device = verify_bundle(cluster, &bundle, &user, &actor.user_key).map_err(|reject| reject.message)?;
    let document = signed.verify(cluster, &[&device.bundle.ed25519_key]).map_err(|error| format!("{user}: {error}"))?;
    Ok((user, device, document))
}
