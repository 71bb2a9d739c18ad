//! The ways that requests take: the number of their messages between nodes, and the programs' moves to the room's leader.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::try_join_all;
use openraft_rt::AsyncRuntime;
use prost::Message as _;
use unibus_client::e2e::KeyStore;
use unibus_client::{Client, ClientConfig, Item, Start, SubscribeOptions, Unibus};
use unibus_proto::id::{GroupId, NodeId};
use unibus_proto::v1::SealedBody;
use unibus_sim_node::cluster::client_address;
use unibus_sim_node::sim::geography::Route;
use unibus_sim_node::sim::hub::Endpoint;
use unibus_sim_node::sim::runtime::SimRuntime;

use super::{Bus, Checked, MOVE_TIME, QUICK, Room, connect, require};
use crate::run::{Run, locked};
use crate::scenarios::{PATIENCE, wait_spread};

const SHARD: GroupId = GroupId(1);
/// Time after which a requester repeats a search. A request that is quicker has lost no message.
const REPEAT_TIME: Duration = Duration::from_millis(250);

/// Concurrent requests of one program share their signatures, in both directions.
pub async fn shared_signatures(run: &Run) -> Checked {
    let room = Room::create(run, "rpc.concurrent", true).await?;
    let service = Box::pin(connect(run).await.serve(room.subject)).await?.parallel(50);
    let echo = |request: unibus_client::Request| async move { Ok::<_, String>(request.message.body) };
    drop(run.handle.spawn_in(run.handle.open_domain("replier"), service.run(echo)));
    let bus = connect(run).await;
    let ask_in_turn = async |count: usize| {
        for _ in 0..count {
            room.ask(&bus).await?;
        }
        Ok::<(), unibus_client::Error>(())
    };
    try_join_all((0..50).map(|_| ask_in_turn(2))).await?;

    let watcher = Box::pin(run.client()).await;
    let filter = room.subject.parse()?;
    let mut sealed = watcher.subscribe(&filter, Start::Latest, SubscribeOptions::default()).await?;
    try_join_all((0..50).map(|_| ask_in_turn(10))).await?;

    let mut heads = BTreeSet::new();
    for _ in 0..1_000 {
        if let Item::Message(message) = sealed.next().await.ok_or("the subscription has ended")?? {
            heads.insert(SealedBody::decode(message.body)?.ciphertext);
        }
    }
    require(heads.len() <= 200, format!("1000 messages have {} signatures", heads.len()))
}

/// Programs that may not move stay, and each message of their requests goes to one node.
pub async fn pinned(run: &Run) -> Checked {
    let [leader, one, other] = nodes_by_role(run).await?;
    let room = Room::create(run, "rpc.pinned", true).await?;
    room.serve_on(start_at(run, one, true).await?.0, QUICK, true).await?;
    room.ask(&start_at(run, leader, true).await?.0).await?;
    let callers = [start_at(run, other, true).await?.0];

    require_forwarded(&room, &callers, 2).await
}

/// A program that cannot reach the leader stays where it is, and loses no time.
pub async fn unreachable_leader(run: &Run) -> Checked {
    let [leader, one, _] = nodes_by_role(run).await?;
    let room = Room::create(run, "rpc.unreachable", true).await?;
    room.serve_on(start_at(run, one, false).await?.0, QUICK, true).await?;
    let (caller, endpoint) = start_at(run, one, false).await?;
    run.cluster.hub().cut(endpoint, Endpoint::node(leader));
    run.cluster.hub().cut(Endpoint::node(leader), endpoint);
    let callers = [caller];
    room.ask(&callers[0]).await?;

    let slowest = ask_for(&room, &callers, Duration::from_secs(7), Duration::from_millis(20)).await?;
    require(slowest < REPEAT_TIME, format!("a request took {slowest:?}"))?;
    require_forwarded(&room, &callers, 2).await
}

