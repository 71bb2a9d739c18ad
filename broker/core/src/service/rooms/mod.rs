//! Rooms: reading them, and changing their rosters by signed events. Events are verified here as well as in `apply`,
//! so that a bad one costs no log entry.

mod consumer_access;
pub(super) mod consumers;
mod creations;
pub(super) mod directory;
mod entry_keys;
pub(super) mod ephemeral;
pub(super) mod epochs;
mod erasure;
mod filter_changes;
mod filters;
mod keyrings;
pub(super) mod messages;
mod older_clients;
mod pages;
pub(super) mod quota;
mod restores;
mod signatures;
pub(super) mod space;
mod state;
pub(super) mod stream_rights;
pub(super) mod subscribe;
mod succession;
mod usage;
pub(super) mod workers;

use std::time::Duration;

use prost::Message;
use unibus_machine::{effective_role, verify_roster};
use unibus_proto::code::ErrorCode;
use unibus_proto::feature::{CLIENT_LEVEL, FEATURE_LEVEL};
use unibus_proto::id::{DeviceId, GroupId, Handle, RoomId};
use unibus_proto::limits::PAGE_BYTES_MAX;
use unibus_proto::log::{RosterAppend, proposal::Command, reply::Reply};
use unibus_proto::signed::sha256;
use unibus_proto::subject::{Subject, SubjectFilter};
use unibus_proto::v1::{
    ActorProof, AppendRosterRequest, AppendRosterResponse, CreateRoomRequest, CreateRoomResponse, GetRoomRequest,
    GetRoomResponse, ListMembersRequest, ListMembersResponse, ListRoomsRequest, ListRoomsResponse, ReadRosterRequest,
    ReadRosterResponse, Room, RoomMember, RoomPolicy, RosterEvent, RosterOp, Signed,
};
use unibus_proto::validate::check_id_window;
use unibus_raft_store::env::Env;
use unibus_trust::{Creation, RosterCheck, uses_keyrings, verify_create, verify_spare_admin};

use super::check::unexpected_reply;
use super::permit::{Action, AdminPermit, Permit, RoomLookup};
use super::{Caller, Failure, Outcome, Service, check};

/// Maximum number of subjects that one listing call examines. Its page may then be shorter than requested, and the page
/// token continues the scan.
const SUBJECTS_PER_CALL_MAX: usize = 20_000;
/// Number of rooms that one step of a listing reads from the cluster's metadata.
const SCAN_BATCH_SIZE: usize = 1_000;

impl<E: Env> Service<E> {
    /// Creates a room from the creator's signed event; a repeated event gets the same answer.
    pub async fn create_room(&self, caller: &Caller, request: CreateRoomRequest) -> Outcome<CreateRoomResponse> {
        let event = check::require_signed("event", &request.event)?;
        let actor = require_actor_proof(&request.actor)?;
        let creation = verify_create(self.inner.parts.identity.cluster, event, actor)?;
        self.check_caller_is_event_author(caller, &creation.creator, creation.device.id, actor).await?;
        check_queue_is_stored(&creation.policy, creation.until_acked)?;
        check_chosen_id_window(&creation.policy, creation.id_window_ms)?;
        if let Some(addition) = &request.spare_admin {
            self.check_spare_admin(&creation, addition, actor).await?;
        }
        let spare_admin = request.spare_admin.clone();
        let created = self.run_room_creation(creation.room, &creation.subject, event, actor, spare_admin).await?;
        let permit = self.permit(caller, &RoomLookup::Id(creation.room), Action::Read).await?;
        Ok(CreateRoomResponse { room: Some(self.describe_room(&permit)), created })
    }

    /// Checks the event that adds the spare admin to a new room. Older nodes would create the room without it.
    async fn check_spare_admin(&self, creation: &Creation, addition: &Signed, actor: &ActorProof) -> Outcome<()> {
        if self.shards().feature_level() < FEATURE_LEVEL {
            self.shards().barrier(GroupId::META).await?;
        }
        let level = self.shards().feature_level();
        if level < FEATURE_LEVEL {
            let message = format!(
                "create room {} with a spare admin: found feature level {level}, expected {FEATURE_LEVEL}; upgrade \
                 all nodes",
                creation.subject
            );
            return Err(Failure::new(ErrorCode::VersionSkew, message));
        }
        verify_spare_admin(self.inner.parts.identity.cluster, creation, addition, actor)?;
        self.check_added_member(&addition.decode_unverified()?).await
    }

