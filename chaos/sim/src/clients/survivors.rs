//! Clients that outlive a restore: a subscriber, a worker, and the devices of an encrypted room. Each has seen more than the
//! backup has, and keeps its state in memory.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use openraft_rt::AsyncRuntime;
use unibus_client::e2e::Sealer;
use unibus_client::internal::open_sealed;
use unibus_client::{
    Client, Consumer, Error, ErrorCode, Item, Message, RoomSettings, Start, SubscribeOptions, Subscription,
};
use unibus_host::files::Identity;
use unibus_proto::id::ConsumerName;
use unibus_proto::position::Sequence;
use unibus_proto::subject::{Subject, SubjectFilter};
use unibus_proto::v1::{ConsumerSettings, DeviceKind, RoomPolicy, RoomRole, UserRole};
use unibus_sim_node::cluster::Saved;
use unibus_sim_node::history::survivors::Survived;
use unibus_sim_node::sim::random::Random;
use unibus_sim_node::sim::runtime::SimRuntime;

use super::backups;

const LOG: &str = "outlive.log";
const SECRETS: &str = "outlive.secrets";
/// Messages of one phase. The new ones end before, at or behind the subscriber's old position.
const MESSAGES_MAX: u64 = 6;
/// Longest wait of the subscriber for an entry.
const PATIENCE: Duration = Duration::from_secs(60);
/// Longer than the run, so that no job is due again.
const ACK_WAIT_MS: u64 = 3_600_000;

fn subject(name: &str) -> Subject {
    name.parse().expect("a subject")
}

fn filter(name: &str) -> SubjectFilter {
    name.parse().expect("a filter")
}

fn name() -> ConsumerName {
    "outlive".parse().expect("a valid name")
}

/// A member of the encrypted room.
struct Member {
    client: Client,
    sealer: Sealer,
}

impl Member {
    async fn new(client: Client, dir: &Path) -> Result<Self, Error> {
        let sealer = Sealer::new(client.clone(), dir);
        sealer.resolve(&subject(SECRETS)).await?;
        Ok(Self { client, sealer })
    }

    async fn add(admin: &Client, handle: &str, dir: &Path, random: &mut Random) -> Result<Self, Error> {
        let handle = handle.parse().expect("a handle");
        let identity = Identity::generate(handle, DeviceKind::Service, 1, |buffer| random.fill(buffer));
        admin.add_user(&identity.public_card(), UserRole::Member).await?;
        admin.add_member(subject(SECRETS), &identity.handle, RoomRole::Member).await?;
        Self::new(admin.as_user(identity), dir).await
    }

    async fn say(&self) -> Result<(), Error> {
        open_sealed(&self.sealer, &subject(SECRETS)).await?.send("a secret").await.map(drop)
    }

    /// Reads the whole room, and returns whether its last message opens.
    async fn opens_last(&self) -> Result<bool, Error> {
        let options = SubscribeOptions { until_end: true, ..SubscribeOptions::default() };
        let mut items = self.client.subscribe(&filter(SECRETS), Start::Earliest, options).await?;
        let mut opens = false;
        while let Some(item) = items.next().await {
            if let Item::Message(message) = item? {
                opens = self.sealer.open(message).await?.refusal.is_none();
            }
        }
        Ok(opens)
    }
}

/// The clients.
pub(crate) struct Survivors {
    random: Random,
    admin: Member,
    /// Stays a member.
    reader: Member,
    /// Is removed after the backup.
    removed: Member,
    subscription: Subscription,
    worker: Consumer,
    /// The jobs that the worker has fetched since the backup.
    held: Vec<Sequence>,
    /// The first sequence of the log that is not in the backup.
    cut: u64,
}

impl Survivors {
    /// Creates the rooms, and uses them.
    pub async fn begin(client: Client, dir: &Path, mut random: Random) -> Result<Self, Error> {
        let plaintext = RoomPolicy { persist: true, ..RoomPolicy::default() };
        client.create_room(&subject(LOG), plaintext).await?;
        let settings = ConsumerSettings { ack_wait_ms: ACK_WAIT_MS, ..ConsumerSettings::default() };
        client.put_consumer(subject(LOG), &name(), settings, Start::Earliest).await?;
        let encrypted = RoomSettings::new(RoomPolicy { encrypt: true, ..plaintext }).keyrings(random.chance(500_000));
        client.create_room_with(&subject(SECRETS), encrypted).await?;

        let reader = Member::add(&client, "stays", dir, &mut random).await?;
        let removed = Member::add(&client, "leaves", dir, &mut random).await?;
        let admin = Member::new(client.clone(), dir).await?;
        admin.sealer.resolve(&subject(SECRETS)).await?.expect("it is encrypted");
        let subscription = client.subscribe(&filter(LOG), Start::Latest, SubscribeOptions::default()).await?;
        let worker = client.consumer(subject(LOG), name());
        let mut survivors = Self { random, admin, reader, removed, subscription, worker, held: vec![], cut: 0 };

        let kept = survivors.publish().await?;
        survivors.read(&kept, &mut Survived::default()).await?;
        survivors.worker.ack(fetch(&survivors.worker, kept.len()).await?).await?;
        survivors.cut = kept[kept.len() - 1] + 1;
        if survivors.random.chance(500_000) {
            survivors.admin.say().await?;
        }
        Ok(survivors)
    }

