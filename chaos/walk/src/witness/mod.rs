//! The witness judges every request that a device sends, whether or not a node accepts it.
//!
//! It knows what users have asked for and what their devices have signed. It believes neither answers nor the model, so
//! no lie can mislead it.

mod access;
mod runs;
mod secrets;
mod signatures;
mod times;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use unibus_client::RoomSettings;
use unibus_host::files::{Identity, InvitationToken};
use unibus_proto::signed::sha256;
use unibus_proto::v1::{
    AcceptInvitationRequest, CreateInvitationRequest, KeyringTerms, Right, RoomPolicy, RoomRole, RosterOp,
};
use unibus_sim_node::sim::random::hash_bytes;

use crate::model::{CANARY, Number};
use crate::route::Place;
use crate::site::now;
use crate::verdict::{Broken, Checked, ensure};
use crate::wire::schema::{Rpc, Value, visit};

/// A program spins if it repeats one request more often than this within [`SPIN_PERIOD`]. Lies explain at most 40.
const REPEATS_MAX: u32 = 400;
const SPIN_PERIOD: Duration = Duration::from_secs(5);

/// SHA-256 of a key, or of a signed payload.
type Hash = Bytes;

fn hash(bytes: &[u8]) -> Hash {
    Bytes::copy_from_slice(&sha256(bytes))
}

fn decode<M: Message + Default>(encoded: &Bytes) -> M {
    M::decode(encoded.clone()).expect("the SDK has encoded it")
}

/// The program that sends a request.
#[derive(Clone, Copy, Debug)]
pub struct Sender {
    pub user: &'static str,
    /// The number of its key store. The programs of a device with a disk share one.
    pub store: u64,
    /// Its root came from its credentials or from honest nodes. Lying nodes can hide the root from any other program.
    pub has_root: bool,
    pub is_service: bool,
}

