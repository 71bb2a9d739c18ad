//! Users, their rights, their devices and their keys.

pub mod bundle;
pub mod device;
pub mod ending;
pub mod grant;
pub mod invitation;
pub mod key_uses;
pub mod root;
pub mod service;
pub mod succession;
pub mod trust;
pub mod user;

use unibus_proto::subject::Subject;
use unibus_proto::v1::RoomRole;

use crate::base::exit::Exit;
use crate::base::summary::Remark;
use crate::operations::Summary;
use crate::operations::rooms::role_name;

/// A room that a new user should join, with the user's role in it.
#[derive(Clone, Debug)]
pub struct Membership {
    /// The subject of the room to join.
    pub subject: Subject,
    /// The role that the user gets in the room.
    pub role: RoomRole,
}

/// Parses a room membership in the form `SUBJECT[:ROLE]`. The default role is `member`.
pub fn membership(text: &str) -> Result<Membership, String> {
    let (subject, word) = text.split_once(':').unwrap_or((text, "member"));
    let role = [RoomRole::Reader, RoomRole::Member, RoomRole::Admin].into_iter().find(|role| role_name(*role) == word);
    let role = role.ok_or_else(|| format!("found the role {word:?}, expected reader, member or admin"))?;
    Ok(Membership { subject: subject.parse().map_err(|why| format!("{why}"))?, role })
}

/// Adds a remark to `summary` on whether every node has confirmed a change of access. If `missing` is empty, the remark
/// suggests the command `next`. Otherwise it lists the nodes in `missing`, and the result is marked as partly done.
pub fn with_confirmation_status(mut summary: Summary, missing: &[String], next: &str) -> Summary {
    const CONFIRMED: &str = "the change is in effect on every node";
    if missing.is_empty() {
        match summary.remarks.first_mut() {
            Some(Remark::Hint(outcome)) if !outcome.contains('\n') => *outcome += &format!("; {CONFIRMED}"),
            _ => summary = summary.hint(CONFIRMED),
        }
        return summary.hint(format!("next: {next}"));
    }
    Summary { exit: Exit::Partly.number(), ..summary }
        .notify(format!("the change was made, but not every node has confirmed it:\n  {}", missing.join("\n  ")))
}
