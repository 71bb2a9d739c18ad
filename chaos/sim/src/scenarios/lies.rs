//! Nodes that lie to a member of a room with letters (P7). The real SDK must detect each lie, say which it is, and
//! encrypt nothing for anybody else.
//!
//! A lie that signed facts and pins decide is a row of `proto/trust/tests/lies.json`. The scenarios of lies keep what needs
//! the SDK around those decisions: one lie for each call that must ask, and those about its keys and its stored state.

use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use unibus_client::e2e::{Opener, Refusal, Sealer};
use unibus_client::internal::open_sealed;
use unibus_client::{Client, ClientConfig, Error, Item, Received, RosterChange, Start, SubscribeOptions};
use unibus_host::files::Identity;
use unibus_proto::id::RoomId;
use unibus_proto::position::Sequence;
use unibus_proto::subject::Subject;
use unibus_proto::v1::{
    ClaimKeysResponse, ConsumerSettings, DeviceKind, DeviceList, EpochBump, FetchResponse, GetDeviceListResponse,
    GetRoomResponse, Header, KeyBackup, ListRestoresResponse, OneTimeKey, ReadBackupResponse, ReadRosterResponse,
    RestoreNotice, Room, RoomPolicy, RoomRole, RosterEntry, RosterEvent, RosterOp, Signed, UserRole,
};
use unibus_sim_node::invariants::Violation;
use unibus_sim_node::plan::Plan;
use unibus_sim_node::sim::random::Random;

use super::keyring_lies::{Failure, event_of};
use super::scene::with_letters;
use super::{signing_lies, state_lies};
use crate::liar::Liar;
use crate::root;
use crate::run::{Report, Run, locked, scripted};

const INVARIANT: &str = "P7 a node's lies are detected";

/// Plays all lies, one after another, and then those about values and schedules.
pub fn lying_nodes(seed: u64, trace: Option<&Path>) -> Report {
    let plan = Plan { nodes: 3, rooms: 1, faults: Vec::new(), ..Plan::of_seed(seed) };
    scripted(&plan, trace, script)
}

async fn script(run: &Run, plan: &Plan) -> Result<(), Violation> {
    let rooms = run.set_up(plan).await?;
    let dir = tempfile::tempdir().map_err(|error| broken(format!("a directory: {error}")))?;
    let scene = Scene::set(run, plan, dir.path()).await.map_err(|error| broken(format!("without a lie: {error}")))?;
    scene.about_people().await?;
    Box::pin(scene.about_messages()).await.map_err(|error| broken(format!("reading without a lie: {error}")))??;
    scene.about_work().await.map_err(|error| broken(format!("working without a lie: {error}")))??;
    scene.about_the_roster().await?;
    scene.about_removal().await.map_err(|error| broken(format!("removing without a lie: {error}")))??;
    let keys = dir.path().join("signing");
    let signing = signing_lies::play(&scene.liar, &scene.alice, &scene.bob.identity().handle, &keys);
    Box::pin(signing).await.map_err(|Failure(what)| broken(what))?;
    Box::pin(state_lies::play(run, dir.path())).await.map_err(|Failure(what)| broken(what))?;
    run.publish(rooms[0], "after").await;
    run.converge().await?;
    run.scan(&rooms).await
}

fn broken(what: String) -> Violation {
    Violation { invariant: INVARIANT, what }
}

/// Alice, to whom all nodes lie, and Bob, a member of the same room.
struct Scene<'a> {
    run: &'a Run,
    subject: Subject,
    liar: Liar,
    alice: Client,
    sealer: Sealer,
    bob: Client,
    bobs: Sealer,
    /// Bob's outdated device list.
    first_devices: GetDeviceListResponse,
    mallory: Identity,
    dir: &'a Path,
}

