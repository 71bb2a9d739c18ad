//! Revokes and reinstates users, and lists the rooms in which somebody may have to take over from a user.

use std::time::Duration;

use unibus_client::{Client, Ending, Handover, RoomSettings};
use unibus_proto::id::Handle;
use unibus_proto::subject::Subject;
use unibus_proto::v1::{Dependency, RoomPolicy, RoomRole, User};

use super::ending::{follow_up, save_ends};
use super::user::{KeyChanges, record};
use super::{root, with_confirmation_status};
use crate::base::exit::{Exit, Failure, Result};
use crate::base::output::{count, preview};
use crate::base::warning::WarningCode;
use crate::operations::refusal::advise_cluster_admin;
use crate::operations::rooms::own_rooms::is_scratch_room;
use crate::operations::rooms::role_name;
use crate::operations::{Context, Summary};
use crate::session::{During, bus, sealer};

/// Timeout for listing the rooms of a user who is revoked or reinstated. The listing needs every shard, and an
/// unavailable one must not delay a revocation.
const LIST_TIMEOUT: Duration = Duration::from_secs(10);

/// A user who has lost access.
pub struct RevokedUser {
    /// The user's record after the revocation.
    pub user: User,
    /// The nodes that have not confirmed the change.
    pub missing: Vec<String>,
    /// The user's rooms; `None` if they could not be listed.
    pub rooms: Option<Vec<Dependency>>,
}

impl RevokedUser {
    /// Summarises the result for the user.
    pub fn summary(&self) -> Summary {
        let user = &self.user.handle;
        let mut summary = Summary::line(record(&self.user)).hint(format!("{user} has no access any more"));
        let rooms: Vec<_> = self.rooms.iter().flatten().filter(|room| needs_successor(room)).cloned().collect();
        if !rooms.is_empty() {
            summary = summary.hint(format!(
                "these rooms depend on {user}:{}\nto keep them working, another admin of each runs: unibusctl user \
                 hand-over {user} --to SUCCESSOR",
                describe_dependencies(&rooms)
            ));
        }
        with_confirmation_status(summary, &self.missing, &format!("to undo this, run: unibusctl user reinstate {user}"))
    }
}

/// Ends the access of all devices of a user, after a confirmation.
pub async fn revoke(cx: &Context, user: &Handle) -> Result<RevokedUser> {
    cx.confirm(&format!("{user} will lose all access, and their open streams will be closed"), user.as_str())?;
    let revoked = cx.client.revoke_user(user).await.during(format!("revoke user {user}"));
    let answer = advise_cluster_admin(&cx.client, revoked).await?;
    let rooms = list_and_follow_up(cx, user, Ending::Access).await?;
    Ok(RevokedUser { user: answer.user.unwrap_or_default(), missing: answer.missing, rooms })
}

/// Lists the rooms of a user whose key has just ended, and then [follows up](follow_up) if every shard has answered.
pub async fn list_and_follow_up(cx: &Context, user: &Handle, ending: Ending) -> Result<Option<Vec<Dependency>>> {
    let rooms = try_list(cx, user).await;
    if rooms.is_some() {
        follow_up(cx, user, ending).await?;
    } else {
        save_ends(cx, &bus(cx.client.clone())?).await;
        cx.notify(format!("after a theft, also check what {user} has signed: unibusctl trust show --user {user}"));
    }
    Ok(rooms)
}

/// A user who has access again.
pub struct ReinstatedUser {
    /// The user's record after the reinstatement.
    pub user: User,
    /// The nodes that have not confirmed the change.
    pub missing: Vec<String>,
    /// The rooms in which the user was given the encryption keys that they missed while revoked.
    pub shared: Vec<String>,
    /// The rooms in which a manual step remains, as pairs of subject and a description of that step.
    pub left: Vec<(String, String)>,
    /// False if the user's rooms could not be listed, so that `left` may be incomplete.
    are_rooms_listed: bool,
}

