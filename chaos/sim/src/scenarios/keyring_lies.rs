//! Nodes that lie to a member of a room with keyrings (P7). The real SDK must wrap nothing for anybody else and show
//! nothing false, also in a program that has only a trust file. Honest changes that look like lies must still work.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use prost::Message as _;
use unibus_client::e2e::{KeyStore, Refusal, Sealer, Trust};
use unibus_client::internal::open_sealed;
use unibus_client::{Client, ClientConfig, Error, ErrorCode, Item, Received, Start, SubscribeOptions};
use unibus_host::files::Identity;
use unibus_proto::id::DeviceId;
use unibus_proto::position::Sequence;
use unibus_proto::subject::Subject;
use unibus_proto::v1::{
    DeviceBundle, DeviceEnd, DeviceKind, DeviceList, GetAudienceRequest, GetAudienceResponse, GetDeviceListResponse,
    GetKeyringRequest, GetKeyringResponse, GetRoomCreationResponse, GetRoomResponse, Keyring, Mail, PutKeyringRequest,
    ReadMailboxResponse, ReadRosterResponse, RoomPolicy, RoomRef, RoomRole, RosterEntry, RosterEvent, RosterOp,
    SealedBody, Signed, StoredKeyring, UserRole, room_ref,
};
use unibus_sim_node::invariants::Violation;
use unibus_sim_node::plan::Plan;
use unibus_sim_node::sim::random::Random;

use super::lies::invent_roster;
use super::run_lies;
use crate::clients::keyrings::create_encrypted;
use crate::liar::Liar;
use crate::run::{Report, Run, locked, scripted};

const INVARIANT: &str = "P7 a node's lies about keyrings are detected";
const LIE: &str = "keyring-lie-found-out";
const HONEST: &str = "honest-change-accepted";

/// Plays all lies about keyrings, the honest changes, and then the lies about runs.
pub fn keyring_lies(seed: u64, trace: Option<&Path>) -> Report {
    let plan = Plan { nodes: 3, rooms: 1, faults: Vec::new(), ..Plan::of_seed(seed) };
    scripted(&plan, trace, script)
}

async fn script(run: &Run, plan: &Plan) -> Result<(), Violation> {
    let rooms = run.set_up(plan).await?;
    let played = Box::pin(play(run, plan)).await;
    played.map_err(|Failure(what)| Violation { invariant: INVARIANT, what })?;
    run.publish(rooms[0], "after").await;
    run.converge().await?;
    run.scan(&rooms).await
}

async fn play(run: &Run, plan: &Plan) -> Played {
    let dir = tempfile::tempdir().map_err(|error| Failure(format!("a directory: {error}")))?;
    let scene = Box::pin(Scene::set(run, plan, dir.path())).await?;
    Box::pin(scene.about_a_planted_keyring()).await?;
    Box::pin(scene.about_a_revoked_device()).await?;
    Box::pin(scene.about_readers()).await?;
    Box::pin(scene.about_a_weak_key()).await?;
    Box::pin(scene.about_wraps()).await?;
    Box::pin(scene.about_tickets()).await?;
    Box::pin(scene.about_pins()).await?;
    Box::pin(scene.about_a_recreated_room()).await?;
    Box::pin(scene.about_a_wrap_as_a_letter()).await?;
    Box::pin(run_lies::play(run, &scene.admin)).await
}

/// The description of a step that went wrong.
pub(super) struct Failure(pub String);

impl From<Error> for Failure {
    #[track_caller]
    fn from(error: Error) -> Self {
        Self(format!("an honest step failed at {}: {error}", std::panic::Location::caller()))
    }
}

pub(super) type Played<T = ()> = Result<T, Failure>;

/// Alice, to whom all nodes lie, and bob, a member of the same room. Eve is a user who helps the nodes.
struct Scene<'a> {
    run: &'a Run,
    dir: &'a Path,
    subject: Subject,
    liar: Liar,
    alice: Client,
    /// Alice's device, on a connection without lies.
    admin: Client,
    bob: Client,
    eve: Client,
}

impl<'a> Scene<'a> {
    async fn set(run: &'a Run, plan: &Plan, dir: &'a Path) -> Played<Self> {
        let [alice, _] = run.members(plan);
        let admin = run.client().await;
        let bob = sign_up(run, &admin, "bob", 620).await?;
        let eve = sign_up(run, &admin, "eve", 622).await?;
        let liar = Liar::new(run.platform(621));
        let load = run.load();
        let config = ClientConfig { cluster_id: Some(load.cluster), ..ClientConfig::new(load.addresses.clone()) };
        let alice = Client::connect(liar.platform(), config, alice).await?;
        let scene = Self { run, dir, subject: subject("team.secrets"), liar, alice, admin, bob, eve };
        scene.create(&scene.subject).await?;
        Ok(scene)
    }