    /// Takes the backup.
    pub async fn back_up(&self) -> Result<Saved, Error> {
        let mut files = BTreeMap::new();
        let record = backups::fetch(&self.admin.client, &mut files).await?;
        Ok(Saved { began: 0, record, files })
    }

    /// Makes changes that the backup lacks, and has every client see them.
    pub async fn get_ahead(&mut self) -> Result<(), Error> {
        let lost = self.publish().await?;
        self.read(&lost, &mut Survived::default()).await?;
        self.held = fetch(&self.worker, lost.len()).await?;

        self.admin.say().await?;
        match self.admin.client.remove_member(subject(SECRETS), &self.removed.client.identity().handle).await {
            // The admin's device has repeated the removal after an earlier restore.
            Err(error) if error.code == ErrorCode::UserNotFound => {}
            removed => drop(removed?),
        }
        let owner = &self.reader.client;
        let fill = |bytes: &mut [u8]| self.random.fill(bytes);
        let device = owner.identity().add_device(owner.cluster_id(), 1, fill, |_| ());
        owner.add_device(&device.expect("the first device has the user's key")).await?;
        self.admin.say().await?;
        self.reader.opens_last().await.map(drop)
    }

    /// Uses the restored cluster, and returns what each client has found.
    pub async fn go_on(&mut self) -> Result<Survived, Error> {
        let stored = self.publish().await?;
        let mut survived = Survived { cut: self.cut, stored: stored.clone(), ..Survived::default() };
        self.read(&stored, &mut survived).await?;

        // Another worker has the new jobs when the first one reports the lost ones, which had the same sequences.
        let client = &self.admin.client;
        let other = client.consumer(subject(LOG), name());
        let jobs = fetch(&other, stored.len()).await?;
        self.worker.ack(std::mem::take(&mut self.held)).await?;
        survived.unacked = client.consumers(subject(LOG)).await?.iter().map(|consumer| consumer.unacked).sum();
        other.ack(jobs).await?;

        // The reader has seen the removal. It comes first, because the admin's device repeats the removal in the
        // background, and the nodes then refuse the removed member whatever keys it has.
        self.reader.say().await?;
        survived.removed_reads = self.removed_opens_last().await?;
        self.admin.say().await?;
        survived.member_reads = self.reader.opens_last().await?;
        survived.removed_reads |= self.removed_opens_last().await?;
        Ok(survived)
    }

    async fn removed_opens_last(&self) -> Result<bool, Error> {
        match self.removed.opens_last().await {
            Err(error) if matches!(error.code, ErrorCode::RoomNotFound | ErrorCode::Forbidden) => Ok(false),
            opens => opens,
        }
    }

    /// Publishes some messages to the log, and returns their sequences.
    async fn publish(&mut self) -> Result<Vec<u64>, Error> {
        let publisher = self.admin.client.publisher(subject(LOG)).open().await?;
        let mut sequences = Vec::new();
        for _ in 0..self.random.between(1, MESSAGES_MAX) {
            sequences.push(publisher.send(Message::new("a job")).await?.sequence.0);
        }
        Ok(sequences)
    }

    /// Reads the log up to the last of the `stored` messages, unless that does not arrive.
    async fn read(&mut self, stored: &[u64], survived: &mut Survived) -> Result<(), Error> {
        while survived.read.last() != stored.last() {
            match SimRuntime::timeout(PATIENCE, self.subscription.next()).await {
                Ok(Some(Ok(Item::Message(message)))) => survived.read.push(message.sequence.0),
                Ok(Some(Ok(_))) => {}
                Ok(Some(Err(error))) => survived.told.push(error.cut().ok_or(error)?.0),
                Ok(None) | Err(_) => break,
            }
        }
        Ok(())
    }
}

/// Fetches this many jobs, as far as they arrive.
async fn fetch(worker: &Consumer, count: usize) -> Result<Vec<Sequence>, Error> {
    let mut jobs = Vec::new();
    while jobs.len() < count {
        let fetched = worker.fetch(count as u32, PATIENCE).await?;
        if fetched.is_empty() {
            break;
        }
        jobs.extend(fetched.iter().map(|fetched| fetched.message.sequence));
    }
    Ok(jobs)
}
