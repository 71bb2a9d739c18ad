//! Requests between the real SDK and real nodes: the number of their messages, fairness among requesters, and repliers
//! that are busy, stop, crash or lose their node.

mod routes;

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::{AbortHandle, abortable, join_all};
use openraft_rt::AsyncRuntime;
use parking_lot::Mutex;
use unibus_client::e2e::KeyStore;
use unibus_client::{Error, ErrorCode, Message, Request, Unibus};
use unibus_proto::code::Outcome;
use unibus_proto::id::RequestId;
use unibus_proto::request::{BUSY, DEFERRAL_MAX, DIRECT, REQUEST, TO};
use unibus_proto::v1::RoomPolicy;
use unibus_sim_node::invariants::Violation;
use unibus_sim_node::plan::Plan;
use unibus_sim_node::sim::executor::Domain;
use unibus_sim_node::sim::hub::{Endpoint, LinkTiming};
use unibus_sim_node::sim::runtime::SimRuntime;

use crate::run::{Report, Run, locked, scripted};

const TIMEOUT: Duration = Duration::from_secs(5);
/// Run times of handlers, below and above the limit up to which a replier holds direct questions.
const QUICK: Duration = Duration::from_millis(1);
const SLOW: Duration = Duration::from_millis(50);
/// Time in which a busy program has moved to the room's leader, and has closed its earlier subscription.
const MOVE_TIME: Duration = Duration::from_millis(300);

type Bus = Unibus;
type Checked<T = ()> = Result<T, Box<dyn std::error::Error>>;

/// Plays all cases on three nodes, each in a room of its own.
pub fn requests(seed: u64, trace: Option<&Path>) -> Report {
    // Without random losses, so that messages can be counted.
    let link =
        LinkTiming { delay_nanos: (30_000, 300_000), stream_loss_per_million: 0, connection_loss_per_million: 0 };
    let plan = Plan { nodes: 3, shards: 1, rooms: 1, faults: Vec::new(), link, ..Plan::of_seed(seed) };
    scripted(&plan, trace, script)
}

async fn script(run: &Run, plan: &Plan) -> Result<(), Violation> {
    let rooms = run.set_up(plan).await?;
    super::wait_spread(run, super::PATIENCE).await?;
    let cases = [
        ("consecutive requests", consecutive(run).boxed_local()),
        ("acknowledgements", acknowledgements(run).boxed_local()),
        ("many requesters", crowd(run).boxed_local()),
        ("slow handlers", slow_handlers(run).boxed_local()),
        ("a refused question", refused_for_good(run).boxed_local()),
        ("repliers that end", endings(run).boxed_local()),
        ("faults", faults(run).boxed_local()),
        ("concurrent requests", routes::shared_signatures(run).boxed_local()),
        ("pinned programs", routes::pinned(run).boxed_local()),
        ("an unreachable leader", routes::unreachable_leader(run).boxed_local()),
        ("a changing leader", routes::changing_leader(run).boxed_local()),
        ("distant nodes", routes::distant(run).boxed_local()),
    ];
    for (name, case) in cases {
        let invariant = "a request is cheap, and runs at most once";
        case.await.map_err(|why| Violation { invariant, what: format!("{name}: {why}") })?;
        *locked(&run.fired).entry("request-case").or_default() += 1;
    }
    run.publish(rooms[0], "after").await;
    run.converge().await?;
    run.scan(&rooms).await
}

/// A request takes two messages. Idle requesters get neither, and a plain subscriber decrypts both.
async fn consecutive(run: &Run) -> Checked {
    let room = Room::create(run, "rpc.consecutive", true).await?;
    room.serve(QUICK, true).await?;
    room.serve(QUICK, true).await?;
    let callers = room.callers(21).await?;
    let mut subscriber = callers[0].subscribe(room.subject).await?;
    room.compete(&callers[20..], 20).await?;
    SimRuntime::sleep(MOVE_TIME).await;

    let before = room.traffic();
    let mut questions = Vec::new();
    for _ in 0..10 {
        questions.push(room.ask(&callers[20]).await?);
    }
    SimRuntime::sleep(SLOW).await;
    let after = room.traffic();

    let traffic = (after.0 - before.0, after.1 - before.1);
    require(traffic == (20, 40), format!("10 requests have sent and delivered {traffic:?} messages"))?;
    for body in questions.iter().flat_map(|question| [question, question]) {
        while subscriber.next().await.ok_or("the subscription has ended")??.body != *body {}
    }
    Ok(())
}

