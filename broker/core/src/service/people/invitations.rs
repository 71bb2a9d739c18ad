//! Invitations of new users, and the admission of the roster events by which they join their rooms. The
//! leader of meta deletes the wraps of invitations that have ended.

use std::collections::BTreeMap;

use bytes::Bytes;
use futures::future::join_all;
use prost::Message;
use unibus_proto::code::ErrorCode;
use unibus_proto::id::{DeviceId, GroupId, Handle, RoomId};
use unibus_proto::limits::PAGE_DEFAULT;
use unibus_proto::log::{InvitationAccept, InvitationPut, InvitationWithdraw, InviteeSet, proposal::Command};
use unibus_proto::signed::stand_in_device;
use unibus_proto::v1::{
    AcceptInvitationRequest, AcceptInvitationResponse, AccessRecord, CreateInvitationRequest, CreateInvitationResponse,
    DeviceBundle, GetInvitationRequest, GetInvitationResponse, Invitation, ListInvitationsRequest,
    ListInvitationsResponse, RoomInvitation, RoomInvitationProof, RosterHead, Signed, StoredInvitation,
    WithdrawInvitationRequest, WithdrawInvitationResponse,
};
use unibus_raft_store::env::Env;
use unibus_trust::access::Head;
use unibus_trust::verify_invitation;

use crate::service::permit::{Action, Permit, RoomLookup};
use crate::service::{Caller, Failure, Outcome, Service, check};

/// Time past an invitation's expiry for which a user who has joined can still fetch its wraps, in milliseconds. A
/// `join` that was interrupted at the last moment can thus be repeated the next day.
const JOINED_GRACE_MS: u64 = 24 * 3_600_000;
/// Maximum number of rooms of a shard whose invitations the background task checks in one round.
const ROOMS_PER_ROUND_MAX: usize = 64;

impl<E: Env> Service<E> {
    /// Stores an invitation that the caller has signed.
    pub async fn create_invitation(
        &self,
        caller: &Caller,
        request: CreateInvitationRequest,
    ) -> Outcome<CreateInvitationResponse> {
        const STEP: &str = "invite a user";
        let admin = self.admin_permit(caller, STEP).await?;
        let (_, device) = caller.user()?;
        let CreateInvitationRequest { request_id, invitation, actor: proof, record } = request;
        check::parse_request_id(&request_id)?;
        let signed = check::require_signed("invitation", &invitation)?;
        let cluster = self.inner.parts.identity.cluster;
        let (document, signer) = verify_invitation(cluster, signed, &proof.clone().unwrap_or_default())?;
        if signer != device {
            return Err(Failure::forbidden(format!("invitation: it is signed by device {signer}, expected {device}")));
        }
        let user = check::parse_handle(&document.user)?;
        let earlier = self.invited_rooms(&user).await?;
        let record = parse_record(record)?;
        if record.is_some() {
            self.require_access_log_level()?;
        }
        self.check_sealing_devices(caller, record.as_slice()).await?;
        let origin = self.audit_origin(admin);
        let put = InvitationPut { request_id, invitation, proof, actor: admin.actor(), origin, record };
        self.shards().propose_and_see(GroupId::META, Command::InvitationPut(put)).await?;
        self.record_invitation_in_rooms(&user, earlier).await?;
        Ok(CreateInvitationResponse {})
    }

    /// Lists a page of the invitations that are open, used or expired.
    pub async fn list_invitations(
        &self,
        caller: &Caller,
        request: ListInvitationsRequest,
    ) -> Outcome<ListInvitationsResponse> {
        self.admin_permit(caller, "list invitations").await?;
        let after: Option<Handle> = check::parse_page_token(&request.page_token)?;
        self.shards().barrier(GroupId::META).await?;
        let size = PAGE_DEFAULT as usize;
        let mut page = self.shards().meta().view(|machine| machine.invitations(after.as_ref(), size + 1));
        let is_more = check::truncate_to_page(&mut page, size, |(_, row)| row.encoded_len());
        let next_page_token = page.last().filter(|_| is_more).map_or(String::new(), |(user, _)| user.clone());
        // Clients show every unused invitation as open until it expires, so void ones are left out. At time 0, no
        // invitation has expired.
        page.retain(|(_, row)| row.acceptance.is_some() || self.check_invitation(row, 0).is_ok());
        Ok(ListInvitationsResponse { invitations: page.into_iter().map(|(_, row)| row).collect(), next_page_token })
    }

