//! The dry run of `apply`. It makes each change in a copy of the cluster's state, and rejects those that the nodes
//! would.

use unibus_machine::{AccessTarget, Standing, decide};
use unibus_proto::limits::{CONSUMERS_PER_USER_MAX, FILTERS_PER_USER_MAX, GRANTS_PER_PRINCIPAL_MAX, ROOM_MEMBERS_MAX};
use unibus_proto::principal::Principal;
use unibus_proto::reason::phrase::PLAINTEXT_FORBIDDEN;
use unibus_proto::row::AccessRow;
use unibus_proto::v1::{ClusterPolicy, Grant, Right};

use super::check::check_count;
use super::file::{MemberRole, Org, Role, Room, User, get};
use super::filters::{self, ScopedConsumer};
use super::plan::Change;

/// A model of the cluster on which a dry run makes its changes. It tracks only what determines whether the nodes would
/// refuse a change.
pub struct DryRun<'a> {
    state: Org,
    policy: ClusterPolicy,
    me: &'a str,
}

impl<'a> DryRun<'a> {
    /// Starts a dry run from the `present` state, as the user `me` sees it.
    pub fn new(present: Org, policy: ClusterPolicy, me: &'a str) -> Self {
        Self { state: present, policy, me }
    }

    /// Applies a change to the dry run's model of the cluster, or returns the reason why the real cluster would refuse
    /// it.
    pub fn make(&mut self, change: &Change) -> Result<(), String> {
        match change {
            Change::AddUser { user, key, role } => {
                let added = User { key: *key, role: Some(*role), revoked: false };
                self.state.users.get_or_insert_default().insert(user.clone(), added);
            }
            Change::SetRole { user, role } => {
                if self.find_user_mut(user)?.revoked && *role == Role::Admin {
                    return Err(format!("user {user} is revoked; reinstate the user first"));
                }
            }
            Change::Reinstate { user } => self.find_user_mut(user)?.revoked = false,
            Change::Revoke { user } => self.find_user_mut(user)?.revoked = true,
            Change::Grant { to, filter, rights } => {
                if !to.starts_with('@') {
                    self.find_user_mut(to)?;
                }
                let filters = self.state.grants.get_or_insert_default().entry(to.clone()).or_default();
                let count = filters.len() + usize::from(!filters.contains_key(filter));
                check_count("grants", count, GRANTS_PER_PRINCIPAL_MAX)?;
                filters.entry(filter.clone()).or_default().extend(rights);
            }
            Change::RoomQuota { filter, size } => self.state.quotas.rehearse(filter, *size)?,
            Change::UserQuota { .. } => {}
            Change::PutFilter { filter, name, consumer, is_new } => {
                let count = filters::all_filter_consumers(&self.state).count() + usize::from(*is_new);
                check_count("consumers over filters", count, FILTERS_PER_USER_MAX)?;
                filters::put_filter_consumer(&mut self.state, ScopedConsumer { filter, name, consumer });
            }
            Change::CreateRoom { subject, room } => {
                room.settings().check(None).map_err(|error| error.message)?;
                let members = Some([(self.me.to_owned(), MemberRole::Admin)].into());
                let created = Room { members, consumers: None, ..room.clone() };
                self.require_right(Right::Create, subject, &created)?;
                if !room.policy().encrypt
                    && !subject.parse().is_ok_and(|subject| self.policy.allows_plaintext(&subject))
                {
                    return Err(format!("the cluster's {PLAINTEXT_FORBIDDEN} rooms; remove `encrypted = false`"));
                }
                self.state.rooms.get_or_insert_default().insert(subject.clone(), created);
            }
            Change::UpdateRoom { subject, room, .. } => {
                let known = self.authorized_room_mut(Right::Manage, subject)?;
                room.settings_over(known.policy()).check(Some(&known.described())).map_err(|error| error.message)?;
                known.forward_secret = room.forward_secret.or(known.forward_secret);
            }
            Change::RemoveRoom { subject } => drop(self.authorized_room_mut(Right::Manage, subject)?),
            Change::AddMember { subject, user, role } | Change::SetMember { subject, user, role } => {
                self.find_user_mut(user)?;
                self.change_member(subject, user, Some(*role))?;
            }
            Change::RemoveMember { subject, user } => self.change_member(subject, user, None)?,
            Change::PutConsumer { subject, name, consumer, .. } => {
                let consumers = self.authorized_room_mut(Right::Subscribe, subject)?.consumers.get_or_insert_default();
                let count = consumers.len() + usize::from(!consumers.contains_key(name));
                check_count("consumers", count, CONSUMERS_PER_USER_MAX)?;
                consumers.insert(name.clone(), consumer.clone());
            }
            Change::PutSchedule { subject, .. } => {
                if self.authorized_room_mut(Right::Publish, subject)?.forward_secret == Some(true) {
                    return Err(format!("room {subject} is forward secret; use an encrypted room with keyrings"));
                }
            }
            Change::RemoveSchedule { subject, .. } => drop(self.authorized_room_mut(Right::Publish, subject)?),
            // Grants are withdrawn after all changes that need them.
            Change::Withdraw { .. } | Change::RemoveFilter { .. } | Change::RemoveConsumer { .. } => {}
        }
        Ok(())
    }