/// A change that a user asks the SDK for.
#[derive(Clone, Debug, PartialEq)]
pub enum Wish {
    Create(String, RoomSettings),
    /// Changes the retention and the id window of a room to those of these settings, and nothing else.
    Keep(String, RoomSettings),
    Close(String),
    AddSpareAdmin(String),
    /// Gives a user a role in a room, or with `None` removes the user.
    Member(String, &'static str, Option<RoomRole>),
    /// Writes values, locks or schedules in a room.
    Write(String),
    /// Writes the schedules of all rooms again.
    Resume,
    /// Gives the second user the role and the keys of the first in a room.
    HandOver(String, &'static str, &'static str),
    /// Gives a member all keys that the wishing user has in a room.
    History(String, &'static str),
    /// Replaces a user's key in the cluster and in the rooms.
    Rekey(&'static str),
    /// Adds a user without any rights.
    Certify(&'static str),
    /// Certifies the room of a subject, and not its creator's key.
    CertifyRoom(String),
    Promote(&'static str),
    /// Lets a user create rooms for services under a filter.
    Entitle(&'static str, String),
    /// Gives a user a right on rooms, or takes it away.
    Grant(&'static str, Right),
    Invite(String, &'static str),
    AddDevice,
    EndDevices,
    /// Revokes or reinstates a user, or records the user's ended devices in rooms.
    EndKeys(&'static str),
    BackUpKeys,
}

struct Room {
    subject: String,
    creator: String,
    /// An admin has certified this room's creation.
    is_certified: bool,
    policy: RoomPolicy,
    /// An admin has signed that the room is a work queue, which gives its keyrings to every member.
    was_queue: bool,
    /// Its creator has signed that it never has readable ids.
    hides_ids: bool,
    /// The time that its creator has signed.
    created_ms: u64,
    /// The number of rooms that were created before it.
    order: usize,
    /// The creator has asked for the root as a second admin.
    has_spare_admin: bool,
    /// The keys of the invitations that an admin has signed.
    invitations: BTreeSet<Hash>,
    /// The users whose keys were handed over, with their successors.
    successions: BTreeSet<(String, String)>,
}

/// A room after one signed event. Lies and restores can make the rosters of a room fork.
#[derive(Clone, Default)]
struct Roster {
    room: Bytes,
    op: RosterOp,
    /// This event and all before it.
    events: BTreeSet<Hash>,
    members: BTreeMap<String, Member>,
    former: Vec<(String, Member)>,
}

#[derive(Clone)]
struct Member {
    key: Hash,
    role: RoomRole,
    /// The event that began the membership.
    since: Hash,
}

/// The facts that a key store or its trust file has pinned, so that a node cannot hide them.
#[derive(Default)]
struct Pins {
    has_root: bool,
    encrypted_rooms: BTreeSet<Bytes>,
    ended_memberships: BTreeSet<Hash>,
    compared_users: BTreeSet<&'static str>,
    /// The subjects that a node has passed off as plaintext at their first use.
    mistaken_subjects: BTreeSet<String>,
    /// The roster event that was sent last, which is pinned if its call succeeds.
    last_event: Hash,
}

#[derive(Default)]
pub struct Witness {
    broken: Option<Broken>,
    is_absent: bool,
    /// The wishes of the current step, each with its user.
    pub wishes: Vec<(&'static str, Wish)>,
    /// The subject that each message was written for.
    pub addressed: BTreeMap<Number, Place>,
    pub was_restored: bool,
    /// The messages that were sent in a run of several.
    pub in_runs: BTreeSet<Number>,
    /// The messages that were sent encrypted, each with the numbers that it has had under its producers.
    sealed: BTreeMap<Number, BTreeSet<u64>>,
    /// The messages that were sent as plaintext. A lie can make a message with an id go both ways.
    in_plaintext: BTreeSet<Number>,
    /// The keys that each user has had, the newest last.
    user_keys: BTreeMap<String, Vec<Hash>>,
    /// The key of the newest invitation.
    invitation: Hash,
    /// The user key or invitation key behind each device id and each Curve25519 key.
    holders: BTreeMap<Bytes, Hash>,
    /// The payload of every document that was judged.
    documents: BTreeMap<Hash, Bytes>,
    /// The entries of the access log that were judged.
    entries: BTreeSet<Hash>,
    /// The users who were ever made admins.
    admins: BTreeSet<String>,
    /// The users who were ever entitled to create rooms, each with a filter.
    creators: BTreeSet<(String, String)>,
    /// The losses that each user has signed in rooms: the signer, the room, the member, and the role that was left.
    losses: BTreeSet<(&'static str, Bytes, String, RoomRole)>,
    rooms: BTreeMap<Bytes, Room>,
    rosters: BTreeMap<Hash, Roster>,
    keyrings: BTreeMap<Hash, KeyringTerms>,
    /// The keys for which the writer of each keyring has wrapped it.
    readers: BTreeMap<Hash, BTreeSet<Hash>>,
    /// The number of messages that earlier steps have written.
    earlier_messages: Number,
    pins: BTreeMap<u64, Pins>,
    repeats: BTreeMap<(u64, &'static str, u64), u32>,
    counted_since: Duration,
    step_began: Duration,
    /// The time of the request that is being judged, in milliseconds since the Unix epoch.
    wall_ms: u64,
}

impl Witness {
    /// A witness that judges nothing.
    pub fn absent() -> Self {
        Self { is_absent: true, ..Self::default() }
    }

    /// Learns the true key of a user.
    pub fn meet(&mut self, identity: &Identity) {
        self.user_keys.entry(identity.handle.to_string()).or_default().push(hash(identity.user_key.as_bytes()));
        self.note_holder(identity);
    }

    /// Learns which keys an identity holds, whether it is a user's or the liar's.
    pub fn note_holder(&mut self, identity: &Identity) {
        let stand_in = identity.user_key.to_montgomery().to_bytes();
        for held in [&stand_in[..], &identity.curve25519_key(), &identity.device_id().0] {
            self.holders.insert(Bytes::copy_from_slice(held), hash(identity.user_key.as_bytes()));
        }
    }

    pub fn note_invitation(&mut self, token: &InvitationToken) {
        let key = token.key.verifying_key();
        self.invitation = hash(key.as_bytes());
        self.holders.insert(Bytes::copy_from_slice(key.to_montgomery().as_bytes()), self.invitation.clone());
    }

    /// Records that a program has got the root while the nodes were honest, and must keep it.
    pub fn note_root(&mut self, sender: Sender) {
        self.pins_of(sender).has_root = true;
    }

    pub fn note_compared(&mut self, sender: Sender, user: &'static str) {
        self.pins_of(sender).compared_users.insert(user);
    }

    /// Returns the roster event that a program has signed last, and forgets it; empty if there is none.
    pub fn take_last_event(&mut self, sender: Sender) -> Hash {
        std::mem::take(&mut self.pins_of(sender).last_event)
    }

    /// Records that a program has pinned the roster that ends with this event.
    pub fn pin(&mut self, sender: Sender, event: &Hash) {
        let pins = self.pins.entry(sender.store).or_default();
        // A user may leave a room that the device distrusts, which pins nothing.
        if let Some(roster) = self.rosters.get(event).filter(|roster| roster.op != RosterOp::Leave)
            && self.rooms[&roster.room].policy.encrypt
        {
            pins.encrypted_rooms.insert(roster.room.clone());
            pins.ended_memberships.extend(roster.former.iter().map(|(_, member)| member.since.clone()));
        }
    }

    fn pins_of(&mut self, sender: Sender) -> &mut Pins {
        self.pins.entry(sender.store).or_default()
    }

    fn wishes_of(&self, sender: Sender) -> impl Iterator<Item = &Wish> {
        self.wishes.iter().filter(move |(user, _)| *user == sender.user).map(|(_, wish)| wish)
    }

    fn is_key_of(&self, user: &str, key: &Hash) -> bool {
        self.user_keys.get(user).is_some_and(|keys| keys.contains(key))
    }

    /// Ends the wishes of a step, and returns the first broken rule.
    pub fn end_step(&mut self) -> Checked {
        self.wishes.clear();
        self.step_began = now();
        self.earlier_messages = self.addressed.len() as Number;
        self.broken.clone().map_or(Ok(()), Err)
    }

    /// Judges a request that is sent at `wall_ms` by its sender's clock, and keeps the first broken rule.
    pub fn hear(&mut self, sender: Sender, rpc: &'static Rpc, request: &Bytes, wall_ms: u64) {
        self.wall_ms = wall_ms;
        let sender = Sender { has_root: sender.has_root || self.pins_of(sender).has_root, ..sender };
        if self.broken.is_none()
            && !self.is_absent
            && let Err(Broken { rule, what }) = self.judge(sender, rpc, request)
        {
            self.broken = Some(Broken { rule, what: format!("in {}, {} {what}", rpc.name, sender.user) });
        }
    }

    fn judge(&mut self, sender: Sender, rpc: &'static Rpc, request: &Bytes) -> Checked {
        self.count(sender, rpc, request)?;
        let has_canary = request.windows(CANARY.len()).any(|part| part == CANARY.as_bytes());
        ensure!(Secret, !has_canary, "has sent a text of an encrypted room in {request:?}");
        let mut documents = Vec::new();
        let mut records = Vec::new();
        visit(&rpc.request, request, &mut |field, value| match (field.type_name.as_str(), value) {
            ("Signed", Value::Bytes(signed)) => documents.push(decode(signed)),
            ("AccessRecord", Value::Bytes(record)) => records.push(decode(record)),
            _ => {}
        });
        match rpc.name.as_str() {
            "CreateInvitation" => records.push(decode(&decode::<CreateInvitationRequest>(request).record)),
            "AcceptInvitation" => records.push(decode(&decode::<AcceptInvitationRequest>(request).record)),
            _ => {}
        }
        records.iter().try_for_each(|record| self.judge_record(sender, record))?;
        documents.iter().try_for_each(|signed| self.judge_document(sender, signed))?;

        match rpc.name.as_str() {
            "Publish" | "PublishStream" => self.judge_messages(sender, &decode(request)),
            "WriteState" => self.judge_write(sender, decode(request)),
            "PutKeyring" => self.judge_keyring(sender, &decode(request)),
            "AddWraps" => self.judge_added_wraps(sender, &decode(request)),
            "SendMail" => self.judge_letters(sender, decode(request)),
            _ => Ok(()),
        }
    }

    fn count(&mut self, sender: Sender, rpc: &'static Rpc, request: &Bytes) -> Checked {
        if now() > self.counted_since + SPIN_PERIOD {
            self.counted_since = now();
            self.repeats.clear();
        }
        let repeats = self.repeats.entry((sender.store, &rpc.name, hash_bytes(request))).or_default();
        *repeats += 1;
        ensure!(Sound, *repeats <= REPEATS_MAX, "spins: it has sent {request:?} {repeats} times");
        Ok(())
    }
}