    /// Returns a user's invitation. If the caller is the invited user, the response also identifies the newest
    /// membership event of each room in the invitation, which the user needs in order to join.
    pub async fn get_invitation(
        &self,
        caller: &Caller,
        request: GetInvitationRequest,
    ) -> Outcome<GetInvitationResponse> {
        let is_own = caller.user().is_ok_and(|(user, _)| user.as_str() == request.user);
        if !is_own {
            self.admin_permit(caller, "read the invitation of another user").await?;
        }
        let user = check::parse_handle(&request.user)?;
        self.shards().barriers(self.shards().ids()).await?;
        let Some((row, invitation)) = self.shards().meta().view(|machine| machine.invitation(&user)) else {
            return Ok(GetInvitationResponse::default());
        };
        if !is_own {
            return Ok(GetInvitationResponse { invitation: Some(row), heads: Vec::new() });
        }
        if row.acceptance.is_none() {
            // The caller became a user in another way, so the invitation was meant for somebody else.
            return Ok(GetInvitationResponse::default());
        }
        let heads = invitation.rooms.iter().filter_map(|room| self.roster_head(room, &user)).collect();
        Ok(GetInvitationResponse { invitation: Some(row), heads })
    }

    /// Returns the position and hash of the newest membership event in the room to which `user` is invited. Returns
    /// `None` if `user` is not yet a member and the inviter is no longer an admin of that room.
    fn roster_head(&self, invitation: &Signed, user: &Handle) -> Option<RosterHead> {
        let invitation: RoomInvitation = invitation.decode_unverified().ok()?;
        let wanted = RoomLookup::Id(RoomId::from_bytes(&invitation.room_id).ok()?);
        let own = self.local_permit(user, &wanted, Action::Find).filter(|permit| permit.member().is_some());
        let is_member = own.is_some();
        let inviters = || self.local_permit(&invitation.actor_user.parse().ok()?, &wanted, Action::Oversee);
        let row = own.or_else(inviters)?.row;
        Some(RosterHead { room_id: invitation.room_id, height: row.roster_height, hash: row.roster_hash, is_member })
    }

    /// Deletes an unused invitation, in a cluster whose access log has not begun.
    pub async fn withdraw_invitation(
        &self,
        caller: &Caller,
        request: WithdrawInvitationRequest,
    ) -> Outcome<WithdrawInvitationResponse> {
        const STEP: &str = "withdraw an invitation";
        let admin = self.admin_permit(caller, STEP).await?;
        let WithdrawInvitationRequest { request_id, user } = request;
        check::parse_request_id(&request_id)?;
        let handle = check::parse_handle(&user)?;
        let earlier = self.invited_rooms(&handle).await?;
        let withdraw = InvitationWithdraw { request_id, user, actor: admin.actor(), origin: self.audit_origin(admin) };
        self.shards().propose_and_see(GroupId::META, Command::InvitationWithdraw(withdraw)).await?;
        // The withdrawal holds without the rooms: nodes ask meta before they list an invitation or take a wrap for it.
        self.record_invitation_in_rooms(&handle, earlier).await.ok();
        Ok(WithdrawInvitationResponse {})
    }

    /// Returns the rooms that a user's invitation includes, each with the signed proof of the invitation to that room.
    async fn invited_rooms(&self, user: &Handle) -> Outcome<BTreeMap<RoomId, RoomInvitationProof>> {
        self.shards().barrier(GroupId::META).await?;
        Ok(self.local_invited_rooms(user))
    }