impl<'a> Scene<'a> {
    async fn set(run: &'a Run, plan: &Plan, dir: &'a Path) -> Result<Self, Error> {
        let [alice, bob] = run.members(plan);
        let honest = run.client().await;
        honest.add_user(&bob.public_card(), UserRole::Member).await?;
        let subject: Subject = "team.secrets".parse().expect("a subject");
        honest.create_room_with(&subject, with_letters()).await?;
        let load = run.load();
        let bob = load.connect(&run.platform(620), &bob, None).await;

        // Bob gets a second device before joining, so that the room stays in its first epoch.
        let first_devices = honest.device_list(&bob.identity().handle).await?;
        let mut random = Random::stream(1, "laptop", 0);
        let laptop = bob.identity().add_device(load.cluster, 1, |bytes| random.fill(bytes), |_| ());
        bob.add_device(&laptop.expect("the first device has the user key")).await?;
        honest.add_member(&subject, &bob.identity().handle, RoomRole::Member).await?;

        let bobs = Sealer::new(bob.clone(), &dir.join("bob"));
        bobs.resolve(&subject).await?;
        let liar = Liar::new(run.platform(621));
        let config = ClientConfig { cluster_id: Some(load.cluster), ..ClientConfig::new(load.addresses.clone()) };
        let alice = Client::connect(liar.platform(), config, alice).await?;
        let sealer = Sealer::new(alice.clone(), &dir.join("alice"));
        let mut random = Random::stream(plan.seed, "mallory", 0);
        // Mallory uses bob's handle.
        let name = bob.identity().handle.clone();
        let mallory = Identity::generate(name, DeviceKind::Service, 1, |buffer| random.fill(buffer));
        let scene = Self { run, subject, liar, alice, sealer, bob, bobs, first_devices, mallory, dir };
        scene.say(&scene.sealer, "to bob").await?;
        Ok(scene)
    }

    async fn say(&self, sealer: &Sealer, text: &'static str) -> Result<(), Error> {
        let room = sealer.resolve(&self.subject).await?;
        room.ok_or_else(|| Error::new(unibus_client::ErrorCode::NotEncrypted, "it would be sent as plaintext"))?;
        open_sealed(sealer, &self.subject).await?.send(text).await.map(drop)
    }

    /// Checks that alice publishes nothing while this lie is told, and that the error contains `says`.
    async fn refuses(&self, lie: &str, sealer: &Sealer, says: &str) -> Result<(), Violation> {
        let said = self.say(sealer, "for bob alone").await;
        self.liar.be_honest();
        self.judge(lie, said, says)
    }

    fn judge<T>(&self, lie: &str, done: Result<T, Error>, says: &str) -> Result<(), Violation> {
        match done {
            Ok(_) => Err(broken(format!("{lie} was believed"))),
            Err(error) if !error.message.contains(says) => {
                Err(broken(format!("{lie}: it says {:?}, expected {says:?}", error.message)))
            }
            Err(_) => {
                *locked(&self.run.fired).entry("lie-found-out").or_default() += 1;
                Ok(())
            }
        }
    }

    /// A sealer without stored state, as on a new device.
    fn stranger(&self, name: &str) -> Sealer {
        Sealer::new(self.alice.clone(), &self.dir.join(name))
    }

    async fn about_people(&self) -> Result<(), Violation> {
        let cluster = self.alice.cluster_id();
        let (list, bundles) = self.mallory.device_list(cluster).expect("mallory has a user key");
        let (user_key, device_list) = (Bytes::copy_from_slice(self.mallory.user_key.as_bytes()), Some(list));
        let other = GetDeviceListResponse { user_key, device_list, bundles };
        self.liar.tell("GetDeviceList", move |answer: &mut GetDeviceListResponse| {
            if answer.device_list.as_ref().is_some_and(|list| owner(list) == "bob") {
                *answer = other.clone();
            }
        });
        self.refuses(
            "another key of bob",
            &self.stranger("key"),
            "different key for this user than the one the room's admins signed",
        )
        .await?;

        let mallory = self.mallory.clone();
        self.liar.tell("ClaimKeys", move |answer: &mut ClaimKeysResponse| {
            let signed = answer.keys.iter_mut().filter_map(|claimed| claimed.key.as_mut());
            signed.for_each(|signed| {
                let key: OneTimeKey = signed.decode_unverified().expect("a key");
                let key = OneTimeKey { key: mallory.curve25519_key().to_vec().into(), ..key };
                *signed = Signed::sign(cluster, &key, &[&mallory.device_key]);
            });
        });
        self.refuses("a swapped one-time key", &self.stranger("one-time"), "one-time key of device").await?;
        self.about_the_past().await
    }