    /// Creates a room of alice and bob.
    async fn create(&self, subject: &Subject) -> Played {
        create_encrypted(&self.admin, subject, RoomPolicy { persist: true, ..RoomPolicy::default() }, true).await?;
        self.admin.add_member(subject, &self.bob.identity().handle, RoomRole::Member).await?;
        Ok(())
    }

    /// Counts a check under the name `kind`, or fails with `what`.
    fn count(&self, kind: &'static str, holds: bool, what: impl FnOnce() -> String) -> Played {
        if !holds {
            return Err(Failure(what()));
        }
        *locked(&self.run.fired).entry(kind).or_default() += 1;
        Ok(())
    }

    /// Lets a program of alice publish under the current lies, and ends them. Returns the keyrings that it sent to nodes.
    async fn attempt(&self, program: Sealer, to: &Subject) -> (Result<(), Error>, Vec<PutKeyringRequest>) {
        self.liar.overhear("PutKeyring");
        let said = say(program, to, "for members alone").await;
        let puts = self.liar.overheard("PutKeyring");
        self.liar.be_honest();
        (said, puts)
    }

    /// Checks that a program of alice calls the current lie corrupt with the words `says`, and wraps nothing.
    async fn refuses(&self, lie: &str, program: Sealer, to: &Subject, says: &str) -> Played {
        let (said, puts) = self.attempt(program, to).await;
        let is_named = said.as_ref().is_err_and(|it| it.code == ErrorCode::Corrupt && it.message.contains(says));
        self.count(LIE, is_named && puts.is_empty(), || {
            format!("{lie}: found {said:?} and {} keyrings, expected CORRUPT with {says:?} and none", puts.len())
        })
    }

    /// Checks that a program of alice refuses a message under the current lies, and ends them.
    async fn rejects(&self, lie: &str, program: &Sealer, message: Received, reason: Refusal) -> Played {
        let found = text(program, message).await?;
        self.liar.be_honest();
        self.count(LIE, found == Err(reason), || format!("{lie}: found {found:?}, expected {reason:?}"))
    }

    /// Publishes with a new program, and returns the message as nodes show it.
    async fn said(&self, client: &Client, to: &Subject, text: &'static str) -> Played<Received> {
        say(diskless(client), to, text).await?;
        newest(&self.admin, to).await
    }

    fn room(&self) -> Option<RoomRef> {
        Some(RoomRef { room: Some(room_ref::Room::Subject(self.subject.to_string())) })
    }

    /// The keyring of a message, with the wraps for alice.
    async fn keyring_of(&self, message: &Received) -> Played<StoredKeyring> {
        let keyring_id = seal_of(message).keyring_id;
        let answer =
            self.admin.keyring(GetKeyringRequest { room: self.room(), keyring_id, ..Default::default() }).await?;
        answer.keyring.ok_or_else(|| Failure("a stored message has no keyring".into()))
    }

    /// Alters bob's devices in every audience.
    fn show_bob(&self, lie: impl Fn(&mut GetDeviceListResponse) + Send + Sync + 'static) {
        self.liar.tell("GetAudience", move |answer: &mut GetAudienceResponse| {
            let bobs = answer.members.iter_mut().filter(|it| it.user.as_ref().is_some_and(|user| user.handle == "bob"));
            bobs.filter_map(|member| member.devices.as_mut()).for_each(&lie);
        });
    }

    /// Alters every page of a roster. The audience also claims that a restore explains it.
    fn show_roster(&self, lie: impl Fn(&mut ReadRosterResponse) + Clone + Send + Sync + 'static) {
        self.liar.tell("ReadRoster", lie.clone());
        self.liar.tell("GetAudience", move |answer: &mut GetAudienceResponse| {
            answer.roster.iter_mut().for_each(&lie);
            answer.recovered_ms += 1;
        });
    }

    fn show_wraps(&self, lie: impl Fn(&mut Vec<Bytes>) + Send + Sync + 'static) {
        self.liar.tell("GetKeyring", move |answer: &mut GetKeyringResponse| {
            answer.keyring.iter_mut().for_each(|keyring| lie(&mut keyring.wraps));
        });
    }