    /// Like [`invited_rooms`](Self::invited_rooms), but reads only this node's replica.
    pub(super) fn local_invited_rooms(&self, user: &Handle) -> BTreeMap<RoomId, RoomInvitationProof> {
        let (row, invitation) = self.shards().meta().view(|machine| machine.invitation(user)).unwrap_or_default();
        let actor = row.actor.unwrap_or_default();
        let with_room = |signed: Signed| {
            let room = RoomId::from_bytes(&signed.decode_unverified::<RoomInvitation>().ok()?.room_id).ok()?;
            let actor = actor.clone();
            Some((
                room,
                RoomInvitationProof { invitation: Some(signed), user_key: actor.user_key, bundle: actor.bundle },
            ))
        };
        invitation.rooms.into_iter().filter_map(with_room).collect()
    }

    /// Records a user's current invitation in each room that it includes. Removes the invitation from those rooms in
    /// `earlier` that it no longer includes.
    pub(super) async fn record_invitation_in_rooms(
        &self,
        user: &Handle,
        mut earlier: BTreeMap<RoomId, RoomInvitationProof>,
    ) -> Outcome<()> {
        let current = self.invited_rooms(user).await?;
        earlier.extend(current.clone());
        let mut proposals = Vec::new();
        for room in earlier.into_keys() {
            let Some(shard) = self.shard_for_outsider(&RoomLookup::Id(room)) else { continue };
            let invitation = current.get(&room).cloned();
            let set =
                InviteeSet { room_id: room.to_bytes(), user: user.to_string(), invitation, ..InviteeSet::default() };
            proposals.push(self.shards().propose_and_see(shard, Command::InviteeSet(set)));
        }

        // A room that refuses only keeps its keys. It decides on the membership when the user joins.
        let refusals = [
            ErrorCode::RoomNotFound,
            ErrorCode::Forbidden,
            ErrorCode::Invalid,
            ErrorCode::AlreadyExists,
            ErrorCode::QuotaExceeded,
        ];
        let mut failures = join_all(proposals).await.into_iter().filter_map(Result::err);
        failures.find(|failure| !refusals.contains(&failure.code)).map_or(Ok(()), Err)
    }

    /// Checks that an invitation has not ended at `now_ms`, by this node's replicas. A replica that is behind can miss
    /// an end, but cannot invent one.
    ///
    /// An invitation ends with the device that signed it, because a thief may have signed it. The state machine of meta
    /// cannot check this, since devices are stored in the shards.
    fn check_invitation(&self, row: &StoredInvitation, now_ms: u64) -> Outcome<()> {
        self.shards().meta().view(|machine| machine.check_invitation(row, now_ms))?;
        let inviter = parse_inviter(row)?;
        let proof = row.actor.clone().unwrap_or_default();
        let device: DeviceBundle = check::require_signed("bundle", &proof.bundle)?.decode_unverified()?;
        let is_replaced = self.require_local_user(&inviter)?.user_key != proof.user_key;
        let has_ended = self.has_device_ended(&inviter, DeviceId::from_bytes(&device.device_id)?)
            || self.ended_devices(&inviter).iter().any(|ended| ended.device_id == device.device_id);
        if is_replaced || has_ended {
            let message = format!("the invitation is void: the device of {inviter} that made it has ended");
            return Err(Failure::forbidden(message));
        }
        Ok(())
    }

    /// Like [`check_invitation`](Self::check_invitation) for the present, after a read barrier in the inviter's shard.
    async fn check_invitation_after_barrier(&self, row: &StoredInvitation) -> Outcome<()> {
        let inviter = parse_inviter(row)?;
        self.shards().barrier(self.shards().of_user(&inviter)).await?;
        self.check_invitation(row, self.now_ms())
    }

    /// Returns the placeholder device id of a room's invitation if its user could still join that room at `now_ms`.
    fn open_invitation_device_id(
        &self,
        (shard, room): (GroupId, RoomId),
        proof: &RoomInvitationProof,
        now_ms: u64,
    ) -> Option<DeviceId> {
        let invited = self.shards().group(shard).ok()?.view(|machine| machine.open_invitation(room, proof, now_ms))?;
        let user: Handle = invited.user.parse().ok()?;
        let (row, invitation) = self.shards().meta().view(|machine| machine.invitation(&user))?;
        let is_open =
            invitation.invitation_key == invited.invitation_key && self.check_invitation(&row, now_ms).is_ok();
        is_open.then(|| stand_in_device(&invited.invitation_key))
    }

