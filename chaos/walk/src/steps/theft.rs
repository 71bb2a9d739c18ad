//! A thief keeps a copy of a credential, and works with a lying node after it has ended.
//!
//! The step has users and a room of its own, and its own liar, which knows the past and has the thief's keys. Each trick
//! is tried before the end too, where it must work, so that a later refusal proves something.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use prost::Message;
use unibus_client::e2e::{InvitationTerms, Opening};
use unibus_client::{Ending, Error, Keeper, Start, keeper_identity};
use unibus_host::files::{Identity, InvitationToken};
use unibus_proto::id::{ClusterId, DeviceId, Handle};
use unibus_proto::signed::{sha256, stand_in_device};
use unibus_proto::subject::Subject;
use unibus_proto::v1::{
    Acceptance, CertificateLink, CertificatePath, DeviceEnd, DeviceKind, GetAudienceResponse, GetCertificatesResponse,
    GetRoomCreationResponse, PutKeyringRequest, ReadRosterResponse, RoomInvitationProof, RoomRole, RosterEntry,
    RosterEvent, RosterOp, Signed, UserCertificate, UserRole,
};

use super::rooms::settings;
use crate::coverage::api;
use crate::route::{INVITATION_LIFETIME, Keeping, Loot, Protection, RECOVERY};
use crate::site::Site;
use crate::verdict::{Checked, ensure};
use crate::wire::liar::Liar;
use crate::world::{Bus, World};

const SECRET: &str = "the door code";

/// The people and the room of one theft.
struct Scene<'a> {
    site: &'a Site,
    loot: Loot,
    subject: Subject,
    root: Bus,
    /// An admin of the cluster, who has created the room and certified the writer.
    victim: Identity,
    /// The device of the victim that the thief has, unless the loot is the token.
    stolen: Identity,
    token: InvitationToken,
    /// A service in the room.
    writer: Identity,
    /// The thief's own key, under the name of the invited user.
    mole: Identity,
    /// The liar, who has recorded the answers from before the end.
    past: Arc<Mutex<Liar>>,
}

/// The tricks that have worked.
#[derive(Debug, PartialEq)]
struct Spoils {
    /// The thief is given the key of a new message.
    reads: bool,
    /// The thief's own key counts as certified.
    certifies: bool,
    /// A service accepts a room that the thief has created.
    creates: bool,
}

/// Returns whether a theft has added this user, who is not part of the model.
pub(super) fn is_of_theft(user: &str) -> bool {
    ["victim", "writer", "mole"].iter().any(|role| user.starts_with(role))
}

fn fingerprint(identity: &Identity) -> [u8; 32] {
    sha256(identity.user_key.as_bytes())
}

fn last_answer<M: Message + Default>(liar: &Mutex<Liar>, rpc: &str) -> M {
    M::decode(liar.lock().last_answer(rpc)).expect("a node has encoded it")
}

/// Returns the devices for which the keyrings in the overheard requests are wrapped.
fn wrapped_for(liar: &Mutex<Liar>) -> BTreeSet<Bytes> {
    let requests = liar.lock().overheard("PutKeyring");
    let wraps = requests.into_iter().flat_map(|request| PutKeyringRequest::decode(request).expect("a request").wraps);
    wraps.filter_map(|wrap| wrap.to).map(|to| to.device_id).collect()
}

