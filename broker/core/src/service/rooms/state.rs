//! Writes and reads the keys, locks and schedules of rooms.

use std::time::Duration;

use unibus_machine::Machine;
use unibus_proto::code::ErrorCode;
use unibus_proto::id::{DeviceId, GroupId, Handle, RoomId};
use unibus_proto::limits::{LOCK_TTL_MIN, PAGE_DEFAULT, PAGE_MAX, ROOM_MEMBERS_MAX, STATE_NAME_BYTES_MAX};
use unibus_proto::log::{LockRenew, StateWrite, proposal::Command, reply::Reply};
use unibus_proto::row::{MemberRow, ShardState};
use unibus_proto::signed::stand_in_device;
use unibus_proto::v1::timetable::Times;
use unibus_proto::v1::{
    DeviceBundle, FindMissingWrapsRequest, FindMissingWrapsResponse, GetStateRequest, GetStateResponse,
    ListStateRequest, ListStateResponse, MissingWraps, RenewLockRequest, RenewLockResponse, StateEntry, StateKind,
    StateTerms, UserStatus, WatchStateRequest, WatchStateResponse, WriteStateRequest, WriteStateResponse,
};
use unibus_proto::validate::check_write;
use unibus_raft_store::env::{Env, timeout};
use unibus_raft_store::mutants;

use super::keyrings::{parse_only_user, parse_optional_id};
use super::older_clients::require_all_readable;
use crate::service::permit::{Action, Permit, RoomLookup};
use crate::service::{Caller, Failure, Outcome, Service, check};

/// Maximum time that a watch call waits for a change. If the node loses contact with the cluster meanwhile, the client
/// learns of a change at most this much later.
const WATCH_WAIT_MAX: Duration = Duration::from_secs(4);

impl<E: Env> Service<E> {
    /// Returns the statistics of each shard's keys, locks and schedules, from the local replicas.
    pub fn state_sizes(&self) -> Vec<(GroupId, ShardState)> {
        let of_shard = |shard| {
            let state = self.shards().group(shard).ok()?.view(|machine| machine.group_row().state);
            Some((shard, state.unwrap_or_default()))
        };
        self.shards().ids().filter(|group| !group.is_meta()).filter_map(of_shard).collect()
    }

    /// Writes or deletes a key, lock or schedule. Returns when the change is fsynced on a majority.
    pub async fn write_state(&self, caller: &Caller, request: WriteStateRequest) -> Outcome<WriteStateResponse> {
        let (user, device) = caller.user()?;
        check_write(&request)?;
        self.apply_rate_limit(user, std::slice::from_ref(&request)).await?;
        let shard = self.writable_shard(caller, &request.room_id).await?;
        let terms = request.content.as_ref().and_then(|content| content.terms.as_ref());
        let has_hashes = request.id.as_ref().is_some_and(|id| !id.readable_hashes.is_empty());
        if has_hashes || terms.is_some_and(|terms| terms.has_envelope || terms.naming_key != 0 || !terms.id.is_empty())
        {
            self.require_envelopes_level()?;
        }
        let duration_ms = if request.keep_expiry { 0 } else { terms.map_or(0, duration_ms_of) };
        let lag_ms = self.shards().check_clocks_allow_duration(shard, duration_ms)?;
        if request.id.is_some() {
            let permit =
                self.permit(caller, &RoomLookup::Id(RoomId::from_bytes(&request.room_id)?), Action::Publish).await?;
            Self::check_message_ids_allowed(&permit)?;
        }

        let room = RoomId::from_bytes(&request.room_id)?;
        let agreed_ms = if request.kind() == StateKind::Schedule { self.shards().checked_time_ms()? } else { 0 };
        let write = StateWrite {
            request: Some(request),
            user: user.to_string(),
            device_id: device.to_bytes(),
            agreed_ms,
            lag_ms,
        };
        let written = self.shards().propose(shard, Command::StateWrite(write)).await;
        let (_, Reply::State(answer)) = written.map_err(|failure| self.advise_if_no_admin(shard, room, failure))?
        else {
            return Err(unexpected_reply_failure("a write"));
        };
        if answer.due_ms > 0 {
            self.shards().start_state_deadline_timer(shard).ok();
        }
        let leader = self.shards().group(shard)?.leader().map_or(0, |leader| leader.0);
        Ok(WriteStateResponse { leader, ..answer })
    }