/// Requests cross no link between nodes. They follow a leadership without a loss, and outlast the leader's death.
pub async fn changing_leader(run: &Run) -> Checked {
    let [leader, one, other] = nodes_by_role(run).await?;
    let room = Room::create(run, "rpc.moving", true).await?;
    room.serve_on(start_at(run, one, false).await?.0, QUICK, true).await?;
    let callers = [start_at(run, one, false).await?.0, start_at(run, other, false).await?.0];
    try_join_all(callers.iter().map(|bus| room.ask(bus))).await?;
    let slowest = ask_for(&room, &callers, MOVE_TIME, Duration::ZERO).await?;
    require(slowest < REPEAT_TIME, format!("a request took {slowest:?} during the first move"))?;
    require_forwarded(&room, &callers, 0).await?;

    let node = run.cluster.node(leader).ok_or("the leader is down")?;
    let shards = node.service().shards().clone();
    drop(node);
    let transfer = shards.transfer_on_request(SHARD, other, Duration::from_secs(60));
    let (transferred, slowest) = futures::join!(transfer, ask_for(&room, &callers, 2 * MOVE_TIME, Duration::ZERO));
    transferred.map_err(|failure| failure.to_string())?;
    let slowest = slowest?;
    require(slowest < REPEAT_TIME, format!("a request took {slowest:?} during a transfer"))?;
    require_forwarded(&room, &callers, 0).await?;

    let kill = async {
        SimRuntime::sleep(MOVE_TIME).await;
        run.cluster.kill(other, false);
    };
    let asking = ask_for(&room, &callers, Duration::from_secs(10), Duration::from_millis(20));
    futures::join!(kill, asking).1?;
    require_forwarded(&room, &callers, 0).await?;
    run.cluster.start(other);
    Ok(run.cluster.wait_ready(PATIENCE).await?)
}

/// Programs keep their nodes if those are far from each other. The distance stays, so this case must be the last.
pub async fn distant(run: &Run) -> Checked {
    let route =
        |between| Route { between, round_trip_ms: 20, bytes_per_second: 100 << 20, queue_ms: 50, loss_per_million: 0 };
    run.cluster.hub().geography().lay(&[(1, 2), (1, 3), (2, 3)].map(route));
    let room = Room::create(run, "rpc.distant", true).await?;
    room.serve_on(start_at(run, NodeId(1), false).await?.0, QUICK, true).await?;
    let callers = [start_at(run, NodeId(2), false).await?.0];

    require_forwarded(&room, &callers, 2).await
}

/// Returns the settled leader of the rooms, and then the other nodes.
async fn nodes_by_role(run: &Run) -> Checked<[NodeId; 3]> {
    wait_spread(run, PATIENCE).await.map_err(|violation| violation.what)?;
    let leader = run.cluster.leader(SHARD);
    let mut nodes = run.cluster.ids();
    nodes.sort_by_key(|node| Some(*node) != leader);
    Ok(nodes[..].try_into()?)
}

/// Starts a program that is given the address of one node, and learns the others from it.
async fn start_at(run: &Run, node: NodeId, is_pinned: bool) -> Checked<(Bus, Endpoint)> {
    let number = 2_000 + locked(&run.clients).len() as u64;
    let platform = run.platform(number);
    let endpoint = platform.endpoint();
    let address = client_address(node);
    let config = ClientConfig::new([address.clone()]).pinned(is_pinned.then_some(address));
    let client = Box::pin(Client::connect(platform, config, run.identity.clone())).await?;
    Ok((Unibus::with_store(client, KeyStore::in_memory()), endpoint))
}

/// Lets each caller ask for a time, with a pause after each request. Returns the duration of the slowest request.
async fn ask_for(room: &Room<'_>, callers: &[Bus], time: Duration, pause: Duration) -> Checked<Duration> {
    let now = || Duration::from_nanos(room.run.handle.now_nanos());
    let end = now() + time;
    let ask = async |bus: &Bus| {
        let mut slowest = Duration::ZERO;
        while now() < end {
            let began = now();
            room.ask(bus).await?;
            slowest = slowest.max(now() - began);
            SimRuntime::sleep(pause).await;
        }
        Ok::<Duration, unibus_client::Error>(slowest)
    };
    let slowest = try_join_all(callers.iter().map(|bus| Box::pin(ask(bus)))).await?;
    room.check_runs()?;
    Ok(slowest.into_iter().max().unwrap_or_default())
}

/// Requires a number of messages between nodes for each consecutive request, once the programs had time to move.
async fn require_forwarded(room: &Room<'_>, callers: &[Bus], per_request: u64) -> Checked {
    let forwarded = || -> u64 {
        let nodes = room.run.cluster.ids().into_iter().filter_map(|id| room.run.cluster.node(id));
        nodes.map(|node| node.service().counters().now().ephemeral_forwarded).sum()
    };
    room.compete(callers, 40).await?;
    SimRuntime::sleep(MOVE_TIME).await;

    let before = forwarded();
    room.compete(callers, 20).await?;
    let found = forwarded() - before;
    require(found == 20 * per_request, format!("20 requests have sent {found} messages between nodes"))
}