    /// Returns the description of the room that the request names.
    pub async fn get_room(&self, caller: &Caller, request: GetRoomRequest) -> Outcome<GetRoomResponse> {
        let wanted = RoomLookup::of(request.room.as_ref())?;
        if request.leader_only {
            let permit =
                self.local_permit(caller.user()?.0, &wanted, Action::Find).filter(|permit| !Self::is_ephemeral(permit));
            let leader = permit.map_or(0, |permit| self.describe_room(&permit).leader);
            return Ok(GetRoomResponse { room: Some(Room { leader, ..Room::default() }) });
        }
        let permit = self.linearizable_permit(caller, &wanted, Action::Find).await?;
        Ok(GetRoomResponse { room: Some(self.describe_room(&permit)) })
    }

    /// Lists a page of the rooms where the caller has any right.
    pub async fn list_rooms(&self, caller: &Caller, request: ListRoomsRequest) -> Outcome<ListRoomsResponse> {
        let (user, _) = caller.user()?;
        let size = check::resolve_page_size("page_size", request.page_size)?;
        let filter: Option<SubjectFilter> = match request.filter.as_str() {
            "" => None,
            filter => Some(filter.parse()?),
        };
        let after: Option<RoomId> = check::parse_page_token(&request.page_token)?;
        self.shards().barriers(self.shards().ids()).await?;
        let mut after = after.map(|room| self.subject_of(room)).transpose()?;
        let (mut rooms, mut last, mut bytes) = (Vec::new(), None, 0);
        for _ in 0..SUBJECTS_PER_CALL_MAX / SCAN_BATCH_SIZE {
            let page = self.shards().meta().view(|machine| machine.directory_page(after.as_ref(), SCAN_BATCH_SIZE));
            let is_last = page.len() < SCAN_BATCH_SIZE;
            for (subject, room) in page {
                let matches = filter.as_ref().is_none_or(|filter| filter.matches(&subject));
                let permit = matches.then(|| self.local_permit(user, &RoomLookup::Id(room), Action::Find)).flatten();
                (after, last) = (Some(subject), Some(room));
                let found = permit.map(|permit| self.describe_room(&permit));
                bytes += found.as_ref().map_or(0, Message::encoded_len);
                rooms.extend(found);
                if rooms.len() == size || bytes >= PAGE_BYTES_MAX {
                    return Ok(ListRoomsResponse { rooms, next_page_token: room.to_string() });
                }
            }
            if is_last {
                return Ok(ListRoomsResponse { rooms, next_page_token: String::new() });
            }
        }
        Ok(ListRoomsResponse { rooms, next_page_token: last.map_or(String::new(), |last| last.to_string()) })
    }

    /// Returns the subject of the room that a page token names. Tokens contain a room id instead of a subject, because
    /// the caller may not be allowed to see the last room that was examined.
    fn subject_of(&self, room: RoomId) -> Outcome<Subject> {
        let row = self.shards().meta().view(|machine| machine.directory(room));
        let row = row.ok_or_else(|| {
            Failure::invalid(
                "page_token: the token is unknown; request the list again from the first page, with an empty \
                     page_token",
            )
        })?;
        Ok(row.subject.parse()?)
    }

    /// Lists a page of a room's members, with the roles that remain to them after a restore's bars.
    pub async fn list_members(&self, caller: &Caller, request: ListMembersRequest) -> Outcome<ListMembersResponse> {
        let size = check::resolve_page_size("page_size", request.page_size)?;
        let after: Option<Handle> = check::parse_page_token(&request.page_token)?;
        let permit = self.linearizable_permit(caller, &RoomLookup::of(request.room.as_ref())?, Action::Read).await?;
        let shard = self.shards().group(permit.shard)?;
        let mut page = shard.view(|machine| machine.members(permit.room, after.as_ref(), size + 1));
        let is_more = check::truncate_to_page(&mut page, size, |(_, row)| row.encoded_len());
        let next_page_token = page.last().filter(|_| is_more).map_or(String::new(), |(last, _)| last.to_string());
        let member = |(user, row): (Handle, unibus_proto::row::MemberRow)| {
            Some(RoomMember {
                user: user.to_string(),
                role: effective_role(&row)?.into(),
                key_fingerprint: row.key_fingerprint,
                since_sequence: row.since_sequence,
            })
        };
        Ok(ListMembersResponse { members: page.into_iter().filter_map(member).collect(), next_page_token })
    }

    /// Reads a page of a room's roster, the signed history of its members and settings. It also works for a removed
    /// room.
    pub async fn read_roster(&self, caller: &Caller, request: ReadRosterRequest) -> Outcome<ReadRosterResponse> {
        let size = check::resolve_page_size("page_size", request.page_size)?;
        let wanted = RoomLookup::of(request.room.as_ref())?;
        let permit = match self.linearizable_permit(caller, &wanted, Action::SeeAudience).await {
            Ok(permit) => permit,
            Err(failure) => self.removed_room_permit(caller.user()?.0, &wanted).ok_or(failure)?,
        };
        self.roster_page(caller, &permit, request.from_height, request.from_epoch, size)
    }

