//! Clients that compete for the keys, locks and schedules of a plaintext room and an encrypted one. Their programs have
//! no disk. This file makes the rooms, starts the clients and records their calls.

mod ending;
mod keys;
mod locks;
pub(crate) mod restores;
mod schedules;
mod watches;

use std::time::Duration;

use futures::FutureExt;
use futures::future::join_all;
use openraft_rt::AsyncRuntime;
use parking_lot::{MappedMutexGuard, MutexGuard};
use unibus_client::e2e::{KeyStore, Sealer};
use unibus_client::state::{Entry, Fence, RoomState, StateError, When};
use unibus_client::{Client, Error, ErrorCode};
use unibus_host::files::Identity;
use unibus_proto::code::Outcome as Happened;
use unibus_proto::id::RoomId;
use unibus_proto::subject::Subject;
use unibus_proto::v1::{DeviceKind, RoomPolicy, RoomRole, UserRole};
use unibus_sim_node::history::state::{Action, Answer, Call, Room, SCHEDULES, Timing, Version};
use unibus_sim_node::invariants::Violation;
use unibus_sim_node::sim::executor::Domain;
use unibus_sim_node::sim::hub::Endpoint;
use unibus_sim_node::sim::join::SimJoinHandle;
use unibus_sim_node::sim::random::Random;
use unibus_sim_node::sim::runtime::SimRuntime;

use super::keyrings::create_encrypted;
use crate::root;
use crate::run::{Run, liveness};

/// The first client number of this module, above those of all other clients.
const FIRST_CLIENT: u64 = 3_000;
/// Pause before a step that failed is tried again, and between two looks at a condition.
const RETRY: Duration = Duration::from_millis(200);

type SimClient = Client;
type Program = RoomState;

/// The settings of a room.
struct Setting {
    subject: &'static str,
    /// The beginning of each value, for which the nodes' disks are searched.
    marker: &'static str,
    /// Longest pause of a client between two calls, in milliseconds.
    pause_ms_max: u64,
}

const PLAINTEXT: Setting = Setting { subject: "state.plaintext", marker: "a value in the clear", pause_ms_max: 400 };
/// Signatures cost real time, so the clients of this room are slower.
const ENCRYPTED: Setting = Setting { subject: "state.encrypted", marker: "a value for members", pause_ms_max: 1_200 };

impl Setting {
    fn subject(&self) -> Subject {
        self.subject.parse().expect("a subject")
    }
}

/// The users: the admin of the rooms, another member, and a visitor who comes and goes.
fn users(seed: u64) -> [Identity; 3] {
    ["pia", "quin", "rex"].map(|name| {
        let mut random = Random::stream(seed, name, FIRST_CLIENT);
        Identity::generate(name.parse().expect("a handle"), DeviceKind::Service, 1, |buffer| random.fill(buffer))
    })
}

/// Opens the state of a room in a new program without a disk.
async fn open(client: &SimClient, subject: &Subject) -> Result<Program, Error> {
    Box::pin(RoomState::open(Sealer::with_store(client.clone(), KeyStore::in_memory()), subject)).await
}

/// The value of an entry as text, or the reason why it cannot be read.
fn version_of(entry: &Entry) -> Version {
    let text = entry.value().map_or_else(|why| why.to_string(), |value| String::from_utf8_lossy(value).into_owned());
    (entry.revision, text)
}

/// A client that uses only one node.
#[derive(Clone)]
struct Pinned {
    client: SimClient,
    endpoint: Endpoint,
}

/// The terms of a write.
#[derive(Default)]
struct Terms {
    deletes: bool,
    if_revision: Option<u64>,
    fence: Option<Fence>,
    timing: Option<Timing>,
}

/// A room with its people.
#[derive(Clone)]
struct Site {
    run: Run,
    seed: u64,
    setting: &'static Setting,
    room: RoomId,
    /// A client of all nodes, whose user is the admin of the room.
    owner: SimClient,
    /// A client for each node. Their users are the two members in turn.
    pinned: Vec<Pinned>,
    visitor: SimClient,
}

impl Site {
    async fn make_both(run: &Run, seed: u64) -> Result<[Self; 2], Error> {
        let users = users(seed);
        let admin = run.client().await;
        let cards = users.each_ref().map(Identity::public_card);
        futures::future::try_join_all(cards.iter().map(|card| admin.add_user(card, UserRole::Member))).await?;
        root::entitle(&admin, &users[0].handle, "state.>").await?;

        let load = run.load();
        let owner = load.connect(&run.platform(FIRST_CLIENT), &users[0], None).await;
        let visitor = load.connect(&run.platform(FIRST_CLIENT + 1), &users[2], None).await;
        let mut pinned = Vec::new();
        for (at, node) in run.cluster.ids().into_iter().enumerate() {
            let platform = run.platform(FIRST_CLIENT + 10 + node.0);
            let client = load.connect(&platform, &users[at % 2], Some(format!("n{node}"))).await;
            pinned.push(Pinned { client, endpoint: platform.endpoint() });
        }

        let policy = RoomPolicy { persist: true, ..RoomPolicy::default() };
        let plaintext = owner.create_room(&PLAINTEXT.subject(), policy).await?.room.room_id;
        let plaintext = RoomId::from_bytes(&plaintext).map_err(|it| Error::new(ErrorCode::Internal, it.to_string()))?;
        let encrypted = create_encrypted(&owner, &ENCRYPTED.subject(), policy, true).await?;
        for room in [plaintext, encrypted] {
            owner.add_member(room, &users[1].handle, RoomRole::Member).await?;
        }
        let first = Self { run: run.clone(), seed, setting: &PLAINTEXT, room: plaintext, owner, pinned, visitor };
        Ok([first.clone(), Self { setting: &ENCRYPTED, room: encrypted, ..first }])
    }

