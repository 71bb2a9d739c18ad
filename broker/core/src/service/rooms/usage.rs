//! Lists the disk usage of rooms, purges rooms, and counts the messages that a change would delete. An admin of the
//! cluster sees the size of every room and may purge it, but gets no other right in it.

use prost::Message;
use unibus_proto::code::ErrorCode;
use unibus_proto::id::{GroupId, RoomId};
use unibus_proto::limits::PAGE_BYTES_MAX;
use unibus_proto::log::{RoomPurge, RoomReclaim, proposal::Command};
use unibus_proto::subject::{Subject, SubjectFilter};
use unibus_proto::v1::preview_deletion_request::Change;
use unibus_proto::v1::purge_room_request::Before;
use unibus_proto::v1::{
    ListRoomUsageRequest, ListRoomUsageResponse, PreviewDeletionRequest, PreviewDeletionResponse, PurgeRoomRequest,
    PurgeRoomResponse, RoomRetention, RoomRole, RoomUsage,
};
use unibus_raft_store::env::Env;

use super::SCAN_BATCH_SIZE;
use crate::service::permit::{Action, AdminPermit, Permit, RoomLookup};
use crate::service::{Caller, Failure, Outcome, Service, check};

/// A page of room usage ends once its rooms have this many members in total, because all members are read to find the
/// admins.
const PAGE_MEMBERS_MAX: u32 = 20_000;
/// Time by which the time of a purge may lie in the future, so that "now" by a client's clock is accepted.
const PURGE_CLOCK_SKEW_MS: u64 = 2_000;

impl<E: Env> Service<E> {
    /// Lists a page of all rooms for an admin of the cluster.
    pub async fn list_room_usage(
        &self,
        caller: &Caller,
        request: ListRoomUsageRequest,
    ) -> Outcome<ListRoomUsageResponse> {
        let admin = self.admin_permit(caller, "list all rooms").await?;
        caller.user()?;
        let size = check::resolve_page_size("page_size", request.page_size)?;
        let filter: SubjectFilter = if request.filter.is_empty() { ">" } else { &request.filter }.parse()?;
        let after: Option<Subject> = check::parse_page_token(&request.page_token)?;
        self.shards().barriers(self.shards().ids()).await?;

        let page = self.shards().meta().view(|machine| match filter.as_subject() {
            Some(subject) => machine.room_of(&subject).map(|room| (subject, room)).into_iter().collect(),
            None => machine.directory_page(after.as_ref(), SCAN_BATCH_SIZE),
        });
        let mut answer = ListRoomUsageResponse::default();
        let mut bytes = 0;
        let mut members = 0;
        for (subject, room) in &page {
            if let Some(usage) = filter.matches(subject).then(|| self.room_usage(admin, *room)).flatten() {
                if answer.rooms.len() == size || bytes >= PAGE_BYTES_MAX || members >= PAGE_MEMBERS_MAX {
                    return Ok(answer);
                }
                bytes += usage.encoded_len();
                members += usage.room.as_ref().map_or(0, |room| room.members);
                answer.rooms.push(usage);
            }
            answer.next_page_token = subject.to_string();
        }
        if page.len() < SCAN_BATCH_SIZE {
            answer.next_page_token.clear();
        }
        Ok(answer)
    }

    fn room_usage(&self, admin: AdminPermit<'_>, room: RoomId) -> Option<RoomUsage> {
        let creator = self.shards().meta().view(|machine| machine.directory(room))?.creator;
        let permit = self.operator_permit(admin, &RoomLookup::Id(room))?;
        let members = self.shards().group(permit.shard).ok()?.view(|machine| machine.members(room, None, usize::MAX));
        let admins =
            members.iter().filter(|(_, member)| unibus_machine::effective_role(member) == Some(RoomRole::Admin));
        let admins = admins.map(|(admin, _)| admin.to_string()).collect();
        Some(RoomUsage { room: Some(self.describe_room(&permit)), admins, creator })
    }