    /// Reads a page of the roster of any room, for the opening of a closed cluster.
    pub(super) async fn read_any_roster(
        &self,
        admin: AdminPermit<'_>,
        request: ReadRosterRequest,
    ) -> Outcome<ReadRosterResponse> {
        let size = check::resolve_page_size("page_size", request.page_size)?;
        let wanted = RoomLookup::of(request.room.as_ref())?;
        self.shards().barriers(self.shards().ids()).await?;
        let permit = self.roster_permit(admin, &wanted).ok_or_else(|| wanted.not_found())?;
        self.roster_page(&Caller::Local, &permit, request.from_height, request.from_epoch, size)
    }

    /// Returns a page of a room's signed membership events and of its key rotations (epoch bumps), from the local
    /// replica.
    fn roster_page(
        &self,
        caller: &Caller,
        permit: &Permit,
        from_height: u64,
        from_epoch: u64,
        size: usize,
    ) -> Outcome<ReadRosterResponse> {
        // An older client would take two events at sequence 0 for a lie. It verifies no roster of other rooms.
        if permit.row.spare_admin_at_creation && permit.row.policy.is_some_and(|policy| policy.encrypt || policy.sign) {
            older_clients::require_client_level(caller, CLIENT_LEVEL + 1)?;
        }
        let (mut entries, mut bumps) = self.shards().group(permit.shard)?.view(|machine| {
            (machine.roster(permit.room, from_height, size + 1), machine.epoch_bumps(permit.room, from_epoch, size + 1))
        });
        let has_more_entries = check::truncate_to_page(&mut entries, size, Message::encoded_len);
        let has_more_bumps = check::truncate_to_page(&mut bumps, size, Message::encoded_len);
        let is_complete = !has_more_entries && !has_more_bumps;
        let history = self.history_id_of(permit.shard)?;
        let (key_ends, access) = self
            .shards()
            .meta()
            .view(|machine| (machine.certificate_root().map_or(0, |root| root.key_ends), machine.access_head()));
        let keyrings = uses_keyrings(&permit.row);
        Ok(ReadRosterResponse { entries, bumps, is_complete, keyrings, history, key_ends, access })
    }

    /// Appends a signed change of members or settings to a room's roster, the history of such changes.
    pub async fn append_roster(&self, caller: &Caller, request: AppendRosterRequest) -> Outcome<AppendRosterResponse> {
        let event = check::require_signed("event", &request.event)?;
        let actor = require_actor_proof(&request.actor)?;
        let document: RosterEvent = event.decode_unverified()?;
        let wanted = RoomLookup::Id(RoomId::from_bytes(&document.room_id)?);
        let (user, _) = caller.user()?;
        self.check_caller_is_event_author(
            caller,
            &document.actor_user.parse()?,
            DeviceId::from_bytes(&document.actor_device)?,
            actor,
        )
        .await?;
        // A retry of the event by which its author left must still be answered.
        let leaves = document.op() == RosterOp::Leave && document.subject_user == user.as_str();
        let closes = document.op() == RosterOp::Close;
        let shard = match &document.invitation {
            Some(proof) => self.require_accepted_invitation(user, &wanted, proof).await?,
            None => match self.permit(caller, &wanted, Action::Read).await {
                Ok(permit) => permit.shard,
                // So must one of the event that removed the room.
                Err(failure) if closes => self.removed_room_permit(user, &wanted).ok_or(failure)?.shard,
                Err(failure) if !leaves => return Err(failure),
                Err(failure) => self.shard_for_outsider(&wanted).ok_or(failure)?,
            },
        };
        let room = RoomId::from_bytes(&document.room_id)?;
        self.verify_roster_event(shard, event, actor)
            .await
            .map_err(|failure| self.advise_if_no_admin(shard, room, failure))?;
        if document.op() == RosterOp::Add {
            self.check_added_member(&document).await?;
        }
        if let Some(policy) = &document.policy {
            check_queue_is_stored(policy, document.until_acked())?;
            check_chosen_id_window(policy, document.id_window_ms)?;
        }
        let append = RosterAppend { event: Some(event.clone()), actor: Some(actor.clone()), until_acked: true };
        let sequence = match self.shards().propose_and_see(shard, Command::RosterAppend(append)).await? {
            (_, Reply::Roster(reply)) => reply.sequence,
            (_, other) => return Err(unexpected_reply("roster", &other)),
        };
        if closes {
            self.remove_room_from_directory(room, shard).await?;
        }
        let closed_messages = match document.op() {
            RosterOp::Add => self.count_closed_messages(shard, room, &document.subject_user)?,
            _ => 0,
        };
        let room = self.local_permit(user, &wanted, Action::Read).map(|permit| self.describe_room(&permit));
        Ok(AppendRosterResponse { sequence, room, closed_messages })
    }

