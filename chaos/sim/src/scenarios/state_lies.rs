//! Nodes that lie about the values and schedules of an encrypted room and of a signed one. The real SDK must report
//! each false entry as unreadable, with the reason, and must give keys to members only.

use std::fmt::Debug;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use openraft_rt::AsyncRuntime;
use parking_lot::Mutex;
use prost::Message as _;
use unibus_client::e2e::{Refusal, Sealer};
use unibus_client::state::{Change, RoomState, StateError, StateKind, When};
use unibus_client::{Client, ClientConfig, Error, ErrorCode, Received};
use unibus_proto::position::Sequence;
use unibus_proto::state::{DUE_HEADER, Place, SCHEDULE_HEADER, firing_headers};
use unibus_proto::subject::Subject;
use unibus_proto::v1::{
    AddWrapsRequest, FindMissingWrapsResponse, GetAudienceResponse, GetKeyringRequest, GetKeyringResponse,
    GetRoomResponse, GetStateResponse, Header, ListStateResponse, MissingWraps, PutKeyringRequest, RoomPolicy, RoomRef,
    RoomRole, SealedBody, StateContent, StateEntry, StateTerms, StoredKeyring, WatchStateResponse, room_ref,
};
use unibus_sim_node::sim::runtime::SimRuntime;

use super::keyring_lies::{Failure, Played, diskless, newest, say, sign_up, subject, text};
use crate::clients::keyrings::create_encrypted;
use crate::liar::Liar;
use crate::root;
use crate::run::{Run, locked};

const HOUR_MS: u64 = 3_600_000;
const PERIOD: Duration = Duration::from_secs(1);

impl From<StateError> for Failure {
    #[track_caller]
    fn from(error: StateError) -> Self {
        Error::from(error).into()
    }
}

/// Plays all lies in both kinds of room. The key stores are made below `dir`.
pub(super) async fn play(run: &Run, dir: &Path) -> Played {
    let admin = run.client().await;
    let writer = sign_up(run, &admin, "wes", 640).await?;
    let outsider = sign_up(run, &admin, "zoe", 641).await?;
    let liar = Liar::new(run.platform(642));
    let load = run.load();
    let config = ClientConfig { cluster_id: Some(load.cluster), ..ClientConfig::new(load.addresses.clone()) };
    let alice = Client::connect(liar.platform(), config, admin.identity().clone()).await?;
    let room = subject("state.encrypted");
    let encrypted = Scene { run, dir, liar, alice, admin, writer, outsider, room, is_encrypted: true };
    let signed = Scene { room: subject("state.signed"), is_encrypted: false, ..encrypted.clone() };

    for scene in [&encrypted, &signed] {
        scene.create(&scene.admin, &scene.room, &scene.writer).await?;
        Box::pin(scene.about_swapped_values()).await?;
        Box::pin(scene.about_old_values()).await?;
        Box::pin(scene.about_the_room()).await?;
    }
    Box::pin(encrypted.about_planted_keyrings()).await?;
    Box::pin(signed.about_an_outsider()).await?;
    Box::pin(encrypted.about_firings()).await?;
    Box::pin(signed.about_firings()).await
}

/// Alice, to whom all nodes lie, and another member who writes. The outsider is a user who helps the nodes.
#[derive(Clone)]
struct Scene<'a> {
    run: &'a Run,
    dir: &'a Path,
    liar: Liar,
    alice: Client,
    /// Alice's device, on a connection without lies.
    admin: Client,
    writer: Client,
    outsider: Client,
    room: Subject,
    is_encrypted: bool,
}

/// The state of a room in a new program without a disk.
async fn open(client: &Client, room: &Subject) -> Played<RoomState> {
    Ok(Box::pin(RoomState::open(diskless(client), room)).await?)
}

/// An entry with other content.
fn altered(entry: &StateEntry, alter: impl FnOnce(&mut StateContent)) -> StateEntry {
    let mut entry = entry.clone();
    alter(entry.content.get_or_insert_default());
    entry
}