impl ReinstatedUser {
    /// Summarises the result for the user.
    pub fn summary(&self) -> Summary {
        let rooms = count(self.shared.len() as u64, "room");
        let mut summary = Summary::line(record(&self.user))
            .hint(format!("{} may sign in again, and has the missed keys of {rooms}", self.user.handle));
        for (subject, message) in &self.left {
            summary = summary.hint(format!("left: {subject}: {message}"));
        }
        if !self.left.is_empty() || !self.are_rooms_listed {
            summary.exit = Exit::Partly.number();
        }
        with_confirmation_status(summary, &self.missing, "unibusctl status")
    }
}

/// Lets a revoked user sign in again, and shares the keys that the user has missed.
pub async fn reinstate(cx: &Context, user: &Handle) -> Result<ReinstatedUser> {
    let client = &cx.client;
    if let Some(warning) = root::former_root_warning(client, user).await {
        cx.warn(warning);
    }
    let answer = client.reinstate_user(user).await.during(format!("reinstate user {user}"))?;
    let keys = sealer(client.clone())?.share_with_returned(user).await.unwrap_or_else(|error| {
        cx.warn_of_undone(WarningCode::KeysNotShared.with(format!(
            "{user} was not given the missed keys; run the command again. The cause was: {}",
            error.message
        )));
        Default::default()
    });

    let mut left: Vec<_> = keys.left.into_iter().map(|(subject, error)| (subject, error.message)).collect();
    let rooms = try_list(cx, user).await;
    let are_rooms_listed = rooms.is_some();
    // A room of the caller that is neither shared nor left has no keyrings to share, as with forward secrecy.
    let mut own_rooms = client.list_rooms(None).await.unwrap_or_default();
    own_rooms.retain(|room| room.own_role() != RoomRole::Unspecified);
    for room in rooms.unwrap_or_default() {
        let subject = &room.subject;
        let was_tried = keys.shared.contains(subject)
            || left.iter().any(|(other, _)| other == subject)
            || own_rooms.iter().any(|own| own.subject == *subject);
        if room.is_encrypted && room.role() != RoomRole::Unspecified && !was_tried {
            let remedy = format!(
                "if it was written to meanwhile, ask a member to run: unibusctl room member share {subject} {user}"
            );
            left.push((subject.clone(), remedy));
        }
        if room.suspended > 0 {
            let schedules = count(room.suspended, "schedule");
            let remedy =
                format!("{schedules} still suspended; ask a member to run: unibusctl schedule resume {subject} NAME");
            left.push((subject.clone(), remedy));
        }
    }

    Ok(ReinstatedUser {
        user: answer.user.unwrap_or_default(),
        missing: answer.missing,
        shared: keys.shared,
        left,
        are_rooms_listed,
    })
}

/// Warns about each room in which the caller is still a member under a former user key, and must be admitted again with
/// the new key.
pub async fn warn_of_earlier_key(cx: &Context) {
    let client = &cx.client;
    let user = &client.identity().handle;
    let Ok(about) = client.user(user).await else { return };
    if KeyChanges::for_display(client).await.of(&about).is_none() {
        return;
    }
    for room in list(client, user).await.unwrap_or_default().iter().filter(|room| room.has_earlier_key) {
        let remedy = ask_admins_advice(room, user, &format!("unibusctl user readmit {user} --key {user}.pub"));
        cx.warn(
            WarningCode::UserKeyChanged
                .with(format!("{}: your role belongs to your earlier key; {remedy}", room.subject)),
        );
    }
}

/// Lists the rooms of `user` for handing them over to another user. It omits rooms that programs recreate by
/// themselves: those of `check` and `bench`, and those in which agents answer users.
pub async fn list(client: &Client, user: &Handle) -> Result<Vec<Dependency>> {
    let mut rooms = client.dependencies(user).await.during(format!("list the rooms of {user}"))?;
    let allows_successor = |subject: Subject| RoomSettings::new(RoomPolicy::default()).takes_spare_admin(&subject);
    rooms.retain(|room| !is_scratch_room(&room.subject) && room.subject.parse().is_ok_and(allows_successor));
    Ok(rooms)
}

