//! Members talk in a room with letters and in one with keyrings while one node after another is killed. Then the nodes'
//! raw disks, logs, process memory and a backup are searched for the messages with their headers, the values of a key,
//! a lock and a schedule, the members' private keys and the secrets of the keyrings (P7, I12). Messages to a plaintext
//! room must be found: otherwise the search proves nothing.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use serde_json::{Value, json};
use unibus_client::e2e::Sealer;
use unibus_client::internal::open_sealed;
use unibus_client::proto::files::Identity;
use unibus_client::state::{RoomState, StateError, When};
use unibus_client::{Client, Item, Message, Publisher, RoomSettings, Start, SubscribeOptions};
use unibus_proto::subject::{Subject, SubjectFilter};
use unibus_proto::v1::{RoomPolicy, RoomRole, UserRole};
use unibus_sim::clients::backups;
use unibus_sim::root;
use unibus_sim_node::invariants::Violation;
use unibus_sim_node::sim::random::Random;

use super::canary::search::{Found, Search};
use crate::real::fault::Deed;
use crate::real::floor::{FloorConfig, minted};
use crate::real::stage::Stage;

mod keyrings;
pub mod search;

const LETTERS: &str = "canary.letters";
const KEYRINGS: &str = "canary.keyrings";
const PLAIN: &str = "canary.plain";
/// Number of messages that are published at a time.
const TOGETHER: u64 = 50;
/// Repetitions of the searched word in a message.
const REPEATED: usize = 16;

/// Settings of the scenario.
#[derive(Clone, Debug)]
pub struct CanaryConfig {
    /// Seed of the messages.
    pub seed: u64,
    /// Messages to each of the three rooms, for each node that is killed.
    pub messages: u64,
    /// Settings of the nodes.
    pub floor: FloorConfig,
}

/// Results of the scenario.
#[derive(Debug, Default)]
pub struct CanaryReport {
    /// Messages of the encrypted rooms that the other member read.
    pub read: u64,
    /// Bytes that were searched, by place.
    pub searched: BTreeMap<&'static str, u64>,
    /// Number of times that the word of the plaintext room was found, by place.
    pub control: BTreeMap<&'static str, u64>,
    /// Broken promises.
    pub violations: Vec<Violation>,
    /// Directory with images and logs, if a promise was broken.
    pub kept: Option<PathBuf>,
}

impl CanaryReport {
    /// 0 pass, 1 a promise is broken, 2 not even plaintext was found.
    pub fn exit_code(&self) -> u8 {
        let finds = |place| self.control.get(place).is_some_and(|hits| *hits > 0);
        match self.violations.is_empty() {
            false => 1,
            true if finds(DISK) && finds(MEMORY) && finds(BACKUP) => 0,
            true => 2,
        }
    }

    /// The report as JSON.
    pub fn to_json(&self) -> Value {
        let violation =
            |violation: &Violation| json!({ "invariant": violation.invariant, "what": violation.what.clone() });
        json!({
            "schema": "unibus.chaos.v1.canary",
            "exit_code": self.exit_code(),
            "read_by_a_member": self.read,
            "searched_bytes": self.searched,
            "plaintext_control_found": self.control,
            "violations": self.violations.iter().map(violation).collect::<Vec<_>>(),
            "kept": self.kept,
        })
    }

    fn broken(&mut self, what: String) {
        self.violations.push(Violation { invariant: "P7", what });
    }

    /// Records the hits in one place of `owner`. The first secret is that of the plaintext room, which must be found.
    fn note(&mut self, place: &'static str, owner: &str, found: Found, secrets: &[(String, Vec<u8>)]) {
        for ((secret, form), times) in found {
            match secret {
                0 => *self.control.entry(place).or_default() += times,
                _ => self.broken(format!("{place} of {owner}: {} was found {times} times, {form}", secrets[secret].0)),
            }
        }
    }
}

const DISK: &str = "raw disks";
const LOG: &str = "logs";
const MEMORY: &str = "memory";
const BACKUP: &str = "backup";

/// Runs the scenario.
pub async fn run(config: &CanaryConfig) -> Result<CanaryReport, String> {
    let mut stage = Stage::set(&config.floor, 1).await?;
    let mut report = CanaryReport::default();
    let ran = play(config, &mut stage, &mut report).await;
    report.kept = stage.strike(ran, !report.violations.is_empty())?;
    Ok(report)
}