/// Consecutive requests share the frames of their acknowledgements, and do not wait for them. An ordinary publish is
/// acknowledged at once.
async fn acknowledgements(run: &Run) -> Checked {
    for (subject, encrypt) in [("rpc.acks.plain", false), ("rpc.acks.sealed", true)] {
        let room = Room::create(run, subject, encrypt).await?;
        let frames = Arc::<AtomicU64>::default();
        let platform = run.platform(900 + u64::from(encrypt)).counting("PublishStream", frames.clone());
        let client = Box::pin(run.load().connect(&platform, &run.identity, None)).await;
        let bus = Unibus::with_store(client, KeyStore::in_memory());
        room.serve_on(bus.clone(), QUICK, true).await?;
        let publisher = Box::pin(bus.publisher(subject)).await?;
        publisher.send("first").await?;
        room.ask(&bus).await?;
        room.ask(&bus).await?;

        frames.store(0, Ordering::Relaxed);
        let began = run.handle.now_nanos();
        for _ in 0..20 {
            room.ask(&bus).await?;
        }
        let took = Duration::from_nanos(run.handle.now_nanos() - began);
        require(took < 3 * DEFERRAL_MAX, format!("20 requests to {subject} took {took:?}"))?;

        let began = run.handle.now_nanos();
        publisher.send("second").await?;
        let took = Duration::from_nanos(run.handle.now_nanos() - began);
        require(took < DEFERRAL_MAX / 4, format!("a publish to {subject} took {took:?}"))?;
        let frames = frames.load(Ordering::Relaxed);
        require((1..=6).contains(&frames), format!("41 messages to {subject} were acknowledged in {frames} frames"))?;
    }
    Ok(())
}

/// Four repliers serve 100 requesters at less than twice the cost of an uncontended request, and none starves.
async fn crowd(run: &Run) -> Checked {
    let room = Room::create(run, "rpc.crowd", false).await?;
    for _ in 0..4 {
        room.serve(QUICK, true).await?;
    }
    let callers = room.callers(100).await?;

    let before = room.traffic();
    let shares = room.compete(&callers, 3_000).await?;
    let after = room.traffic();

    let messages = after.0 + after.1 - before.0 - before.1;
    require(messages <= 2 * 4 * 3_000, format!("3000 requests have sent and delivered {messages} messages"))?;
    require(shares.iter().all(|&share| share >= 3), format!("the requesters were served {shares:?} times"))
}

/// Requesters that began at one replier keep all repliers busy, and are served in turn.
async fn slow_handlers(run: &Run) -> Checked {
    let room = Room::create(run, "rpc.slow", false).await?;
    room.serve(SLOW, true).await?;
    let callers = room.callers(8).await?;
    room.serve(SLOW, true).await?;

    let began = run.handle.now_nanos();
    let shares = room.compete(&callers, 80).await?;
    let took = Duration::from_nanos(run.handle.now_nanos() - began);

    require(took < 55 * SLOW, format!("two repliers took {took:?} for 80 requests"))?;
    require(shares.iter().all(|&share| share >= 7), format!("the requesters were served {shares:?} times"))
}

/// A copy of a refused question is refused too, although the replier is free by then.
async fn refused_for_good(run: &Run) -> Checked {
    let room = Room::create(run, "rpc.refused", false).await?;
    room.serve(SLOW, true).await?;
    let bus = connect(run).await;
    let replier = Box::pin(bus.request(room.subject, "first", TIMEOUT)).await?.message.producer;
    let publisher = Box::pin(bus.publisher_with(room.subject, unibus_client::internal::keep_protocol_headers)).await?;
    let mut subscriber = bus.subscribe(room.subject).await?;
    let direct = |number: u8, body: &'static str| {
        let id = RequestId([number; 16]).to_string();
        Message::new(body).header(TO, replier.to_string()).header(DIRECT, id.clone()).header(REQUEST, id)
    };

    publisher.send(direct(1, "accepted")).await?;
    for _ in 0..2 {
        publisher.send(direct(2, "refused")).await?;
        SimRuntime::sleep(2 * SLOW).await;
        require(!room.runs.lock().contains_key(&b"refused"[..]), "the question has run".into())?;
        while subscriber.next().await.ok_or("the subscription has ended")??.header(BUSY).is_none() {}
    }
    Ok(())
}

