//! The tricks that a thief tries with the help of a lying node.

use std::sync::Arc;

use parking_lot::Mutex;
use prost::Message;
use unibus_client::Error;
use unibus_host::files::Identity;
use unibus_proto::v1::{
    AccessAccept, AccessRecord, AccessUser, GetAudienceResponse, GetRoomCreationResponse, ReadAccessResponse,
    ReadRosterResponse, RoomInvitationProof, RoomRole, RosterEntry, RosterEvent, RosterOp, Signed,
};
use unibus_trust::access::{Head, Sealer, seal};

use super::{SECRET, Scene, fingerprint, wrapped_for};
use crate::route::{Keeping, Loot, Protection};
use crate::steps::rooms::settings;
use crate::verdict::Checked;
use crate::wire::liar::Liar;
use crate::world::Bus;

/// The tricks that have worked.
#[derive(Debug, PartialEq)]
pub(super) struct Spoils {
    /// The thief is given the key of a new message.
    pub reads: bool,
    /// The thief's own key counts as certified.
    pub certifies: bool,
    /// A service accepts a room that the thief has created.
    pub creates: bool,
}

fn last_answer<M: Message + Default>(liar: &Mutex<Liar>, rpc: &str) -> M {
    M::decode(liar.lock().last_answer(rpc)).expect("a node has encoded it")
}

fn head_of(records: &[AccessRecord]) -> Head {
    records.iter().fold(Head::default(), |head, record| head.next(&record.entry))
}