async fn play(config: &CanaryConfig, stage: &mut Stage, report: &mut CanaryReport) -> Result<(), String> {
    let mut random = Random::stream(config.seed, "canary", 0);
    let [sealed, plain] = [(); 2].map(|()| word(&mut random));
    let keys = tempfile::tempdir_in(&config.floor.dir).map_err(|error| format!("make a directory: {error}"))?;
    let (alice, bob) = (Member::join(stage, "alice", &keys).await?, Member::join(stage, "bob", &keys).await?);
    let entitled = root::entitle(stage.client(), &alice.identity.handle, "canary.>").await;
    entitled.map_err(|error| format!("let alice create the rooms: {error}"))?;
    let rooms = Rooms::make(&alice, &bob).await?;
    for at in 0..stage.floor.nodes.len() {
        let (talk, deeds) = (rooms.talk(config.messages, [&sealed, &plain]), stage.act(at, Deed::Kill));
        let (talked, killed) = tokio::join!(talk, deeds);
        talked.and(killed)?;
        stage.act(at, Deed::Start).await?;
        stage.all_ready().await;
        eprintln!("{} was killed while the rooms were written to", stage.floor.nodes[at].name);
    }
    report.violations.extend(stage.take_broken());
    report.read = bob.reads(LETTERS, &sealed).await? + bob.reads(KEYRINGS, &sealed).await?;
    let expected = 2 * config.messages * stage.floor.nodes.len() as u64;
    if report.read != expected {
        report.broken(format!("a member reads {} of {expected} messages", report.read));
    }
    Box::pin(alice.stores(&sealed)).await.map_err(|error| format!("store values: {error}"))?;

    let mut secrets = vec![("the words of the plaintext room".to_owned(), plain.into_bytes())];
    secrets.push(("the words of the encrypted rooms".to_owned(), sealed.into_bytes()));
    secrets.extend(keyrings::secrets(&alice.client, KEYRINGS).await?);
    for member in [alice, bob] {
        let named = |(key, secret)| (format!("{key} of {}", member.identity.handle), secret);
        secrets.extend(["the user key", "the device key", "the Olm key"].into_iter().zip(member.secrets).map(named));
    }
    look_in_backup(stage.client(), &secrets, report).await?;
    tokio::task::block_in_place(|| look(stage, &secrets, report)).map_err(|error| format!("search the nodes: {error}"))
}

/// Takes a backup, and searches its record and its files as the nodes send them.
async fn look_in_backup(
    admin: &Client,
    secrets: &[(String, Vec<u8>)],
    report: &mut CanaryReport,
) -> Result<(), String> {
    let mut files = BTreeMap::new();
    let record = backups::fetch(admin, &mut files).await.map_err(|error| format!("take a backup: {error}"))?;
    let search = Search::new(secrets.iter().map(|(_, secret)| &secret[..]))?;
    let mut found = Found::new();
    for file in files.into_values().chain([prost::Message::encode_to_vec(&record).into()]) {
        search.read(&file[..], &mut found).map_err(|error| format!("search the backup: {error}"))?;
        *report.searched.entry(BACKUP).or_default() += file.len() as u64;
    }
    report.note(BACKUP, "the cluster", found, secrets);
    Ok(())
}

/// Searches each place of each node.
fn look(stage: &Stage, secrets: &[(String, Vec<u8>)], report: &mut CanaryReport) -> Result<(), String> {
    let search = Search::new(secrets.iter().map(|(_, secret)| &secret[..]))?;
    for node in &stage.floor.nodes {
        node.disk.sync()?;
        for place in [DISK, LOG, MEMORY] {
            let mut found = Found::new();
            let searched = match place {
                DISK => search.file(node.disk.image(), &mut found),
                LOG => search.file(&node.process.log_path(), &mut found),
                _ => search.memory(node.process.id().unwrap_or_default(), &mut found),
            };
            let searched = searched.map_err(|error| format!("{place} of {}: {error}", node.name))?;
            *report.searched.entry(place).or_default() += searched;
            report.note(place, &node.name, found, secrets);
        }
    }
    Ok(())
}

/// A random word of 24 letters that occurs nowhere else.
fn word(random: &mut Random) -> String {
    (0..24).map(|_| char::from(b'a' + random.below(26) as u8)).collect()
}

/// A user with a device.
struct Member {
    identity: Identity,
    /// Private keys: the user's, and the two of the device.
    secrets: Vec<Vec<u8>>,
    client: Client,
    sealer: Sealer,
}

impl Member {
    async fn join(stage: &Stage, handle: &str, keys: &tempfile::TempDir) -> Result<Self, String> {
        let (identity, secrets) = minted(handle)?;
        let added = stage.client().add_user(&identity.public_card(), UserRole::Member).await;
        added.map_err(|error| format!("add {handle}: {error}"))?;
        let client = stage.floor.client_of(&identity, None).await?;
        let sealer = Sealer::new(client.clone(), keys.path());
        Ok(Self { identity, secrets, client, sealer })
    }

