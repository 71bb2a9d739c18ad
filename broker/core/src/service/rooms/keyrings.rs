//! Stores and reads the keyrings of encrypted rooms, and lists the devices for which a publisher must wrap them. The
//! rules are in the state machine's `keyring/`.

use std::collections::BTreeSet;

use bytes::Bytes;
use prost::Message;
use unibus_machine::effective_role;
use unibus_proto::code::ErrorCode;
use unibus_proto::feature::{ENVELOPES_LEVEL, FEATURE_LEVEL};
use unibus_proto::id::{DeviceId, GroupId, Handle};
use unibus_proto::limits::{PAGE_DEFAULT, PAGE_MAX, WRAPS_PER_REQUEST_MAX};
use unibus_proto::log::{WrapsAdd, proposal::Command};
use unibus_proto::signed::stand_in_device;
use unibus_proto::v1::{
    AddWrapsRequest, AddWrapsResponse, AudienceMember, DeviceName, GetAudienceRequest, GetAudienceResponse,
    GetKeyringRequest, GetKeyringResponse, GetNamingKeyRequest, GetNamingKeyResponse, Keyring, ListKeyringsRequest,
    ListKeyringsResponse, PutKeyringRequest, PutKeyringResponse, StoredKeyring, UserStatus, Wrap,
};
use unibus_raft_store::env::Env;
use unibus_trust::verify_keyring;

use super::older_clients::require_client_level;
use super::require_actor_proof;
use crate::service::permit::{Action, Permit, RoomLookup};
use crate::service::{Caller, Failure, Outcome, Service, check};

/// Maximum number of members in one response to `GetAudience`. Reading each member's devices takes several rows.
const AUDIENCE_PAGE_SIZE: usize = 500;

impl<E: Env> Service<E> {
    /// Returns a room's roster, and a page of its members with their devices.
    pub async fn get_audience(&self, caller: &Caller, request: GetAudienceRequest) -> Outcome<GetAudienceResponse> {
        let (user, device) = caller.user()?;
        let wanted = RoomLookup::of(request.room.as_ref())?;
        let after: Option<Handle> = check::parse_page_token(&request.page_token)?;
        let only = parse_only_user(&request.only_user)?;
        let (permit, users) = self.members_page_after_barriers(caller, &wanted, after.as_ref(), only.as_ref()).await?;

        let mut members = users.iter().map(|user| self.audience_member(&permit, user)).collect::<Outcome<Vec<_>>>()?;
        let is_more = check::truncate_to_page(&mut members, AUDIENCE_PAGE_SIZE, Message::encoded_len);
        let next_page_token = if is_more { users[members.len() - 1].to_string() } else { String::new() };
        let roster = match after {
            None => Some(self.roster_page(
                caller,
                &permit,
                request.from_height,
                request.from_epoch,
                PAGE_DEFAULT as usize,
            )?),
            Some(_) => None,
        };
        let (recovered_ms, keyring_id) = self.shards().group(permit.shard)?.view(|machine| {
            (machine.group_row().recovered_ms, machine.newest_keyring(permit.room, user, device).unwrap_or_default())
        });
        let invitees = if after.is_none() { self.open_room_invitations(&permit)? } else { Vec::new() };
        let invitations = invitees.into_iter().map(|(proof, _)| proof).collect();
        let roster_hash = permit.row.roster_hash;
        let epoch = permit.row.epoch;
        Ok(GetAudienceResponse {
            roster,
            roster_hash,
            epoch,
            recovered_ms,
            keyring_id,
            members,
            next_page_token,
            invitations,
        })
    }

    /// Returns the permit for a room and a page of its members. First catches up with the leaders, so that the members'
    /// device lists on this node are at least as new as the room's state. Otherwise a publisher could encrypt the
    /// room's new keys for an outdated list of devices.
    async fn members_page_after_barriers(
        &self,
        caller: &Caller,
        wanted: &RoomLookup,
        after: Option<&Handle>,
        only: Option<&Handle>,
    ) -> Outcome<(Permit, Vec<Handle>)> {
        let (user, _) = caller.user()?;
        let members_of = |permit: &Permit| -> Outcome<Vec<Handle>> {
            let page = self.shards().group(permit.shard)?.view(|machine| match only {
                Some(user) => Vec::from_iter(machine.member(permit.room, user).map(|member| (user.clone(), member))),
                None => machine.members(permit.room, after, AUDIENCE_PAGE_SIZE + 1),
            });
            Ok(page.into_iter().map(|(user, _)| user).collect())
        };
        let confirm = |users: &[Handle]| {
            let homes: BTreeSet<GroupId> = users.iter().map(|user| self.shards().of_user(user)).collect();
            self.shards().barriers(homes.into_iter().chain([GroupId::META]))
        };

        // Usually the room has not changed, and all barriers run side by side.
        let expected = self.local_permit(user, wanted, Action::SeeAudience);
        let expected_users = expected.as_ref().map(members_of).transpose()?.unwrap_or_default();
        let (permit, confirmed) =
            tokio::join!(self.linearizable_permit(caller, wanted, Action::SeeAudience), confirm(&expected_users));
        let permit = permit?;
        let state = |permit: &Permit| (permit.room, permit.row.epoch, permit.row.roster_height);
        if expected.as_ref().map(state) == Some(state(&permit)) {
            return confirmed.map(|()| (permit, expected_users));
        }
        let users = members_of(&permit)?;
        confirm(&users).await?;
        Ok((permit, users))
    }