    /// Lies that contradict what alice's device has already seen.
    async fn about_the_past(&self) -> Result<(), Violation> {
        let failed = |error: Error| broken(format!("without a lie: {error}"));
        let before = self.first_devices.clone();
        self.say(&self.stranger("alice"), "to both devices of bob").await.map_err(failed)?;
        self.liar.tell("GetDeviceList", move |answer: &mut GetDeviceListResponse| {
            if answer.device_list.as_ref().is_some_and(|list| owner(list) == "bob") {
                *answer = before.clone();
            }
        });
        self.refuses("an older device list", &self.stranger("alice"), "was seen before").await?;

        self.liar.tell("GetRoom", |answer: &mut GetRoomResponse| {
            let policy = answer.room.as_mut().and_then(|room| room.policy.as_mut());
            policy.into_iter().for_each(|policy| policy.encrypt = false);
        });
        self.refuses("that the room is not encrypted", &self.sealer, "was created encrypted").await?;

        let cluster = self.alice.cluster_id();
        let backup = KeyBackup {
            user: "alice".into(),
            version: 9,
            key_check: vec![1; 32].into(),
            created_ms: 1,
            revoked_devices: None,
        };
        let planted = Signed::sign(cluster, &backup, &[self.mallory.user_signer().expect("mallory has a user key")]);
        let answer = ReadBackupResponse { backup: Some(planted), ..ReadBackupResponse::default() };
        self.liar.tell("ReadBackup", move |told: &mut ReadBackupResponse| *told = answer.clone());
        let read = self.sealer.backup().await;
        self.liar.be_honest();
        self.judge("a planted backup", read, "a node has planted it")
    }

    /// A consumer of one room must not hand out messages of another one.
    async fn about_work(&self) -> Result<Result<(), Violation>, Error> {
        let name = "work".parse().expect("a name");
        self.alice.put_consumer(&self.subject, &name, ConsumerSettings::default(), Start::Earliest).await?;
        self.liar.tell("Fetch", |answer: &mut FetchResponse| {
            answer.batch.iter_mut().for_each(|batch| batch.subject = "ops.plain".into());
        });
        let fetched = self.alice.consumer(&self.subject, name).fetch(10, Duration::from_secs(5)).await;
        self.liar.be_honest();
        Ok(self.judge("work from another room", fetched, "the node delivered a message of the wrong room ops.plain"))
    }

    /// Validly signed rosters that make eve, a user of the cluster, a reader. Each is shown to a new program of alice's
    /// device.
    async fn about_the_roster(&self) -> Result<(), Violation> {
        let failed = |error: Error| broken(format!("changing members without a lie: {error}"));
        let eve = self.outsider().await.map_err(failed)?;
        let room = self.alice.room(&self.subject).await.map_err(failed)?;
        let invented = invent_roster(&eve, self.alice.identity(), &room, self.alice.cluster_id());
        let show = |entries: Vec<RosterEntry>| {
            self.liar.tell("ReadRoster", move |answer: &mut ReadRosterResponse| {
                answer.entries = if answer.entries.is_empty() { Vec::new() } else { entries.clone() };
            });
        };
        let program = self.stranger("alice");
        for lie in ["an invented roster", "an invented roster, at the second attempt"] {
            show(invented.clone());
            self.refuses(lie, &program, "two different creations").await?;
        }
        show(invented);
        self.judge(
            "an invented roster as a restore",
            program.restored_roster(&self.subject).await,
            "creation event differs",
        )?;
        show(Vec::new());
        self.refuses("an empty roster", &program, "found no event").await?;

        // A restore that only loses a new member needs no confirmation.
        self.alice.add_member(&self.subject, &eve.handle, RoomRole::Member).await.map_err(failed)?;
        let running = self.stranger("alice");
        running.resolve(&self.subject).await.map_err(failed)?;
        self.end_roster_at(room.roster_height);
        self.stranger("alice").resolve(&self.subject).await.map_err(failed)?;
        self.liar.be_honest();

        self.alice.remove_member(&self.subject, &eve.handle).await.map_err(failed)?;
        self.say(&program, "without eve").await.map_err(failed)?;
        for program in [&self.stranger("alice"), &running] {
            self.end_roster_at(room.roster_height + 1);
            self.invent_restore();
            self.refuses("a roster from before a removal", program, "room accept-restore team.secrets").await?;
        }

        self.end_roster_at(room.roster_height + 1);
        let restored = running.restored_roster(&self.subject).await.map_err(failed)?;
        let restored = restored.filter(|restored| restored.members.contains(&eve.handle));
        let restored = restored.ok_or_else(|| broken("a restored roster does not name who is back".into()))?;
        running.accept_restored(&restored).await.map_err(failed)?;
        self.say(&self.stranger("alice"), "after a confirmed restore").await.map_err(failed)?;
        self.liar.be_honest();
        Ok(())
    }

