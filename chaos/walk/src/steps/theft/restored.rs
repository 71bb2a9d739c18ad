//! A credential ends, and the cluster then goes back to a node that was down, or to a backup. The nodes are honest.

use std::time::Duration;

use unibus_client::e2e::InvitationTerms;
use unibus_client::opening;
use unibus_client::{Reason, Start};
use unibus_host::files::{Identity, InvitationToken};
use unibus_proto::v1::{DeviceKind, RoomRole, UserRole};

use super::{SECRET, Scene, Theft};
use crate::route::{INVITATION_LIFETIME, Loot};
use crate::site::sleep;
use crate::verdict::{Checked, ensure};
use crate::world::World;

/// The time in which all followers store what the leaders have committed.
const REPLICATION_DELAY: Duration = Duration::from_secs(1);

/// An invited user who has not come yet.
struct Guest {
    identity: Identity,
    token: InvitationToken,
}

impl World {
    /// Ends the credential and removes the leaver after a backup. The root's device, which knows of both, then opens the
    /// restored cluster. Half of the time, it first opens a cluster that was recovered from a node that missed both.
    pub(super) async fn end_before_restore(&mut self, theft: &Theft, renewed: &Identity) -> Checked {
        let root = &theft.root;
        let room = theft.subject.as_str();
        let leaver = theft.leaver.handle.as_str();
        root.client().add_user(&theft.leaver.public_card(), UserRole::Member).await?;
        root.add_member(room, leaver, RoomRole::Member).await?.history?;
        let guest = Box::pin(self.invite_guest(theft)).await?;
        self.back_up().await?;
        // The restored nodes take the ids after the highest one, and a node that has joined later lacks the plan.
        let survivor = self.site.cluster.ids().pop().filter(|_| self.random.below(2) == 0 && !self.has_new_node);
        sleep(REPLICATION_DELAY).await;
        let stale = survivor.and_then(|id| Some((id, self.site.cluster.disk(id)?.copy())));
        let roster = root.client().roster(&theft.subject, 0).await?;

        Box::pin(self.scene(theft).end(renewed)).await?;
        root.remove_member(room, leaver).await?;
        // `backup extract` leaves out whom this call names.
        let id = self.room_id(root, room).await?;
        let losses = root.client().journal_losses(id, &roster).await;
        ensure!(
            Access,
            losses == [(theft.leaver.handle.clone(), RoomRole::Unspecified)],
            "a copy would lack {losses:?}"
        );

        if let Some((survivor, disk)) = stale {
            self.recover_cluster(root, survivor, disk).await?;
            Box::pin(self.open_against(theft, &guest)).await?;
        }
        let lost = self.lose_cluster(root).await?;
        Box::pin(self.open_against(theft, &guest)).await?;
        let repeated = self.site.insist(async || opening::repeat(std::slice::from_ref(root)).await).await?;
        ensure!(Progress, repeated.left.is_empty(), "{repeated:?}");
        self.return_to_model(&lost).await
    }

    /// Makes an invitation that is still open when the cluster is lost.
    async fn invite_guest(&mut self, theft: &Theft) -> Checked<Guest> {
        let name = format!("{}-guest", theft.mole.handle).parse().expect("a handle");
        let cluster = self.site.cluster.cluster_id();
        let mut fill = |bytes: &mut [u8]| self.random.fill(bytes);
        let identity = Identity::generate(name, DeviceKind::Service, 1, &mut fill);
        let token = InvitationToken::generate(identity.handle.clone(), cluster, String::new(), Vec::new(), &mut fill);
        theft.root.keys().invite(&token, &InvitationTerms::new(Vec::new(), INVITATION_LIFETIME)).await?;
        Ok(Guest { identity, token })
    }

    /// Opens the closed cluster, and checks that it serves the thief neither before nor afterwards.
    async fn open_against(&self, theft: &Theft, guest: &Guest) -> Checked {
        let scene = self.scene(theft);
        let early = scene.honest(&theft.stolen).client().who_am_i().await;
        let is_closed = early.as_ref().is_err_and(|error| error.has(Reason::Closed));
        ensure!(Access, is_closed, "before the opening, the thief's sign-in gives {early:?}");

        // The room's roster still has the leaver, whom only the bar keeps out.
        self.open_cluster(&theft.root).await?;
        Box::pin(scene.check_locked_out()).await?;
        let accepted = scene.honest(&guest.identity).client().accept_invitation(&guest.token).await;
        ensure!(Access, accepted.is_err(), "after the opening, an earlier invitation gives {accepted:?}");
        Ok(())
    }
}

impl Scene<'_> {
    /// Checks that neither the thief nor the leaver reads a new message, and that the thief changes nothing.
    async fn check_locked_out(&self) -> Checked {
        let room = self.subject.as_str();
        let writer = self.honest(&self.writer);
        let sequence = self.site.insist(async || writer.publisher(room).await?.send(SECRET).await).await?.sequence;

        let is_member = matches!(self.loot, Loot::AdminRole | Loot::Token);
        for reader in [&self.leaver].into_iter().chain((!is_member).then_some(&self.stolen)) {
            let page = self.honest(reader).read(room, Start::Sequence(sequence), 1).await;
            ensure!(Access, page.is_err(), "{:?}: after the opening, {} reads {page:?}", self.loot, reader.handle);
        }

        let thief = self.honest(&self.stolen);
        let changed = match self.loot {
            Loot::Token => self.honest(&self.mole).client().accept_invitation(&self.token).await.map(drop),
            _ => thief.client().add_user(&self.mole.public_card(), UserRole::Member).await.map(drop),
        };
        ensure!(Access, changed.is_err(), "{:?}: after the opening, the thief has added a user", self.loot);
        if !is_member {
            let removed = thief.remove_member(room, self.writer.handle.as_str()).await;
            ensure!(Access, removed.is_err(), "{:?}: after the opening, the thief has removed a member", self.loot);
        }
        Ok(())
    }
}