    /// Returns whether `reader` is the placeholder device id of an open invitation of `user` to a room.
    pub(in crate::service) fn is_open_invitation(&self, permit: &Permit, user: &Handle, reader: DeviceId) -> bool {
        let Ok(replica) = self.shards().group(permit.shard) else { return false };
        let Some(proof) = replica.view(|machine| machine.invitee(permit.room, user)) else { return false };
        self.open_invitation_device_id((permit.shard, permit.room), &proof, self.now_ms()) == Some(reader)
    }

    /// Returns the placeholder device id for which room keys were encrypted while the user was only invited; `None`
    /// unless the user has accepted the invitation.
    pub(in crate::service) fn accepted_invitation_device_id(&self, user: &Handle) -> Option<DeviceId> {
        let (row, invitation) = self.shards().meta().view(|machine| machine.invitation(user))?;
        row.acceptance.map(|_| stand_in_device(&invitation.invitation_key))
    }

    /// Returns the open invitations to a room, each with the placeholder device id for which the room's keys are
    /// encrypted until the invited user has a device.
    pub(in crate::service) fn open_room_invitations(
        &self,
        permit: &Permit,
    ) -> Outcome<Vec<(RoomInvitationProof, DeviceId)>> {
        let recorded = self.shards().group(permit.shard)?.view(|machine| machine.invitees(permit.room));
        let now_ms = self.now_ms();
        let open = recorded.into_iter().filter_map(|(proof, _)| {
            let reader = self.open_invitation_device_id((permit.shard, permit.room), &proof, now_ms)?;
            Some((proof, reader))
        });
        Ok(open.collect())
    }

    /// Adds an invited user. Anybody may call this, so only a valid first acceptance costs a log entry. If its record
    /// does not follow the head of the access log, nothing is stored, and the answer names that head.
    pub async fn accept_invitation(&self, request: AcceptInvitationRequest) -> Outcome<AcceptInvitationResponse> {
        self.check_open().await?;
        let acceptance = check::require_signed("acceptance", &request.acceptance)?;
        self.shards().barrier(GroupId::META).await?;
        let now_ms = self.now_ms();
        let row = self.shards().meta().view(|machine| machine.check_acceptance(acceptance, now_ms))?;
        if row.acceptance.is_some() {
            return Ok(AcceptInvitationResponse::default());
        }
        self.check_invitation_after_barrier(&row).await?;

        let read_head = || self.shards().meta().view(|machine| machine.access_head());
        let head = read_head();
        let record = parse_record(request.record)?.filter(|_| head.is_some());
        if let Some((record, head)) = record.as_ref().zip(head)
            && Head::sealed_in(record)? != Head::parse(&head)?.next(&record.entry)
        {
            return Ok(AcceptInvitationResponse { retry_after: Some(head) });
        }
        let accept =
            InvitationAccept { acceptance: request.acceptance, origin: self.shards().name_of(self.node()), record };
        match self.shards().propose_and_see(GroupId::META, Command::InvitationAccept(accept)).await {
            Ok(_) => Ok(AcceptInvitationResponse::default()),
            Err(failure) if failure.code == ErrorCode::SequenceMismatch => {
                self.shards().barrier(GroupId::META).await?;
                Ok(AcceptInvitationResponse { retry_after: Some(read_head().ok_or(failure)?) })
            }
            Err(failure) => Err(failure),
        }
    }