    /// Describes a member to a publisher. A member whose removal a restore has lost is still in the signed roster, and
    /// is reported as revoked, so that it is given no keys.
    fn audience_member(&self, permit: &Permit, user: &Handle) -> Outcome<AudienceMember> {
        let mut about = self.require_local_user(user)?;
        let member = self.shards().group(permit.shard)?.view(|machine| machine.member(permit.room, user));
        if member.is_some_and(|member| effective_role(&member).is_none()) {
            about.set_status(UserStatus::Revoked);
        }
        Ok(AudienceMember { user: Some(about), devices: Some(self.local_device_list(user)?) })
    }

    /// Stores a keyring of the caller's device: the secret that protects its session keys in a room, encrypted for each
    /// reading device.
    pub async fn put_keyring(&self, caller: &Caller, mut request: PutKeyringRequest) -> Outcome<PutKeyringResponse> {
        let (user, device) = caller.user()?;
        let signed = check::require_signed("keyring", &request.keyring)?;
        let keyring = verify_keyring(self.inner.parts.identity.cluster, signed, require_actor_proof(&request.actor)?)?;
        if keyring.user != *user || keyring.device.id != device {
            return Err(Failure::forbidden(format!(
                "store a keyring: it belongs to device {} of {}, but the caller is device {device} of {user}; a device \
                 can store only its own keyrings",
                keyring.device.id, keyring.user
            )));
        }
        let permit = self.permit(caller, &RoomLookup::Id(keyring.room), Action::Publish).await?;
        if keyring.terms.is_for_names {
            self.require_envelopes_level()?;
        }
        self.drop_wraps_for_unknown_devices(&permit, &mut request.wraps).await?;
        let stored = self.shards().propose_and_see(permit.shard, Command::KeyringPut(request)).await;
        stored.map_err(|failure| self.advise_if_no_admin(permit.shard, permit.room, failure))?;
        Ok(PutKeyringResponse {})
    }

    /// Adds wraps to stored keyrings, so that more devices can decrypt them. A wrap is a copy of a keyring's secret
    /// that is encrypted for one device.
    pub async fn add_wraps(&self, caller: &Caller, request: AddWrapsRequest) -> Outcome<AddWrapsResponse> {
        let (user, device) = caller.user()?;
        let permit = self.permit(caller, &RoomLookup::of(request.room.as_ref())?, Action::Read).await?;
        let mut wraps = request.wraps;
        self.drop_wraps_for_unknown_devices(&permit, &mut wraps).await?;
        let giver = Some(DeviceName { user: user.to_string(), device_id: device.to_bytes() });
        let add = WrapsAdd { room_id: permit.room.to_bytes(), giver, wraps, all_history_for: request.all_history_for };
        self.shards().propose(permit.shard, Command::WrapsAdd(add)).await?;
        Ok(AddWrapsResponse {})
    }

    /// Drops the wraps (encrypted copies of a keyring's secret) that no device could fetch, so that invented devices
    /// take no space. The room's shard cannot decide that, because devices are stored in the shards of their users.
    async fn drop_wraps_for_unknown_devices(&self, permit: &Permit, wraps: &mut Vec<Wrap>) -> Outcome<()> {
        if wraps.len() > WRAPS_PER_REQUEST_MAX {
            let found = wraps.len();
            return Err(Failure::invalid(format!(
                "wraps: found {found}, expected at most {WRAPS_PER_REQUEST_MAX} in one request"
            )));
        }
        let mut readers = Vec::with_capacity(wraps.len());
        for to in wraps.iter().map(|wrap| wrap.to.clone().unwrap_or_default()) {
            readers.push((check::parse_handle(&to.user)?, DeviceId::from_bytes(&to.device_id)?));
        }
        let is_known = |(user, device): &(Handle, DeviceId)| {
            self.device_bundle(user, *device).is_ok()
                || self.require_local_user(user).is_ok_and(|user| stand_in_device(&user.user_key) == *device)
                || self.is_open_invitation(permit, user, *device)
        };

        let unknown = readers.iter().filter(|reader| !is_known(reader));
        let homes: BTreeSet<GroupId> = unknown.map(|(user, _)| self.shards().of_user(user)).collect();
        if !homes.is_empty() {
            self.shards().barriers(homes.into_iter().chain([GroupId::META, permit.shard])).await?;
            let mut known = readers.iter().map(is_known);
            wraps.retain(|_| known.next().unwrap_or_default());
        }
        Ok(())
    }