    /// Extends the time to live of a held lock.
    pub async fn renew_lock(&self, caller: &Caller, request: RenewLockRequest) -> Outcome<RenewLockResponse> {
        let (user, _) = caller.user()?;
        let lock = request.fence.as_ref().map_or("", |fence| &fence.lock);
        StateKind::Lock.check_name(lock).map_err(Failure::invalid)?;
        let shard = self.writable_shard(caller, &request.room_id).await?;
        self.shards().check_clocks_allow_duration(shard, LOCK_TTL_MIN.as_millis() as u64)?;
        let renew = LockRenew { request: Some(request), user: user.to_string() };
        match self.shards().propose(shard, Command::LockRenew(renew)).await? {
            (_, Reply::Lock(answer)) => Ok(answer),
            _ => Err(unexpected_reply_failure("a renewal")),
        }
    }

    /// Checks that the caller may publish to a room, enables keys, locks and schedules in its shard, and returns that
    /// shard.
    async fn writable_shard(&self, caller: &Caller, room: &[u8]) -> Outcome<GroupId> {
        let shard = self.permit(caller, &RoomLookup::Id(RoomId::from_bytes(room)?), Action::Publish).await?.shard;
        Ok(shard)
    }

    /// Returns one key, lock or schedule. The read is linearizable.
    pub async fn get_state(&self, caller: &Caller, request: GetStateRequest) -> Outcome<GetStateResponse> {
        let kind = validate_state_kind(request.kind())?;
        kind.check_name(&request.name).map_err(Failure::invalid)?;
        let permit = self.read_permit_after_barrier(caller, &request.room_id).await?;
        require_readable_kind(caller, &permit, kind)?;
        let read = || self.read_state(caller, &permit, |machine| machine.state_entry(permit.room, kind, &request.name));

        let mut answer = read()?;
        if kind == StateKind::Schedule {
            self.mark_suspended_schedules(permit.shard, permit.room, answer.entry.as_mut_slice()).await;
            return Ok(answer);
        }

        // Only the log decides that an entry has expired, so that all nodes agree on it.
        let due_ms = answer.entry.as_ref().map_or(0, |entry| entry.due_ms);
        if due_ms == 0 || due_ms > self.shards().log_time_now(permit.shard) {
            return Ok(answer);
        }
        self.shards().tick_state(permit.shard).await?;
        read()
    }

    /// Returns a page of a room's keys, locks or schedules. The read is linearizable.
    pub async fn list_state(&self, caller: &Caller, request: ListStateRequest) -> Outcome<ListStateResponse> {
        let kind = validate_state_kind(request.kind())?;
        validate_name_prefix(&request.prefix)?;
        let permit = self.read_permit_after_barrier(caller, &request.room_id).await?;
        require_readable_kind(caller, &permit, kind)?;
        let deadlines = self.shards().group(permit.shard)?.view(|machine| machine.state_deadlines());
        if deadlines.log_ms.is_some_and(|due_ms| due_ms <= self.shards().log_time_now(permit.shard)) {
            self.shards().tick_state(permit.shard).await?;
        }
        let mut page = self.read_state(caller, &permit, |machine| {
            machine.state_page(permit.room, kind, &request.prefix, &request.after)
        })?;
        if kind == StateKind::Schedule {
            self.mark_suspended_schedules(permit.shard, permit.room, &mut page.entries).await;
        }
        Ok(page)
    }

    /// Marks those of `schedules` that cannot fire as suspended, for a response. The state machine suspends a schedule
    /// only when it is due.
    pub(in crate::service) async fn mark_suspended_schedules(
        &self,
        shard: GroupId,
        room: RoomId,
        schedules: &mut [StateEntry],
    ) {
        let Ok(replica) = self.shards().group(shard) else { return };
        let active = schedules.iter().filter(|entry| entry.suspended.is_empty());
        let authors = active.map(|entry| (entry.user.clone(), entry.device_id.clone())).collect();
        // The schedules are listed even if the shard of an author has no quorum.
        let revoked = self.shards().revoked_devices(&authors).await.unwrap_or_default();
        let quotas = self.shards().meta().view(|machine| machine.quotas());
        for entry in schedules {
            if let Some(reason) = replica.view(|machine| machine.suspension(room, entry, &quotas, &revoked)) {
                entry.suspended = reason;
                entry.due_ms = 0;
            }
        }
    }