/// A message in which one header has another value.
fn with_header(message: &Received, name: &str, value: String) -> Received {
    let mut message = message.clone();
    message.headers.iter_mut().filter(|header| header.name == name).for_each(|header| header.value.clone_from(&value));
    message
}

impl Scene<'_> {
    /// Creates a room of the scene's kind with one more member.
    async fn create(&self, owner: &Client, room: &Subject, member: &Client) -> Played {
        let policy = RoomPolicy { persist: true, ..RoomPolicy::default() };
        if self.is_encrypted {
            create_encrypted(owner, room, policy, true).await?;
        } else {
            owner.create_room(room, RoomPolicy { sign: true, ..policy }).await?;
        }
        owner.add_member(room, &member.identity().handle, RoomRole::Member).await?;
        Ok(())
    }

    /// Counts a lie that was found out, and ends all lies.
    fn found_out(&self, lie: &str, holds: bool, found: &dyn Debug) -> Played {
        self.liar.be_honest();
        if !holds {
            return Err(Failure(format!("{lie} in {}: found {found:?}", self.room)));
        }
        *locked(&self.run.fired).entry("state-lie-refused").or_default() += 1;
        Ok(())
    }

    /// An entry as honest nodes show it. Alice must be able to read it.
    async fn stored(&self, room: &Subject, kind: StateKind, name: &str) -> Played<StateEntry> {
        let shown = Arc::new(Mutex::new(None));
        let copy = shown.clone();
        self.liar.tell("GetState", move |answer: &mut GetStateResponse| copy.lock().clone_from(&answer.entry));
        let entry = Box::pin(open(&self.alice, room).await?.get_of(kind, name)).await?;
        self.liar.be_honest();
        let shown = shown.lock().take().filter(|_| entry.is_some_and(|entry| entry.value().is_ok()));
        shown.ok_or_else(|| Failure(format!("{name} in {room} cannot be read without a lie")))
    }

    /// Writes a key in a new program, and returns it as nodes show it.
    async fn written(&self, client: &Client, room: &Subject, key: &str) -> Played<StateEntry> {
        open(client, room).await?.put(key, "a true value").await?;
        self.stored(room, StateKind::Key, key).await
    }

    /// Checks that a program refuses an entry that nodes show as its key `a`.
    async fn refuses(&self, lie: &str, program: &RoomState, shown: StateEntry, reason: Refusal) -> Played {
        self.liar.tell("GetState", move |answer: &mut GetStateResponse| answer.entry = Some(shown.clone()));
        let found = Box::pin(program.get("a")).await;
        self.found_out(lie, matches!(&found, Err(StateError::Unreadable(it)) if it.refusal == reason), &found)
    }

    /// The keyring with this id, with the wraps for alice.
    async fn keyring(&self, room: &Subject, keyring_id: Bytes) -> Played<StoredKeyring> {
        let room = Some(RoomRef { room: Some(room_ref::Room::Subject(room.to_string())) });
        let answer = self.admin.keyring(GetKeyringRequest { room, keyring_id, ..Default::default() }).await?;
        answer.keyring.ok_or_else(|| Failure("a stored entry has no keyring".into()))
    }

    async fn about_swapped_values(&self) -> Played {
        let room = &self.room;
        let value = self.written(&self.writer, room, "a").await?;
        let other = self.written(&self.writer, room, "b").await?;
        open(&self.writer, room).await?.schedule("a", When::after(Duration::from_millis(HOUR_MS)), "later").await?;
        let schedule = self.stored(room, StateKind::Schedule, "a").await?;

        let body = other.content.clone().unwrap_or_default().body;
        let clear = StateContent { body: "a false value".into(), ..StateContent::default() };
        let in_clear = if self.is_encrypted { Refusal::NotEncrypted } else { Refusal::Forged };
        let of_another = if self.is_encrypted { Refusal::BadCert } else { Refusal::Forged };
        let lies = [
            ("the value of another key", other, Refusal::Forged),
            ("a schedule as a key", schedule, Refusal::Forged),
            ("a body cut short", altered(&value, |it| it.body = body.slice(1..)), Refusal::Forged),
            (
                "another time to live",
                altered(&value, |it| it.terms.get_or_insert_default().ttl_ms = 1),
                Refusal::Forged,
            ),
            ("a stripped signature", altered(&value, |it| it.signature.clear()), Refusal::Forged),
            ("a value in the clear", altered(&value, |it| *it = clear), in_clear),
            ("an empty value", altered(&value, |it| *it = StateContent::default()), in_clear),
            ("no content", StateEntry { content: None, ..value.clone() }, Refusal::Forged),
            ("another author", StateEntry { user: "alice".into(), ..value.clone() }, of_another),
        ];
        let program = open(&self.alice, room).await?;
        for (lie, shown, reason) in lies {
            self.refuses(lie, &program, shown, reason).await?;
        }

        self.liar.tell("ListState", move |answer: &mut ListStateResponse| answer.entries = vec![value.clone()]);
        let found = Box::pin(program.list("b")).await;
        let is_corrupt = matches!(&found, Err(StateError::Failed(error)) if error.code == ErrorCode::Corrupt);
        self.found_out("a key that the prefix does not select", is_corrupt, &found)
    }

    async fn about_old_values(&self) -> Played {
        let room = &self.room;
        let old = self.written(&self.writer, room, "a").await?;
        let new = self.written(&self.writer, room, "a").await?;
        let old = StateEntry { revision: new.revision, ..old };
        let with_disk = || Box::pin(RoomState::open(Sealer::new(self.alice.clone(), &self.dir.join("state")), room));
        let program = with_disk().await?;
        Box::pin(program.get("a")).await?;

        self.refuses("an old value", &program, old.clone(), Refusal::Rollback).await?;
        self.refuses("an old value after a restart", &with_disk().await?, old.clone(), Refusal::Rollback).await?;
        let raised = altered(&old, |it| it.terms.get_or_insert_default().basis = new.revision);
        self.refuses("an old value with a higher basis", &program, raised, Refusal::Forged).await?;

        let shown = old.clone();
        self.liar.tell("ListState", move |answer: &mut ListStateResponse| answer.entries = vec![shown.clone()]);
        let listed = Box::pin(program.list("a")).await?.entries;
        let found: Vec<_> = listed.iter().map(|entry| entry.value().map_err(|why| why.refusal)).collect();
        self.found_out("an old value in a list", found == [Err(Refusal::Rollback)], &found)?;

        for (lie, replayed) in [("an old value as a change", old), ("the current value as a change", new)] {
            let mut watch = open(&self.alice, room).await?.watch("a");
            Box::pin(watch.next()).await?;
            self.liar.tell("WatchState", move |answer: &mut WatchStateResponse| {
                answer.position += 1;
                answer.changes = vec![StateEntry { revision: answer.position, ..replayed.clone() }];
            });
            let found = Box::pin(watch.next()).await?;
            let refusal = if let Change::Put(entry) = &found { entry.value().err() } else { None };
            self.found_out(lie, refusal.is_some_and(|why| why.refusal == Refusal::Rollback), &found)?;
        }
        Ok(())
    }

    /// Nodes call the room a plaintext one, so that values would be written in the clear and read without a signature.
    async fn about_the_room(&self) -> Played {
        let program = diskless(&self.alice);
        Box::pin(RoomState::open(program.fork(), &self.room)).await?;
        self.liar.tell("GetRoom", |answer: &mut GetRoomResponse| {
            let policy = answer.room.as_mut().and_then(|room| room.policy.as_mut());
            policy.into_iter().for_each(|policy| *policy = RoomPolicy { encrypt: false, sign: false, ..*policy });
        });
        let found = Box::pin(RoomState::open(program, &self.room)).await.map(drop);
        self.found_out("a plaintext room", found.as_ref().is_err_and(|it| it.code == ErrorCode::Corrupt), &found)
    }

    /// The outsider has a room of which alice is a member. Nodes pass its keyring off as one of alice's room.
    async fn about_planted_keyrings(&self) -> Played {
        let room = &self.room;
        let elsewhere = subject("state.elsewhere");
        root::entitle(&self.admin, &self.outsider.identity().handle, elsewhere.as_str()).await?;
        self.create(&self.outsider, &elsewhere, &self.admin).await?;
        let foreign = self.written(&self.outsider, &elsewhere, "a").await?;
        let planted_id = foreign.terms().map(|terms| terms.keyring_id.clone()).unwrap_or_default();
        let planted = self.keyring(&elsewhere, planted_id.clone()).await?;
        let plant = || {
            let planted = planted.clone();
            self.liar.tell("GetKeyring", move |answer: &mut GetKeyringResponse| answer.keyring = Some(planted.clone()));
        };

        let value = self.written(&self.writer, room, "a").await?;
        for (lie, shown) in [("a value and keyring of another room", foreign), ("a planted keyring", value.clone())] {
            let program = open(&self.alice, room).await?;
            plant();
            self.refuses(lie, &program, shown, Refusal::BadCert).await?;
        }
        say(diskless(&self.writer), room, "a message").await?;
        let sealed = SealedBody::decode(newest(&self.admin, room).await?.body).unwrap_or_default();
        let shown = altered(&value, |it| it.terms.get_or_insert_default().keyring_id = sealed.keyring_id);
        self.refuses("a keyring for messages", &open(&self.alice, room).await?, shown, Refusal::BadCert).await?;

        let outsider = self.outsider.identity().device_id().to_bytes();
        let program = open(&self.alice, room).await?;
        let id = planted_id.clone();
        self.liar.tell("GetAudience", move |answer: &mut GetAudienceResponse| answer.keyring_id = id.clone());
        plant();
        self.liar.overhear("PutKeyring");
        program.put("c", "for members alone").await?;
        let puts: Vec<PutKeyringRequest> = self.liar.overheard("PutKeyring");
        self.liar.be_honest();
        let used = self.stored(room, StateKind::Key, "c").await?.terms().map(|terms| terms.keyring_id.clone());
        let readers: Vec<_> = puts.into_iter().flat_map(|put| put.wraps).filter_map(|wrap| wrap.to).collect();
        let is_own =
            used != Some(planted_id) && !readers.is_empty() && readers.iter().all(|to| to.device_id != outsider);
        self.found_out("a planted keyring for a writer", is_own, &readers)?;

        let own = self.keyring(room, used.unwrap_or_default()).await?;
        let member = self.writer.identity().device_id().to_bytes();
        let lies =
            [("an outsider who lacks a keyring", own, outsider), ("a planted keyring to pass on", planted, member)];
        for (lie, keyring, device) in lies {
            let missing = MissingWraps { keyring: Some(keyring), device_ids: vec![device] };
            self.liar.tell("FindMissingWraps", move |answer: &mut FindMissingWrapsResponse| {
                answer.keyrings = vec![missing.clone()];
            });
            self.liar.overhear("AddWraps");
            let given = Box::pin(program.share()).await.map(|shared| shared.given);
            let sent: Vec<AddWrapsRequest> = self.liar.overheard("AddWraps");
            self.found_out(lie, given == Ok(0) && sent.is_empty(), &given)?;
        }
        Ok(())
    }

    /// The outsider signs a value for the signed room, and nodes move one there from another room.
    async fn about_an_outsider(&self) -> Played {
        let program = open(&self.alice, &self.room).await?;
        let elsewhere = subject("state.signed-elsewhere");
        self.create(&self.admin, &elsewhere, &self.writer).await?;
        let foreign = self.written(&self.writer, &elsewhere, "a").await?;
        self.refuses("a value of another room", &program, foreign, Refusal::Forged).await?;

        let value = self.stored(&self.room, StateKind::Key, "a").await?;
        let outsider = self.outsider.identity();
        let place =
            Place { cluster: self.admin.cluster_id(), room: program.room_id(), kind: StateKind::Key, name: "a" };
        let signed = altered(&value, |content| {
            content.actor = Some(outsider.actor_proof(place.cluster));
            content.sign(place, &outsider.device_key);
        });
        let shown =
            StateEntry { user: outsider.handle.to_string(), device_id: outsider.device_id().to_bytes(), ..signed };
        self.refuses("a value of an outsider", &program, shown, Refusal::GhostSender).await
    }

    /// The message that nodes would make of a stored schedule, in place of a true `firing`.
    fn fired(&self, firing: &Received, schedule: &StateEntry, due_ms: u64) -> Received {
        let content = schedule.content.clone().unwrap_or_default();
        let headers = [firing_headers(&schedule.name, due_ms, 0), vec![content.to_proof()]].concat();
        let StateTerms { keyring_id, .. } = content.terms.unwrap_or_default();
        let sealed = SealedBody { ciphertext: content.body.clone(), keyring_id, ..SealedBody::default() };
        let body = if self.is_encrypted { sealed.encode_to_vec().into() } else { content.body };
        Received { headers, body, ..firing.clone() }
    }

    /// This comes last, because it removes the writer from the room.
    async fn about_firings(&self) -> Played {
        let room = &self.room;
        let writer = open(&self.writer, room).await?;
        writer.schedule("tick", When::every(PERIOD), "tick").await?;
        SimRuntime::sleep(3 * PERIOD).await;
        writer.unschedule("tick").await?;
        let firing = newest(&self.admin, room).await?;
        let due_ms: u64 = firing.header(DUE_HEADER).and_then(|due| due.parse().ok()).unwrap_or_default();
        writer.schedule("once", When::at(due_ms + HOUR_MS), "once").await?;
        let once = self.stored(room, StateKind::Schedule, "once").await?;
        let delayed = self.stored(room, StateKind::Schedule, "a").await?;
        self.admin.remove_member(room, &self.writer.identity().handle).await?;

        let program = diskless(&self.alice);
        let found = text(&program, firing.clone()).await?;
        if found.as_deref() != Ok("tick") {
            return Err(Failure(format!("a true firing in {room}: found {found:?}")));
        }
        let due_at = |due_ms: u64| with_header(&firing, DUE_HEADER, due_ms.to_string());
        let moved = |by: i64| Sequence(firing.sequence.0.saturating_add_signed(by));
        let extra = Header { name: "reply-to".into(), value: "zoe".into() };
        let headers = |headers: Vec<Header>| Received { headers, ..firing.clone() };
        let lies = [
            ("a replayed firing", Received { sequence: moved(-1), ..firing.clone() }, Refusal::Replay),
            ("a firing off its timetable", due_at(due_ms + 1), Refusal::Forged),
            ("a firing from before its schedule", due_at(due_ms - HOUR_MS), Refusal::Forged),
            ("an early firing", due_at(due_ms + HOUR_MS), Refusal::KeyPending),
            ("an early time of day", self.fired(&firing, &once, due_ms + HOUR_MS), Refusal::KeyPending),
            ("another time of day", self.fired(&firing, &once, due_ms), Refusal::Forged),
            ("a delay cut short", self.fired(&firing, &delayed, due_ms), Refusal::KeyPending),
            ("another schedule's name", with_header(&firing, SCHEDULE_HEADER, "once".into()), Refusal::Forged),
            ("another body", Received { body: self.fired(&firing, &once, 0).body, ..firing.clone() }, Refusal::Forged),
            ("an added header", headers([vec![extra], firing.headers.clone()].concat()), Refusal::Forged),
            (
                "a firing of a removed member",
                Received { sequence: moved(99), ..due_at(due_ms + 1_000) },
                Refusal::GhostSender,
            ),
        ];
        for (lie, message, reason) in lies {
            let found = text(&program, message).await?;
            self.found_out(lie, found == Err(reason), &found)?;
        }
        let found = text(&program, headers(firing.headers[..firing.headers.len() - 1].to_vec())).await?;
        self.found_out("a stripped proof", found.is_err(), &found)
    }
}
