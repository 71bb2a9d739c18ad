//! An encrypted room whose programs have no disk. Kay publishes through a pipeline and changes the members. Lee publishes
//! one message in each program, reads with replicas that restart, and adds and revokes devices. At the end, a new program
//! of everybody reads the whole room.

use std::collections::BTreeMap;
use std::time::Duration;

use openraft_rt::AsyncRuntime;
use unibus_client::e2e::{KeyStore, Sealer};
use unibus_client::internal::open_sealed;
use unibus_client::{
    Ack, Client, Error, ErrorCode, Item, Message, Publisher, Received, RoomSettings, Start, SubscribeOptions,
};
use unibus_host::files::Identity;
use unibus_proto::code::Outcome as Happened;
use unibus_proto::id::RoomId;
use unibus_proto::limits::RUN_MESSAGES_MAX;
use unibus_proto::position::Sequence;
use unibus_proto::subject::Subject;
use unibus_proto::v1::{
    DeviceEnd, DeviceKind, ListKeyringsRequest, RoomPolicy, RoomRef, RoomRole, RosterEvent, RosterOp, UserRole,
    room_ref,
};
use unibus_sim_node::history::Outcome;
use unibus_sim_node::history::keyrings::{Change, Reading, Said};
use unibus_sim_node::invariants::Violation;
use unibus_sim_node::plan::Plan;
use unibus_sim_node::sim::executor::Domain;
use unibus_sim_node::sim::join::SimJoinHandle;
use unibus_sim_node::sim::random::Random;
use unibus_sim_node::sim::runtime::SimRuntime;

use crate::root;
use crate::run::{Run, liveness};

/// Longest pause of each client, in milliseconds. Signatures and key exchanges cost real time, so there are few.
const PAUSE_MS_MAX: u64 = 3_000;
/// Messages of a long burst: more than one run holds, and more than those that carry their session's ticket.
const LONG_BURST: u64 = RUN_MESSAGES_MAX as u64 + 4;
/// Pause before a step that must succeed is tried again, and the number of attempts.
const RETRY: Duration = Duration::from_millis(200);
const ATTEMPTS_MAX: u32 = 100;
/// The first client number of this file, above those of all other clients.
const FIRST_CLIENT: u64 = 2_000;
/// Longest time for the last steps of the clients, and for the final readings.
const PATIENCE: Duration = Duration::from_secs(300);

/// A header that repeats the body, so that every program needs the naming key.
const TEXT_HEADER: &str = "text";

type SimClient = Client;

/// Creates an encrypted room with keyrings or with letters. A new cluster needs a moment until it supports keyrings.
pub(crate) async fn create_encrypted(
    client: &SimClient,
    subject: &Subject,
    policy: RoomPolicy,
    keyrings: bool,
) -> Result<RoomId, Error> {
    let settings = RoomSettings::new(RoomPolicy { encrypt: true, ..policy }).keyrings(keyrings);
    let room = insist(|| client.create_room_with(subject, settings)).await?.room;
    if room.keyrings != keyrings {
        let message = format!("{subject}: keyrings is {} in the new room, expected {keyrings}", room.keyrings);
        return Err(Error::new(ErrorCode::Internal, message));
    }
    RoomId::from_bytes(&room.room_id).map_err(|error| Error::new(ErrorCode::Internal, error.to_string()))
}

/// Repeats a step until it succeeds, or returns its last error.
async fn insist<T, F: Future<Output = Result<T, Error>>>(step: impl Fn() -> F) -> Result<T, Error> {
    for _ in 1..ATTEMPTS_MAX {
        if let Ok(done) = step().await {
            return Ok(done);
        }
        SimRuntime::sleep(RETRY).await;
    }
    step().await
}

/// A new program without a disk.
fn program(client: &SimClient) -> Sealer {
    Sealer::with_store(client.clone(), KeyStore::in_memory())
}

async fn pause(random: &mut Random) {
    SimRuntime::sleep(Duration::from_millis(random.below(PAUSE_MS_MAX))).await;
}

/// The room and its people.
#[derive(Clone)]
struct Vault {
    run: Run,
    seed: u64,
    subject: Subject,
    room: RoomId,
    kay: SimClient,
    lee: SimClient,
    /// Users who come and go. The first signs in during the load, the second only at the end.
    visitors: [Identity; 2],
    /// A user who is added only after the last message.
    stranger: Identity,
}

/// The clients of the room, while they run.
pub(crate) struct Running {
    vault: Vault,
    /// Ends with lee's added device, if that is live.
    clients: SimJoinHandle<Result<Option<Identity>, Error>>,
}