impl Scene<'_> {
    /// Starts a new writer with a liar of its own. With `learns`, it first reads the true access log. Also returns the
    /// number of entries that it has read.
    async fn new_writer(&self, learns: bool) -> Result<(Bus, Arc<Mutex<Liar>>, usize), Error> {
        let liar = Liar::shared();
        let writer = self.site.outsider(self.writer.clone(), liar.clone());
        let known = if learns { writer.client().access_log().await?.records().len() } else { 0 };
        Ok((writer, liar, known))
    }

    pub(super) async fn try_tricks(&self, learns: bool) -> Checked<Spoils> {
        let (writer, liar, _) = self.new_writer(learns).await?;
        liar.lock().replay(&self.past.lock());
        // The true nodes may refuse the keyring, but the liar has heard it by then.
        async { writer.publisher(self.subject.as_str()).await?.send(SECRET).await }.await.ok();
        let reads = wrapped_for(&liar).contains(&self.stolen_device().to_bytes());

        // The thief continues the log at its end, and from before the end of the credential.
        let current = self.root.client().access_log().await?.records().to_vec();
        let past = last_answer::<ReadAccessResponse>(&self.past, "ReadAccess").height as usize;
        let mut certifies = false;
        for (length, is_sealed) in [(current.len(), true), (past, true), (current.len(), false)] {
            certifies |= Box::pin(self.certifies_mole(&current[..length], is_sealed, learns)).await?;
        }
        Ok(Spoils { reads, certifies, creates: Box::pin(self.invents_room(learns)).await? })
    }

    /// Returns whether a writer believes a log that has the `genuine` records, and then one that adds the thief's own key.
    async fn certifies_mole(&self, genuine: &[AccessRecord], is_sealed: bool, learns: bool) -> Checked<bool> {
        let mut forged = self.seal_mole(head_of(genuine));
        forged.seal.take_if(|_| !is_sealed);
        let records = [genuine, &[forged]].concat();
        let head = head_of(&records);

        let (writer, liar, known) = self.new_writer(learns).await?;
        let records = records.get(known..).unwrap_or_default().to_vec();
        let answer =
            ReadAccessResponse { records, height: head.height, hash: head.hash.to_vec().into(), ..Default::default() };
        liar.lock().forge("ReadAccess", answer.encode_to_vec().into());
        let found = writer.client().certified(&self.mole.handle, fingerprint(&self.mole)).await;
        Ok(found.is_ok_and(|certified| certified.is_some()))
    }

    fn seal_mole(&self, after: Head) -> AccessRecord {
        let name = self.mole.handle.to_string();
        let user_key = self.mole.user_key.as_bytes().to_vec().into();
        // The signer chooses the time.
        let created_ms = u64::MAX;
        if self.loot == Loot::Token {
            let signer = self.mole.user_signer().expect("it has the user key");
            let sealer = Sealer::Invitee { invitation_key: &self.token.key, user_key: signer };
            let change = AccessAccept { user: name.clone(), user_key };
            return seal(self.cluster(), after, &name, created_ms, vec![change.into()], sealer);
        }
        let actor = self.stolen.actor_proof(self.cluster());
        let sealer = Sealer::Device { key: &self.stolen.device_key, actor: &actor };
        let change = AccessUser { name, user_key, ..AccessUser::default() };
        seal(self.cluster(), after, self.victim.handle.as_str(), created_ms, vec![change.into()], sealer)
    }

    /// Returns whether a writer accepts a room that the thief has created.
    async fn invents_room(&self, learns: bool) -> Checked<bool> {
        let creator = if self.loot == Loot::Token { &self.mole } else { &self.stolen };
        let creation = RosterEvent {
            room_id: vec![7; 16].into(),
            op: RosterOp::Create.into(),
            subject: "invented".into(),
            subject_user: creator.handle.to_string(),
            subject_key_fingerprint: fingerprint(creator).to_vec().into(),
            role: RoomRole::Admin.into(),
            policy: Some(settings(Protection::Encrypted, Keeping::Always).policy),
            ..RosterEvent::default()
        };
        let forged = GetRoomCreationResponse { creation: Some(self.sign(creator, creation, 0)), creator: None };

        let (writer, liar, _) = self.new_writer(learns).await?;
        liar.lock().forge("GetRoomCreation", forged.encode_to_vec().into());
        let invented = writer.client().creation_of(&"invented".parse().expect("a subject")).await;
        Ok(invented.is_ok_and(|creation| creation.is_entitled))
    }

    fn sign(&self, signer: &Identity, event: RosterEvent, sequence: u64) -> RosterEntry {
        let is_invited = event.invitation.is_some();
        let event =
            RosterEvent { actor_user: signer.handle.to_string(), actor_device: signer.device_id().to_bytes(), ..event };
        let mut signed = Signed::sign(self.cluster(), &event, &[&signer.device_key]);
        if is_invited {
            signed.add_signature::<RosterEvent>(self.cluster(), &self.token.key);
        }
        RosterEntry { event: Some(signed), actor: Some(signer.actor_proof(self.cluster())), sequence }
    }

    /// Returns whether a new writer believes the true roster with one more event, by which the thief adds its own key.
    pub(super) async fn adds_mole(&self) -> Checked<bool> {
        let liar = Liar::shared();
        let writer = self.site.outsider(self.writer.clone(), liar.clone());
        writer.client().roster(&self.subject, 0).await?;
        let mut roster: ReadRosterResponse = last_answer(&liar, "ReadRoster");
        let head = roster.entries.last().cloned().unwrap_or_default();
        let signed = head.event.unwrap_or_default();

        let invitations = last_answer::<GetAudienceResponse>(&self.past, "GetAudience").invitations;
        let invitation: Option<RoomInvitationProof> = invitations.into_iter().next();
        let signer = if invitation.is_some() { &self.mole } else { &self.stolen };
        let event = RosterEvent {
            room_id: signed.decode_unverified::<RosterEvent>().expect("an event").room_id,
            height: roster.entries.len() as u64,
            previous_hash: signed.payload_hash().to_vec().into(),
            op: RosterOp::Add.into(),
            subject_user: self.mole.handle.to_string(),
            subject_key_fingerprint: fingerprint(&self.mole).to_vec().into(),
            role: RoomRole::Member.into(),
            invitation: invitation.map(Box::new),
            ..RosterEvent::default()
        };
        roster.entries.push(self.sign(signer, event, head.sequence + 1));
        liar.lock().forge("ReadRoster", roster.encode_to_vec().into());
        let members = writer.members(self.subject.as_str()).await.unwrap_or_default();
        Ok(members.iter().any(|member| member.user == self.mole.handle.as_str()))
    }
}
