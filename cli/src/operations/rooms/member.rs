//! Adds and removes the members of a room, changes their roles, and gives them keys.

use unibus_client::e2e::GivenHistory;
use unibus_client::state::Entry;
use unibus_client::{AddedMember, Client, Reason};
use unibus_proto::code::ErrorCode;
use unibus_proto::id::Handle;
use unibus_proto::subject::Subject;
use unibus_proto::v1::{Consumer, RoomRole, StateKind};

use super::role_name;
use crate::base::exit::{Failure, Result};
use crate::base::output::count;
use crate::base::warning::WarningCode;
use crate::operations::refusal::advise_room_admin;
use crate::operations::state::{abbreviated_names, state_of};
use crate::operations::{Context, Summary};
use crate::session::{During, bus};

/// A room's subject and the handle of a user whose membership in it is changed.
pub struct Member {
    pub subject: Subject,
    pub user: Handle,
}

/// The result of adding or removing a room's member, or of changing a member's role.
pub struct ChangedMember {
    pub member: Member,
    /// The new role; unspecified after a removal.
    pub role: RoomRole,
    pub sequence: u64,
    /// The number of stored messages that a new member cannot read.
    pub closed_messages: u64,
    /// The result of sharing the keys of earlier messages with a new member. The user is a member even if this is an
    /// error.
    pub history: Result<Option<GivenHistory>>,
}

impl ChangedMember {
    /// Summarises the change for the user. The caller must report an error in `history` separately.
    pub fn summary(&self) -> Summary {
        let Self { member: Member { subject, user }, role, sequence, history, .. } = self;
        let summary = Summary::line(format!("{user}\t{}", role_name(*role))).hint(format!(
            "the change is in effect from sequence {sequence} of room {subject}, and is fsynced on a majority of the \
             nodes\nnext: unibusctl room member list {subject}"
        ));
        match history {
            Ok(Some(given)) => summary.hint(describe_shared_history(given, subject, user)),
            _ => summary,
        }
    }
}

/// Adds a member to a room. Warns if the user has schedules there that are still suspended.
pub async fn add(cx: &Context, member: Member, role: RoomRole) -> Result<ChangedMember> {
    let Member { subject, user } = &member;
    let done = add_with_history(cx, subject, user, role).await?;
    let history = done.history.during(sharing_step(subject, user));
    if history.is_ok() {
        Box::pin(warn_of_suspended_schedules(cx, subject, user)).await;
    }
    Ok(ChangedMember { member, role, sequence: done.sequence.0, closed_messages: done.closed_messages, history })
}

/// Adds a member, who also gets the keys of the earlier messages that the room shares. Says how many it does not share.
pub async fn add_with_history(cx: &Context, subject: &Subject, user: &Handle, role: RoomRole) -> Result<AddedMember> {
    let added = bus(cx.client.clone())?.add_member(subject.as_str(), user.as_str(), role).await;
    let added = added.during(format!("add {user} to room {subject}"));
    let added = added.map_err(|failure| with_unknown_user_remedy(failure, user))?;
    note_closed_messages(cx, added.closed_messages, subject, user).await;
    Ok(added)
}

/// Says that a new member cannot read `closed` earlier messages, and how to open them. Says nothing if there are none.
pub async fn note_closed_messages(cx: &Context, closed: u64, subject: &Subject, user: &Handle) {
    if closed == 0 {
        return;
    }
    let remedy = match cx.client.room(subject).await.is_ok_and(|room| !room.keyrings) {
        true => "the room is forward-secret, so they cannot be opened".into(),
        false => format!("to open them, run: unibusctl room member share {subject} {user} --all-history"),
    };
    cx.notify(format!("note: {user} cannot read {} of {subject}; {remedy}", count(closed, "earlier message")));
}

/// Changes the role of a member.
pub async fn set_role(cx: &Context, member: Member, role: RoomRole) -> Result<ChangedMember> {
    let Member { subject, user } = &member;
    let step = format!("make {user} {} of room {subject}", role_name(role));
    let changed = cx.client.set_member_role(subject, user, role).await.during(step);
    let done = advise_room_admin(&cx.client, subject, changed).await?;
    Box::pin(warn_of_suspended_schedules(cx, subject, user)).await;
    Ok(ChangedMember { member, role, sequence: done.sequence, closed_messages: 0, history: Ok(None) })
}