/// The room after its clients have ended.
pub(crate) struct Quiet {
    vault: Vault,
    device: Option<Identity>,
}

impl Vault {
    async fn make(run: &Run, seed: u64) -> Result<Self, Error> {
        let [kay, lee, mia, ned, stranger] = ["kay", "lee", "mia", "ned", "ola"].map(|name| {
            let mut random = Random::stream(seed, name, FIRST_CLIENT);
            Identity::generate(name.parse().expect("a handle"), DeviceKind::Service, 1, |buffer| random.fill(buffer))
        });
        let admin = run.client().await;
        let cards = [&kay, &lee, &mia, &ned, &stranger].map(Identity::public_card);
        futures::future::try_join_all(cards.iter().map(|card| admin.add_user(card, UserRole::Member))).await?;
        root::entitle(&admin, &kay.handle, "vault.>").await?;

        let kay = run.load().connect(&run.platform(FIRST_CLIENT), &kay, None).await;
        let lee = run.load().connect(&run.platform(FIRST_CLIENT + 1), &lee, None).await;
        let subject: Subject = "vault.jobs".parse().expect("a subject");
        let room =
            create_encrypted(&kay, &subject, RoomPolicy { persist: true, ..RoomPolicy::default() }, true).await?;
        kay.add_member(room, &lee.identity().handle, RoomRole::Member).await?;
        Ok(Self { run: run.clone(), seed, subject, room, kay, lee, visitors: [mia, ned], stranger })
    }

    async fn connect(&self, number: u64, identity: &Identity) -> SimClient {
        self.run.load().connect(&self.run.platform(FIRST_CLIENT + number), identity, None).await
    }

    fn random(&self, client: u64) -> Random {
        Random::stream(self.seed, "keyrings", client)
    }

    fn goes_on(&self) -> bool {
        !self.run.load().stopped()
    }

    /// Faults excuse every error but the claim that nodes lie.
    fn excuse(&self, error: &Error) {
        if error.code == ErrorCode::Corrupt {
            self.run.recorder.history().keyrings.accusations.push(error.to_string());
        }
    }

    /// Starts a publishing program.
    async fn publisher(&self, client: &SimClient) -> Result<Publisher, Error> {
        open_sealed(&program(client), &self.subject).await
    }

    /// Records the start of a publish, and returns its text. A publisher is known by the number of its first message.
    fn begin(&self, publisher: &mut Option<usize>) -> String {
        let began = self.run.recorder.now_nanos();
        let mut history = self.run.recorder.history();
        let number = history.keyrings.said.len();
        let publisher = *publisher.get_or_insert(number);
        let text = format!("p{publisher} m{number}");
        history.keyrings.said.insert(text.clone(), Said { publisher, number, began, outcome: Outcome::Unknown });
        text
    }

    fn end(&self, text: &str, answer: &Result<Ack, Error>) {
        let outcome = match answer {
            Ok(ack) => Outcome::Acked { at: self.run.recorder.now_nanos(), sequence: ack.sequence.0 },
            Err(error) if error.outcome == Happened::None => Outcome::Refused,
            Err(_) => Outcome::Unknown,
        };
        self.run.recorder.history().keyrings.said.get_mut(text).expect("it was begun").outcome = outcome;
    }

    /// Runs one publishing program after another, each for at most `bursts` bursts.
    async fn publish(&self, client: &SimClient, bursts: u64, mut random: Random) {
        while self.goes_on() {
            if let Err(error) = self.publish_once(client, bursts, &mut random).await {
                self.excuse(&error);
                pause(&mut random).await;
            }
        }
    }

    /// Hands messages over singly, without waiting for the answers within a burst. A program for one burst sends one message.
    async fn publish_once(&self, client: &SimClient, bursts: u64, random: &mut Random) -> Result<(), Error> {
        let publisher = self.publisher(client).await?;
        let mut name = None;
        for _ in (0..bursts).take_while(|_| self.goes_on()) {
            let count = match bursts {
                1 => 1,
                _ if random.below(4) == 0 => LONG_BURST,
                _ => random.between(1, 4),
            };
            let mut waiting = Vec::new();
            for _ in 0..count {
                let text = self.begin(&mut name);
                let answer = publisher.enqueue(Message::new(text.clone()).header(TEXT_HEADER, &text)).await?;
                waiting.push((text, answer));
                if random.below(8) == 0 {
                    SimRuntime::sleep(Duration::from_millis(random.below(40))).await;
                }
            }

            let mut result = Ok(());
            for (text, answer) in waiting {
                let answer = answer.await;
                self.end(&text, &answer);
                result = result.and(answer.map(drop));
            }
            result?;
            pause(random).await;
        }
        Ok(())
    }

