//! Clients that write and read users, grants, rooms, members and consumers through each node, all the time. Each writer
//! has registers of its own, and the version is part of what it writes.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::FutureExt;
use futures::future::{BoxFuture, Either, select};
use openraft_rt::AsyncRuntime;
use unibus_client::{Client, Error, ErrorCode, Start};
use unibus_host::files::PublicCard;
use unibus_proto::id::{ConsumerName, Handle, RoomId};
use unibus_proto::principal::Principal;
use unibus_proto::signed::sha256;
use unibus_proto::subject::{Subject, SubjectFilter};
use unibus_proto::v1::{ConsumerSettings, Right, Room, RoomPolicy, RoomRetention, RoomRole, UserRole};
use unibus_sim_node::history::record::Recorder;
use unibus_sim_node::history::registers::{Kind, Register, Versions};
use unibus_sim_node::invariants::Violation;
use unibus_sim_node::plan::Plan;
use unibus_sim_node::sim::executor::Domain;
use unibus_sim_node::sim::random::Random;
use unibus_sim_node::sim::runtime::SimRuntime;

use crate::run::{Run, liveness};

/// Number of readers for each node. When a paused node is resumed, some of their reads wait in it.
pub const READERS: u64 = 2;
/// Time after which a read without an answer is given up in the simulator, and another one begins. Reads that wait in a
/// paused node are therefore younger than most of what others were answered meanwhile.
const READ_PATIENCE: Duration = Duration::from_millis(200);
/// Time within which a cluster without faults answers.
const ANSWERED: Duration = Duration::from_secs(10);
/// Pause before a write that failed is tried again.
const RETRY: Duration = Duration::from_millis(100);
/// Longest pauses of a client, in milliseconds.
const WRITE_PAUSE_MS_MAX: u64 = 150;
const READ_PAUSE_MS_MAX: u64 = 100;
/// Registers that are written besides users.
pub const OTHERS: &[Kind] = &[Kind::Grants, Kind::Policy, Kind::Members, Kind::Consumer];
/// Offset of versions that are written as settings, since small settings are refused.
const LEAST_SETTING: u64 = 1_000;

/// The surroundings in which registers are written and read: the simulator, or real processes.
#[derive(Clone)]
pub struct Registry {
    /// Records writes and reads.
    pub recorder: Recorder,
    /// Ends the writes and reads when set.
    pub stop: Arc<AtomicBool>,
    /// Sleeps in virtual or real time.
    pub sleep: fn(Duration) -> BoxFuture<'static, ()>,
    /// Time after which a read without an answer is given up.
    pub read_patience: Duration,
}

/// The room of writer number `writer`.
fn subject(writer: u64) -> Subject {
    format!("registers.w{writer}").parse().expect("a valid subject")
}

/// The registers of a writer.
#[derive(Clone, Copy, Debug)]
pub struct Owned {
    writer: u64,
    room: RoomId,
    /// The user key of all users that it adds; none of them ever signs in. They get no certificates, so that each
    /// write is one log entry.
    user_key: [u8; 32],
}

impl Owned {
    /// Makes the room of writer number `writer`.
    pub async fn make(client: &Client, writer: u64) -> Result<Self, String> {
        let subject = subject(writer);
        let policy = RoomPolicy { persist: true, ..RoomPolicy::default() };
        let made = client.create_room(&subject, policy).await.map_err(|error| format!("create {subject}: {error}"))?;
        Self::of(client, writer, &made.room)
    }

    /// Finds the room of writer number `writer`.
    async fn find(client: &Client, writer: u64) -> Result<Self, String> {
        let subject = subject(writer);
        let room = client.room(&subject).await.map_err(|error| format!("look for {subject}: {error}"))?;
        Self::of(client, writer, &room)
    }

    fn of(client: &Client, writer: u64, room: &Room) -> Result<Self, String> {
        let room = RoomId::from_bytes(&room.room_id).map_err(|error| error.to_string())?;
        Ok(Self { writer, room, user_key: client.identity().user_key.to_bytes() })
    }