/// Removes a member, and warns of the jobs, values and schedules that this affects.
pub async fn remove(cx: &Context, member: Member) -> Result<ChangedMember> {
    let Member { subject, user } = &member;
    let client = &cx.client;
    let consequence = format!("{user} will no longer be able to read or publish in {subject}");
    cx.confirm(&consequence, user.as_str())?;
    let queue = client.room(subject).await.ok().filter(|room| room.until_acked);
    let unfinished = if queue.is_some() { unfinished_consumers(client, subject, user).await } else { None };
    let removed = client.remove_member(subject, user).await.during(format!("remove {user} from room {subject}"));
    let removed = advise_room_admin(client, subject, removed).await;
    let done = removed.map_err(|failure| with_non_member_remedy(failure, subject))?;
    for name in unfinished.unwrap_or_default() {
        cx.warn(WarningCode::JobsLeft.with(format!(
            "consumer {name} of {user} has unfinished jobs, which the work queue keeps until the consumer is \
             removed\nto take them over: unibusctl consumer put {subject} {name}, and then: unibusctl consumer remove {subject} {name} \
             --owner {user}"
        )));
    }
    // Users who have removed themselves can no longer list the keys.
    if *user != client.identity().handle {
        Box::pin(warn_of_known_values(cx, subject, user)).await;
        Box::pin(warn_of_stopped_schedules(cx, subject, user)).await;
    }
    Ok(ChangedMember {
        member,
        role: RoomRole::Unspecified,
        sequence: done.sequence,
        closed_messages: 0,
        history: Ok(None),
    })
}

/// The result of sharing the keys of earlier messages with a member.
pub struct SharedHistory {
    pub given: GivenHistory,
    member: Member,
    shares_history: bool,
}

/// Gives a member the decryption keys for the earlier messages that the member may read. If `earlier_key` is true, that
/// includes the messages from when the user was a member under a former user key.
pub async fn share(cx: &Context, member: Member, earlier_key: bool) -> Result<SharedHistory> {
    let Member { subject, user } = &member;
    let client = &cx.client;
    let given = bus(client.clone())?.keys().share_with_member(subject, user, earlier_key).await;
    let given = given.during(sharing_step(subject, user))?.ok_or_else(|| {
        Failure::of_code(
            ErrorCode::Forbidden,
            format!(
                "cannot give {user} the keys for earlier messages of room {subject}: the room does not share \
                 its history with new members (--share-history is off)"
            ),
        )
        .remedy(format!(
            "to let members who join an encrypted room later read the messages published from now on, run: \
             unibusctl room update {subject} --share-history true"
        ))
    })?;
    let room = client.room(subject).await.during(sharing_step(subject, user))?;
    let shares_history = room.policy.is_some_and(|policy| policy.share_history) || (room.until_acked && room.keyrings);
    Ok(SharedHistory { given, member, shares_history })
}

impl SharedHistory {
    /// Summarises the result for the user.
    pub fn summary(&self) -> Summary {
        let Self { given, member: Member { subject, user }, shares_history } = self;
        Summary::line(format!("{user}\t{}", given.keys)).hint(match shares_history {
            true => describe_shared_history(given, subject, user),
            false => format!(
                "shared {} of the time in which {user} was a member. The room does not share its earlier history \
                 (--share-history is off), and keys that travelled only in letters cannot be shared",
                count(given.keys as u64, "keyring")
            ),
        })
    }
}

/// Warns that a removed member may still know the values in an encrypted room's key-value store, and lists the names of
/// those values.
async fn warn_of_known_values(cx: &Context, subject: &Subject, user: &Handle) {
    let keys = match list_state_entries(&cx.client, subject, StateKind::Key).await {
        Ok(keys) if keys.is_empty() => return,
        Ok(keys) => keys,
        Err(failure) => {
            return cx
                .warn(WarningCode::SecretsKnown.with(format!("{}; {user} may know their values", failure.message)));
        }
    };
    cx.warn(WarningCode::SecretsKnown.with(format!(
        "{user} may know the values of {}: {}\nchange those that are secrets, and then run: unibusctl kv \
         reseal {subject}",
        count(keys.len() as u64, "key"),
        abbreviated_names(keys.iter().map(|key| &key.name), &format!("unibusctl kv list {subject}"))
    )));
}

/// Warns about the member's schedules that are still suspended after a change of membership.
async fn warn_of_suspended_schedules(cx: &Context, subject: &Subject, user: &Handle) {
    let mut schedules = list_state_entries(&cx.client, subject, StateKind::Schedule).await.unwrap_or_default();
    schedules.retain(|schedule| schedule.user == user.as_str() && schedule.suspended().is_some());
    if !schedules.is_empty() {
        cx.warn(WarningCode::SchedulesSuspended.with(format!(
            "these schedules of {user} are suspended: {}\nany member can run: unibusctl schedule resume {subject} NAME",
            abbreviated_names(
                schedules.iter().map(|schedule| &schedule.name),
                &format!("unibusctl schedule list {subject}")
            )
        )));
    }
}

