//! Signs changes of a room's roster without trusting a node's description of the room.
//!
//! An event names its room by id, and the previous event by hash. The client follows those hashes back to the room's
//! creation, and takes the subject and the policy from that [`RosterChain`]. A node that invents a chain gets a
//! signature that fits no real room. The device's [`Pins`] detect an outdated chain, or another room with the same
//! subject.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use unibus_host::files::Root;
use unibus_macros::compiled_once;
use unibus_proto::id::{ClusterId, DeviceId, Handle, RoomId};
use unibus_proto::reason::phrase::NODE_LIES;
use unibus_proto::subject::Subject;
use unibus_proto::v1::{self, RoomInvitation, RoomPolicy, RosterEntry, RosterEvent, RosterOp, Signed};

use super::rooms::{ROSTER_CONFLICTS_MAX, RoomKey};
use super::succession::Memberships;
use crate::transport::nodes::Target;
use crate::transport::unary::unary;
use crate::{Client, Error, ErrorCode, Reason};

unary!(append_roster, "RoomService/AppendRoster", v1::AppendRosterRequest, v1::AppendRosterResponse);

/// The state of a room, derived from the hash chain of its roster events. The events' signatures are not verified.
#[derive(Clone)]
pub(crate) struct RosterChain {
    pub room: RoomId,
    pub subject: Subject,
    pub policy: RoomPolicy,
    /// The height of the newest event. Heights number a roster's events from 0.
    pub height: u64,
    /// SHA-256 of the newest event.
    pub head: Bytes,
    pub keyrings: bool,
    /// Whether the creator chose to add the recovery user as a second admin (the spare admin). `None` if the creation
    /// event states no choice.
    pub spare_admin: Option<bool>,
    /// True if this client's root of trust is or was a member of the room.
    pub root_was_ever_member: bool,
    /// The key fingerprint of each user who was added to the room as an admin, by handle. It includes any former root
    /// of trust that was the room's spare admin.
    pub admin_keys: BTreeMap<String, Bytes>,
    pub members: Memberships,
    /// The devices that the roster names as revoked.
    pub ended_devices: BTreeSet<DeviceId>,
}

impl RosterChain {
    /// Returns the chain `before` extended by the event `signed`, or a new chain if the event is the room's creation.
    /// Returns `None` if the event does not belong to `room`, or does not follow `before`.
    fn after(before: Option<Self>, room: RoomId, signed: &Signed, root: Option<Root>) -> Option<Self> {
        let event = signed.decode_unverified::<RosterEvent>().ok().filter(|event| event.room_id == room.0[..])?;
        let hash = signed.payload_hash();
        let head = Bytes::copy_from_slice(&hash);
        let height = event.height;
        let names_root = root.is_some_and(|root| event.subject_key_fingerprint == root.0[..]);
        let appoints = matches!(event.op(), RosterOp::Create | RosterOp::Add) && event.role() == v1::RoomRole::Admin;
        let mut chain = match before {
            None if height == 0 => Some(Self {
                room,
                subject: event.subject.parse().ok()?,
                policy: event.policy?,
                height,
                head,
                keyrings: event.keyrings.unwrap_or(false),
                spare_admin: event.spare_admin,
                root_was_ever_member: names_root,
                admin_keys: BTreeMap::new(),
                members: Memberships::default().after(&event, &hash),
                ended_devices: BTreeSet::new(),
            }),
            Some(before) if height == before.height + 1 && event.previous_hash == before.head => Some(Self {
                policy: event.policy.unwrap_or(before.policy),
                height,
                head,
                keyrings: event.keyrings.filter(|_| event.op() == RosterOp::Policy).unwrap_or(before.keyrings),
                root_was_ever_member: before.root_was_ever_member || names_root,
                members: before.members.after(&event, &hash),
                ..before
            }),
            _ => None,
        }?;
        chain.ended_devices.extend(unibus_trust::devices_ended_by(&event));
        chain.admin_keys.extend(appoints.then_some((event.subject_user, event.subject_key_fingerprint)));
        Some(chain)
    }
}

