//! A thief keeps a copy of a credential after it has ended, and works with a lying node or waits for a restore.
//!
//! The step has users and a room of its own, and its own liar, which knows the past and has the thief's keys. Each trick
//! is tried before the end too, where it must work, so that a later refusal proves something.

mod restored;
mod tricks;

use std::collections::BTreeSet;
use std::ops::Deref;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use prost::Message;
use unibus_client::e2e::{InvitationTerms, Opening};
use unibus_client::{Ending, Keeper, Start, keeper_identity};
use unibus_host::files::{Identity, InvitationToken};
use unibus_proto::id::{ClusterId, DeviceId, Handle};
use unibus_proto::signed::{sha256, stand_in_device};
use unibus_proto::subject::Subject;
use unibus_proto::v1::{DeviceEnd, DeviceKind, PutKeyringRequest, RoomRole, UserRole};

use self::tricks::Spoils;
use super::rooms::settings;
use crate::coverage::api;
use crate::route::{INVITATION_LIFETIME, Keeping, Loot, Protection, RECOVERY};
use crate::site::Site;
use crate::verdict::{Checked, ensure};
use crate::wire::liar::Liar;
use crate::world::{Bus, World};

const SECRET: &str = "the door code";

/// The people and the room of one theft.
struct Theft {
    loot: Loot,
    subject: Subject,
    root: Bus,
    /// An admin of the cluster, who has created the room and added the writer.
    victim: Identity,
    /// The device of the victim that the thief has, unless the loot is the token.
    stolen: Identity,
    token: InvitationToken,
    /// A service in the room.
    writer: Identity,
    /// A member whom the root removes from the room after a backup.
    leaver: Identity,
    /// The thief's own key, under the name of the invited user.
    mole: Identity,
    /// The liar, who has recorded the answers from before the end.
    past: Arc<Mutex<Liar>>,
}

/// A theft at the site, whose cluster a restore replaces.
struct Scene<'a> {
    site: &'a Site,
    theft: &'a Theft,
}

impl Deref for Scene<'_> {
    type Target = Theft;

    fn deref(&self) -> &Theft {
        self.theft
    }
}

/// Returns whether a theft has added this user, who is not part of the model.
pub(super) fn is_of_theft(user: &str) -> bool {
    ["victim", "writer", "leaver", "mole"].iter().any(|role| user.starts_with(role))
}

fn fingerprint(identity: &Identity) -> [u8; 32] {
    sha256(identity.user_key.as_bytes())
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
        let crosses_restore = self.random.below(2) == 0 && self.can_restore();
        let name = |role: &str| format!("{role}{number}").parse::<Handle>().expect("a handle");
        let mut fill = |bytes: &mut [u8]| self.random.fill(bytes);
        let victim = keeper_identity(name("victim"), DeviceKind::Service, 1, &mut fill).with_root(root);
        let renewed = Identity::generate(name("victim"), DeviceKind::Service, 1, &mut fill);
        let mut theft = Theft {
            loot,
            subject,
            root: self.site.outsider(self.recovery.clone().with_root(root), Liar::shared()),
            stolen: victim.add_device(cluster, 2, &mut fill, |_| {}).expect("it has the user key"),
            victim,
            token: InvitationToken::generate(name("mole"), cluster, String::new(), Vec::new(), &mut fill),
            writer: Identity::generate(name("writer"), DeviceKind::Service, 1, &mut fill).with_root(root),
            leaver: Identity::generate(name("leaver"), DeviceKind::Service, 1, &mut fill).with_root(root),
            mole: Identity::generate(name("mole"), DeviceKind::Service, 1, &mut fill),
            past: Liar::shared(),
        };

        theft.stolen = Box::pin(self.scene(&theft).steal()).await?;
        let scene = self.scene(&theft);
        Box::pin(scene.set_up()).await?;
        let has_token = loot == Loot::Token;
        let before = Box::pin(scene.try_tricks(false)).await?;
        ensure!(Sound, before == Spoils { reads: true, certifies: true, creates: !has_token }, "at first, {before:?}");
        ensure!(Sound, Box::pin(scene.adds_mole()).await?, "at first, the thief's event is refused");

        match crosses_restore {
            true => Box::pin(self.end_before_restore(&theft, &renewed)).await?,
            false => Box::pin(scene.end(&renewed)).await?,
        }
        if !learns_from_nodes {
            theft.writer = theft.writer.clone().with_access_head(theft.root.keys().access_head().await?);
        }
        let scene = self.scene(&theft);
        // A demoted admin stays a member and an admin of the room.
        let is_member = loot == Loot::AdminRole;
        let after = Box::pin(scene.try_tricks(learns_from_nodes)).await?;
        ensure!(Secret, (is_member || !after.reads) && !after.certifies && !after.creates, "{loot:?}: {after:?}");

        Box::pin(scene.mend_room(&renewed)).await?;
        ensure!(Secret, Box::pin(scene.adds_mole()).await? == is_member, "{loot:?}: the thief has added a member");
        Box::pin(scene.check_readers(&Liar::shared())).await?;
        scene.root.remove_room(scene.subject.as_str()).await?;
        self.read_log_of(&theft.root).await?;
        if crosses_restore {
            // The model does not know the room that this backup has.
            self.backup = None;
        }
        Ok(true)
    }

    fn scene<'a>(&'a self, theft: &'a Theft) -> Scene<'a> {
        Scene { site: &self.site, theft }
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

    /// Adds the victim, and returns the device that the thief has a copy of.
    async fn steal(&self) -> Checked<Identity> {
        self.root.client().add_user(&self.victim.public_card(), UserRole::Admin).await?;
        let victim = self.honest(&self.victim);
        victim.client().who_am_i().await?;
        Ok(match self.loot {
            Loot::Bundle => Keeper::new(victim)?.current().await?,
            Loot::Device => victim.client().add_device(&self.stolen).await.map(|_| self.stolen.clone())?,
            _ => self.victim.clone(),
        })
    }

    async fn set_up(&self) -> Checked {
        let name = self.subject.as_str();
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
        Ok(())
    }

    /// Ends the credential as the manual says, and checks that the writer and the room keep their rights.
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

        // The stolen device has added the writer to the cluster, and to the room.
        let uses = api!(root.key_uses(user, &ending)).await?.uses;
        let ended = uses.iter().filter(|found| found.has_ended && found.device == Some(self.stolen.device_id()));
        let expected = if self.loot == Loot::AdminRole { 0 } else { 2 };
        ensure!(Counts, ended.count() == expected, "{:?} has signed {uses:?}", self.loot);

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
                root.keys().pin_keys(&[&renewed.public_card()]).await?;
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
}