/// Lists the rooms of `user` for handing them over, as [`list`] does. After an error or a timeout, it warns and returns
/// `None`.
pub async fn try_list(cx: &Context, user: &Handle) -> Option<Vec<Dependency>> {
    let why = match tokio::time::timeout(LIST_TIMEOUT, list(&cx.client, user)).await {
        Ok(Ok(rooms)) => return Some(rooms),
        Ok(Err(failure)) => failure.message,
        Err(_) => format!("list the rooms of {user}: no answer"),
    };
    cx.warn(WarningCode::StepFailed.with(format!(
        "{why}\nto list the rooms, schedules and consumers later: unibusctl user revoke {user} --dry-run"
    )));
    None
}

/// Returns whether the user has schedules or consumers in the room.
pub fn has_work(room: &Dependency) -> bool {
    room.schedules > 0 || !room.consumers.is_empty()
}

/// Returns whether a departing user needs a successor in the room, because the user is an admin or has schedules or
/// consumers there.
pub fn needs_successor(room: &Dependency) -> bool {
    room.role() == RoomRole::Admin || has_work(room)
}

/// Returns advice for a room that the caller cannot change: which admins to ask to run `command`, or what to do if
/// there are none.
pub fn ask_admins_advice(room: &Dependency, user: &Handle, command: &str) -> String {
    if !room.other_admins.is_empty() {
        return format!("ask {} to run: {command}", room.other_admins.join(" or "));
    }
    let removal = format!("an admin of the cluster can delete it with: unibusctl room remove {} --force", room.subject);
    match room.role() == RoomRole::Admin && !room.has_earlier_key {
        true => format!("only {user} can hand the room over, and needs access for that; otherwise {removal}"),
        false => format!("the room has no working admin; {removal}"),
    }
}

/// The user's schedules in the room, on one line.
pub fn schedule_names(room: &Dependency) -> String {
    let mut names: Vec<_> = room.schedule_names.iter().map(|name| preview(name.as_bytes(), None)).collect();
    let more = room.schedules.saturating_sub(names.len() as u64);
    names.extend((more > 0).then(|| format!("and {more} more")));
    names.join(", ")
}

/// Formats one indented line for each room, with the user's role, the other admins, and the user's schedules and
/// consumers.
pub fn describe_dependencies(rooms: &[Dependency]) -> String {
    let line = |room: &Dependency| {
        let mut parts = vec![format!("role {}", role_name(room.role()))];
        parts.push(match &room.other_admins[..] {
            [] => "no other working admin".into(),
            admins => format!("other admins: {}", admins.join(", ")),
        });
        parts.extend((room.schedules > 0).then(|| format!("schedules: {}", schedule_names(room))));
        parts.extend((!room.consumers.is_empty()).then(|| format!("consumers: {}", room.consumers.join(", "))));
        format!("\n  {}: {}", room.subject, parts.join("; "))
    };
    rooms.iter().map(line).collect()
}

/// Summarises the rooms, consumers and schedules that were handed over from one user to another.
pub fn handover_summary(done: &Handover) -> Summary {
    let rooms = done.rooms.iter().map(|room| format!("room\t{room}"));
    let consumers = done.consumers.iter().map(|(room, name)| format!("consumer\t{room}\t{name}"));
    let schedules =
        done.schedules.iter().map(|(room, name)| format!("schedule\t{room}\t{}", preview(name.as_bytes(), None)));
    let summary = Summary { lines: rooms.chain(consumers).chain(schedules).collect(), ..Summary::default() };

    done.lacking_keys.iter().fold(summary, |summary, room| {
        summary.warn(WarningCode::KeysNotShared.with(format!(
            "{room}: this device could not pass on the keys of some earlier messages. Unless the room is \
             forward-secret, an admin who reads them can repeat the command"
        )))
    })
}

/// Fails with the exit code for "partly done" if some rooms could not be handed over to the new user.
pub fn check_none_left(done: &Handover) -> Result<()> {
    if done.left.is_empty() {
        return Ok(());
    }
    let lines: Vec<_> = done.left.iter().map(|(room, error)| format!("{room}: {}", error.message)).collect();
    Err(Failure::local(format!("some rooms are left:\n  {}", lines.join("\n  "))).partly())
}
