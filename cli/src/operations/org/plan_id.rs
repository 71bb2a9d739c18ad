//! Computes the plan id, a hash with which `apply --plan` checks that it would make the same changes as a dry run.

use std::collections::BTreeMap;

use unibus_proto::id::ClusterId;
use unibus_proto::signed::sha256;
use unibus_proto::v1::{Consumer, FilterConsumer, Room};

use super::file::{Org, get};
use super::plan::Change;
use crate::base::output::hex;

/// The ids and creation times of rooms and consumers. They distinguish an object from a later one with the same name,
/// which the organisation file cannot do.
#[derive(Default)]
pub struct ObjectIdentities {
    /// For each subject, the room's id and the id of the cluster's latest restore.
    rooms: BTreeMap<String, (String, u64)>,
    /// The time at which each consumer was created, by its subject or filter and its name.
    consumers: BTreeMap<(String, String), u64>,
}

impl ObjectIdentities {
    /// Records the id of `room` and the creation time of each of its `consumers`.
    pub fn add_room(&mut self, room: &Room, consumers: &[Consumer]) {
        self.rooms.insert(room.subject.clone(), (hex(&room.room_id), room.history));
        self.consumers.extend(consumers.iter().map(|it| ((room.subject.clone(), it.name.clone()), it.created_ms)));
    }

    /// Records the creation time of a consumer that is defined for a subject filter.
    pub fn add_filter(&mut self, consumer: &FilterConsumer) {
        self.consumers.insert((consumer.filter.clone(), consumer.name.clone()), consumer.created_ms);
    }

    /// Returns the plan id, a hash of the `changes` and of the objects that they affect. The cluster's id is included
    /// as a salt, so that somebody who sees the plan id cannot use it to guess the bodies of schedules.
    pub fn id_of(&self, changes: &[Change], present: &Org, cluster: ClusterId) -> String {
        let changes: Vec<_> =
            changes.iter().map(|change| (change, self.describe_affected_object(change, present))).collect();
        hex(&sha256(format!("{:?}", (cluster.0, changes)).as_bytes())[..8])
    }

    fn describe_affected_object(&self, change: &Change, present: &Org) -> String {
        let key_of = |user: &str| get(&present.users, user).map(|user| user.key);
        let created = |rooms: &str, name: &str| self.consumers.get(&(rooms.into(), name.into()));
        match change {
            Change::AddUser { .. } | Change::CreateRoom { .. } => String::new(),
            Change::RoomQuota { .. } | Change::UserQuota { .. } => format!("{:?}", present.quotas),
            Change::SetRole { user, .. }
            | Change::Reinstate { user }
            | Change::Revoke { user }
            | Change::Grant { to: user, .. }
            | Change::Withdraw { from: user, .. } => format!("{:?}", key_of(user)),
            Change::UpdateRoom { subject, .. } | Change::RemoveRoom { subject } => {
                format!("{:?}", self.rooms.get(subject))
            }
            Change::AddMember { subject, user, .. }
            | Change::SetMember { subject, user, .. }
            | Change::RemoveMember { subject, user } => format!("{:?}", (self.rooms.get(subject), key_of(user))),
            Change::PutFilter { filter: rooms, name, .. }
            | Change::RemoveFilter { filter: rooms, name }
            | Change::PutConsumer { subject: rooms, name, .. }
            | Change::RemoveConsumer { subject: rooms, name } => {
                format!("{:?}", (self.rooms.get(rooms), created(rooms, name)))
            }
            Change::PutSchedule { subject, name, .. } | Change::RemoveSchedule { subject, name } => {
                let schedule = get(&present.rooms, subject).and_then(|room| get(&room.schedules, name));
                format!("{:?}", (self.rooms.get(subject), schedule))
            }
        }
    }
}
