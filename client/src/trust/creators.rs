//! Checks a room's creator against the root of trust. A service or an agent cannot ask a person, and may see every room
//! for the first time, so it needs a creator who is entitled to the subject. A person's device needs only a certified
//! one. Refusals are not cached, so a new certificate takes effect at the next attempt.

use unibus_host::warning::WarningCode;
use unibus_proto::id::RoomId;
use unibus_proto::reason::phrase::{NODE_LIES, NOT_CERTIFIED};
use unibus_proto::signed::sha256;
use unibus_proto::subject::Subject;
use unibus_proto::v1::{DeviceKind, RoomMember, RoomPolicy};
use unibus_trust::{Roster, dropped_protection};

use super::rooms::VerifiedRooms;
use super::verifier::{LookupPurpose, Verifier};
use crate::key_store::Store;
use crate::rpc::spare_admin::is_agent_answer_room;
use crate::{Error, ErrorCode, Reason, RoomCreation};

impl Verifier {
    /// Fails if a room's creator is not certified as this device requires, or if the nodes' `reported` policy drops the
    /// encryption or signing with which the room was created. It does nothing without a root of trust, and for the rooms
    /// that the trust file lists or that a person's device has pinned.
    pub(crate) async fn check_creator(&self, subject: &Subject, id: RoomId, reported: RoomPolicy) -> Result<(), Error> {
        if self.client.root().is_none() || self.shared.trust.room(subject).is_some() {
            return Ok(());
        }
        let accepted =
            self.shared.accepted_creations.lock().get(&id).filter(|it| it.subject == *subject).map(|it| it.policy);
        let created = match accepted {
            Some(policy) => policy,
            None if self.is_person() && Box::pin(self.pins_room(subject, id)).await => return Ok(()),
            None => Box::pin(self.accept_creation(subject, id)).await?,
        };

        dropped_protection(created, reported).map_or(Ok(()), |what| Err(node_lie_error(subject, what)))
    }

    pub(crate) fn is_person(&self) -> bool {
        self.client.identity().kind == DeviceKind::Person
    }

    /// Returns whether the key store pins this room under its subject. An unusable store pins nothing.
    async fn pins_room(&self, subject: &Subject, id: RoomId) -> bool {
        self.store().await.is_ok_and(Store::exists)
            && self.load_pinned_room_id(subject.as_str()).await.is_ok_and(|pinned| pinned == Some(id.to_string()))
    }

    /// Verifies and remembers a room's creation, and returns its policy.
    async fn accept_creation(&self, subject: &Subject, id: RoomId) -> Result<RoomPolicy, Error> {
        // Plaintext rooms work without a key store, and the other rooms fail with its error later.
        self.exchange_ends().await.ok();
        let creation = self.client.room_creation(subject, id).await?;
        self.exchange_ends().await.ok();

        let identity = self.client.identity();
        let is_chosen = creation.fingerprint == sha256(identity.user_key.as_bytes())
            || self.shared.trust.names_creator(subject, creation.fingerprint);
        if !creation.standing.is_accepted(self.is_person(), is_chosen) {
            if !self.is_person() {
                return Err(self.client.not_certified_error(not_entitled_message(&creation)).await);
            }
            let message = not_certified_message(&creation);
            if identity.refuses_uncertified() {
                return Err(self.client.not_certified_error(message).await);
            }
            let remedy = "To refuse such rooms on this device, run: unibusctl trust root --certified-only";
            self.client.core.warn(WarningCode::UserUncertified.with(format!("{message}. {remedy}")));
        }
        let policy = creation.policy;
        self.shared.accepted_creations.lock().insert(id, creation);
        Ok(policy)
    }

    /// Lists a room's members as [`room_with_members`](Self::room_with_members) does. Fails with `CORRUPT` unless the
    /// room agrees with what this device remembers, and its membership history begins with the event `creation`.
    pub(crate) async fn members_after(&self, creation: &RoomCreation) -> Result<Vec<RoomMember>, Error> {
        let RoomCreation { subject, policy, .. } = creation;
        let room = self.client.room(subject).await?;
        let mut rooms = VerifiedRooms::default();
        let encrypted = Box::pin(self.verify_room(&mut rooms, subject, &room, LookupPurpose::Read)).await?;
        let protected = encrypted.or(rooms.signed_room(subject.as_str()));
        let is_same_plaintext = !policy.encrypt && !policy.sign && room.room_id == creation.room.to_bytes();
        match protected.map(|id| &rooms[id]) {
            Some(roster) if roster.creation() == Some(creation.hash) => Ok(roster.member_list()),
            None if is_same_plaintext => self.client.members(subject).await,
            _ => Err(node_lie_error(subject, "is shown with two different creations")),
        }
    }

    /// Fails if a room's membership history (`roster`) begins with another creation event than the one that this
    /// program has accepted. The room id alone proves nothing, because anybody can sign a creation event for any id.
    pub(crate) fn check_accepted_creation(&self, id: RoomId, roster: &Roster) -> Result<(), Error> {
        match self.shared.accepted_creations.lock().get(&id) {
            Some(accepted) if roster.creation() != Some(accepted.hash) => {
                Err(node_lie_error(&accepted.subject, "is shown with two different creations"))
            }
            _ => Ok(()),
        }
    }
}

fn not_certified_message(RoomCreation { subject, creator, .. }: &RoomCreation) -> String {
    format!(
        "{subject}: the key that created the room {NOT_CERTIFIED} for {creator}, so a node may have invented the room. If \
         it is genuine, an admin of the cluster runs `unibusctl trust init`, or `unibusctl trust room {subject}` if \
         {creator} is revoked or has a new key"
    )
}

fn not_entitled_message(creation: &RoomCreation) -> String {
    let RoomCreation { subject, creator, .. } = creation;
    let grant = format!("`unibusctl grant add {creator} create {subject}`");
    let ask = "If the room is genuine, an admin of the cluster must run";
    let certify = format!("{ask} `unibusctl trust room {subject}`, or entitle the current key of {creator} with");
    let remedy = match (creation.standing.is_certified, is_agent_answer_room(subject)) {
        (true, false) => format!("{certify} {grant}. Otherwise"),
        (false, false) => format!("{certify} `unibusctl trust init`, and then {grant}. Otherwise"),
        (false, true) => format!("{ask} `unibusctl trust init`. Otherwise"),
        (true, true) => "Only the agent and the user may create their room for answers, so".into(),
    };
    format!(
        "{subject}: this program does not use the room, because its creator {creator} {NOT_CERTIFIED} for that subject. \
         {remedy} the room's admin must run `unibusctl room remove {subject}`, or an admin of the cluster \
         `unibusctl user revoke {creator}` and then that removal with --force"
    )
}

fn node_lie_error(subject: &Subject, what: &str) -> Error {
    let message = format!(
        "{subject}: the room {what}. This means that {NODE_LIES} (it is faulty or compromised), so nothing was sent; \
         use another node, and tell the cluster's admins"
    );
    Error::new(ErrorCode::Corrupt, message).because(Reason::NodeLies)
}