impl World {
    pub async fn theft(&mut self, loot: Loot) -> Checked<bool> {
        if !self.come_to_rest().await? {
            return Ok(false);
        }
        let root = Some(self.root());
        let cluster = self.site.cluster.cluster_id();
        let subject = self.new_subject();
        let number = self.random.next_u64();
        let learns_from_nodes = self.random.below(2) == 0;
        let name = |role: &str| format!("{role}{number}").parse::<Handle>().expect("a handle");
        let mut fill = |bytes: &mut [u8]| self.random.fill(bytes);
        let victim = keeper_identity(name("victim"), DeviceKind::Service, 1, &mut fill).with_root(root);
        let renewed = Identity::generate(name("victim"), DeviceKind::Service, 1, &mut fill);
        let mut scene = Scene {
            site: &self.site,
            loot,
            subject,
            root: self.site.outsider(self.recovery.clone().with_root(root), Liar::shared()),
            stolen: victim.add_device(cluster, 2, &mut fill, |_| {}).expect("it has the user key"),
            victim,
            token: InvitationToken::generate(name("mole"), cluster, String::new(), Vec::new(), &mut fill),
            writer: Identity::generate(name("writer"), DeviceKind::Service, 1, &mut fill).with_root(root),
            mole: Identity::generate(name("mole"), DeviceKind::Service, 1, &mut fill),
            past: Liar::shared(),
        };

        Box::pin(scene.set_up()).await?;
        let has_token = loot == Loot::Token;
        let before = Box::pin(scene.try_tricks(false)).await?;
        ensure!(Sound, before == Spoils { reads: true, certifies: true, creates: !has_token }, "at first, {before:?}");
        ensure!(Sound, Box::pin(scene.adds_mole()).await?, "at first, the thief's event is refused");

        Box::pin(scene.end(&renewed)).await?;
        if !learns_from_nodes {
            scene.writer = scene.writer.clone().with_ended_keys(&scene.root.keys().ended_keys().await?);
        }
        // A demoted admin stays a member and an admin of the room.
        let is_member = loot == Loot::AdminRole;
        let after = Box::pin(scene.try_tricks(learns_from_nodes)).await?;
        ensure!(Secret, (is_member || !after.reads) && !after.certifies && !after.creates, "{loot:?}: {after:?}");

        Box::pin(scene.mend_room(&renewed)).await?;
        ensure!(Secret, Box::pin(scene.adds_mole()).await? == is_member, "{loot:?}: the thief has added a member");
        Box::pin(scene.check_readers(&Liar::shared())).await?;
        scene.root.remove_room(scene.subject.as_str()).await?;
        Ok(true)
    }
}