    /// Falls back on the rights of a cluster admin if the caller has no sufficient rights in a room.
    ///
    /// `own` is the result of the ordinary check, which must have been linearizable. If it is a refusal and the caller
    /// is a cluster admin, returns a permit to manage the room and the admin's permit. Otherwise returns `own`.
    pub(super) async fn or_operator_permit<'a>(
        &self,
        caller: &'a Caller,
        wanted: &RoomLookup,
        own: Outcome<Permit>,
    ) -> Outcome<(Permit, Option<AdminPermit<'a>>)> {
        let refusal = match own {
            Err(refusal) if matches!(refusal.code, ErrorCode::RoomNotFound | ErrorCode::Forbidden) => refusal,
            own => return Ok((own?, None)),
        };
        let Ok(admin) = self.admin_permit(caller, "purge any room").await else { return Err(refusal) };
        Ok((self.operator_permit(admin, wanted).ok_or(refusal)?, Some(admin)))
    }

    /// Counts the messages that a purge or a change of settings would delete.
    pub async fn preview_deletion(
        &self,
        caller: &Caller,
        request: PreviewDeletionRequest,
    ) -> Outcome<PreviewDeletionResponse> {
        let wanted = RoomLookup::of(request.room.as_ref())?;
        let own = self.linearizable_permit(caller, &wanted, Action::Purge).await;
        let (permit, _) = self.or_operator_permit(caller, &wanted, own).await?;
        let replica = self.shards().group(permit.shard)?;
        let preview_purge = |sequence| replica.view(|machine| machine.preview_purge(permit.room, sequence));
        let preview = match request.change {
            Some(Change::BeforeSequence(sequence)) => preview_purge(sequence),
            Some(Change::BeforeTimeMs(time_ms)) => preview_purge(self.end_of_purge_before(&permit, time_ms).await?),
            Some(Change::Settings(settings)) => {
                let too_old_below = self.end_of_newly_too_old(&permit, settings.retention).await?;
                let oldest_id_ms = replica.view(|machine| machine.oldest_id_ms(permit.room));
                let oldest_id_age_ms = oldest_id_ms.map_or(0, |stored_ms| self.now_ms().saturating_sub(stored_ms));
                let preview = replica.view(|machine| machine.preview_settings(permit.room, settings, too_old_below));
                preview.map(|preview| PreviewDeletionResponse { oldest_id_age_ms, ..preview })
            }
            None => return Err(Failure::invalid("change: not set, expected a sequence, a time or settings")),
        };
        Ok(preview.unwrap_or_default())
    }

    /// Returns the sequence below which entries exceed the age limit in `wanted`, or 0 unless that is a stricter limit
    /// than the room's own.
    async fn end_of_newly_too_old(&self, permit: &Permit, wanted: Option<RoomRetention>) -> Outcome<u64> {
        let age_of = |retention: Option<RoomRetention>| retention.map_or(0, |retention| retention.max_age_ms);
        let age_ms = age_of(wanted);
        let own_age_ms = age_of(permit.row.policy.and_then(|policy| policy.retention));
        if age_ms == 0 || (1..=age_ms).contains(&own_age_ms) {
            return Ok(0);
        }
        self.first_sequence_at(permit, self.now_ms().saturating_sub(age_ms)).await
    }

    /// Returns the first sequence that a purge before `time_ms` keeps. Fails if that time is in the future.
    async fn end_of_purge_before(&self, permit: &Permit, time_ms: u64) -> Outcome<u64> {
        // Timestamps stay ahead of the clocks for a while after those were set back.
        let now_ms = self.now_ms().max(self.shards().log_time_now(permit.shard));
        if time_ms > now_ms + PURGE_CLOCK_SKEW_MS {
            return Err(Failure::invalid(format!(
                "before: found a time {} s in the future, expected one in the past; to delete every message of {}, \
                 purge before `latest`, which is the sequence after the room's head",
                (time_ms - now_ms) / 1_000,
                permit.row.subject
            )));
        }
        self.first_sequence_at(permit, time_ms).await
    }

    /// Deletes the oldest entries of a room.
    pub async fn purge_room(&self, caller: &Caller, request: PurgeRoomRequest) -> Outcome<PurgeRoomResponse> {
        let (user, _) = caller.user()?;
        let wanted = RoomLookup::of(request.room.as_ref())?;
        let own = self.linearizable_permit(caller, &wanted, Action::Purge).await;
        let (permit, operator) = self.or_operator_permit(caller, &wanted, own).await?;
        let before_sequence = match request.before {
            Some(Before::Sequence(sequence)) => sequence,
            Some(Before::TimeMs(time_ms)) => self.end_of_purge_before(&permit, time_ms).await?,
            None => return Err(Failure::invalid("before: not set, expected a sequence or a time")),
        };

        let room_id = permit.room.to_bytes();
        let command = if let Some(admin) = operator {
            let before_sequence = before_sequence.min(permit.row.next_sequence);
            let reclaim =
                RoomReclaim { room_id, before_sequence, actor: admin.actor(), origin: self.audit_origin(admin) };
            self.shards().propose(GroupId::META, Command::RoomReclaim(reclaim.clone())).await?;
            Command::RoomReclaim(reclaim)
        } else {
            Command::RoomPurge(RoomPurge { room_id, user: user.to_string(), before_sequence })
        };
        self.shards().propose_and_see(permit.shard, command).await?;
        let after = match operator {
            Some(admin) => self.operator_permit(admin, &RoomLookup::Id(permit.room)),
            None => self.local_permit(user, &RoomLookup::Id(permit.room), Action::Find),
        };
        let [gone_before, gone_after] =
            [&permit, after.as_ref().unwrap_or(&permit)].map(|it| it.row.floor + it.row.deleted_entries);
        Ok(PurgeRoomResponse {
            room: after.map(|after| self.describe_room(&after)),
            deleted_entries: Some(gone_after.saturating_sub(gone_before)),
        })
    }
}