    /// Claims that a restore has lost all changes, in a notice that the client authority has not signed.
    fn invent_restore(&self) {
        self.liar.tell("ListRestores", |answer: &mut ListRestoresResponse| {
            let signatures = vec![vec![1; 32].into()];
            answer.history = u64::MAX;
            answer.notices = vec![RestoreNotice {
                history: u64::MAX,
                lost_from_ms: 0,
                lost_until_ms: u64::MAX,
                signatures,
                access: None,
            }];
        });
    }

    /// Adds a user who is no member of the room, with a device that can be given keys.
    async fn outsider(&self) -> Result<Identity, Error> {
        let mut random = Random::stream(1, "eve", 0);
        let handle = "eve".parse().expect("a handle");
        let eve = Identity::generate(handle, DeviceKind::Service, 1, |buffer| random.fill(buffer));
        self.alice.add_user(&eve.public_card(), UserRole::Member).await?;
        let client = self.run.load().connect(&self.run.platform(622), &eve, None).await;
        let own: Subject = "eve.own".parse().expect("a subject");
        client.create_room_with(&own, with_letters()).await?;
        Sealer::new(client, &self.dir.join("eve")).resolve(&own).await?;
        Ok(eve)
    }

    /// Hides the roster's events above `height`. An unsigned bump stands in for the epoch of a hidden removal.
    fn end_roster_at(&self, height: u64) {
        self.liar.tell("ReadRoster", move |answer: &mut ReadRosterResponse| {
            answer.entries.retain(|entry| {
                let event = entry.event.as_ref().and_then(|event| event.decode_unverified::<RosterEvent>().ok());
                event.is_some_and(|event| event.height <= height)
            });
            if let Some(last) = answer.entries.last() {
                answer.bumps.push(EpochBump { epoch: 1, from_sequence: last.sequence + 1, ..EpochBump::default() });
            }
        });
    }

    /// Only the signature of an admin who removed the room frees its subject for another one.
    async fn about_removal(&self) -> Result<Result<(), Violation>, Error> {
        let other = self.alice.create_room_with(&"team.other".parse().expect("a subject"), with_letters()).await?.room;
        self.liar.tell("GetRoom", move |answer: &mut GetRoomResponse| answer.room = Some(other.clone()));
        let says = "does not begin with a signed creation of team.secrets";
        if let Err(believed) = self.refuses("another room in its place", &self.stranger("alice"), says).await {
            return Ok(Err(believed));
        }

        // Bob is entitled to the subject, but was no admin of its first room. Alice's key store misses the removal.
        root::entitle(&self.alice, &self.bob.identity().handle, self.subject.as_str()).await?;
        self.alice.remove_room(&self.subject).await?;
        self.bob.create_room_with(&self.subject, with_letters()).await?;
        self.bob.add_member(&self.subject, &self.alice.identity().handle, RoomRole::Member).await?;
        for (lie, forger) in [("a successor without a removal", None), ("a removal by nobody", Some(&self.mallory))] {
            self.hide_removal(forger.cloned());
            let says = "no signature of an admin who removed";
            if let Err(believed) = self.refuses(lie, &self.stranger("alice"), says).await {
                return Ok(Err(believed));
            }
        }

        self.say(&self.sealer, "in the next room").await?;
        self.bobs.resolve(&self.subject).await.map(|_| Ok(()))
    }

