//! A credential ends after a backup, and the cluster then goes back to that backup. The nodes are honest.

use unibus_client::opening;
use unibus_client::{Reason, Start};
use unibus_host::files::Identity;
use unibus_proto::v1::{RoomRole, UserRole};

use super::{SECRET, Scene, Theft};
use crate::route::Loot;
use crate::verdict::{Checked, ensure};
use crate::world::World;

impl World {
    /// Ends the credential and removes the leaver after a backup. The root's device, which knows of both, then opens the
    /// restored cluster.
    pub(super) async fn end_before_restore(&mut self, theft: &Theft, renewed: &Identity) -> Checked {
        let root = &theft.root;
        let room = theft.subject.as_str();
        let leaver = theft.leaver.handle.as_str();
        root.client().add_user(&theft.leaver.public_card(), UserRole::Member).await?;
        root.add_member(room, leaver, RoomRole::Member).await?.history?;
        self.back_up().await?;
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

        let lost = self.lose_cluster(root).await?;
        let early = self.scene(theft).honest(&theft.stolen).client().who_am_i().await;
        let is_closed = early.as_ref().is_err_and(|error| error.has(Reason::Closed));
        ensure!(Access, is_closed, "before the opening, the thief's sign-in gives {early:?}");

        // The room's roster still has the leaver, whom only the bar keeps out.
        self.open_cluster(root).await?;
        Box::pin(self.scene(theft).check_locked_out()).await?;
        let repeated = self.site.insist(async || opening::repeat(std::slice::from_ref(root)).await).await?;
        ensure!(Progress, repeated.left.is_empty(), "{repeated:?}");
        self.return_to_model(&lost).await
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
