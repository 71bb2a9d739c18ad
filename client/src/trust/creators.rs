//! Checks a room's creator against the root of trust. A service or an agent cannot ask a person, and may see every room
//! for the first time, so it needs a creator who is entitled to the subject. A person's device needs only a certified
//! one, unless it sets the room up, or the subject belonged to an encrypted room before. Refusals are not cached, so a
//! new certificate takes effect at the next attempt.

use unibus_proto::id::RoomId;
use unibus_proto::reason::phrase::{NODE_LIES, NOT_CERTIFIED};
use unibus_proto::subject::Subject;
use unibus_proto::v1::{DeviceKind, RoomMember, RoomPolicy};
use unibus_trust::pins::is_in_lost_period;
use unibus_trust::{Roster, dropped_protection};

use super::rooms::VerifiedRooms;
use super::verifier::{LookupPurpose, Verifier};
use crate::rpc::spare_admin::is_agent_answer_room;
use crate::{Error, ErrorCode, Reason, RoomCreation};

impl Verifier {
    /// Fails if a room's creator is not certified as this device requires, or if the nodes' `reported` policy drops the
    /// encryption or signing with which the room was created. It also fails for an encrypted or signed room while the
    /// cluster has no root. The creators of the rooms that the trust file lists, or that a person's device has pinned, need
    /// no certificate.
    pub(crate) async fn check_creator(&self, subject: &Subject, id: RoomId, reported: RoomPolicy) -> Result<(), Error> {
        let has_certificates = !self.client.reads_backup_without_root().await?
            && self.client.root_for_room(subject, reported).await?.is_some();
        if !has_certificates || self.shared.trust.waives_creator_check(subject) {
            return Ok(());
        }
        let accepted =
            self.shared.accepted_creations.lock().get(&id).filter(|it| it.subject == *subject).map(|it| it.policy);
        let created = match accepted {
            Some(policy) => policy,
            None if self.is_person() && Box::pin(self.pins_room(subject, id)).await? => return Ok(()),
            None => Box::pin(self.accept_creation(subject, id)).await?,
        };

        dropped_protection(created, reported).map_or(Ok(()), |what| Err(node_lie_error(subject, what)))
    }

    /// Like [`check_creator`](Self::check_creator), for an existing room that the caller would otherwise have created. A
    /// person's device then needs an entitled creator too. Its pins do not count, because it pins every room that it reads.
    pub(crate) async fn check_adoption(
        &self,
        subject: &Subject,
        id: RoomId,
        reported: RoomPolicy,
    ) -> Result<(), Error> {
        if self.is_person() && self.client.root_for_room(subject, reported).await?.is_some() {
            let creation = Box::pin(self.fetch_creation(subject, id)).await?;
            if !creation.standing.may_adopt(self.is_chosen(&creation)) {
                return Err(self.client.not_certified_error(not_entitled_message(&creation)).await);
            }
            let hash = creation.hash;
            if self.shared.accepted_creations.lock().entry(id).or_insert(creation).hash != hash {
                return Err(node_lie_error(subject, "is shown with two different creations"));
            }
        }
        self.check_creator(subject, id, reported).await
    }

    /// Fails if a person's device is about to pin the encrypted room `id` under the subject of a removed encrypted room, and
    /// neither an entitled user nor an admin of that room has created it. `hash` is that of the creation in its roster.
    pub(crate) async fn check_encrypted_successor(
        &self,
        subject: &Subject,
        id: RoomId,
        hash: Option<[u8; 32]>,
    ) -> Result<(), Error> {
        // A backup has the removed room itself, and gets no messages.
        if !self.is_person() || self.key_store().is_for_backup || self.shared.trust.waives_creator_check(subject) {
            return Ok(());
        }
        let Some(former) = self.former_lineage(subject).await? else { return Ok(()) };
        let creation = self.fetch_creation(subject, id).await?;
        if hash != Some(creation.hash) {
            return Err(node_lie_error(subject, "is shown with two different creations"));
        }
        if creation.standing.may_succeed(self.is_chosen(&creation), creation.fingerprint, &former) {
            return Ok(());
        }

        // A restore that has lost the removed room brings back the one before it.
        if creation.created_ms <= former.created_ms {
            let notices = self.client.fetch_verified_restore_notices().await?;
            if notices.iter().any(|notice| is_in_lost_period(notice, former.created_ms)) {
                return Ok(());
            }
        }
        Err(self.client.not_certified_error(not_entitled_message(&creation)).await)
    }

    pub(crate) fn is_person(&self) -> bool {
        self.client.identity().kind == DeviceKind::Person
    }

    /// Returns whether the key store pins this room under its subject.
    async fn pins_room(&self, subject: &Subject, id: RoomId) -> Result<bool, Error> {
        Ok(self.store().await?.exists() && self.load_pinned_room_id(subject.as_str()).await? == Some(id.to_string()))
    }

    /// Fetches a room's creation, and judges its creator by all the ends that this device knows.
    async fn fetch_creation(&self, subject: &Subject, id: RoomId) -> Result<RoomCreation, Error> {
        self.load_ends().await?;
        let creation = self.client.room_creation(subject, id).await?;
        // The check is complete without saving the new ends, so a full disk stops no plaintext room. For any other room,
        // the check of its roster saves them or fails.
        self.exchange_ends().await.ok();
        Ok(creation)
    }

    fn is_chosen(&self, creation: &RoomCreation) -> bool {
        self.shared.trust.chooses_creator(creation, self.client.identity())
    }

    /// Verifies and remembers a room's creation, and returns its policy.
    async fn accept_creation(&self, subject: &Subject, id: RoomId) -> Result<RoomPolicy, Error> {
        let creation = self.fetch_creation(subject, id).await?;
        if !creation.standing.is_accepted(self.is_person(), self.is_chosen(&creation)) {
            let message =
                if self.is_person() { not_certified_message(&creation) } else { not_entitled_message(&creation) };
            return Err(self.client.not_certified_error(message).await);
        }
        let policy = creation.policy;
        self.shared.accepted_creations.lock().insert(id, creation);
        Ok(policy)
    }

    /// Lists a room's members as [`room_with_members`](Self::room_with_members) does. Fails with `CORRUPT` unless the
    /// room agrees with what this device remembers, and its membership history begins with the event `creation`. The
    /// creator needs no certificate, so that an admin can look at a room before certifying it.
    pub(crate) async fn members_after(&self, creation: &RoomCreation) -> Result<Vec<RoomMember>, Error> {
        let RoomCreation { subject, policy, .. } = creation;
        let room = self.client.room(subject).await?;
        let mut rooms = VerifiedRooms::default();
        let verified = Box::pin(self.verify_room(&mut rooms, subject, &room, LookupPurpose::Read)).await;
        let is_protected = room.policy.is_some_and(|reported| reported.encrypt || reported.sign);
        let protected = match verified {
            // This pins no subject, because nobody has accepted the room yet.
            Err(error) if error.has(Reason::NotCertified) && self.client.known_root().is_some() => {
                if is_protected {
                    Box::pin(self.read_roster(&mut rooms, creation.room)).await?;
                }
                is_protected.then_some(creation.room)
            }
            encrypted => encrypted?.or(rooms.signed_room(subject.as_str())),
        };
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