    /// Hides the event that removes a room. With a `forger`, shows one that the forger has signed in its place.
    fn hide_removal(&self, forger: Option<Identity>) {
        let cluster = self.alice.cluster_id();
        self.liar.tell("ReadRoster", move |answer: &mut ReadRosterResponse| {
            let removal = answer.entries.pop_if(|entry| event_of(entry).op() == RosterOp::Close);
            if removal.is_some()
                && let Some(forger) = &forger
                && let Some(last) = answer.entries.last().cloned()
            {
                let close = RosterEvent { op: RosterOp::Close.into(), ..RosterEvent::default() };
                answer.entries.push(forged(forger, &last, cluster, close));
            }
        });
    }

    /// A forged roster change after `last` that adds mallory.
    fn ghost(&self, last: RosterChange) -> RosterChange {
        let entry = ghost(&self.mallory, &last.entry, self.alice.cluster_id());
        let event = entry.event.as_ref().and_then(|event| event.decode_unverified().ok());
        RosterChange { sequence: Sequence(entry.sequence), entry, event, ..last }
    }

    /// Alterations of messages that bob has encrypted.
    async fn about_messages(&self) -> Result<Result<(), Violation>, Error> {
        let publisher = open_sealed(&self.bobs, &self.subject).await?;
        for text in ["one", "two", "three"] {
            publisher.send(text).await?;
        }
        let filter = self.subject.as_str().parse().expect("a subject is a filter");
        let options = SubscribeOptions { until_end: true, ..SubscribeOptions::default() };
        let mut found = self.alice.subscribe(&filter, Start::Earliest, options).await?;
        let (mut his, mut change) = (Vec::new(), None);
        while let Some(item) = found.next().await {
            match item? {
                Item::Message(message) => his.extend((&*message.user == "bob").then_some(message)),
                Item::Roster(last) => change = Some(last),
                Item::CaughtUp => {}
            }
        }
        let [one, two, three] = his.try_into().expect("bob has sent three messages");
        let change = change.expect("the room was made");
        // Reads as alice's programs do, with the stored keys.
        let mut opener = Opener::new(self.stranger("alice"));
        let read = opener.open(Item::Message(one.clone())).await?;
        let seal = if let Item::Message(opened) = &read.0 { opened.seal.clone() } else { Default::default() };
        let true_one = Received { body: Bytes::from_static(b"one"), seal, ..one.clone() };
        if read != (Item::Message(true_one.clone()), None) {
            return Ok(Err(broken(format!("without a lie: {read:?}"))));
        }
        // Alice reads a plaintext room as well.
        let policy = RoomPolicy { persist: true, ..RoomPolicy::default() };
        let plain = self.alice.create_room(&"ops.plain".parse().expect("a subject"), policy).await?.room;
        let room_id = RoomId::from_bytes(&plain.room_id).expect("a room");
        let plain = Received { room_id, subject: "ops.plain".into(), ..true_one.clone() };
        opener.open(Item::Message(plain.clone())).await?;
        let live = |message: &Received| Received { ephemeral: true, sequence: Sequence(0), ..message.clone() };
        let lies: [(&str, Received, Refusal); 10] = [
            ("a message of a plaintext room", Received { subject: one.subject.clone(), ..plain }, Refusal::Misbound),
            ("plaintext that is not stored", live(&true_one), Refusal::NotEncrypted),
            ("a stored message as one that is not", live(&two), Refusal::Misbound),
            ("a message in place of another", Received { sequence: two.sequence, ..three }, Refusal::Forked),
            ("plaintext", Received { body: Bytes::from_static(b"one"), ..two.clone() }, Refusal::NotEncrypted),
            ("another sender", Received { user: "alice".into(), ..two.clone() }, Refusal::BadCert),
            ("a message put elsewhere", Received { sequence: Sequence(two.sequence.0 + 9), ..one }, Refusal::Replay),
            ("a message cut short", cut_short(&two), Refusal::Forged),
            ("another header", Received { headers: vec![Header::default()], ..two.clone() }, Refusal::Misbound),
            ("a message from before bob came", Received { sequence: Sequence(1), ..two }, Refusal::GhostSender),
        ];
        let ghost = ("a member whom nobody has added", Item::Roster(self.ghost(change)), Refusal::Forged);
        let lies = lies.into_iter().map(|(lie, message, reason)| (lie, Item::Message(message), reason));
        for (lie, item, reason) in lies.chain([ghost]) {
            let (_, refusal) = opener.open(item).await?;
            if refusal != Some(reason) {
                return Ok(Err(broken(format!("{lie}: found {refusal:?}, expected {reason:?}"))));
            }
            *locked(&self.run.fired).entry("lie-found-out").or_default() += 1;
        }
        Ok(Ok(()))
    }
}