    /// Returns the changes to a room's keys, locks or schedules after the requested position, and waits for the first
    /// one if there is none.
    pub async fn watch_state(&self, caller: &Caller, request: WatchStateRequest) -> Outcome<WatchStateResponse> {
        let kind = validate_state_kind(request.kind())?;
        validate_name_prefix(&request.prefix)?;
        let room = RoomId::from_bytes(&request.room_id)?;
        // These bytes keep the call's receive buffer of 8 KiB alive.
        drop(request.room_id);
        let permit = self.permit(caller, &RoomLookup::Id(room), Action::Read).await?;
        require_readable_kind(caller, &permit, kind)?;
        let (user, _) = caller.user()?;
        let read = |after| {
            self.read_state(caller, &permit, |machine| {
                machine.state_changes_for(permit.room, user, kind, &request.prefix, after)
            })
        };

        // Applied changes need no barrier. Their absence does, and so does a position that this replica has not
        // reached.
        let found = read(request.after)?;
        if !found.changes.is_empty() {
            return Ok(found);
        }
        self.shards().barrier(permit.shard).await?;
        let after = if found.is_reset { request.after } else { found.position };
        let mut watcher = self.inner.registry.watchers().add(permit.room, kind, &request.prefix, after);
        let added_at = self.shards().group(permit.shard)?.view(|machine| machine.state_position());
        let found = read(after)?;
        // A full page of other changes ends before the position at which the watcher was added.
        if found.is_reset || !found.changes.is_empty() || found.position < added_at || request.wait_ms == 0 {
            return Ok(found);
        }

        let _waiter = self.shards().group(permit.shard)?.await_commits();
        let woken = async {
            tokio::select! {
                biased;
                () = self.stopped() => {}
                () = watcher.woken() => {}
            }
        };
        timeout::<E, _>(Duration::from_millis(request.wait_ms.into()).min(WATCH_WAIT_MAX), woken).await;
        self.reauthenticate_stream(caller).await?;
        read(found.position.max(watcher.skipped()))
    }

    /// Returns a permit to read a room, after a read barrier in the room's shard.
    async fn read_permit_after_barrier(&self, caller: &Caller, room: &[u8]) -> Outcome<Permit> {
        let permit = self.permit(caller, &RoomLookup::Id(RoomId::from_bytes(room)?), Action::Read).await?;
        if !mutants::is("state-barrier-skipped") {
            self.shards().barrier(permit.shard).await?;
        }
        Ok(permit)
    }

    /// Runs `read` on the local replica of a room's shard. Fails unless the caller may read the room in that same
    /// state.
    fn read_state<T>(&self, caller: &Caller, permit: &Permit, read: impl FnOnce(&Machine) -> T) -> Outcome<T> {
        let (user, _) = caller.user()?;
        let found = self.shards().group(permit.shard)?.view(|machine| {
            machine.room_access(permit.room, user).filter(|(_, may)| may.subscribe).map(|_| read(machine))
        });
        found.ok_or_else(|| self.lost_access_failure(user, permit.shard, permit.room, &RoomLookup::Id(permit.room)))
    }

    /// Finds the keyrings (stored encryption secrets) that a member's device needs in order to read the room's keys,
    /// locks and schedules, but that were not yet encrypted for that device. Only the devices that this node knows are
    /// considered.
    pub async fn find_missing_wraps(
        &self,
        caller: &Caller,
        request: FindMissingWrapsRequest,
    ) -> Outcome<FindMissingWrapsResponse> {
        let own = self.wrap_recipient_ids(caller)?;
        let mut after = parse_optional_id("after", &request.after)?;
        let only = parse_only_user(&request.only_user)?;
        let permit = self.read_permit_after_barrier(caller, &request.room_id).await?;
        if self.shards().group(permit.shard)?.view(|machine| !machine.invitees(permit.room).is_empty()) {
            self.shards().barrier(GroupId::META).await?;
        }
        let Permit { room, shard, ref row, .. } = permit;
        let replica = self.shards().group(shard)?;
        let mut keyrings = Vec::new();
        let mut audience = only.map(|user| self.state_audience_of(&permit, &user)).transpose()?;
        let among: Option<Vec<DeviceId>> =
            audience.as_ref().map(|only| only.iter().flat_map(|(_, devices)| devices).copied().collect());
        let shares_history =
            row.policy.is_some_and(|policy| policy.share_history) || unibus_trust::shares_waiting_jobs(row);

        let has_state = replica.view(|machine| machine.has_state(room));
        let naming_keyring = <[u8; 32]>::try_from(&row.naming_keyring[..]).ok();
        while keyrings.is_empty() {
            let ids = match has_state {
                true => replica.view(|machine| machine.keyring_ids(room, after, PAGE_DEFAULT as usize)),
                false => Vec::from_iter(naming_keyring.filter(|id| Some(*id) > after)),
            };
            let Some(last) = ids.last() else { break };
            after = Some(*last);
            for id in &ids {
                let given = replica.view(|machine| machine.state_keyring_readers(room, id, among.as_deref()));
                let Some(given) = given else { continue };
                let audience = match &mut audience {
                    Some(audience) => audience,
                    None => audience.insert(self.state_audience(&permit)?),
                };
                // A keyring that only opens earlier messages is history, which the room may not share.
                let end = replica.view(|machine| machine.state_keyring_end(room, id)).filter(|_| !shares_history);
                let entitled = audience.iter().filter(|(since, _)| end.is_none_or(|end| *since < end));
                let lacking = entitled.flat_map(|(_, devices)| devices).filter(|device| !given.contains(device));
                let device_ids: Vec<_> = lacking.map(|device| device.to_bytes()).collect();
                if !device_ids.is_empty() {
                    keyrings.push(MissingWraps {
                        keyring: replica.view(|machine| machine.keyring(room, id, &own)),
                        device_ids,
                    });
                }
            }
        }
        check::truncate_to_page(&mut keyrings, PAGE_MAX as usize, prost::Message::encoded_len);
        Ok(FindMissingWrapsResponse { keyrings })
    }