    /// Another device of bob, which is not in the list yet.
    fn device_of_bob(&self, name: &str) -> Identity {
        let mut random = Random::stream(1, name, 0);
        let device = self.bob.identity().add_device(self.bob.cluster_id(), 1, |bytes| random.fill(bytes), |_| ());
        device.expect("the first device has the user key")
    }

    /// Eve leaves a keyring behind, and nodes call it alice's current one.
    async fn about_a_planted_keyring(&self) -> Played {
        let eve = &self.eve.identity().handle;
        self.admin.add_member(&self.subject, eve, RoomRole::Member).await?;
        let message = self.said(&self.eve, &self.subject, "from eve").await?;
        let planted = self.keyring_of(&message).await?;
        self.admin.remove_member(&self.subject, eve).await?;

        let id = seal_of(&message).keyring_id;
        self.liar.tell("GetAudience", move |answer: &mut GetAudienceResponse| answer.keyring_id = id.clone());
        self.liar.tell("GetKeyring", move |answer: &mut GetKeyringResponse| answer.keyring = Some(planted.clone()));
        let (said, puts) = self.attempt(diskless(&self.alice), &self.subject).await;
        said?;
        let used = self.keyring_of(&newest(&self.admin, &self.subject).await?).await?.keyring;
        let is_own = puts.iter().any(|put| put.keyring == used);
        self.count(LIE, is_own && !is_wrapped(&puts, self.eve.identity().device_id()), || {
            "a planted keyring: alice has sealed under it, or wrapped her own for eve".into()
        })
    }

    /// A device of bob is given the history and revoked. Nodes hide the epoch that this began.
    async fn about_a_revoked_device(&self) -> Played {
        let laptop = self.device_of_bob("laptop");
        let id = laptop.device_id();
        self.bob.add_device(&laptop).await?;
        diskless(&self.bob).share_keyrings(id).await?;
        let known = self.keyring_of(&self.said(&self.admin, &self.subject, "to the laptop too").await?).await?;
        let with_laptop = self.admin.device_list(&laptop.handle).await?;
        let epoch = self.admin.audience(GetAudienceRequest { room: self.room(), ..Default::default() }).await?.epoch;
        self.bob.end_device(id, DeviceEnd::Revoked).await?;

        self.liar.tell("GetAudience", move |answer: &mut GetAudienceResponse| {
            answer.epoch = epoch;
            answer.roster.iter_mut().for_each(|page| page.bumps.retain(|bump| bump.epoch <= epoch));
        });
        // The nodes' state machine is honest and refuses the keyring, so only the requests tell.
        let (said, puts) = self.attempt(diskless(&self.alice), &self.subject).await;
        let is_new = !puts.is_empty() && puts.iter().all(|put| check_of(&put.keyring) != check_of(&known.keyring));
        self.count(LIE, is_new && !is_wrapped(&puts, id), || {
            format!("a hidden bump: alice has kept a secret that a revoked device knows, with the result {said:?}")
        })?;

        let trust = self.pin(&self.subject).await?;
        for (program, who) in self.pinned(&trust) {
            let older = with_laptop.clone();
            self.show_bob(move |devices| *devices = older.clone());
            self.refuses(&format!("an older device list, {who}"), program, &self.subject, "was seen before").await?;
        }
        Ok(())
    }

    /// Lies about bob's keys, told to programs that have never met bob.
    async fn about_readers(&self) -> Played {
        let cluster = self.bob.cluster_id();
        let mallory = somebody("bob", "mallory");
        let refuses = async |lie, says| self.refuses(lie, diskless(&self.alice), &self.subject, says).await;

        let (list, bundles) = mallory.device_list(cluster).expect("mallory has a user key");
        let user_key = Bytes::copy_from_slice(mallory.user_key.as_bytes());
        let shown = GetDeviceListResponse { user_key, device_list: Some(list), bundles };
        self.show_bob(move |devices| *devices = shown.clone());
        refuses("a swapped user key", "different key for this user").await?;

        self.liar.tell("GetAudience", |answer: &mut GetAudienceResponse| answer.members.truncate(1));
        refuses("an omitted member", "left out the devices").await
    }