    fn find_user_mut(&mut self, handle: &str) -> Result<&mut User, String> {
        let user = self.state.users.get_or_insert_default().get_mut(handle);
        user.ok_or_else(|| format!("user {handle} is not in the cluster, and a revoked user is not added"))
    }

    /// Returns the room `subject` from the model. Fails unless the user has `right` in that room.
    fn authorized_room_mut(&mut self, right: Right, subject: &str) -> Result<&mut Room, String> {
        let room = get(&self.state.rooms, subject).ok_or_else(|| format!("room {subject} cannot be created"))?;
        self.require_right(right, subject, room)?;
        Ok(self.state.rooms.get_or_insert_default().entry(subject.into()).or_default())
    }

    /// Gives a member a role, or removes the member.
    fn change_member(&mut self, subject: &str, user: &str, role: Option<MemberRole>) -> Result<(), String> {
        let members = self.authorized_room_mut(Right::Manage, subject)?.members.get_or_insert_default();
        let has_other_admin = || members.iter().any(|(other, role)| other != user && *role == MemberRole::Admin);
        if members.get(user) == Some(&MemberRole::Admin) && role != Some(MemberRole::Admin) && !has_other_admin() {
            return Err(format!("{user} is the last admin of the room; make another member admin first"));
        }
        let Some(role) = role else {
            members.remove(user);
            return Ok(());
        };
        check_count("members", members.len() + usize::from(!members.contains_key(user)), ROOM_MEMBERS_MAX as usize)?;
        members.insert(user.into(), role);
        Ok(())
    }

    /// Fails unless the user who runs `apply` has `right` in the room, by the same rule that the nodes use.
    fn require_right(&self, right: Right, subject: &str, room: &Room) -> Result<(), String> {
        let target = AccessTarget {
            subject: subject.parse().map_err(|error| format!("{error}"))?,
            encrypted: room.policy().encrypt,
            signed: room.policy().sign,
            member: get(&room.members, self.me).map(|role| (*role).into()),
        };
        let role = get(&self.state.users, self.me).and_then(|user| user.role).unwrap_or_default();
        let standing = Standing {
            user: self.me.into(),
            own: AccessRow { grants: self.grants_to(self.me), ..AccessRow::default() },
            of_role: self.grants_to(&Principal::Role(role.into()).to_string()),
        };
        if decide(right, &target, &standing).allows() {
            return Ok(());
        }

        let me = self.me;
        Err(match right {
            Right::Create => format!("{me} may not create {subject}; grant {me} the right `create` on it"),
            Right::Manage => format!("{me} is not an admin of room {subject}; ask one of its admins to do this"),
            Right::Publish => format!("{me} may not publish in room {subject}; ask one of its admins for that right"),
            _ => format!("{me} may not read room {subject}; ask one of its admins to add {me}"),
        })
    }

    fn grants_to(&self, principal: &str) -> Vec<Grant> {
        let filters = get(&self.state.grants, principal).into_iter().flatten();
        let grants = filters.map(|(filter, rights)| Grant {
            filter: filter.clone(),
            rights: rights.iter().map(|right| Right::from(*right).into()).collect(),
        });
        grants.collect()
    }
}
