//! The API for replacing a user who leaves: lists what depends on the user, hands consumers to a successor, and removes
//! rooms that have no working admin.

use prost::Message;
use unibus_machine::effective_role;
use unibus_proto::code::ErrorCode;
use unibus_proto::id::{ConsumerName, GroupId, Handle, RoomId};
use unibus_proto::limits::PAGE_BYTES_MAX;
use unibus_proto::log::{ConsumerHandOver, ConsumerRef, RoomFree, proposal::Command};
use unibus_proto::signed::sha256;
use unibus_proto::v1::{
    Dependency, FreeRoomRequest, FreeRoomResponse, HandOverConsumerRequest, HandOverConsumerResponse,
    ListDependenciesRequest, ListDependenciesResponse,
};
use unibus_raft_store::env::Env;

use super::SCAN_BATCH_SIZE;
use crate::service::permit::{Action, Permit, RoomLookup};
use crate::service::{Caller, Failure, Outcome, Service, check};

/// Maximum number of schedule names that are listed per room. A room may have 200,000 delayed messages.
const SCHEDULE_NAMES_MAX: usize = 20;

impl<E: Env> Service<E> {
    /// Lists a page of the rooms in which a user is a member, or has schedules or consumers.
    pub async fn list_dependencies(
        &self,
        caller: &Caller,
        request: ListDependenciesRequest,
    ) -> Outcome<ListDependenciesResponse> {
        let (actor, _) = caller.user()?;
        let user = check::parse_handle(&request.user)?;
        let after: Option<RoomId> = check::parse_page_token(&request.page_token)?;
        let admin = self.admin_permit(caller, "list all rooms").await.ok();
        self.shards().barriers(self.shards().ids()).await?;
        let key = sha256(&self.require_local_user(&user)?.user_key);

        let after = after.map(|room| self.subject_of(room)).transpose()?;
        let page = self.shards().meta().view(|machine| machine.directory_page(after.as_ref(), SCAN_BATCH_SIZE));
        let mut answer = ListDependenciesResponse::default();
        let mut bytes = 0;
        for (_, room) in &page {
            if bytes >= PAGE_BYTES_MAX {
                return Ok(answer);
            }
            answer.next_page_token = room.to_string();
            let permit = match admin {
                Some(admin) => self.operator_permit(admin, &RoomLookup::Id(*room)),
                None => self.local_permit(actor, &RoomLookup::Id(*room), Action::Read),
            };
            let Some(permit) = permit else { continue };
            let sees_consumers =
                admin.is_some() || *actor == user || self.decide_action(actor, &permit, Action::Oversee).is_ok();
            if let Some(found) = self.find_dependency_in_room(&permit, &user, &key, sees_consumers).await? {
                bytes += found.encoded_len();
                answer.rooms.push(found);
            }
        }
        if page.len() < SCAN_BATCH_SIZE {
            answer.next_page_token.clear();
        }
        Ok(answer)
    }

    async fn find_dependency_in_room(
        &self,
        permit: &Permit,
        user: &Handle,
        key: &[u8; 32],
        sees_consumers: bool,
    ) -> Outcome<Option<Dependency>> {
        let room = permit.room;
        let replica = self.shards().group(permit.shard)?;
        let member = replica.view(|machine| machine.member(room, user)).filter(|it| effective_role(it).is_some());
        let consumers = if sees_consumers { replica.view(|machine| machine.consumers(room, user)) } else { Vec::new() };
        let mut schedules = replica.view(|machine| machine.schedules(room));
        schedules.retain(|entry| entry.user == user.as_str());
        if member.is_none() && consumers.is_empty() && schedules.is_empty() {
            return Ok(None);
        }

        self.mark_suspended_schedules(permit.shard, room, &mut schedules).await;
        schedules.sort_by_key(|entry| entry.suspended.is_empty());
        let admins = replica.view(|machine| machine.working_admins(room));
        let has_closed_history = member.as_ref().is_some_and(|member| member.all_history_ms > 0)
            && self.count_closed_messages(permit.shard, room, user.as_str())? > 0;
        Ok(Some(Dependency {
            subject: permit.row.subject.clone(),
            role: member.as_ref().and_then(effective_role).map_or(0, i32::from),
            has_earlier_key: member.is_some_and(|member| member.key_fingerprint != key[..]),
            is_encrypted: permit.row.policy.is_some_and(|policy| policy.encrypt),
            other_admins: admins.iter().filter(|admin| *admin != user).map(Handle::to_string).collect(),
            has_closed_history,
            schedules: schedules.len() as u64,
            suspended: schedules.iter().filter(|entry| !entry.suspended.is_empty()).count() as u64,
            schedule_names: schedules.into_iter().take(SCHEDULE_NAMES_MAX).map(|entry| entry.name).collect(),
            consumers: consumers.into_iter().map(|consumer| consumer.name).collect(),
        }))
    }