    /// Returns a keyring, the copies of its secret that are encrypted for the caller (wraps), and a session key that is
    /// encrypted with that secret (a ticket). Refuses a client that is too old for the keyring's messages.
    pub async fn get_keyring(&self, caller: &Caller, request: GetKeyringRequest) -> Outcome<GetKeyringResponse> {
        let readers = self.wrap_recipient_ids(caller)?;
        let wanted = RoomLookup::of(request.room.as_ref())?;
        let id = check::parse_key("keyring_id", &request.keyring_id)?;
        let session = parse_optional_id("session_id", &request.session_id)?;
        let read = |permit: Permit| -> Outcome<GetKeyringResponse> {
            Ok(self.shards().group(permit.shard)?.view(|machine| GetKeyringResponse {
                keyring: machine.keyring(permit.room, &id, &readers),
                ticket: session.and_then(|session| machine.ticket(permit.room, &id, &session)).unwrap_or_default(),
            }))
        };

        let is_own = |keyring: &StoredKeyring| {
            let signed = keyring.keyring.as_ref().and_then(|signed| signed.decode_unverified::<Keyring>().ok());
            signed.and_then(|it| it.terms).is_some_and(|it| it.device_id == readers[0].0[..])
        };

        // Stored keys do not change, so only a missing one needs a barrier. The writer's device needs no wrap.
        if let Some(permit) = self.local_permit(caller.user()?.0, &wanted, Action::Read) {
            let found = read(permit)?;
            let can_open = found.keyring.as_ref().is_some_and(|keyring| !keyring.wraps.is_empty() || is_own(keyring));
            if can_open && (session.is_none() || !found.ticket.is_empty()) {
                return refuse_older_client(caller, found);
            }
        }
        let permit = self.linearizable_permit(caller, &wanted, Action::SeeAudience).await?;
        let is_guest = self.decide_action(caller.user()?.0, &permit, Action::Read).is_err();
        let found = read(permit)?;
        let is_hidden = is_guest && !found.keyring.as_ref().is_some_and(is_own);
        if is_hidden { Ok(GetKeyringResponse::default()) } else { refuse_older_client(caller, found) }
    }

    /// Returns the naming keyring of a room, with the caller's wraps. The read is linearizable.
    pub async fn get_naming_key(&self, caller: &Caller, request: GetNamingKeyRequest) -> Outcome<GetNamingKeyResponse> {
        let readers = self.wrap_recipient_ids(caller)?;
        let wanted = RoomLookup::of(request.room.as_ref())?;
        let permit = self.linearizable_permit(caller, &wanted, Action::SeeAudience).await?;
        let replica = self.shards().group(permit.shard)?;
        let readable_ids_ms = replica.view(|machine| machine.readable_ids_ms(permit.room));
        let is_member = self.decide_action(caller.user()?.0, &permit, Action::Read).is_ok();
        let Some(id) = <[u8; 32]>::try_from(&permit.row.naming_keyring[..]).ok().filter(|_| is_member) else {
            return Ok(GetNamingKeyResponse { readable_ids_ms, ..GetNamingKeyResponse::default() });
        };

        let keyring = replica.view(|machine| machine.keyring(permit.room, &id, &readers));
        let given = replica.view(|machine| machine.state_keyring_readers(permit.room, &id, None)).unwrap_or_default();
        let audience = self.state_audience(&permit)?;
        let lacks_wraps = audience.iter().flat_map(|(_, devices)| devices).any(|device| !given.contains(device));
        Ok(GetNamingKeyResponse { keyring, lacks_wraps, readable_ids_ms })
    }

    /// Fails while a node of the cluster would store an envelope's new fields in another way than the others.
    pub(super) fn require_envelopes_level(&self) -> Outcome<()> {
        if self.shards().served_level() < ENVELOPES_LEVEL {
            return Err(Failure::new(ErrorCode::VersionSkew, "envelopes are not enabled yet; upgrade all nodes"));
        }
        Ok(())
    }