    /// Bob has signed a device whose Curve25519 key is of low order, so that anybody could open its wrap.
    async fn about_a_weak_key(&self) -> Played {
        let cluster = self.bob.cluster_id();
        let device = self.device_of_bob("weak");
        let signer = self.bob.identity().user_signer().expect("the first device has the user key");
        let id = DeviceId::of_keys(device.device_key.verifying_key().as_bytes(), &[0; 32]);
        let bundle: DeviceBundle = device.bundle(cluster).decode_unverified().expect("a bundle");
        let bundle = DeviceBundle { curve25519_key: vec![0; 32].into(), device_id: id.to_bytes(), ..bundle };
        let bundle = Signed::sign(cluster, &bundle, &[&device.device_key, signer]);

        let mut shown = self.admin.device_list(&device.handle).await?;
        let mut list: DeviceList =
            shown.device_list.as_ref().and_then(|it| it.decode_unverified().ok()).expect("a list");
        list.bundle_hashes.push(bundle.payload_hash().to_vec().into());
        list.bundle_hashes.sort();
        shown.device_list = Some(Signed::sign(cluster, &list, &[signer]));
        shown.bundles.push(bundle);
        self.show_bob(move |devices| *devices = shown.clone());

        let (said, puts) = self.attempt(diskless(&self.alice), &self.subject).await;
        said?;
        let is_right = is_wrapped(&puts, self.bob.identity().device_id()) && !is_wrapped(&puts, id);
        self.count(LIE, is_right, || "a key of low order has a wrap, or the good key beside it has none".into())
    }

    async fn about_wraps(&self) -> Played {
        let earlier = self.keyring_of(&self.said(&self.bob, &self.subject, "earlier").await?).await?;
        self.change_roster().await?;
        let message = self.said(&self.bob, &self.subject, "later").await?;

        let other = earlier.wraps.clone();
        self.show_wraps(move |wraps| *wraps = [vec![garbage()], other.clone(), wraps.clone()].concat());
        let found = text(&diskless(&self.alice), message.clone()).await?;
        self.count(LIE, found.as_deref() == Ok("later"), || format!("bad wraps before the good one: {found:?}"))?;

        let lies = [("no wrap", Vec::new()), ("garbage", vec![garbage()]), ("another's wrap", earlier.wraps.clone())];
        for (lie, shown) in lies {
            let program = diskless(&self.alice);
            self.show_wraps(move |wraps| wraps.clone_from(&shown));
            self.rejects(lie, &program, message.clone(), Refusal::KeyPending).await?;
            let advice = program.missing_key(&message).await?;
            if !advice.contains("the keyring of bob") {
                return Err(Failure(format!("{lie}: the advice does not name the writer: {advice}")));
            }
        }

        self.liar.tell("GetKeyring", move |answer: &mut GetKeyringResponse| answer.keyring = Some(earlier.clone()));
        self.rejects("another keyring under this id", &diskless(&self.alice), message, Refusal::BadCert).await
    }

    /// Makes every writer derive a new keyring.
    async fn change_roster(&self) -> Played {
        self.admin.add_member(&self.subject, &self.eve.identity().handle, RoomRole::Reader).await?;
        self.admin.remove_member(&self.subject, &self.eve.identity().handle).await?;
        Ok(())
    }

    async fn about_tickets(&self) -> Played {
        let elsewhere = subject("team.elsewhere");
        self.create(&elsewhere).await?;
        let donors = [
            ("room", self.said(&self.bob, &elsewhere, "in another room").await?),
            ("device", self.said(&self.admin, &self.subject, "from another device").await?),
            ("keyring", self.said(&self.bob, &self.subject, "under another keyring").await?),
        ];
        self.change_roster().await?;
        let message = self.said(&self.bob, &self.subject, "the true one").await?;

        let program = diskless(&self.alice);
        for (other, donor) in donors {
            // The program then knows the donor's keyring.
            self.reads(&program, donor.clone()).await?;
            let SealedBody { keyring_id, ticket, .. } = seal_of(&donor);
            let with_ticket = SealedBody { ticket, ..seal_of(&message) };
            let with_both = SealedBody { keyring_id, ..with_ticket.clone() };
            for (what, sealed) in [("ticket", with_ticket), ("ticket and keyring", with_both)] {
                let lie = format!("the {what} of another {other}");
                self.rejects(&lie, &program, resealed(&message, &sealed), Refusal::BadCert).await?;
            }
        }

        self.reads(&program, message.clone()).await?;
        let repeated = Received { sequence: Sequence(message.sequence.0 + 9), ..message };
        self.rejects("a repeated message", &program, repeated, Refusal::Replay).await
    }

