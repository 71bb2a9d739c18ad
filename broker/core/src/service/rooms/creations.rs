//! The signed creations of rooms, by which devices judge who has made a room.

use unibus_proto::code::ErrorCode;
use unibus_proto::id::{GroupId, Handle, RoomId};
use unibus_proto::v1::{
    CreatedRoom, GetRoomCreationRequest, GetRoomCreationResponse, ListCreationsRequest, ListCreationsResponse,
    RosterEvent,
};
use unibus_raft_store::env::Env;

use super::SCAN_BATCH_SIZE;
use crate::service::permit::{Action, RoomLookup};
use crate::service::{Caller, Outcome, Service, check};

impl<E: Env> Service<E> {
    /// Returns the signed event that created a room, to a user who may find the room or to an admin of the cluster.
    pub async fn get_room_creation(
        &self,
        caller: &Caller,
        request: GetRoomCreationRequest,
    ) -> Outcome<GetRoomCreationResponse> {
        let root = check::parse_optional_fingerprint("root", &request.root)?;
        let wanted = RoomLookup::of(request.room.as_ref())?;
        let permit = match self.linearizable_permit(caller, &wanted, Action::Find).await {
            Err(hidden) if hidden.code == ErrorCode::RoomNotFound => {
                let admin = self.admin_permit(caller, "vouch for a room").await.ok();
                admin.and_then(|admin| self.operator_permit(admin, &wanted)).ok_or(hidden)?
            }
            permit => permit?,
        };
        let mut first = self.shards().group(permit.shard)?.view(|machine| machine.roster(permit.room, 0, 1));
        let creation = first.pop().ok_or_else(|| wanted.not_found())?;

        let certificates = self.certificates_of_creation(caller, &creation, root)?;
        Ok(GetRoomCreationResponse { creation: Some(creation), creator: Some(certificates) })
    }

    /// Lists the rooms that a user has created, among one page of rooms. Only that user and admins may ask.
    pub async fn list_creations(
        &self,
        caller: &Caller,
        request: ListCreationsRequest,
    ) -> Outcome<ListCreationsResponse> {
        let user = check::parse_handle(&request.user)?;
        if caller.user().ok().is_none_or(|(own, _)| *own != user) {
            self.admin_permit(caller, "list the rooms that another user has created").await?;
        }
        let after: Option<RoomId> = check::parse_page_token(&request.page_token)?;
        self.shards().barrier(GroupId::META).await?;

        let after = after.map(|room| self.subject_of(room)).transpose()?;
        let page = self.shards().meta().view(|machine| machine.directory_page(after.as_ref(), SCAN_BATCH_SIZE));
        let mut rooms = Vec::new();
        for (_, room) in &page {
            rooms.extend(self.creation_by(&user, *room).await?);
        }
        let last = page.last().filter(|_| page.len() == SCAN_BATCH_SIZE);
        Ok(ListCreationsResponse { rooms, next_page_token: last.map_or(String::new(), |(_, room)| room.to_string()) })
    }

    /// Describes the creation of a room; `None` if the room is gone, or if another user has created it.
    async fn creation_by(&self, user: &Handle, room: RoomId) -> Outcome<Option<CreatedRoom>> {
        let entry = self.shards().meta().view(|machine| machine.directory(room));
        // Rooms from before feature level 13 name no creator here.
        let Some(entry) = entry.filter(|entry| entry.creator.is_empty() || entry.creator == user.as_str()) else {
            return Ok(None);
        };

        // A creation never changes, so a revocation needs the shard's quorum only for a room that this node lacks.
        let shard = GroupId(entry.shard);
        let replica = self.shards().group(shard)?;
        let stored = || replica.view(|machine| machine.roster(room, 0, 1)).pop()?.event;
        let mut signed = entry.event.or_else(stored);
        if signed.is_none() {
            self.shards().barrier(shard).await?;
            signed = stored();
        }
        let Some(signed) = signed else { return Ok(None) };

        let event: RosterEvent = signed.decode_unverified()?;
        Ok((event.actor_user == user.as_str()).then(|| CreatedRoom {
            subject: entry.subject,
            creation_hash: signed.payload_hash().to_vec().into(),
            device_id: event.actor_device,
        }))
    }
}