    /// Counts the stored messages whose keys a room does not share with the member `user`.
    fn count_closed_messages(&self, shard: GroupId, room: RoomId, user: &str) -> Outcome<u64> {
        // The index is taken out, so that reading a long roster holds up no addition in another shard.
        let mut index = std::mem::take(&mut *self.inner.roster_index.lock());
        let closed = self.shards().group(shard)?.view(|machine| machine.closed_messages(room, user, &mut index));
        *self.inner.roster_index.lock() = index;
        Ok(closed)
    }

    /// Verifies a signed change of a room's members or settings before it is proposed, so that an invalid one costs no
    /// log entry. If the local replica rejects the change, catches up with the leader and checks again.
    async fn verify_roster_event(&self, shard: GroupId, event: &Signed, actor: &ActorProof) -> Outcome<()> {
        let cluster = self.inner.parts.identity.cluster;
        let now_ms = self.now_ms();
        let check = || -> Outcome<Result<RosterCheck, _>> {
            Ok(self.shards().group(shard)?.view(|machine| verify_roster(machine.rows(), cluster, event, actor, now_ms)))
        };
        if check()?.is_ok() {
            return Ok(());
        }
        self.shards().barrier(shard).await?;
        check()?.map(drop).map_err(Failure::from)
    }

    /// Checks that the caller is the author of a roster event: `actor` is the caller's user, `device` is one of that
    /// user's active devices, and `proof` has the user's current key.
    async fn check_caller_is_event_author(
        &self,
        caller: &Caller,
        actor: &Handle,
        device: DeviceId,
        proof: &ActorProof,
    ) -> Outcome<()> {
        let (user, _) = caller.user()?;
        if actor != user {
            return Err(Failure::forbidden(format!(
                "roster event: this change to the room's members or settings names {actor} as its author (actor), \
                 but the signed-in user is {user}; users can submit only their own changes"
            )));
        }
        self.require_active_device(user, device).await?;
        if self.require_local_user(user)?.user_key != proof.user_key {
            return Err(Failure::forbidden(format!(
                "roster event: the user key sent with this change to the room's members or settings differs from the \
                 key that the cluster has for {user}; sign the change with that user's current identity"
            )));
        }
        Ok(())
    }

    /// If a roster event adds a member, checks that the member is a known user, and that the key in the event is that
    /// user's.
    async fn check_added_member(&self, event: &RosterEvent) -> Outcome<()> {
        let user: Handle = event.subject_user.parse()?;
        if self.require_local_user(&user).is_err() {
            self.shards().barrier(GroupId::META).await?;
        }
        let found = sha256(&self.require_local_user(&user)?.user_key);
        if event.subject_key_fingerprint != found[..] {
            let message = format!(
                "add {user}: the key fingerprint in the request does not match the user's current key, which may \
                 have been replaced; look up the user again, and repeat the request with the current fingerprint. A \
                 device that knows the earlier key must first run `unibusctl device verify DEVICE {user}`. A program \
                 without a key store may know that key from its trust file; delete \"users\" there, or run `unibusctl \
                 service refresh FILE` on its bundle, and restart the program"
            );
            return Err(Failure::new(ErrorCode::Invalid, message));
        }
        Ok(())
    }
}

fn require_actor_proof(actor: &Option<ActorProof>) -> Outcome<&ActorProof> {
    actor.as_ref().ok_or_else(|| {
        Failure::invalid(
            "actor: not set; this field must contain the public user key and the device bundle (signed device keys) \
             of the user who signed the request",
        )
    })
}

/// Fails if an ephemeral room, which stores nothing, should keep messages until they are acknowledged.
fn check_queue_is_stored(policy: &RoomPolicy, until_acked: bool) -> Outcome<()> {
    if until_acked && !policy.persist {
        return Err(Failure::invalid(
            "policy: until_acked keeps messages until they are acknowledged, but an ephemeral room stores no messages; \
             do not set until_acked, or use a stored room",
        ));
    }
    Ok(())
}

/// Validates the id window of a roster event, if the event has one.
fn check_chosen_id_window(policy: &RoomPolicy, id_window_ms: Option<u64>) -> Outcome<()> {
    let Some(id_window_ms) = id_window_ms else { return Ok(()) };
    Ok(check_id_window(Duration::from_millis(id_window_ms), policy.persist)?)
}
