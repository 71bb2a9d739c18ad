//! Access to rooms. A user's rights come from their role in the room, from grants to them, or from grants to
//! their role in the cluster, and from nothing else: the cluster's admin role alone does not allow reading.
//!
//! The decision is a pure function of its arguments ([`decide`]). A change of access is committed in meta first, and
//! then in each shard's log, so every node applies it at the same point in that log (`grant.rs`).

use std::fmt;

use unibus_proto::code::ErrorCode;
use unibus_proto::fields::{reject, require};
use unibus_proto::id::RoomId;
use unibus_proto::principal::Principal;
use unibus_proto::row::{AccessRow, MemberRow, RoomRow};
use unibus_proto::subject::{Subject, SubjectFilter};
use unibus_proto::v1::{Grant, Reject, Right, RoomRole, UserRole, UserStatus};

use crate::e2e::keyring::takes_guests;
use crate::key::Key;
use crate::room::bar;
use crate::rows::{self, Rows};

/// A user's status, cluster role and grants: everything about the user that access decisions need, except room
/// memberships.
#[derive(Clone, Debug, PartialEq)]
pub struct Standing {
    /// The user's name.
    pub user: String,
    /// The user's status, cluster role and personal grants.
    pub own: AccessRow,
    /// Grants to the user's role in the cluster.
    pub of_role: Vec<Grant>,
}

/// The properties of a room that access decisions depend on.
#[derive(Clone, Debug, PartialEq)]
pub struct AccessTarget {
    /// The room's subject.
    pub subject: Subject,
    /// Whether grants are ignored because the room is encrypted, so that only members may perform the action.
    pub encrypted: bool,
    /// Whether the room is signed. Only members can publish to a signed room or manage it.
    pub signed: bool,
    /// The user's role in the room; `None` if they are not a member.
    pub member: Option<RoomRole>,
}

impl AccessTarget {
    /// Describes an existing room for a decision about `right`. If the room lets non-members publish as guests and
    /// `right` is the right to publish, the field `encrypted` is false, so that grants apply.
    pub fn of_room(subject: Subject, room: &RoomRow, member: Option<RoomRole>, right: Right) -> Self {
        let is_open = right == Right::Publish && takes_guests(room);
        let policy = room.policy.unwrap_or_default();
        Self { subject, encrypted: policy.encrypt && !is_open, signed: policy.sign, member }
    }
}

/// The reason why an action is allowed or refused.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Rule {
    /// The user is revoked and may do nothing.
    Revoked,
    /// The user has this role in the room, which allows the action.
    Member(RoomRole),
    /// A grant to this principal on this filter allows the action.
    Granted(Principal, String),
    /// The room is encrypted, and grants do not open encrypted rooms.
    Encrypted,
    /// The room is signed, so only members may publish or manage it. Readers trust only the signed member list, and
    /// grants are not signed.
    Signed,
    /// Neither a role in the room nor a grant allows the action.
    Nothing,
}

impl Rule {
    /// True if the rule allows the action.
    pub fn allows(&self) -> bool {
        matches!(self, Self::Member(_) | Self::Granted(..))
    }
}

impl fmt::Display for Rule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Revoked => f.write_str("the user is revoked"),
            Self::Member(role) => {
                let role = role.as_str_name().trim_start_matches("ROOM_ROLE_").to_lowercase();
                write!(f, "the user is {role} of the room")
            }
            Self::Granted(to, filter) => write!(f, "granted to {to} on {filter}"),
            Self::Encrypted => f.write_str("the room is encrypted: only its members may, grants do not open it"),
            Self::Signed => f.write_str("the room is signed: only its members may, grants allow only reading"),
            Self::Nothing => f.write_str("neither the room's roster nor a grant allows it"),
        }
    }
}

/// Decides whether a user has a right. A role in the room comes first, then grants to the user, then grants
/// to their role in the cluster.
pub fn decide(right: Right, target: &AccessTarget, standing: &Standing) -> Rule {
    if standing.own.status() == UserStatus::Revoked {
        return Rule::Revoked;
    }
    if let Some(role) = target.member.filter(|role| role_allows(*role, right)) {
        return Rule::Member(role);
    }
    let finds = |grants: &[Grant]| {
        let found = grants.iter().find(|grant| {
            grant.rights().any(|found| found == right)
                && grant.filter.parse().is_ok_and(|filter: SubjectFilter| filter.matches(&target.subject))
        });
        found.map(|grant| grant.filter.clone())
    };
    let role = Principal::Role(standing.role());
    let user = || standing.user.parse().map_or(role.clone(), Principal::User);
    let by_grant = finds(&standing.own.grants).map(|filter| Rule::Granted(user(), filter));
    let by_grant = by_grant.or_else(|| finds(&standing.of_role).map(|filter| Rule::Granted(role.clone(), filter)));
    match by_grant {
        Some(_) if target.encrypted && right != Right::Create => Rule::Encrypted,
        Some(_) if target.signed && matches!(right, Right::Publish | Right::Manage) => Rule::Signed,
        Some(rule) => rule,
        None => Rule::Nothing,
    }
}

fn role_allows(role: RoomRole, right: Right) -> bool {
    match right {
        Right::Subscribe => role >= RoomRole::Reader,
        Right::Publish => role >= RoomRole::Member,
        Right::Manage => role >= RoomRole::Admin,
        Right::Create | Right::Backup | Right::Unspecified => false,
    }
}