    /// Lists a page of a room's keyrings, each with the copies of its secret that are encrypted for the caller (wraps).
    pub async fn list_keyrings(&self, caller: &Caller, request: ListKeyringsRequest) -> Outcome<ListKeyringsResponse> {
        let readers = self.wrap_recipient_ids(caller)?;
        let wanted = RoomLookup::of(request.room.as_ref())?;
        let mut after = parse_optional_id("after", &request.after)?;
        let given_to = parse_given_to(&request.unless_given_to)?;
        if after.is_none()
            && let Some(missing) = self.rotate_epochs_after_revocation(caller.user()?.0).await.pop()
        {
            return Err(Failure::new(ErrorCode::NoLeader, format!("list keyrings: {missing}")));
        }
        let permit = self.linearizable_permit(caller, &wanted, Action::Read).await?;
        let invited: Vec<_> = readers.into_iter().chain(self.accepted_invitation_device_id(caller.user()?.0)).collect();
        let since = permit.member_since_sequence();
        let (_, giver) = caller.user()?;
        let replica = self.shards().group(permit.shard)?;

        // Each keyring comes with the number of those that were left out before it.
        let mut found: Vec<(u64, StoredKeyring)> = Vec::new();
        let mut left_out = 0;
        while found.is_empty() {
            let last = replica.view(|machine| {
                let ids = machine.keyring_ids(permit.room, after, PAGE_MAX as usize);
                for id in &ids {
                    let was_given = |reader: &DeviceId| machine.has_given_keyring(permit.room, id, *reader, giver);
                    if !given_to.is_empty() && given_to.iter().all(was_given) {
                        left_out += 1;
                        continue;
                    }
                    let is_due = machine.is_due_to_invitee((permit.room, &permit.row), *id, since);
                    let keyring = machine.keyring(permit.room, id, if is_due { &invited[..] } else { &readers[..] });
                    found.extend(keyring.map(|keyring| (left_out, keyring)));
                }
                ids.last().copied()
            });
            if last.is_none() {
                break;
            }
            after = last;
        }

        check::truncate_to_page(&mut found, PAGE_MAX as usize, |(_, keyring)| keyring.encoded_len());
        let left_out = found.last().map_or(left_out, |(before, _)| *before);
        Ok(ListKeyringsResponse { keyrings: found.into_iter().map(|(_, keyring)| keyring).collect(), left_out })
    }

    /// Returns the two recipient ids under which the caller may have been given room keys: the id of the caller's
    /// device, and a placeholder id for keys that were encrypted to the caller's user key.
    pub(super) fn wrap_recipient_ids(&self, caller: &Caller) -> Outcome<[DeviceId; 2]> {
        let (user, device) = caller.user()?;
        Ok([device, stand_in_device(&self.require_local_user(user)?.user_key)])
    }
}

/// Parses the handle of the only member that a request concerns, or returns `None` if it concerns all.
pub(super) fn parse_only_user(handle: &str) -> Outcome<Option<Handle>> {
    if handle.is_empty() { Ok(None) } else { Ok(Some(check::parse_handle(handle)?)) }
}

fn parse_given_to(ids: &[Bytes]) -> Outcome<Vec<DeviceId>> {
    if ids.len() > WRAPS_PER_REQUEST_MAX {
        let found = ids.len();
        return Err(Failure::invalid(format!(
            "unless_given_to: found {found} devices, expected at most {WRAPS_PER_REQUEST_MAX}"
        )));
    }
    let mut devices = ids.iter().map(|id| DeviceId::from_bytes(id)).collect::<Result<Vec<_>, _>>()?;
    // A repeated id would multiply the lookups for each keyring.
    devices.sort_unstable();
    devices.dedup();
    Ok(devices)
}

/// Returns `found`, unless the caller's client cannot read the messages under its keyring.
fn refuse_older_client(caller: &Caller, found: GetKeyringResponse) -> Outcome<GetKeyringResponse> {
    let signed = found.keyring.as_ref().and_then(|stored| stored.keyring.as_ref());
    let level = signed.and_then(|signed| signed.decode_unverified::<Keyring>().ok()).map_or(0, |it| it.client_level);
    require_client_level(caller, level.min(FEATURE_LEVEL))?;
    Ok(found)
}

pub(super) fn parse_optional_id(what: &str, bytes: &[u8]) -> Outcome<Option<[u8; 32]>> {
    (!bytes.is_empty()).then(|| check::parse_key(what, bytes)).transpose()
}