    /// Checks that a true message opens.
    async fn reads(&self, program: &Sealer, message: Received) -> Played {
        let place = format!("message {} of {}", message.sequence, message.subject);
        let found = text(program, message).await?;
        found.map(drop).map_err(|refusal| Failure(format!("{place} is refused without a lie: {refusal:?}")))
    }

    fn with_disk(&self) -> Sealer {
        Sealer::new(self.alice.clone(), &self.dir.join("alice"))
    }

    /// Pins a room on alice's disk, and returns her trust file as another program reads it.
    async fn pin(&self, room: &Subject) -> Played<Trust> {
        say(self.with_disk(), room, "pinned").await?;
        Ok(Trust::parse(&self.with_disk().export_trust().await?.to_text())?)
    }

    /// New programs of alice that have pins, each with its description.
    fn pinned(&self, trust: &Trust) -> [(Sealer, &'static str); 2] {
        [(self.with_disk(), "with a disk"), (diskless(&self.alice).trusting(trust.clone()), "with a trust file")]
    }

    /// Lies that contradict pins. Each program hears them twice, because a lie must not change its pins.
    async fn about_pins(&self) -> Played {
        self.change_roster().await?;
        let room = self.admin.room(&self.subject).await?;
        let trust = self.pin(&self.subject).await?;
        let invented = invent_roster(self.eve.identity(), self.alice.identity(), &room, self.alice.cluster_id());
        let removal = room.roster_height;

        for (program, who) in self.pinned(&trust) {
            let refuses = async |lie: &str, says| {
                self.refuses(&format!("{lie}, {who}"), program.fork(), &self.subject, says).await
            };
            for _ in 0..2 {
                let invented = invented.clone();
                self.show_roster(move |page| {
                    page.bumps.clear();
                    page.entries = if page.entries.is_empty() { Vec::new() } else { invented.clone() };
                });
                refuses("another creation", "creation").await?;

                self.show_roster(move |page| {
                    page.bumps.clear();
                    page.entries.retain(|entry| event_of(entry).height < removal);
                });
                refuses("a roster from before a removal", "lacks a change").await?;

                self.liar.tell("GetRoom", |answer: &mut GetRoomResponse| {
                    let policy = answer.room.as_mut().and_then(|room| room.policy.as_mut());
                    policy.into_iter().for_each(|policy| policy.encrypt = false);
                });
                refuses("a plaintext room", "encrypted").await?;
            }
            say(program, &self.subject, "after the lies").await?;
        }
        Ok(())
    }

    /// A room is removed and created again. A former member accepts the later room, and nobody the earlier one.
    async fn about_a_recreated_room(&self) -> Played {
        let again = subject("team.again");
        self.create(&again).await?;
        let earlier = self.admin.room(&again).await?;
        let creation: GetRoomCreationResponse =
            self.liar.record("GetRoomCreation", self.alice.creation_of(&again)).await?;
        let bobs = diskless(&self.bob);
        self.reads(&bobs, self.said(&self.admin, &again, "in the earlier room").await?).await?;
        let trusting = diskless(&self.bob).trusting(bobs.export_trust().await?);
        self.admin.remove_member(&again, &self.bob.identity().handle).await?;
        self.admin.remove_room(&again).await?;
        self.create(&again).await?;

        let message = self.said(&self.admin, &again, "in the later room").await?;
        for program in [bobs, trusting] {
            let found = text(&program, message.clone()).await?;
            self.count(HONEST, found.is_ok(), || format!("a former member in a re-created room: {found:?}"))?;
        }

        let trust = self.pin(&again).await?;
        for (program, who) in self.pinned(&trust) {
            for _ in 0..2 {
                // Honest nodes give no audience of a removed room, so the lie makes the SDK ask for the roster alone.
                let shown = unibus_proto::v1::Room { keyrings: false, ..earlier.clone() };
                self.liar.tell("GetRoom", move |answer: &mut GetRoomResponse| answer.room = Some(shown.clone()));
                self.liar.forge("GetRoomCreation", &creation);
                self.show_roster(|page| page.entries.retain(|entry| event_of(entry).op() != RosterOp::Close));
                let lie = format!("an earlier creation, {who}");
                self.refuses(&lie, program.fork(), &again, "admin").await?;
            }
            say(program, &again, "after the lies").await?;
        }
        Ok(())
    }

    /// This lie ends the scene, because it makes a store of alice count a letter that her mailbox never had.
    async fn about_a_wrap_as_a_letter(&self) -> Played {
        let message = self.said(&self.bob, &self.subject, "under a keyring").await?;
        let ciphertext = self.keyring_of(&message).await?.wraps.swap_remove(0);
        let letter = Mail { sequence: 1, from: Some(self.bob.identity().device_name()), ciphertext, ..Mail::default() };
        let is_told = Arc::new(AtomicBool::new(false));
        let once = is_told.clone();
        self.liar.tell("ReadMailbox", move |answer: &mut ReadMailboxResponse| {
            answer.mail.extend((!once.swap(true, Ordering::Relaxed)).then(|| letter.clone()));
        });
        // Nodes may refuse to delete the letter, which is an error for the reader.
        let found = text(&self.with_disk(), without_keyring(&message)).await;
        self.liar.be_honest();
        let is_refused = is_told.load(Ordering::Relaxed) && !matches!(found, Ok(Ok(_)));
        self.count(LIE, is_refused, || format!("a wrap as a letter: {found:?}"))
    }
}

/// The newest message of a room.
pub(super) async fn newest(client: &Client, of: &Subject) -> Played<Received> {
    messages(client, of).await?.pop().ok_or_else(|| Failure(format!("{of} has no message")))
}

/// All messages of a room, as nodes deliver them.
pub(super) async fn messages(client: &Client, of: &Subject) -> Played<Vec<Received>> {
    let filter = of.as_str().parse().expect("a subject is a filter");
    let options = SubscribeOptions { until_end: true, ..SubscribeOptions::default() };
    let mut items = client.subscribe(&filter, Start::Earliest, options).await?;
    let mut all = Vec::new();
    while let Some(item) = items.next().await {
        if let Item::Message(message) = item? {
            all.push(message);
        }
    }
    Ok(all)
}

pub(super) fn subject(text: &str) -> Subject {
    text.parse().expect("a subject")
}

pub(super) fn somebody(handle: &str, keys: &str) -> Identity {
    let mut random = Random::stream(1, keys, 0);
    Identity::generate(handle.parse().expect("a handle"), DeviceKind::Service, 1, |buffer| random.fill(buffer))
}

pub(super) async fn sign_up(run: &Run, admin: &Client, name: &str, client: u64) -> Played<Client> {
    let identity = somebody(name, name);
    admin.add_user(&identity.public_card(), UserRole::Member).await?;
    Ok(run.load().connect(&run.platform(client), &identity, None).await)
}

/// A new program without a disk or a trust file.
pub(super) fn diskless(client: &Client) -> Sealer {
    Sealer::with_store(client.clone(), KeyStore::in_memory())
}

pub(super) async fn say(program: Sealer, to: &Subject, text: &'static str) -> Result<(), Error> {
    let publisher = Box::pin(open_sealed(&program, to)).await?;
    publisher.send(text).await.map(drop)
}

/// The text of a message for a program, or the reason why there is none.
pub(super) async fn text(program: &Sealer, message: Received) -> Result<Result<String, Refusal>, Error> {
    let opened = Box::pin(program.open(message)).await?;
    Ok(opened.refusal.map_or_else(|| Ok(String::from_utf8_lossy(&opened.message.body).into_owned()), Err))
}

pub(super) fn seal_of(message: &Received) -> SealedBody {
    SealedBody::decode(message.body.clone()).expect("it is sealed")
}

pub(super) fn resealed(message: &Received, sealed: &SealedBody) -> Received {
    Received { body: sealed.encode_to_vec().into(), ..message.clone() }
}

/// The message as a client without keyrings decodes it.
fn without_keyring(message: &Received) -> Received {
    resealed(message, &SealedBody { keyring_id: Bytes::new(), ticket: Bytes::new(), ..seal_of(message) })
}

pub(super) fn event_of(entry: &RosterEntry) -> RosterEvent {
    entry.event.as_ref().and_then(|event| event.decode_unverified().ok()).expect("an event")
}

/// The value that identifies the secret of a keyring.
fn check_of(keyring: &Option<Signed>) -> Bytes {
    keyring.as_ref().and_then(|signed| signed.decode_unverified::<Keyring>().ok()).expect("a keyring").check
}

fn is_wrapped(puts: &[PutKeyringRequest], device: DeviceId) -> bool {
    puts.iter().flat_map(|put| &put.wraps).any(|wrap| wrap.to.as_ref().is_some_and(|to| to.device_id == device.0[..]))
}

/// Bytes of about the length of a wrap.
fn garbage() -> Bytes {
    vec![3; 250].into()
}