    /// Checks that a user has accepted an invitation that includes this room, and returns the room's shard.
    pub(in crate::service) async fn require_accepted_invitation(
        &self,
        user: &Handle,
        room: &RoomLookup,
        proof: &RoomInvitationProof,
    ) -> Outcome<GroupId> {
        self.shards().barrier(GroupId::META).await?;
        let found = self.shards().meta().view(|machine| machine.invitation(user));
        let (row, invitation) = found.filter(|(row, _)| row.acceptance.is_some()).ok_or_else(|| room.not_found())?;
        if !proof.invitation.as_ref().is_some_and(|shown| invitation.rooms.contains(shown)) {
            return Err(room.not_found());
        }
        self.check_invitation_after_barrier(&row).await?;
        let shard = self.shard_for_outsider(room).ok_or_else(|| room.not_found())?;
        let invited: RoomInvitation = check::require_signed("invitation", &proof.invitation)?.decode_unverified()?;
        let id = RoomId::from_bytes(&invited.room_id)?;
        self.shards().barrier(shard).await?;
        if self.shards().group(shard)?.view(|machine| machine.has_inviter_lapsed(id, proof)) {
            return Err(Failure::forbidden(format!(
                "the invitation to {} is void: {} has lost the admin role in that room since making it",
                invited.subject, invited.actor_user
            )));
        }
        Ok(shard)
    }

    /// Deletes the invitations that have ended from some rooms of each shard, together with their wraps. `cursors` has
    /// the room after which each shard continues.
    pub(in crate::service) async fn delete_ended_invitees(&self, cursors: &mut BTreeMap<GroupId, RoomId>) {
        for shard in self.shards().ids().filter(|group| !group.is_meta()) {
            let Ok(replica) = self.shards().group(shard) else { continue };
            for _ in 0..ROOMS_PER_ROUND_MAX {
                let after = cursors.remove(&shard);
                let Some(room) = replica.view(|machine| machine.next_room_with_invitees(after)) else { break };
                cursors.insert(shard, room);
                if let Err(failure) = self.delete_ended_invitees_of(shard, room).await {
                    tracing::debug!(%room, %failure, "the wraps of an invitation that has ended are not deleted yet");
                    break;
                }
            }
        }
    }

    async fn delete_ended_invitees_of(&self, shard: GroupId, room: RoomId) -> Outcome<()> {
        // A deletion cannot be undone, so this node's clock alone must not decide.
        let now_ms = self.shards().checked_time_ms()?;
        let recorded = self.shards().group(shard)?.view(|machine| machine.invitees(room));
        for (proof, invited) in recorded {
            let user = check::parse_handle(&invited.user)?;
            let is_needed = || {
                self.open_invitation_device_id((shard, room), &proof, now_ms).is_some()
                    || self.may_fetch_wraps((shard, room), &user, &invited, now_ms)
            };
            if is_needed() {
                continue;
            }
            // The room's replica may know an invitation that the replica of meta has not applied yet.
            self.shards().barriers([GroupId::META, shard]).await?;
            if is_needed() {
                continue;
            }
            let hash = check::require_signed("invitation", &proof.invitation)?.payload_hash();
            let set = InviteeSet {
                room_id: room.to_bytes(),
                user: user.to_string(),
                invitation: None,
                expected_hash: hash.to_vec().into(),
            };
            self.shards().propose_and_see(shard, Command::InviteeSet(set)).await?;
        }
        Ok(())
    }

    /// Returns whether a user has joined a room with an invitation, and still has time to fetch its wraps.
    fn may_fetch_wraps(
        &self,
        (shard, room): (GroupId, RoomId),
        user: &Handle,
        invited: &RoomInvitation,
        now_ms: u64,
    ) -> bool {
        let Ok(replica) = self.shards().group(shard) else { return false };
        now_ms < invited.expires_ms.saturating_add(JOINED_GRACE_MS)
            && self.accepted_invitation_device_id(user) == Some(stand_in_device(&invited.invitation_key))
            && replica.view(|machine| machine.member(room, user)).is_some()
    }
}

/// Decodes the record of the access log in a request; `None` if the field is empty.
fn parse_record(encoded: Bytes) -> Outcome<Option<AccessRecord>> {
    let malformed = |error| Failure::invalid(format!("record: expected an encoded AccessRecord: {error}"));
    (!encoded.is_empty()).then(|| AccessRecord::decode(encoded).map_err(malformed)).transpose()
}

/// Parses the handle of the admin who made an invitation.
fn parse_inviter(row: &StoredInvitation) -> Outcome<Handle> {
    let invitation: Invitation = check::require_signed("invitation", &row.invitation)?.decode_unverified()?;
    check::parse_handle(&invitation.actor_user)
}