    /// Adds and removes the visitors. The final roster tells which changes took effect.
    async fn change_members(&self, mut random: Random) {
        let mut is_member = [false; 2];
        let mut has_signed_in = false;
        while self.goes_on() {
            let at = random.below(2) as usize;
            let user = &self.visitors[at].handle;
            let _unknown = match is_member[at] {
                true => self.kay.remove_member(self.room, user).await,
                false => self.kay.add_member(self.room, user, RoomRole::Reader).await,
            };
            is_member[at] = !is_member[at];
            pause(&mut random).await;
            if !has_signed_in && random.below(3) == 0 {
                has_signed_in = true;
                self.connect(2, &self.visitors[0]).await;
            }
        }
    }

    /// Adds a device of lee and revokes it, in turns, and returns the one that is live at the end. Each step is repeated
    /// until it is answered, so that the device's state is known.
    async fn change_devices(&self, mut random: Random) -> Result<Option<Identity>, Error> {
        let mut live: Option<Identity> = None;
        loop {
            pause(&mut random).await;
            pause(&mut random).await;
            if !self.goes_on() {
                return Ok(live);
            }
            if let Some(device) = live.take().map(|device| device.device_id()) {
                insist(|| self.lee.end_device(device, DeviceEnd::Revoked)).await?;
                // Nodes list keyrings only once the rooms have followed all changes of the caller's devices.
                let room = Some(RoomRef { room: Some(room_ref::Room::RoomId(self.room.to_bytes())) });
                insist(|| self.lee.keyrings(ListKeyringsRequest { room: room.clone(), ..Default::default() })).await?;
                let at = self.run.recorder.now_nanos();
                self.run.recorder.history().keyrings.revoked.push((device, at));
            } else {
                let device = self.lee.identity().add_device(self.lee.cluster_id(), 1, |it| random.fill(it), |_| ());
                let device = device.expect("the first device has the user key");
                let giver = program(&self.lee);
                insist(|| self.lee.add_device(&device)).await?;
                insist(|| giver.share_keyrings(device.device_id())).await?;
                live = Some(device);
            }
        }
    }

    /// Reads the room with one replica of lee after another. Each begins where the one before has ended.
    async fn read_along(&self, mut random: Random) {
        let mut next = 0;
        while self.goes_on() {
            pause(&mut random).await;
            let mut reading = Reading { user: "lee".into(), name: "a replica of lee".into(), ..Reading::default() };
            let _interrupted = self.read(&self.lee, next, &mut reading).await;
            next = reading.read.last_key_value().map_or(next, |(last, _)| last + 1);
            self.run.recorder.history().keyrings.readings.push(reading);
        }
    }

    /// Reads from a sequence to the end with a new program, and returns the messages as the nodes showed them.
    async fn read(&self, client: &SimClient, from: u64, reading: &mut Reading) -> Result<Vec<Received>, Error> {
        let sealer = program(client);
        let filter = self.subject.as_str().parse().expect("a subject is a filter");
        let resume = BTreeMap::from([(self.room, Sequence(from))]);
        let options = SubscribeOptions { until_end: true, resume, ..SubscribeOptions::default() };
        let mut items = client.subscribe(&filter, Start::Earliest, options).await?;
        let mut shown = Vec::new();
        while let Some(item) = items.next().await {
            let Item::Message(message) = item? else { continue };
            let opened = sealer.open(message.clone()).await.inspect_err(|error| self.excuse(error))?;
            let mut text = String::from_utf8_lossy(&opened.message.body).into_owned();
            if opened.message.header(TEXT_HEADER) != Some(&text) {
                text += &format!(" with {:?}", opened.message.headers);
            }
            reading.read.insert(message.sequence.0, opened.refusal.map_or(Ok(text), |refusal| Err(refusal.as_str())));
            shown.push(message);
        }
        Ok(shown)
    }

    /// Makes everybody a member, so that the nodes show them every message, and records the roster.
    async fn admit_all(&self) -> Result<(), Error> {
        // After this event, no change with an unknown outcome can take effect any more.
        self.kay.add_member(self.room, &self.stranger.handle, RoomRole::Reader).await?;
        self.record_roster().await?;
        for user in self.visitors.iter().map(|visitor| &visitor.handle) {
            let is_member = self.run.recorder.history().keyrings.is_member(user.as_str(), u64::MAX);
            if !is_member {
                self.kay.add_member(self.room, user, RoomRole::Reader).await?;
            }
        }
        self.record_roster().await
    }