/// A callback that records a membership event as trusted on this device, after the nodes have stored the event.
pub(crate) type PinRecorder<'a> = Box<dyn FnOnce(RosterEntry) -> BoxFuture<'a, Result<(), Error>> + Send + 'a>;

/// What a device has pinned about rooms and users, in its key store and its trust file. A client consults it before
/// signing a roster change, and records there what it has signed.
pub(crate) trait Pins: Send + Sync {
    /// Checks a membership `event` that is about to be appended to `chain`, and fails if it contradicts what the device
    /// remembers. Returns a callback that records the event once it is stored, or `None` if `chain` is outdated because
    /// the room has newer events.
    fn approve<'a>(
        &'a self,
        chain: &'a RosterChain,
        event: &RosterEvent,
    ) -> BoxFuture<'a, Result<Option<PinRecorder<'a>>, Error>>;

    /// Returns the fingerprint of the key that the device trusts for a user. Fails with `FORBIDDEN` if it trusts none.
    fn key_of<'a>(&'a self, user: &'a Handle) -> BoxFuture<'a, Result<[u8; 32], Error>>;

    /// Returns whether the device has a reason to doubt that `key` is the user's, so that the key needs a certificate
    /// even for a plaintext room.
    fn doubts_key<'a>(&'a self, user: &'a Handle, key: [u8; 32]) -> BoxFuture<'a, Result<bool, Error>>;

    /// Returns the latest signed creation time among the rooms that the device pins, or has pinned, under `subject`, in
    /// milliseconds since the Unix epoch.
    fn latest_creation_ms<'a>(&'a self, subject: &'a Subject) -> BoxFuture<'a, Result<Option<u64>, Error>>;

    /// Pins an encrypted or signed room that the device has created with the events in `entries`. `history` is the
    /// cluster's current history number, which each restore changes.
    fn record_creation(
        &self,
        room: RoomId,
        entries: Vec<RosterEntry>,
        history: u64,
    ) -> BoxFuture<'_, Result<(), Error>>;

    /// Pins that the device has retired or revoked another device of its user, which then gets no keys from it.
    fn record_device_end(&self, device: DeviceId) -> BoxFuture<'_, Result<(), Error>>;
}

impl Client {
    /// Fetches a room's membership events, checks that their hash chain ends at the newest event that a node has named
    /// in `room`, and returns the resulting state. If `subject` is given, the room must have been created with that
    /// subject.
    #[compiled_once]
    pub(crate) async fn verify_chain(
        &self,
        room: &v1::Room,
        subject: Option<&Subject>,
    ) -> Result<Arc<RosterChain>, Error> {
        let id = RoomId::from_bytes(&room.room_id)
            .map_err(|why| Error::new(ErrorCode::VersionSkew, format!("get room: {why}")))?;
        let known = self.last_chain.lock().clone().filter(|chain| chain.room == id);
        let mut chain = None;
        if known.is_some() {
            chain = self.follow_chain(known, id, room).await?;
        }
        // A restore may have lost the end of the known chain.
        if chain.is_none() {
            chain = self.follow_chain(None, id, room).await?;
        }

        let chain = chain.ok_or_else(|| {
            node_lie_error(format!(
                "the roster of room {id} does not lead to the change that the node calls its newest"
            ))
        })?;
        if let Some(subject) = subject.filter(|subject| **subject != chain.subject)
            && !unibus_trust::mutants::is("other-room-signed")
        {
            return Err(node_lie_error(format!(
                "a node reports room {id} for {subject}, but that room was created as {}",
                chain.subject
            )));
        }
        Ok(chain)
    }