    /// Lists the members and the open invitations of a room, each with the sequence since which it belongs there, and with
    /// the devices that need the keyrings of the room's state.
    pub(super) fn state_audience(&self, permit: &Permit) -> Outcome<Vec<(u64, Vec<DeviceId>)>> {
        let replica = self.shards().group(permit.shard)?;
        let members = replica.view(|machine| machine.members(permit.room, None, ROOM_MEMBERS_MAX as usize));
        let invitees = self.open_room_invitations(permit)?;
        Ok(members
            .iter()
            .filter_map(|(user, member)| self.state_reader(user, member))
            .chain(invitees.iter().map(|(_, reader)| (u64::MAX, vec![*reader])))
            .collect())
    }

    /// Like [`state_audience`](Self::state_audience), but lists only the member `user`.
    fn state_audience_of(&self, permit: &Permit, user: &Handle) -> Outcome<Vec<(u64, Vec<DeviceId>)>> {
        let member = self.shards().group(permit.shard)?.view(|machine| machine.member(permit.room, user));
        Ok(Vec::from_iter(member.and_then(|member| self.state_reader(user, &member))))
    }

    fn state_reader(&self, user: &Handle, member: &MemberRow) -> Option<(u64, Vec<DeviceId>)> {
        unibus_machine::effective_role(member)?;
        Some((member.since_sequence, self.local_wrap_recipients(user)?))
    }

    /// Returns the device ids for which a keyring's secret must be encrypted so that `user` can read: those of the
    /// unexpired devices, or the placeholder id of the user key if there is no device list. Returns `None` for an
    /// unknown or revoked user.
    fn local_wrap_recipients(&self, user: &Handle) -> Option<Vec<DeviceId>> {
        self.require_local_user(user).ok().filter(|about| about.status() != UserStatus::Revoked)?;
        let devices = self.local_device_list(user).ok()?;
        if devices.device_list.is_none() {
            return Some(vec![stand_in_device(&devices.user_key)]);
        }
        let bundles = devices.bundles.iter().filter_map(|bundle| bundle.decode_unverified::<DeviceBundle>().ok());
        let live = bundles.filter(|bundle| !self.has_device_expired(bundle.expires_ms));
        let ids = live.filter_map(|bundle| DeviceId::from_bytes(&bundle.device_id).ok());
        Some(ids.filter(|device| !self.has_device_ended(user, *device)).collect())
    }
}

/// Refuses the schedules of a room with envelopes to a client that would take them for forgeries.
fn require_readable_kind(caller: &Caller, permit: &Permit, kind: StateKind) -> Outcome<()> {
    if kind == StateKind::Schedule { require_all_readable(caller, &permit.row) } else { Ok(()) }
}

fn validate_state_kind(kind: StateKind) -> Outcome<StateKind> {
    match kind {
        StateKind::Unspecified => Err(Failure::invalid("kind: not set, expected a key, a lock or a schedule")),
        kind => Ok(kind),
    }
}

fn validate_name_prefix(prefix: &str) -> Outcome<()> {
    match prefix.len() {
        ..=STATE_NAME_BYTES_MAX => Ok(()),
        found => {
            Err(Failure::invalid(format!("prefix: found {found} bytes, but a name has at most {STATE_NAME_BYTES_MAX}")))
        }
    }
}

fn unexpected_reply_failure(command: &str) -> Failure {
    Failure::new(
        ErrorCode::Internal,
        format!("internal error: {command} got the reply of another command; please report this bug"),
    )
}

/// Returns the time to live of a key or lock, or the delay of a message, in milliseconds. Returns 0 if there is none.
fn duration_ms_of(terms: &StateTerms) -> u64 {
    match terms.timetable.as_ref().and_then(|timetable| timetable.times.as_ref()) {
        Some(Times::AfterMs(delay_ms)) => *delay_ms,
        _ => terms.ttl_ms,
    }
}