/// A roster with the id and the subject of `room`, which `author` has created and `member` belongs to.
pub(super) fn invent_roster(
    author: &Identity,
    member: &Identity,
    room: &Room,
    cluster: unibus_proto::id::ClusterId,
) -> Vec<RosterEntry> {
    let about = |op: RosterOp, user: &Identity| RosterEvent {
        op: op.into(),
        subject_user: user.handle.to_string(),
        subject_key_fingerprint: unibus_proto::signed::sha256(user.user_key.as_bytes()).to_vec().into(),
        role: RoomRole::Admin.into(),
        ..RosterEvent::default()
    };
    let create = RosterEvent {
        room_id: room.room_id.clone(),
        subject: room.subject.clone(),
        policy: room.policy,
        actor_user: author.handle.to_string(),
        actor_device: author.device_id().to_bytes(),
        actor_list_version: 1,
        created_ms: room.created_ms,
        ..about(RosterOp::Create, author)
    };
    let event = Some(Signed::sign(cluster, &create, &[&author.device_key]));
    let first = RosterEntry { event, actor: Some(author.actor_proof(cluster)), sequence: 0 };
    let second = forged(author, &first, cluster, about(RosterOp::Add, member));
    vec![first, second]
}

fn owner(list: &Signed) -> String {
    list.decode_unverified::<DeviceList>().map(|list| list.user).unwrap_or_default()
}

/// A forged roster entry after `last` that adds mallory.
fn ghost(mallory: &Identity, last: &RosterEntry, cluster: unibus_proto::id::ClusterId) -> RosterEntry {
    let add = RosterEvent {
        op: RosterOp::Add.into(),
        subject_user: "mallory".into(),
        subject_key_fingerprint: unibus_proto::signed::sha256(mallory.user_key.as_bytes()).to_vec().into(),
        role: RoomRole::Member.into(),
        ..RosterEvent::default()
    };
    forged(mallory, last, cluster, add)
}

/// A change that mallory signs in the name of the last actor.
fn forged(
    mallory: &Identity,
    last: &RosterEntry,
    cluster: unibus_proto::id::ClusterId,
    change: RosterEvent,
) -> RosterEntry {
    let before = last.event.as_ref().expect("an event");
    let known: RosterEvent = before.decode_unverified().expect("an event");
    let event = RosterEvent {
        room_id: known.room_id,
        height: known.height + 1,
        previous_hash: Bytes::copy_from_slice(&before.payload_hash()),
        actor_user: known.actor_user,
        actor_device: mallory.device_id().to_bytes(),
        actor_list_version: known.actor_list_version,
        created_ms: known.created_ms,
        ..change
    };
    let event = Some(Signed::sign(cluster, &event, &[&mallory.device_key]));
    RosterEntry { event, actor: Some(mallory.actor_proof(cluster)), sequence: last.sequence + 1 }
}

/// The message without the last byte of its ciphertext.
fn cut_short(message: &Received) -> Received {
    use prost::Message as _;
    let mut sealed = unibus_proto::v1::SealedBody::decode(message.body.clone()).expect("it is sealed");
    sealed.ciphertext.truncate(sealed.ciphertext.len() - 1);
    Received { body: sealed.encode_to_vec().into(), ..message.clone() }
}