impl Standing {
    /// The user's role in the cluster; `Member` for a user who is not known.
    fn role(&self) -> UserRole {
        if self.own.role() == UserRole::Admin { UserRole::Admin } else { UserRole::Member }
    }

    /// Reads a user's status, role and grants as this group knows them. A shard that has no row for the user assumes an
    /// active member, because nobody else can sign in.
    pub(crate) fn of(rows: &dyn Rows, is_meta: bool, user: &str) -> Self {
        let mut standing = Self { user: user.into(), own: read_access_row(rows, is_meta, user), of_role: Vec::new() };
        standing.load_role_grants(rows, is_meta);
        standing
    }

    fn load_role_grants(&mut self, rows: &dyn Rows, is_meta: bool) {
        self.of_role = read_access_row(rows, is_meta, &Principal::Role(self.role()).to_string()).grants;
    }
}

/// Reads the grants, status and role of a user or cluster role: the original in the metadata group, or the copy in a
/// shard. Returns the default if they were never changed.
pub(crate) fn read_access_row(rows: &dyn Rows, is_meta: bool, principal: &str) -> AccessRow {
    let key = if is_meta { Key::Access(principal) } else { Key::AccessCopy(principal) };
    rows::get(rows, &key).unwrap_or_else(|| default_access(principal))
}

/// Returns the initial access rights of a user or cluster role: each role may create any room, and users have no
/// personal grants.
fn default_access(principal: &str) -> AccessRow {
    let creates = Grant { filter: ">".into(), rights: vec![Right::Create.into()] };
    let grants = if principal.starts_with('@') { vec![creates] } else { Vec::new() };
    AccessRow { grants, ..AccessRow::default() }
}

/// The rights of a user in a room of a shard.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct RoomAccess {
    /// Whether the user may publish to the room.
    pub publish: bool,
    /// Whether the user may read the room.
    pub subscribe: bool,
    /// Whether the user may change the room's members and policy.
    pub manage: bool,
    /// The user's membership with its effective role, if they are a member and not barred from the room.
    pub member: Option<MemberRow>,
}

impl RoomAccess {
    /// Returns whether the user has any right in the room. Only such a user may learn that the room exists.
    pub fn any(&self) -> bool {
        self.publish || self.subscribe || self.manage
    }

    /// Returns whether the user may change the room's keys, locks and schedules.
    ///
    /// In an encrypted room, that takes at least the role `member`, because devices accept state from nobody else; a
    /// publish grant allows only guest messages there, even for a reader. In other rooms, the user must be able to both
    /// publish and read: a user who may only send to a room, such as an inbox, must not destroy state that they cannot
    /// see.
    pub(crate) fn may_write_state(&self, room: &RoomRow) -> bool {
        let is_member = self.member.as_ref().is_some_and(|member| member.role() >= RoomRole::Member);
        self.publish && (is_member || (self.subscribe && room.policy.is_none_or(|policy| !policy.encrypt)))
    }

    /// The user's role in the room, or the role closest to what was granted to them.
    pub fn role(&self) -> RoomRole {
        match &self.member {
            Some(member) => member.role(),
            None if self.publish && self.subscribe => RoomRole::Member,
            None if self.subscribe => RoomRole::Reader,
            None => RoomRole::Unspecified,
        }
    }
}

/// Computes the rights of a user in a room of this shard.
pub(crate) fn rights_in_room(rows: &dyn Rows, id: RoomId, room: &RoomRow, user: &str) -> RoomAccess {
    let member = bar::read_effective_member(rows, id, user);
    let mut standing = Standing { user: user.into(), own: read_access_row(rows, false, user), of_role: Vec::new() };
    // Grants to a role give at most what members have (`manage` is granted to users only).
    if member.as_ref().is_none_or(|member| member.role() < RoomRole::Member) {
        standing.load_role_grants(rows, false);
    }
    let subject = room.subject.parse().expect("a room's subject was checked when it was made");
    let target = AccessTarget::of_room(subject, room, member.as_ref().map(MemberRow::role), Right::Subscribe);
    let subscribe = decide(Right::Subscribe, &target, &standing).allows();
    let manage = decide(Right::Manage, &target, &standing).allows();
    let target = AccessTarget::of_room(target.subject, room, target.member, Right::Publish);
    let publish = decide(Right::Publish, &target, &standing).allows();
    RoomAccess { publish, subscribe, manage, member }
}

/// Refuses a member of an encrypted or signed room whose user key was replaced after they joined. Otherwise a cluster
/// admin could replace a member's key in order to delete data in that member's name.
pub(crate) fn check_key_matches_roster(
    rows: &dyn Rows,
    room: &RoomRow,
    access: &RoomAccess,
    user: &str,
) -> Result<(), Reject> {
    let is_protected = room.policy.is_some_and(|policy| policy.encrypt || policy.sign);
    let Some(member) = access.member.as_ref().filter(|_| is_protected) else { return Ok(()) };
    // A shard has no fingerprint of a user whose access has never changed.
    let current = read_access_row(rows, false, user).key_fingerprint;
    require(current.is_empty() || current == member.key_fingerprint, || other_key(room, user))
}

/// Builds the rejection for a user whose key differs from the one in the room's roster.
pub fn other_key(room: &RoomRow, user: &str) -> Reject {
    let message = format!(
        "the roster of room {} has another key for {user}; ask an admin of the room to remove {user} and add {user} again",
        room.subject
    );
    reject(ErrorCode::Forbidden, message)
}