    /// Runs the clients that change the room until the load ends, and then until the room is quiet.
    async fn work(self) {
        let mut clients = vec![self.schedule().boxed(), self.abandon_lock().boxed(), self.come_and_go().boxed()];
        clients.extend((0..self.pinned.len()).map(|at| self.use_keys(at).boxed()));
        clients.extend((0..2).map(|at| self.take_turns(at).boxed()));
        join_all(clients).await;
        self.await_heartbeat().await;
        self.settle().await;
    }

    fn record(&self) -> MappedMutexGuard<'_, Room> {
        MutexGuard::map(self.run.recorder.history(), |all| all.state.rooms.entry(self.setting.subject).or_default())
    }

    fn now(&self) -> u64 {
        self.run.recorder.now_nanos()
    }

    fn random(&self, client: &str, number: usize) -> Random {
        Random::stream(self.seed, &format!("{} {client}", self.setting.subject), number as u64)
    }

    fn goes_on(&self) -> bool {
        !self.run.load().stopped()
    }

    /// Sleeps for up to `times` the longest pause of the room.
    async fn pause(&self, random: &mut Random, times: u64) {
        SimRuntime::sleep(Duration::from_millis(random.below(times * self.setting.pause_ms_max))).await;
    }

    /// Records an error unless a fault or another client can have caused it.
    fn excuse(&self, error: &StateError) {
        let is_excused = match error {
            StateError::Failed(error) => error.is_transient(),
            StateError::ConditionFailed { .. } | StateError::LockHeld { .. } | StateError::LockLost { .. } => true,
            _ => false,
        };
        if !is_excused {
            self.record().failures.push(format!("{}: {error}", error.name()));
        }
    }

    /// Starts a program, and tries until that succeeds.
    async fn program(&self, client: &SimClient) -> Program {
        loop {
            match open(client, &self.setting.subject()).await {
                Ok(program) => return program,
                Err(error) => self.excuse(&error.into()),
            }
            SimRuntime::sleep(RETRY).await;
        }
    }

    /// Records a read that has just been answered.
    fn note_read(&self, name: &str, began: u64, found: Option<Version>) {
        self.record().calls.push(Call::read(name, began, self.now(), found));
    }

    /// Writes a key or a schedule, and records the call. If this is cancelled, its answer stays unknown.
    async fn write(&self, program: &Program, name: &str, terms: Terms) -> Answer {
        let Terms { deletes, if_revision, fence, timing } = terms;
        let number = self.record().calls.len();
        let value = format!("{} {number}", self.setting.marker);
        self.record().calls.push(Call {
            name: name.into(),
            action: if deletes { Action::Delete } else { Action::Put(value.clone()) },
            if_revision,
            fence: fence.as_ref().map(|fence| (fence.lock.clone(), fence.token)),
            began: self.now(),
            ended: u64::MAX,
            answer: Answer::Unknown,
        });

        let millis = Duration::from_millis;
        let mut write = match (name.starts_with(SCHEDULES), timing) {
            (true, _) if deletes => program.unschedule(name),
            (false, _) if deletes => program.delete(name),
            (false, Some(Timing::After(ttl_ms))) => program.put(name, value).ttl(millis(ttl_ms)),
            (_, Some(Timing::After(delay_ms))) => program.schedule(name, When::after(millis(delay_ms)), value),
            (_, Some(Timing::At(time_ms))) => program.schedule(name, When::at(time_ms), value),
            (_, Some(Timing::Every(period_ms))) => program.schedule(name, When::every(millis(period_ms)), value),
            (_, None) => program.put(name, value),
        };
        if let Some(revision) = if_revision {
            write = write.if_revision(revision);
        }
        if let Some(fence) = fence {
            write = write.fence(fence);
        }

        let answer = match write.await.inspect_err(|error| self.excuse(error)) {
            Ok(written) => Answer::Done(written.revision),
            Err(StateError::ConditionFailed { revision, .. }) => Answer::ConditionFailed(revision),
            Err(StateError::LockLost { .. }) => Answer::LockLost,
            Err(StateError::Failed(error)) if error.outcome == Happened::None => Answer::Refused,
            Err(_) => return Answer::Unknown,
        };
        let call = &mut self.record().calls[number];
        call.ended = self.now();
        call.answer = answer.clone();
        answer
    }
}

/// The rooms while their clients run.
pub(crate) struct Running {
    sites: [Site; 2],
    clients: Vec<SimJoinHandle<()>>,
    /// Watches and subscriptions, which run until the rooms have been read.
    readers: Domain,
}

fn stuck(step: &str, why: impl std::fmt::Display) -> Violation {
    liveness(format!("the rooms with state: {step}: {why}"))
}

impl Run {
    /// Makes the two rooms, and starts their clients.
    pub(crate) async fn start_state(&self, seed: u64) -> Result<Running, Violation> {
        let sites = Box::pin(Site::make_both(self, seed)).await.map_err(|error| stuck("set up", error))?;
        let readers = self.handle.open_domain("readers of state");
        let mut clients = Vec::new();
        for site in &sites {
            site.start_heartbeat().await;
            clients.push(self.handle.spawn_in(Domain::HARNESS, site.clone().work()));
            let _detached = self.handle.spawn_in(readers, site.clone().read_along());
        }
        Ok(Running { sites, clients, readers })
    }
}
