//! Adds and removes grants, and checks whether a user has a right in a room.

use clap::ValueEnum;
use unibus_client::Client;
use unibus_proto::id::Handle;
use unibus_proto::principal::Principal;
use unibus_proto::subject::{Subject, SubjectFilter};
use unibus_proto::v1::{CheckAccessResponse, Grant, PrincipalGrants, Right, Room, UserRole};

use super::with_confirmation_status;
use crate::base::exit::Result;
use crate::operations::{Context, Summary};
use crate::session::During;

/// A right on a room.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum RightArg {
    /// Publish to the rooms
    Publish,
    /// Read the rooms
    Subscribe,
    /// Create rooms
    Create,
    /// Change the rooms' members and settings (only for individual users, not for @member or @admin)
    Manage,
    /// Back up the whole cluster (only for individual users, and only with the filter '>', which matches all rooms)
    Backup,
}

impl From<RightArg> for Right {
    fn from(right: RightArg) -> Self {
        match right {
            RightArg::Publish => Self::Publish,
            RightArg::Subscribe => Self::Subscribe,
            RightArg::Create => Self::Create,
            RightArg::Manage => Self::Manage,
            RightArg::Backup => Self::Backup,
        }
    }
}

/// The rights to grant to, or withdraw from, a user or a role.
pub struct GrantChange {
    /// The user or role whose grants are changed.
    pub principal: Principal,
    /// The rights to grant or withdraw.
    pub rights: Vec<RightArg>,
    /// The rooms to which the rights apply.
    pub filter: SubjectFilter,
}

impl GrantChange {
    fn rights(&self) -> Vec<Right> {
        self.rights.iter().map(|&right| right.into()).collect()
    }
}

/// The grants of a user or a role after a change.
pub struct ChangedGrants {
    /// The user or role whose grants were changed.
    pub principal: Principal,
    /// All grants that the user or role has now.
    pub grants: Vec<Grant>,
    /// The nodes that have not confirmed the change.
    pub missing: Vec<String>,
}

impl ChangedGrants {
    /// Summarises the result for the user.
    pub fn summary(&self) -> Summary {
        let who = self.principal.to_string();
        let lines = match &self.grants[..] {
            [] => vec![format!("{who}\t-\t-")],
            grants => rows(&who, grants).iter().map(|row| row.join("\t")).collect(),
        };
        with_confirmation_status(
            Summary { lines, ..Summary::default() },
            &self.missing,
            &format!("unibusctl grant list {who}"),
        )
    }
}

/// Grants rights to a user or a role.
pub async fn add(cx: &Context, change: GrantChange) -> Result<ChangedGrants> {
    let GrantChange { principal, rights, filter } = &change;
    let step = format!("grant {filter} to {principal}");
    let answer = cx.client.add_grant(principal, filter, &change.rights()).await.during(step)?;
    if rights.contains(&RightArg::Create) && matches!(principal, Principal::Role(_)) {
        cx.hint("note: services accept the rooms only of admins, and of users who have this grant by name");
    }
    Ok(ChangedGrants { principal: change.principal, grants: answer.grants, missing: answer.missing })
}

/// Withdraws rights from a user or a role.
pub async fn remove(cx: &Context, change: GrantChange) -> Result<ChangedGrants> {
    let GrantChange { principal, filter, .. } = &change;
    let step = format!("take {filter} from {principal}");
    let answer = cx.client.remove_grant(principal, filter, &change.rights()).await.during(step)?;
    Ok(ChangedGrants { principal: change.principal, grants: answer.grants, missing: answer.missing })
}

/// Lists the grants of `principal`, or of all users and roles. That includes the default grants of a role, which the nodes
/// list only if they are asked for that role.
pub async fn list(client: &Client, principal: Option<&Principal>) -> Result<Vec<PrincipalGrants>> {
    let mut found = client.list_grants(principal).await.during("list grants")?;
    if principal.is_none() {
        for role in [UserRole::Admin, UserRole::Member].map(Principal::Role) {
            if found.iter().all(|holder| holder.principal != role.to_string()) {
                found.extend(client.list_grants(Some(&role)).await.during("list grants")?);
            }
        }
        found.sort_by(|left, right| left.principal.cmp(&right.principal));
    }
    Ok(found)
}

/// Returns a table row for each grant, with its holder `who`, its rights and its filter.
pub fn rows(who: &str, grants: &[Grant]) -> Vec<Vec<String>> {
    let line = |grant: &Grant| vec![who.to_owned(), names(grant).join(","), grant.filter.clone()];
    grants.iter().map(line).collect()
}

/// Returns the display names of a grant's rights.
pub fn names(grant: &Grant) -> Vec<&'static str> {
    grant.rights().map(name).collect()
}

/// Returns the display name of a right.
pub fn name(right: Right) -> &'static str {
    match right {
        Right::Publish => "publish",
        Right::Subscribe => "subscribe",
        Right::Create => "create",
        Right::Manage => "manage",
        Right::Backup => "backup",
        Right::Unspecified => "unknown",
    }
}

/// Checks whether `user`, by default the caller, has `right` in a room. Returns the answer and, after a refusal, any
/// advice on how to get the right.
pub async fn check(
    client: &Client,
    user: Option<&Handle>,
    right: RightArg,
    subject: &Subject,
) -> Result<(CheckAccessResponse, Option<String>)> {
    let word = name(right.into());
    let during = format!("may {} {word} {subject}", user.map_or("I", Handle::as_str));
    let answer = client.check_access(user, right.into(), subject).await.during(during)?;
    // The rule about a replaced key includes its remedy.
    if answer.allowed || right == RightArg::Manage || answer.rule.contains("has another key") {
        return Ok((answer, None));
    }
    let who = user.map_or("USER", Handle::as_str);
    // The caller may not be able to see the room, and then only the rule can tell.
    let needs_membership = answer.rule.contains("only its members may")
        || client.room(subject).await.is_ok_and(|room| requires_membership(&room, right));
    let next = match needs_membership {
        true => format!("ask an admin of the room to run: unibusctl room member add {subject} {who}"),
        false => format!("ask an admin to run: unibusctl grant add {who} {word} {subject}"),
    };
    Ok((answer, Some(next)))
}

/// Returns whether `right` in this room requires membership, so that a grant cannot give it.
fn requires_membership(room: &Room, right: RightArg) -> bool {
    let policy = room.policy.unwrap_or_default();
    match right {
        RightArg::Subscribe => policy.encrypt,
        RightArg::Publish => policy.sign || (policy.encrypt && !room.guests),
        _ => false,
    }
}