    async fn record_roster(&self) -> Result<(), Error> {
        let mut entries = Vec::new();
        loop {
            let page = self.kay.roster(self.room, entries.len() as u64).await?;
            if page.is_empty() {
                break;
            }
            entries.extend(page);
        }
        let changes = entries.into_iter().filter_map(|entry| {
            let event: RosterEvent = entry.event?.decode_unverified().ok()?;
            let is_member = event.op() != RosterOp::Remove;
            Some(Change { sequence: entry.sequence, user: event.subject_user, is_member })
        });
        self.run.recorder.history().keyrings.changes = changes.collect();
        Ok(())
    }

    async fn read_all(&self, device: Option<Identity>) -> Result<(), Error> {
        self.admit_all().await?;
        let mut readers = vec![("a new program", self.kay.clone())];
        readers.push(match &device {
            Some(device) => ("an added device", self.connect(3, device).await),
            None => ("a new program", self.lee.clone()),
        });
        for (number, user) in (4..).zip(self.visitors.iter().chain([&self.stranger])) {
            readers.push(("a new program", self.connect(number, user).await));
        }

        let mut shown = Vec::new();
        for (kind, client) in readers {
            let user = client.identity().handle.to_string();
            let mut reading = Reading { name: format!("{kind} of {user}"), user, ..Reading::default() };
            shown = self.read(&client, 0, &mut reading).await?;
            self.run.recorder.history().keyrings.readings.push(Reading { is_complete: true, ..reading });
        }
        self.scan_wraps(&shown);
        Ok(())
    }

    /// Records the messages that a revoked device could open with a copy of a node's data. It cannot sign in and try.
    fn scan_wraps(&self, messages: &[Received]) {
        let cluster = &self.run.cluster;
        let Some(node) = cluster.ids().into_iter().find_map(|id| cluster.node(id)) else { return };
        let revoked = self.run.recorder.history().keyrings.revoked.clone();
        for message in messages {
            let sealed = message.sealed_body().unwrap_or_default();
            let Ok(id) = <[u8; 32]>::try_from(&sealed.keyring_id[..]) else { continue };
            for (device, _) in &revoked {
                let mut groups = cluster.groups().filter_map(|group| node.store().group(group));
                let stored = groups.find_map(|group| group.view(|machine| machine.keyring(self.room, &id, &[*device])));
                if stored.is_some_and(|stored| !stored.wraps.is_empty()) {
                    self.run.recorder.history().keyrings.wrapped.push((*device, message.sequence.0));
                }
            }
        }
    }
}

fn stuck(step: &str, why: impl std::fmt::Display) -> Violation {
    liveness(format!("the encrypted room: {step}: {why}"))
}

impl Run {
    /// Makes the encrypted room, and starts its clients.
    pub(crate) async fn start_keyrings(&self, plan: &Plan) -> Result<Running, Violation> {
        let vault = Box::pin(Vault::make(self, plan.seed)).await.map_err(|error| stuck("set up", error))?;
        let it = vault.clone();
        let clients = self.handle.spawn_in(Domain::HARNESS, async move {
            let (device, ..) = futures::join!(
                Box::pin(it.change_devices(it.random(0))),
                Box::pin(it.change_members(it.random(1))),
                Box::pin(it.publish(&it.kay, 8, it.random(2))),
                Box::pin(it.publish(&it.lee, 1, it.random(3))),
                Box::pin(it.read_along(it.random(4))),
            );
            device
        });
        Ok(Running { vault, clients })
    }
}

impl Running {
    /// Waits for the last steps of the clients, after the load was stopped.
    pub(crate) async fn finish(self) -> Result<Quiet, Violation> {
        let step = "end the clients";
        let ended = SimRuntime::timeout(PATIENCE, self.clients).await.map_err(|_| stuck(step, "no answer"))?;
        let device = ended.map_err(|_| stuck(step, "a panic"))?.map_err(|error| stuck("change a device", error))?;
        Ok(Quiet { vault: self.vault, device })
    }
}

impl Quiet {
    /// Lets a new program of every user read the whole room.
    pub(crate) async fn read_all(self) -> Result<(), Violation> {
        let read = SimRuntime::timeout(PATIENCE, Box::pin(self.vault.read_all(self.device))).await;
        read.map_err(|_| stuck("read", "no answer"))?.map_err(|error| stuck("read", error))
    }
}
