//! The room directory in meta. It reserves ids and subjects; the room's shard then creates the room.

use unibus_proto::code::ErrorCode;
use unibus_proto::fields::{invalid, parse, reject, require, room_not_found};
use unibus_proto::id::{GroupId, RoomId};
use unibus_proto::limits::ROOMS_MAX;
use unibus_proto::log::{RoomActivate, RoomReply, RoomReserve};
use unibus_proto::row::{ClusterRow, DirectoryRow, SubjectRow};
use unibus_proto::v1::{ActorProof, Reject, Right, Signed, UserStatus};
use unibus_trust::{Creation, verify_create, verify_spare_admin};

use crate::event::Event;
use crate::key::Key;
use crate::level::{QUOTAS_LEVEL, SPARE_ADMIN_LEVEL};
use crate::meta::{certificate, policy, quota, user};
use crate::room::access::{AccessTarget, Standing, decide};
use crate::room::roster;
use crate::rows;
use crate::step::{CommandReply, Step, done};

pub(crate) fn reserve_room(step: &mut Step<'_>, reserve: RoomReserve) -> Result<CommandReply, Reject> {
    let event = reserve.event.unwrap_or_default();
    let actor = reserve.actor.unwrap_or_default();
    let creation = verify_create(step.cluster, &event, &actor)?;
    let room = creation.room;
    if let Some(row) = rows::get::<DirectoryRow>(step.rows, &Key::Directory(room)) {
        require(row.event_hash == creation.hash[..], || {
            reject(ErrorCode::AlreadyExists, format!("room id {room} belongs to another room; mint a new id"))
        })?;
        return Ok(room_reply(room, false, row.shard));
    }
    let cluster: ClusterRow = rows::get(step.rows, &Key::Cluster).unwrap_or_default();
    roster::check_level(&creation, cluster.feature_level)?;
    let spare_admin = reserve.spare_admin.filter(|_| cluster.feature_level >= SPARE_ADMIN_LEVEL);
    if let Some(spare_admin) = &spare_admin {
        verify_spare_admin(step.cluster, &creation, spare_admin, &actor)?;
    }
    check_shard_number(cluster.shards, reserve.shard)?;
    check_creator(step, &creation, &actor)?;
    check_subject_and_room_limit(step, &creation)?;
    certificate::check_creator_entitlement(step.rows, &creation.creator, &creation.subject)?;
    policy::check_room_allowed(&cluster, &creation)?;
    let mut creator = String::new();
    if cluster.feature_level >= QUOTAS_LEVEL {
        creator = creation.creator.to_string();
        quota::charge_room_quota(step.rows, &creator)?;
    }
    insert_reserved_room(step, creation, creator, reserve.shard, event, actor, spare_admin);
    Ok(room_reply(room, true, reserve.shard))
}

fn check_shard_number(shards: u32, shard: u32) -> Result<(), Reject> {
    require((1..=shards).contains(&shard), || invalid(format!("shard {shard}: the cluster has shards 1 to {shards}")))
}

/// Checks that a room's creator is an active user who has the right to create rooms with this subject, and who signs
/// with their current key and an unexpired device.
fn check_creator(step: &Step<'_>, creation: &Creation, actor: &ActorProof) -> Result<(), Reject> {
    let creator = &creation.creator;
    let user = user::find_user(step.rows, creator.as_str());
    let active = user.as_ref().is_some_and(|user| user.status() == UserStatus::Active);
    require(active, || {
        reject(
            ErrorCode::Forbidden,
            format!(
                "cannot create the room: {creator} is not an active user of the cluster; ask an admin to add or \
                 reinstate this user"
            ),
        )
    })?;
    require(user.is_some_and(|user| user.user_key == actor.user_key), || {
        reject(
            ErrorCode::Forbidden,
            format!(
                "cannot create the room: the user key in the request differs from the key that the cluster has for \
                 {creator}; use that user's current identity file"
            ),
        )
    })?;
    creation.device.check_live(step.now())?;
    let standing = Standing::of(step.rows, true, creator.as_str());
    let target = AccessTarget {
        subject: creation.subject.clone(),
        encrypted: creation.policy.encrypt,
        signed: creation.policy.sign,
        member: None,
    };
    require(decide(Right::Create, &target, &standing).allows(), || {
        let message =
            format!("{creator} may not create {}; an admin can grant it: `unibusctl grant add`", target.subject);
        reject(ErrorCode::Forbidden, message)
    })
}

fn check_subject_and_room_limit(step: &Step<'_>, creation: &Creation) -> Result<(), Reject> {
    let subject = &creation.subject;
    require(!rows::exists(step.rows, &Key::Subject(subject.as_str())), || {
        reject(ErrorCode::AlreadyExists, format!("a room with subject {subject} exists; choose another subject"))
    })?;
    require(step.group.rooms < ROOMS_MAX, || {
        reject(ErrorCode::QuotaExceeded, format!("the cluster has {ROOMS_MAX} rooms, the most it may have"))
    })
}

fn insert_reserved_room(
    step: &mut Step<'_>,
    creation: Creation,
    creator: String,
    shard: u32,
    event: Signed,
    actor: ActorProof,
    spare_admin: Option<Signed>,
) {
    let Creation { room, subject, hash, .. } = creation;
    let row = DirectoryRow {
        subject: subject.to_string(),
        shard,
        active: false,
        event: Some(event),
        actor: Some(actor),
        event_hash: hash.to_vec().into(),
        creator,
        spare_admin,
    };
    rows::put(step.rows, &Key::Directory(room), &row);
    rows::put(step.rows, &Key::Subject(subject.as_str()), &SubjectRow { room_id: room.to_bytes() });
    step.rows.put(Key::PendingRoom(room).encode(), Default::default());
    step.group.rooms += 1;
    step.events.push(Event::DirectoryChanged { room, subject, shard: GroupId(shard), active: false });
}

pub(crate) fn activate_room(step: &mut Step<'_>, activate: RoomActivate) -> Result<CommandReply, Reject> {
    let room = RoomId::from_bytes(&activate.room_id).map_err(invalid)?;
    let row: DirectoryRow = rows::get(step.rows, &Key::Directory(room)).ok_or_else(|| room_not_found(room))?;
    if row.active {
        return Ok(done());
    }
    let (subject, shard) = (parse(&row.subject)?, GroupId(row.shard));
    let row = DirectoryRow { active: true, event: None, actor: None, spare_admin: None, ..row };
    rows::put(step.rows, &Key::Directory(room), &row);
    rows::delete(step.rows, &Key::PendingRoom(room));
    step.events.push(Event::DirectoryChanged { room, subject, shard, active: true });
    Ok(done())
}

/// Deletes a removed room from the cluster's directory of rooms, so that a new room can use its subject.
pub(crate) fn delete_room_entry(step: &mut Step<'_>, room: RoomId) {
    let Some(row) = rows::get::<DirectoryRow>(step.rows, &Key::Directory(room)) else { return };
    rows::delete(step.rows, &Key::Directory(room));
    rows::delete(step.rows, &Key::Subject(&row.subject));
    rows::delete(step.rows, &Key::PendingRoom(room));
    certificate::delete_room_certificates(step.rows, &row);
    quota::release_room_quota(step.rows, &row.creator);
    step.group.rooms -= 1;
}

fn room_reply(room: RoomId, created: bool, shard: u32) -> CommandReply {
    CommandReply::Room(RoomReply { room_id: room.to_bytes(), created, shard })
}