    /// Fetches the membership events that follow `chain`, and applies them up to the newest event that `room` names.
    /// Returns `None` if their hashes do not lead to that event.
    async fn follow_chain(
        &self,
        mut chain: Option<Arc<RosterChain>>,
        id: RoomId,
        room: &v1::Room,
    ) -> Result<Option<Arc<RosterChain>>, Error> {
        let root = self.find_root().await?;
        let mut page = Vec::new().into_iter();
        loop {
            let next_height = chain.as_ref().map_or(0, |chain| chain.height + 1);
            if next_height > room.roster_height {
                return Ok(chain.filter(|chain| chain.head == room.roster_hash));
            }
            if page.as_slice().is_empty() {
                page = self.roster(id, next_height).await?.into_iter();
            }
            let before = chain.map(Arc::unwrap_or_clone);
            let next = |entry: RosterEntry| RosterChain::after(before, id, &entry.event?, root);
            chain = page.next().and_then(next).map(Arc::new);
            if chain.is_none() {
                return Ok(None);
            }
        }
    }

    /// Signs and appends the roster event that `change` builds from the room's verified policy. Repeats this if a
    /// concurrent change came first.
    pub(super) async fn append_roster_event(
        &self,
        key: RoomKey,
        change: impl Fn(RoomPolicy) -> RosterEvent,
    ) -> Result<v1::AppendRosterResponse, Error> {
        self.append_event_checking_subject(&key, key.as_subject(), change).await
    }

    /// Like [`append_roster_event`](Self::append_roster_event), for a room that must have `subject` if one is given.
    pub(super) async fn append_event_checking_subject(
        &self,
        key: &RoomKey,
        subject: Option<&Subject>,
        change: impl Fn(RoomPolicy) -> RosterEvent,
    ) -> Result<v1::AppendRosterResponse, Error> {
        Ok(self
            .append_optional_event(key, subject, move |chain: &RosterChain| Some(change(chain.policy)))
            .await?
            .unwrap_or_default())
    }

    /// Like [`append_event_checking_subject`](Self::append_event_checking_subject), but signs nothing if `change`
    /// returns `None`.
    pub(super) async fn append_optional_event(
        &self,
        key: &RoomKey,
        subject: Option<&Subject>,
        change: impl Fn(&RosterChain) -> Option<RosterEvent>,
    ) -> Result<Option<v1::AppendRosterResponse>, Error> {
        for _ in 0..=ROSTER_CONFLICTS_MAX {
            let mut room = self.room(key.clone()).await?;
            if let RoomKey::Id(id) = key {
                room.room_id = id.to_bytes();
            }
            let chain = Box::pin(self.verify_chain(&room, subject)).await?;
            let Some(event) = change(chain.as_ref()) else { return Ok(None) };
            let event = RosterEvent {
                room_id: room.room_id,
                height: chain.height + 1,
                previous_hash: chain.head.clone(),
                ..event
            };
            let policy = event.policy.filter(|policy| policy.encrypt || policy.sign).unwrap_or(chain.policy);
            let root = Box::pin(self.root_for_room(&chain.subject, policy)).await?;
            if let Some((signed, answer)) = Box::pin(self.try_append_event(&chain, event)).await? {
                self.keep_chain(chain, &signed, root);
                return Ok(Some(answer));
            }
        }
        let message = format!("other changes of the room came first {ROSTER_CONFLICTS_MAX} times in a row; try again");
        Err(Error::new(ErrorCode::SequenceMismatch, message))
    }

    /// Signs a membership event and asks the nodes to append it to the room's history. Returns it with their answer, or
    /// `None` if another change was appended first.
    async fn try_append_event(
        &self,
        chain: &RosterChain,
        event: RosterEvent,
    ) -> Result<Option<(Signed, v1::AppendRosterResponse)>, Error> {
        let mut recorder = None;
        if let Some(pins) = &self.pins {
            let Some(approved) = pins.approve(chain, &event).await? else { return Ok(None) };
            recorder = Some(approved);
        }

        let (event, actor) = self.sign_event(event).await?;
        let request = v1::AppendRosterRequest { event: Some(event.clone()), actor: Some(actor.clone()) };
        let answer = match self.core.append_roster(&self.core.target(Target::Any), request).await {
            // A lost answer may have been a success: then the event at this height is ours.
            Err(error) if error.code == ErrorCode::SequenceMismatch => self.find_appended_event(chain, &event).await?,
            answer => Some(answer?),
        };
        let Some(answer) = answer else { return Ok(None) };

        let entry = RosterEntry { event: Some(event.clone()), actor: Some(actor), sequence: answer.sequence };
        // The pins and the journal each protect without the other.
        let journaled = Box::pin(self.journal_own_event(chain, &entry)).await;
        if let Some(record) = recorder {
            record(entry).await?;
        }
        journaled.map(|()| Some((event, answer)))
    }