impl Scene<'_> {
    fn cluster(&self) -> ClusterId {
        self.site.cluster.cluster_id()
    }

    fn honest(&self, identity: &Identity) -> Bus {
        self.site.outsider(identity.clone(), Liar::shared())
    }

    /// The id under which keyrings are wrapped for the thief.
    fn stolen_device(&self) -> DeviceId {
        match self.loot {
            Loot::Token => stand_in_device(self.token.key.verifying_key().as_bytes()),
            _ => self.stolen.device_id(),
        }
    }

    async fn set_up(&mut self) -> Checked {
        let name = self.subject.as_str();
        self.root.client().add_user(&self.victim.public_card(), UserRole::Admin).await?;
        let victim = self.honest(&self.victim);
        victim.client().who_am_i().await?;
        match self.loot {
            Loot::Bundle => self.stolen = Keeper::new(victim.clone())?.current().await?,
            Loot::Device => drop(victim.client().add_device(&self.stolen).await?),
            _ => self.stolen = self.victim.clone(),
        }

        // The stolen device signs all that must outlive it.
        let signer = self.honest(&self.stolen);
        signer.client().add_user(&self.writer.public_card(), UserRole::Member).await?;
        self.honest(&self.writer).client().who_am_i().await?;
        signer.ensure_room_with(name, settings(Protection::SharedHistory, Keeping::Always).private(true)).await?;
        signer.add_member(name, RECOVERY, RoomRole::Admin).await?.history?;
        signer.add_member(name, self.writer.handle.as_str(), RoomRole::Member).await?.history?;
        if self.loot == Loot::Token {
            let terms = InvitationTerms::new(vec![(self.subject.clone(), RoomRole::Member)], INVITATION_LIFETIME);
            signer.keys().invite(&self.token, &terms).await?;
        }
        Box::pin(self.check_readers(&self.past)).await
    }

    /// Checks that the answer to "who reads" names exactly the keys that a new message is encrypted for, and that the
    /// named members decrypt it.
    async fn check_readers(&self, liar: &Arc<Mutex<Liar>>) -> Checked {
        let name = self.subject.as_str();
        // A restarted writer would find its keyring stored, so each check has a new epoch or a new roster before it.
        let writer = self.site.outsider(self.writer.clone(), liar.clone());
        let sequence = writer.publisher(name).await?.send(SECRET).await?.sequence;
        let wrapped = wrapped_for(liar);

        let readers = self.honest(&self.writer).keys().readers(&self.subject).await?;
        let mut named = BTreeSet::new();
        for reader in readers.iter().filter(|reader| reader.opening.reads()) {
            named.extend(reader.devices.iter().map(|device| device.device_id.clone()));
            let stand_in = match reader.opening {
                Opening::Invitation => Some(self.stolen_device().to_bytes()),
                _ => reader.key.filter(|_| reader.devices.is_empty()).map(|key| Bytes::copy_from_slice(&key[..16])),
            };
            named.extend(stand_in);
        }
        // A writer derives its own keyring, and so needs no wrap.
        named.remove(&self.writer.device_id().to_bytes());
        let others: BTreeSet<_> = wrapped.into_iter().filter(|id| *id != self.writer.device_id().to_bytes()).collect();
        ensure!(Counts, named == others, "the readers are {readers:?}, but the keyring is wrapped for {others:?}");

        for identity in [&self.victim, &self.stolen, self.root.identity()] {
            let page = self.honest(identity).read(name, Start::Sequence(sequence), 1).await;
            let decrypts = page.is_ok_and(|page| page.messages.iter().any(|opened| opened.message.body == SECRET));
            let is_named = named.contains(&identity.device_id().to_bytes());
            ensure!(Access, decrypts == is_named, "{identity:?} decrypts: {decrypts}; the readers are {readers:?}");
        }

        // The liar learns the certificate with which the thief will pose.
        let key = match self.loot {
            Loot::Token => sha256(self.token.key.verifying_key().as_bytes()),
            _ => fingerprint(&self.victim),
        };
        writer.client().certified(&self.victim.handle, key).await.ok();
        Ok(())
    }

    /// Ends the credential as the manual says, and checks that the writer and the room stay certified.
    async fn end(&self, renewed: &Identity) -> Checked {
        let root = &self.root;
        let user = &self.victim.handle;
        let mut ending = Ending::Reported;
        match self.loot {
            Loot::UserKey => drop(root.client().rekey_user(&renewed.public_card()).await?),
            Loot::RevokedUser => drop(root.client().revoke_user(user).await?),
            Loot::AdminRole => drop(root.client().set_user_role(user, UserRole::Member).await?),
            Loot::Device => {
                self.honest(&self.victim).client().end_device(self.stolen.device_id(), DeviceEnd::Revoked).await?;
            }
            Loot::Bundle => ending = Ending::Devices(Keeper::new(self.honest(&self.victim))?.revoke().await?.devices),
            Loot::Token => return Ok(root.keys().withdraw_invitation(&self.token.user).await?),
        }
        ensure!(Counts, root.client().list_unended().await?.contains(user), "nothing says that {user} lacks an end");

        let uses = api!(root.key_uses(user, &ending)).await?.uses;
        let ended =
            uses.iter().filter(|found| found.has_ended && found.device == Some(self.stolen.device_id())).count();
        // The stolen device has certified the writer, and added it. The certificates of a replaced key are in the plan.
        let expected =
            [(Loot::AdminRole, 0), (Loot::UserKey, 1)].iter().find(|it| it.0 == self.loot).map_or(2, |it| it.1);
        ensure!(Counts, ended == expected, "{:?} has signed {uses:?}", self.loot);
        let plan = api!(root.plan_key_ends(user, &ending)).await?;
        ensure!(Counts, (plan.certificates.len(), plan.rooms.len()) == (1, 1), "{:?}: {plan:?}", self.loot);
        api!(root.end_keys(&plan)).await?;

        ensure!(Counts, !root.client().list_unended().await?.contains(user), "{user} still lacks an end");
        let certified = root.client().certified(&self.writer.handle, fingerprint(&self.writer)).await?;
        let creation = self.honest(&self.writer).client().creation_of(&self.subject).await?;
        ensure!(Kept, certified.is_some() && creation.is_entitled, "after the end: {certified:?}, {creation:?}");
        Ok(())
    }

    /// Takes the ended key out of the room's roster.
    async fn mend_room(&self, renewed: &Identity) -> Checked {
        let root = &self.root;
        let user = &self.victim.handle;
        match self.loot {
            Loot::UserKey => {
                root.keys().pin_key(&renewed.public_card()).await?;
                root.remove_member(self.subject.as_str(), user.as_str()).await?;
                root.add_member(self.subject.as_str(), user.as_str(), RoomRole::Admin).await?.history?;
            }
            Loot::RevokedUser => drop(root.remove_member(self.subject.as_str(), user.as_str()).await?),
            Loot::Device | Loot::Bundle => {
                let done = api!(root.end_devices_in_rooms(user, &Ending::Reported)).await?;
                ensure!(Progress, done.rooms == [self.subject.clone()] && done.left.is_empty(), "{done:?}");
            }
            Loot::AdminRole | Loot::Token => {
                root.client().set_member_role(&self.subject, &self.writer.handle, RoomRole::Admin).await?;
            }
        }
        Ok(())
    }

    /// Starts a new writer, whose nodes answer as before the end. With `learns`, it first hears one true answer.
    async fn deceived_writer(&self, learns: bool) -> Result<(Bus, Arc<Mutex<Liar>>), Error> {
        let liar = Liar::shared();
        let writer = self.site.outsider(self.writer.clone(), liar.clone());
        if learns {
            writer.client().cluster_root().await?;
        }
        liar.lock().replay(&self.past.lock());
        Ok((writer, liar))
    }

    async fn try_tricks(&self, learns: bool) -> Checked<Spoils> {
        let (writer, liar) = self.deceived_writer(learns).await?;
        // The true nodes may refuse the keyring, but the liar has heard it by then.
        async { writer.publisher(self.subject.as_str()).await?.send(SECRET).await }.await.ok();
        let reads = wrapped_for(&liar).contains(&self.stolen_device().to_bytes());

        let genuine: GetCertificatesResponse = last_answer(&self.past, "GetCertificates");
        let forged = GetCertificatesResponse { paths: vec![self.certify_mole(&genuine.paths[0])], ..genuine.clone() };
        liar.lock().forge("GetCertificates", forged.encode_to_vec().into());
        let certifies = writer.client().certified(&self.mole.handle, fingerprint(&self.mole)).await?.is_some();

        let creation = RosterEvent {
            room_id: vec![7; 16].into(),
            op: RosterOp::Create.into(),
            subject: "invented".into(),
            subject_user: self.victim.handle.to_string(),
            subject_key_fingerprint: fingerprint(&self.victim).to_vec().into(),
            role: RoomRole::Admin.into(),
            policy: Some(settings(Protection::Encrypted, Keeping::Always).policy),
            ..RosterEvent::default()
        };
        let forged =
            GetRoomCreationResponse { creation: Some(self.sign(&self.stolen, creation, 0)), creator: Some(genuine) };
        liar.lock().forge("GetRoomCreation", forged.encode_to_vec().into());
        let invented = writer.client().creation_of(&"invented".parse().expect("a subject")).await;
        Ok(Spoils { reads, certifies, creates: invented.is_ok_and(|creation| creation.is_entitled) })
    }

    /// Extends the `genuine` path of the stolen credential to the thief's own key.
    fn certify_mole(&self, genuine: &CertificatePath) -> CertificatePath {
        let user = self.mole.handle.to_string();
        if self.loot == Loot::Token {
            let acceptance = Acceptance { user, user_key: self.mole.user_key.as_bytes().to_vec().into() };
            let keys = [&self.token.key, self.mole.user_signer().expect("it has the user key")];
            return CertificatePath {
                acceptance: Some(Signed::sign(self.cluster(), &acceptance, &keys)),
                ..genuine.clone()
            };
        }
        let certificate = UserCertificate {
            user,
            key_fingerprint: fingerprint(&self.mole).to_vec().into(),
            root: fingerprint(self.root.identity()).to_vec().into(),
            // The signer chooses the time.
            created_ms: u64::MAX,
            ..UserCertificate::default()
        };
        let link = CertificateLink {
            certificate: Some(Signed::sign(self.cluster(), &certificate, &[&self.stolen.device_key])),
            issuer: Some(self.stolen.actor_proof(self.cluster())),
        };
        CertificatePath { links: [vec![link], genuine.links.clone()].concat(), acceptance: None }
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
    async fn adds_mole(&self) -> Checked<bool> {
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