    fn register(&self, kind: Kind) -> Register {
        Register { kind, writer: self.writer }
    }

    /// The user that is added with a version.
    fn user(&self, version: u64) -> Handle {
        format!("w{}.{version}", self.writer).parse().expect("a valid handle")
    }

    fn consumer(&self) -> ConsumerName {
        "registers".parse().expect("a valid name")
    }

    async fn put(&self, client: &Client, kind: Kind, version: u64) -> Result<(), Error> {
        let (user, setting) = (self.user(version), LEAST_SETTING + version);
        match kind {
            Kind::Users => {
                let card = PublicCard { handle: user, user_key: self.user_key };
                client.register_user(&card, UserRole::Member).await.map(drop)
            }
            Kind::Grants => {
                let filter: SubjectFilter = "registers.>".parse().expect("a valid filter");
                client.add_grant(&Principal::User(user), &filter, &[Right::Subscribe]).await.map(drop)
            }
            Kind::Policy => {
                let retention = Some(RoomRetention { max_messages: setting, ..RoomRetention::default() });
                client.update_room_policy(self.room, |policy| RoomPolicy { retention, ..policy }).await.map(drop)
            }
            Kind::Members => {
                client.add_known_member(self.room, &user, RoomRole::Reader, sha256(&self.user_key)).await.map(drop)
            }
            Kind::Consumer => {
                let settings = ConsumerSettings { ack_wait_ms: setting, ..ConsumerSettings::default() };
                client.put_consumer(self.room, &self.consumer(), settings, Start::Earliest).await.map(drop)
            }
        }
    }

    /// Reads a register whose newest acknowledged version is `newest`.
    async fn get(&self, client: &Client, kind: Kind, newest: u64) -> Result<Versions, Error> {
        Ok(match kind {
            Kind::Users => match client.user(&self.user(newest)).await {
                Err(error) if error.code == ErrorCode::UserNotFound => Versions::of_row(newest, false),
                found => found.map(|_| Versions::of_row(newest, true))?,
            },
            Kind::Grants => {
                let found = client.list_grants(Some(&Principal::User(self.user(newest)))).await?;
                Versions::of_row(newest, found.iter().any(|principal| !principal.grants.is_empty()))
            }
            Kind::Policy => {
                let retention = client.room(self.room).await?.policy.and_then(|policy| policy.retention);
                Versions::exactly(retention.map_or(0, |retention| retention.max_messages - LEAST_SETTING))
            }
            Kind::Members => {
                let members = client.members(self.room).await?;
                let versions = members.iter().filter_map(|member| member.user.split_once('.')?.1.parse().ok());
                Versions::exactly(versions.max().unwrap_or(0))
            }
            Kind::Consumer => {
                let settings = client.consumers(self.room).await?.pop().and_then(|consumer| consumer.settings);
                Versions::exactly(settings.map_or(0, |settings| settings.ack_wait_ms - LEAST_SETTING))
            }
        })
    }
}

impl Registry {
    fn is_open(&self) -> bool {
        !self.stop.load(Ordering::Relaxed)
    }

    /// Writes versions through one client until the end: a user each time, and one of `others` in turn.
    pub async fn write(self, client: Client, owned: Owned, others: &'static [Kind], mut random: Random) {
        for version in 1.. {
            let other = others.get(version as usize % others.len().max(1)).copied();
            for kind in [Some(Kind::Users), other].into_iter().flatten() {
                self.write_one(&client, &owned, kind, version).await;
                if !self.is_open() {
                    return;
                }
            }
            (self.sleep)(Duration::from_millis(random.below(WRITE_PAUSE_MS_MAX))).await;
        }
    }