/// A request is lost only if the replier that has invited the requester crashes, and the nodes cannot tell.
async fn endings(run: &Run) -> Checked {
    let room = Room::create(run, "rpc.endings", false).await?;
    let bus = connect(run).await;
    let mut replier = room.serve(QUICK, true).await?;
    for pause_ms in [1, 500, 980, 1_020] {
        for is_cancelled in [false, true] {
            room.ask(&bus).await?;
            match is_cancelled {
                true => replier.cancel.abort(),
                false => replier.stop.abort(),
            }
            let pause = SimRuntime::sleep(Duration::from_millis(pause_ms));
            replier = futures::join!(room.serve(QUICK, true), pause).0?;
            room.ask(&bus).await?;
        }
    }

    for is_cancelled in [false, true] {
        room.ask(&bus).await?;
        if is_cancelled {
            replier.cancel.abort();
        }
        replier.bus.clone().close(TIMEOUT).await?;
        run.handle.kill(replier.process);
        replier = room.serve(QUICK, true).await?;
        room.ask(&bus).await?;
    }

    run.handle.kill(replier.process);
    replier = futures::join!(room.serve(QUICK, true), SimRuntime::sleep(2 * SLOW)).0?;
    room.ask(&bus).await?;

    // For the nodes, a subscriber of all messages may be the replier.
    let _subscriber = bus.subscribe(room.subject).await?;
    room.ask(&bus).await?;
    run.handle.kill(replier.process);
    let error = room.ask(&bus).await.err().ok_or("a crashed replier has answered")?;
    let is_explained = error.code == ErrorCode::OutcomeUnknown && error.to_string().contains("went directly");
    require(is_explained, format!("the request after a crash gave {error}"))?;

    let cautious = room.serve(QUICK, false).await?;
    room.ask(&bus).await?;
    run.handle.kill(cautious.process);
    room.serve(QUICK, false).await?;
    room.ask(&bus).await?;
    room.check_runs()
}

/// Each node is cut off and then killed, while the repliers are busy.
async fn faults(run: &Run) -> Checked {
    let room = Room::create(run, "rpc.faults", false).await?;
    room.serve(10 * QUICK, true).await?;
    room.serve(SLOW, true).await?;
    let callers = room.callers(6).await?;

    let ids = run.cluster.ids();
    for &id in &ids {
        let fault = async {
            let others = || ids.iter().filter(|other| **other != id).map(|other| Endpoint::node(*other));
            SimRuntime::sleep(2 * SLOW).await;
            others().for_each(|other| run.cluster.hub().cut(other, Endpoint::node(id)));
            SimRuntime::sleep(4 * SLOW).await;
            run.cluster.kill(id, false);
            others().for_each(|other| run.cluster.hub().heal(other, Endpoint::node(id)));
            SimRuntime::sleep(Duration::from_secs(2)).await;
            run.cluster.start(id);
        };
        let ask = async |bus: &Bus| {
            for _ in 0..20 {
                room.ask(bus).await.ok();
            }
        };
        futures::join!(fault, join_all(callers.iter().map(|bus| ask(bus).boxed_local())));
        run.cluster.wait_ready(super::PATIENCE).await?;
    }
    SimRuntime::sleep(TIMEOUT).await;
    room.compete(&callers, 12).await.map(drop)
}

fn require(holds: bool, found: String) -> Checked {
    if holds { Ok(()) } else { Err(found.into()) }
}

async fn connect(run: &Run) -> Bus {
    Unibus::with_store(Box::pin(run.client()).await, KeyStore::in_memory())
}

/// An ephemeral room whose repliers echo.
struct Room<'a> {
    run: &'a Run,
    subject: &'static str,
    /// Number of handlers that have started, by question.
    runs: Arc<Mutex<BTreeMap<Bytes, u32>>>,
    /// Every question, with the number of runs that its requester was told, if any.
    told: Mutex<BTreeMap<Bytes, Option<u32>>>,
}