    /// Makes another user the owner of a consumer.
    pub async fn hand_over_consumer(
        &self,
        caller: &Caller,
        request: HandOverConsumerRequest,
    ) -> Outcome<HandOverConsumerResponse> {
        let (actor, _) = caller.user()?;
        let permit =
            self.linearizable_permit(caller, &RoomLookup::of(request.room.as_ref())?, Action::Moderate).await?;
        let HandOverConsumerRequest { user, name, successor, .. } = request;
        check::parse_handle(&user)?;
        name.parse::<ConsumerName>()?;
        self.require_local_user(&check::parse_handle(&successor)?)?;

        let consumer = Some(ConsumerRef { room_id: permit.room.to_bytes(), user, name });
        let command = ConsumerHandOver { consumer, successor, actor: actor.to_string() };
        self.shards().propose_and_see(permit.shard, Command::ConsumerHandOver(command)).await?;
        Ok(HandOverConsumerResponse {})
    }

    /// Removes a room in which no member can act as its admin any more. Only an admin of the cluster may call this.
    pub async fn free_room(&self, caller: &Caller, request: FreeRoomRequest) -> Outcome<FreeRoomResponse> {
        let admin = self.admin_permit(caller, "remove a room without a working admin").await?;
        caller.user()?;
        let room = RoomId::from_bytes(&request.room_id)?;
        self.shards().barrier(GroupId::META).await?;
        let Some(entry) = self.shards().meta().view(|machine| machine.directory(room)) else {
            return Ok(FreeRoomResponse {});
        };
        let shard = GroupId(entry.shard);
        self.shards().barrier(shard).await?;

        let free = RoomFree { room_id: request.room_id, actor: admin.actor(), origin: self.audit_origin(admin) };
        // An earlier attempt may have closed the room already.
        if self.operator_permit(admin, &RoomLookup::Id(room)).is_some() {
            self.shards().group(shard)?.view(|machine| machine.check_abandoned(room, &entry.subject))?;
            self.shards().propose(GroupId::META, Command::RoomFree(free.clone())).await?;
        }
        self.shards().propose_and_see(shard, Command::RoomFree(free)).await?;
        self.remove_room_from_directory(room, shard).await?;
        Ok(FreeRoomResponse {})
    }

    /// If `failure` is a `Forbidden` in a room without a working admin, replaces its remedy with one that needs no
    /// admin of the room. Other failures are returned unchanged.
    pub(in crate::service) fn advise_if_no_admin(&self, shard: GroupId, room: RoomId, failure: Failure) -> Failure {
        let replica = self.shards().group(shard).ok().filter(|_| failure.code == ErrorCode::Forbidden);
        let abandoned = replica.and_then(|replica| {
            replica.view(|machine| machine.room(room).filter(|_| machine.working_admins(room).is_empty()))
        });
        let Some((row, (finding, _))) = abandoned.zip(failure.message.rsplit_once("; ")) else { return failure };
        let is_protected = row.policy.is_some_and(|policy| policy.encrypt || policy.sign);
        let grant = if is_protected { "" } else { " grant somebody the right `manage`," };
        let message = format!(
            "{finding}; all admins of the room are revoked or have a new key. An admin of the cluster can reinstate a \
             revoked one,{grant} or delete the room with: unibusctl room remove {} --force",
            row.subject
        );
        Failure { message, ..failure }
    }
}