    /// Keeps `chain`, extended by `event`, for the next change of its room.
    fn keep_chain(&self, chain: Arc<RosterChain>, event: &Signed, root: Option<Root>) {
        let mut last = self.last_chain.lock();
        // Without a second reference, the chain is extended in place instead of being copied with all its members.
        *last = None;
        let room = chain.room;
        *last = RosterChain::after(Some(Arc::unwrap_or_clone(chain)), room, event, root).map(Arc::new);
    }

    #[compiled_once]
    async fn find_appended_event(
        &self,
        chain: &RosterChain,
        event: &Signed,
    ) -> Result<Option<v1::AppendRosterResponse>, Error> {
        let entries = self.roster(chain.room, chain.height + 1).await?;
        let is_ours = |entry: &&RosterEntry| entry.event.as_ref().is_some_and(|found| found.payload == event.payload);
        let Some(entry) = entries.iter().find(is_ours) else { return Ok(None) };
        Ok(Some(v1::AppendRosterResponse {
            sequence: entry.sequence,
            room: Some(self.room(chain.room).await?),
            closed_messages: 0,
        }))
    }

    #[compiled_once]
    pub(crate) async fn sign_event(&self, event: RosterEvent) -> Result<(Signed, v1::ActorProof), Error> {
        if self.cluster_id() == ClusterId::default() {
            self.who_am_i().await?;
        }
        let created_ms = self.event_time_ms(&event).await?;
        let (identity, cluster) = (self.identity(), self.cluster_id());
        let prove = || (identity.device_id(), identity.actor_proof(cluster));
        let (device, proof) = self.core.proof.get_or_init(prove);
        let event = RosterEvent {
            actor_user: identity.handle.as_str().into(),
            actor_device: device.to_bytes(),
            created_ms,
            ..event
        };
        Ok((Signed::sign(cluster, &event, &[&identity.device_key]), proof.clone()))
    }

    /// Returns the timestamp for a roster event, in milliseconds since the Unix epoch. It is this machine's time,
    /// clamped to the bounds that other devices check, so that a wrong clock does not make them refuse the event.
    async fn event_time_ms(&self, event: &RosterEvent) -> Result<u64, Error> {
        let mut time_ms = self.core.signing_ms();

        // Devices take the later of two rooms for the successor. A plaintext room is never dated forward: a stranger's
        // earlier room could then make it pass for the successor of future encrypted ones.
        if event.op() == RosterOp::Create
            && event.policy.is_some_and(|policy| policy.encrypt)
            && let (Some(pins), Ok(subject)) = (&self.pins, event.subject.parse::<Subject>())
            && let Some(earlier_ms) = pins.latest_creation_ms(&subject).await?
        {
            time_ms = time_ms.max(earlier_ms.saturating_add(1));
        }

        // The nodes decide whether a device or an invitation has expired. Members refuse a whole roster in which an
        // event is dated after that.
        let device_end_ms = Some(self.identity().expires_ms).filter(|end_ms| *end_ms > 0);
        let invitation =
            event.invitation.as_ref().and_then(|proof| proof.invitation.as_ref()?.decode_unverified().ok());
        let invitation_end_ms =
            invitation.map(|it: RoomInvitation| it.expires_ms).filter(|end_ms| self.core.cluster_ms() < *end_ms);
        Ok(device_end_ms.into_iter().chain(invitation_end_ms).fold(time_ms, |time_ms, end_ms| time_ms.min(end_ms - 1)))
    }
}

pub(crate) fn node_lie_error(what: String) -> Error {
    let message = format!(
        "{what}. This means that {NODE_LIES} (it is faulty or compromised), so nothing was signed; use another node, \
         and tell the cluster's admins"
    );
    Error::new(ErrorCode::Corrupt, message).because(Reason::NodeLies)
}