    /// Writes a version, retrying until it is acknowledged.
    pub async fn write_one(&self, client: &Client, owned: &Owned, kind: Kind, version: u64) {
        let number = self.recorder.begin_write(owned.register(kind), version);
        loop {
            match Box::pin(owned.put(client, kind, version)).await {
                Ok(()) => return self.recorder.end_write(number),
                Err(error) if self.is_open() && error.is_transient() => (self.sleep)(RETRY).await,
                // An attempt without an answer may have written it, or not: nobody learns of this version.
                Err(_) => return,
            }
        }
    }

    /// Reads the registers of all writers, through the node to which the client is pinned, until the end.
    pub async fn read(self, client: Client, node: String, all: Vec<Owned>, mut random: Random) {
        // Most reads ask for users, which takes one read barrier. For the other kinds a node makes two.
        let kinds = [Kind::Users, Kind::Users, Kind::Users, Kind::Grants, Kind::Policy, Kind::Members, Kind::Consumer];
        while self.is_open() {
            let kind = kinds[random.below(kinds.len() as u64) as usize];
            let owned = all[random.below(all.len() as u64) as usize];
            self.read_one(&client, &node, &owned, kind).await;
            (self.sleep)(Duration::from_millis(random.below(READ_PAUSE_MS_MAX))).await;
        }
    }

    /// Reads a register that has an acknowledged version. True if the read was answered.
    pub async fn read_one(&self, client: &Client, node: &str, owned: &Owned, kind: Kind) -> bool {
        let (register, began) = (owned.register(kind), self.recorder.now_nanos());
        let newest = self.recorder.history().registers.newest(register);
        if newest == 0 {
            return false;
        }
        let get = Box::pin(owned.get(client, kind, newest));
        let Either::Left((Ok(found), _)) = select(get, (self.sleep)(self.read_patience)).await else { return false };
        self.recorder.read_register(register, node, began, found);
        true
    }
}

impl Run {
    fn registry(&self, read_patience: Duration) -> Registry {
        let (recorder, stop) = (self.recorder.clone(), self.load().stop.clone());
        Registry { recorder, stop, sleep: |time| SimRuntime::sleep(time).boxed(), read_patience }
    }

    /// Reads all registers through each node of a cluster that suffers no faults.
    pub(crate) async fn look_at_registers(&self) -> Result<(), Violation> {
        let registry = self.registry(ANSWERED);
        for (writer, node) in (0..).zip(self.cluster.ids()) {
            let node = format!("n{node}");
            let client = self.client_of(Some(node.clone())).await;
            let owned = Owned::find(&client, writer).await.map_err(liveness)?;
            for kind in OTHERS.iter().copied().chain([Kind::Users]) {
                registry.read_one(&client, &node, &owned, kind).await;
            }
        }
        Ok(())
    }

    /// Starts a writer and readers for each node.
    pub(crate) async fn start_registers(&self, plan: &Plan, _rooms: &[RoomId]) -> Result<(), Violation> {
        let registry = self.registry(READ_PATIENCE);
        let mut clients = Vec::new();
        for (writer, node) in (0..).zip(self.cluster.ids()) {
            let node = format!("n{node}");
            let client = self.client_of(Some(node.clone())).await;
            let owned = Owned::make(&client, writer).await.map_err(liveness)?;
            clients.push((node, client, owned));
        }
        let all: Vec<Owned> = clients.iter().map(|(.., owned)| *owned).collect();
        for (number, (node, client, owned)) in (0..).zip(clients) {
            let random = |of| Random::stream(plan.seed, of, number);
            let write = registry.clone().write(client.clone(), owned, OTHERS, random("registers.write"));
            let _detached = self.handle.spawn_in(Domain::HARNESS, write);
            for reader in 0..READERS {
                let random = Random::stream(plan.seed, "registers.read", number * READERS + reader);
                let read = registry.clone().read(client.clone(), node.clone(), all.clone(), random);
                let _detached = self.handle.spawn_in(Domain::HARNESS, read);
            }
        }
        Ok(())
    }
}