/// The ways to end a replier.
struct Replier {
    bus: Bus,
    stop: AbortHandle,
    cancel: AbortHandle,
    process: Domain,
}

impl<'a> Room<'a> {
    async fn create(run: &'a Run, subject: &'static str, encrypt: bool) -> Checked<Self> {
        connect(run).await.ensure_room(subject, RoomPolicy { encrypt, ..RoomPolicy::default() }).await?;
        Ok(Self { run, subject, runs: Arc::default(), told: Mutex::default() })
    }

    async fn serve(&self, work: Duration, is_direct: bool) -> Checked<Replier> {
        let bus = connect(self.run).await;
        self.serve_on(bus, work, is_direct).await
    }

    async fn serve_on(&self, bus: Bus, work: Duration, is_direct: bool) -> Checked<Replier> {
        let service = Box::pin(bus.serve(self.subject)).await?.direct(is_direct);
        let runs = self.runs.clone();
        let echo = move |request: Request| {
            let question = request.message.body;
            *runs.lock().entry(question.clone()).or_default() += 1;
            SimRuntime::sleep(work).map(move |()| Ok::<_, Infallible>(Message::new(question)))
        };

        let (stopped, stop) = abortable(std::future::pending::<()>());
        let (serving, cancel) = abortable(service.run_until(stopped.map(drop), echo));
        let process = self.run.handle.open_domain("replier");
        drop(self.run.handle.spawn_in(process, serving));
        Ok(Replier { bus, stop, cancel, process })
    }

    /// Returns programs that have each made one request.
    async fn callers(&self, count: usize) -> Checked<Vec<Bus>> {
        let mut callers = Vec::new();
        for _ in 0..count {
            let bus = connect(self.run).await;
            self.ask(&bus).await?;
            callers.push(bus);
        }
        Ok(callers)
    }

    /// Asks a new question, and returns it.
    async fn ask(&self, bus: &Bus) -> Result<Bytes, Error> {
        let question = Bytes::from(format!("question {}", self.told.lock().len()));
        self.told.lock().insert(question.clone(), None);
        let reply = Box::pin(bus.request(self.subject, Message::new(question.clone()), TIMEOUT)).await;
        let runs = match &reply {
            Ok(_) => Some(1),
            Err(error) => (error.outcome == Outcome::None).then_some(0),
        };
        self.told.lock().insert(question.clone(), runs);
        if reply?.message.body != question {
            return Err(Error::new(ErrorCode::Corrupt, format!("{question:?} has got another answer")));
        }
        Ok(question)
    }

    /// Lets all callers ask without a pause until they have made `total` requests. Returns the share of each.
    async fn compete(&self, callers: &[Bus], total: usize) -> Checked<Vec<u32>> {
        let end = self.told.lock().len() + total;
        let is_over = || self.told.lock().len() >= end;
        let ask = async |bus: &Bus| {
            let mut share = 0;
            while !is_over() {
                self.ask(bus).await?;
                share += 1;
            }
            Ok::<u32, Error>(share)
        };
        let shares = join_all(callers.iter().map(|bus| ask(bus).boxed_local())).await;
        self.check_runs()?;
        Ok(shares.into_iter().collect::<Result<Vec<u32>, Error>>()?)
    }

    fn check_runs(&self) -> Checked {
        for (question, told) in self.told.lock().iter() {
            let runs = self.runs.lock().get(question).copied().unwrap_or(0);
            let is_right = runs <= 1 && told.is_none_or(|told| told == runs);
            require(is_right, format!("{question:?} has run {runs} times, and its requester was told {told:?}"))?;
        }
        Ok(())
    }

    /// Returns the number of ephemeral messages that all nodes have accepted, and have delivered.
    fn traffic(&self) -> (u64, u64) {
        let nodes = self.run.cluster.ids().into_iter().filter_map(|id| self.run.cluster.node(id));
        let counts = nodes.map(|node| node.service().counters().now());
        counts.fold((0, 0), |sum, count| (sum.0 + count.ephemeral_sent, sum.1 + count.ephemeral_delivered))
    }
}