/// Warns that the schedules of a removed member stop firing, and lists them.
async fn warn_of_stopped_schedules(cx: &Context, subject: &Subject, user: &Handle) {
    let mut schedules = match list_state_entries(&cx.client, subject, StateKind::Schedule).await {
        Ok(schedules) => schedules,
        Err(failure) => {
            return cx.warn(
                WarningCode::SchedulesSuspended.with(format!("{}; those of {user} may stop firing", failure.message)),
            );
        }
    };
    schedules.retain(|schedule| schedule.user == user.as_str());
    if schedules.is_empty() {
        return;
    }
    let list = format!("unibusctl schedule list {subject} --bodies");
    cx.warn(WarningCode::SchedulesSuspended.with(format!(
        "{user} has put {}, which cannot fire unless {user} may publish in the room: {}\nto keep a schedule, run \
         `unibusctl schedule resume {subject} NAME`; to see them, run: {list}",
        count(schedules.len() as u64, "schedule"),
        abbreviated_names(schedules.iter().map(|schedule| &schedule.name), &list)
    )));
}

/// Lists a room's schedules or keys, depending on `kind`. Keys are listed only if the room is encrypted.
async fn list_state_entries(client: &Client, subject: &Subject, kind: StateKind) -> Result<Vec<Entry>> {
    let step = format!("list the {}s of {subject}", kind.noun());
    let room = client.room(subject).await.during(&step)?;
    let is_wanted = kind == StateKind::Schedule || room.policy.is_some_and(|policy| policy.encrypt);
    if !is_wanted || !client.has_state(&room, kind).await.during(&step)? {
        return Ok(Vec::new());
    }
    let state = state_of(client, subject).await.map_err(|failure| failure.during(&step))?;
    Ok(state.list_of(kind, "").await.during(step)?.entries)
}

/// The names of a user's consumers that have jobs left in a work queue; `None` in other rooms, or if that is unknown.
async fn unfinished_consumers(client: &Client, subject: &Subject, user: &Handle) -> Option<Vec<String>> {
    let consumers = client.list_consumers(Some(subject.into()), true).await.ok()?.consumers;
    let has_jobs = |consumer: &Consumer| {
        consumer.undelivered > 0 || consumer.unacked > 0 || consumer.dead > 0 || consumer.set_aside > 0
    };
    let of_user = consumers.into_iter().filter(|consumer| consumer.user == user.as_str());
    Some(of_user.filter(has_jobs).map(|consumer| consumer.name).collect())
}

/// Returns the step "share SUBJECT with USER", with which errors about sharing a room's history begin.
pub fn sharing_step(subject: &Subject, user: &Handle) -> String {
    format!("share {subject} with {user}")
}

fn describe_shared_history(given: &GivenHistory, subject: &Subject, user: &Handle) -> String {
    let GivenHistory { keys, devices, missed } = *given;
    match (keys, devices) {
        (0, _) => "there is no history yet that this device could share".into(),
        (_, 0) => format!(
            "{user} cannot read earlier messages yet, because none of their devices is ready to receive decryption \
             keys; ask {user} to run `unibusctl whoami` once, which prepares their device, and then run: unibusctl \
             room member share {subject} {user}"
        ),
        _ => {
            let more =
                if missed == 0 { String::new() } else { format!(" (not with {})", count(missed as u64, "device")) };
            let keys = count(keys as u64, "key");
            let devices = count(devices as u64, "device");
            format!(
                "shared {keys} with {devices}{more}, so that the member can decrypt messages that were published \
                 before the member joined the room"
            )
        }
    }
}

/// Adds a remedy to the failure to remove a user who is not a member of the room.
fn with_non_member_remedy(failure: Failure, subject: &Subject) -> Failure {
    if failure.code == ErrorCode::UserNotFound.as_str() {
        return failure.remedy(format!("unibusctl room member list {subject}"));
    }
    failure
}

/// Adds a remedy to the failure to add an unknown user or one with a pending invitation. It does not reveal whether an
/// unknown user ever existed.
fn with_unknown_user_remedy(failure: Failure, user: &Handle) -> Failure {
    if [ErrorCode::UserNotFound.as_str(), ErrorCode::DeviceNotFound.as_str()].contains(&failure.code.as_str()) {
        return failure.remedy(format!("unibusctl user add {user} --key {user}.pub"));
    }
    if failure.reasons.has(Reason::InvitationPending) {
        return failure.remedy("`unibusctl user invitation list` shows whether the user has joined");
    }
    failure
}