    /// Stores a word in the room with keyrings: in a key, in a lock, and in a schedule that fires at once.
    async fn stores(&self, word: &str) -> Result<(), StateError> {
        let state = RoomState::open(self.sealer.fork(), &KEYRINGS.parse().expect("a subject")).await?;
        let value = word.repeat(REPEATED);
        state.schedule("canary", When::after(Duration::ZERO), value.clone()).await?;
        state.put("canary", value.clone()).await?;
        state.lock("canary").value(value).await?.release().await
    }

    /// Number of messages in an encrypted room that the member can read and that contain `word`.
    async fn reads(&self, subject: &str, word: &str) -> Result<u64, String> {
        let failed = |error| format!("{} reads: {error}", self.identity.handle);
        let options = SubscribeOptions { until_end: true, ..SubscribeOptions::default() };
        let filter: SubjectFilter = subject.parse().map_err(|error| format!("{error}"))?;
        let mut subscription = self.client.subscribe(&filter, Start::Earliest, options).await.map_err(failed)?;
        let mut read = 0;
        while let Some(item) = subscription.next().await {
            if let Item::Message(message) = item.map_err(failed)? {
                let opened = self.sealer.open(message).await.map_err(failed)?;
                read += u64::from(String::from_utf8_lossy(&opened.message.body).contains(word));
            }
        }
        Ok(read)
    }
}

/// A publisher for each of the three rooms.
struct Rooms {
    sealed: Vec<Publisher>,
    plain: Publisher,
}

impl Rooms {
    async fn make(speaker: &Member, listener: &Member) -> Result<Self, String> {
        let failed = |error| format!("make the rooms: {error}");
        let [letters, keyrings, plain] = [LETTERS, KEYRINGS, PLAIN].map(|it| it.parse::<Subject>().expect("a subject"));
        let policy = RoomPolicy { persist: true, ..RoomPolicy::default() };
        speaker.client.create_room(&plain, policy).await.map_err(failed)?;

        let mut sealed = Vec::new();
        for (subject, has_keyrings) in [(&letters, false), (&keyrings, true)] {
            let settings = RoomSettings::new(RoomPolicy { encrypt: true, ..policy }).keyrings(has_keyrings);
            speaker.client.create_room_with(subject, settings).await.map_err(failed)?;
            speaker.client.add_member(subject, &listener.identity.handle, RoomRole::Member).await.map_err(failed)?;
            // From here on the listener has keys with which it can be sent letters.
            listener.sealer.resolve(subject).await.map_err(failed)?;
            sealed.push(open_sealed(&speaker.sealer, subject).await.map_err(failed)?);
        }
        Ok(Self { sealed, plain: speaker.client.publisher(&plain).open().await.map_err(failed)? })
    }

    /// Publishes each word to its rooms.
    async fn talk(&self, messages: u64, [sealed, plain]: [&str; 2]) -> Result<(), String> {
        let failed = |error| format!("publish: {error}");
        for first in (0..messages).step_by(TOGETHER as usize) {
            let numbers = first..messages.min(first + TOGETHER);
            let say = |word: &str| -> Vec<Message> {
                let message = |number| Message::new(format!("{number} {word}").repeat(REPEATED)).header("order", word);
                numbers.clone().map(message).collect()
            };
            let mut receipts = Vec::new();
            for (publisher, word) in self.sealed.iter().map(|it| (it, sealed)).chain([(&self.plain, plain)]) {
                for message in say(word) {
                    receipts.push(publisher.enqueue(message).await.map_err(failed)?);
                }
            }
            futures::future::try_join_all(receipts).await.map_err(failed)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_search_that_finds_no_plaintext_proves_nothing() {
        let report = |control| CanaryReport { control: BTreeMap::from(control), ..CanaryReport::default() };
        assert_eq!(report([(DISK, 0), (MEMORY, 1), (BACKUP, 1)]).exit_code(), 2);
        assert_eq!(report([(DISK, 1), (MEMORY, 1), (BACKUP, 0)]).exit_code(), 2);
        assert_eq!(report([(DISK, 1), (LOG, 1), (BACKUP, 1)]).exit_code(), 2);
        let mut finds = report([(DISK, 1), (MEMORY, 1), (BACKUP, 1)]);
        assert_eq!(finds.exit_code(), 0);
        finds.broken("found".into());
        assert_eq!(finds.exit_code(), 1);
    }
}
