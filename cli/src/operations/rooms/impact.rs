//! Finds out which stored messages and ids a change of a room would delete or disclose, and which members it would lock out.

use futures::{StreamExt, TryStreamExt, stream};
use unibus_client::{Client, Error, ErrorCode, RoomSettings};
use unibus_proto::id::{Handle, RoomId};
use unibus_proto::v1::preview_deletion_request::Change;
use unibus_proto::v1::{DeviceBundle, DeviceKind, PreviewDeletionResponse, RetentionSettings, Room, UnfinishedJobs};

use crate::base::output::{count, thousands};
use crate::base::time::exact_duration;

/// Maximum number of members or consumers that a question names.
const NAMES_MAX: usize = 5;
/// Number of members whose devices are looked up at the same time.
const PARALLEL_LOOKUPS: usize = 16;

/// The harm of a change of settings, in sentences for the user.
#[derive(Default)]
pub struct Impact {
    /// Says how many stored messages the change deletes, and which message ids it forgets, if there are any.
    pub deletion: Option<String>,
    /// Says how many members may be unable to use the room after the change, or how many messages it opens to them.
    pub access: Option<String>,
}

impl Impact {
    /// Finds the harm of giving `room` the `wanted` settings. It is empty if the caller may not change the room.
    pub async fn of(client: &Client, room: &Room, wanted: &RoomSettings) -> Result<Self, Error> {
        let mut impact = Self::default();
        let until_acked = wanted.until_acked.unwrap_or(room.until_acked);
        let settings = RetentionSettings { retention: wanted.policy.retention, until_acked };
        let deletes = keeps_less(room, settings);
        let shorter_window_ms = wanted.id_window_ms().filter(|ms| *ms < room.id_window_ms);
        if (deletes || shorter_window_ms.is_some())
            && let Some(preview) = preview_if_allowed(client, room, Change::Settings(settings)).await?
        {
            let messages = (deletes && preview.messages > 0).then(|| describe_deletion(&room.subject, &preview));
            let ids = shorter_window_ms.and_then(|ms| describe_forgotten_ids(&room.subject, ms, &preview));
            impact.deletion = messages.into_iter().chain(ids).reduce(|messages, ids| format!("{messages}; {ids}"));
        }

        if room.keyrings && wanted.keyrings == Some(false) {
            let programs = list_programs_among_members(client, room).await?;
            impact.access = (!programs.is_empty()).then(|| {
                format!(
                    "{} may be locked out of {} ({}): a service or agent that has no key store on disk, or uses the Go \
                     SDK, can neither publish to a forward-secret room nor ever read its messages",
                    count(programs.len() as u64, "member"),
                    room.subject,
                    join_first(programs)
                )
            });
        } else if until_acked && hides_history(room) && !wanted.policy.share_history {
            let stored = preview_if_allowed(client, room, Change::BeforeSequence(u64::MAX)).await?;
            impact.access = stored.filter(|stored| stored.messages > 0).map(|stored| {
                format!(
                    "{} has {}, and as a work queue it gives those that it keeps to members who have joined later",
                    room.subject,
                    count(stored.messages, "message")
                )
            });
        }
        Ok(impact)
    }

    /// Returns the whole harm as one sentence, or `None` for a harmless change.
    pub fn consequence(self) -> Option<String> {
        self.deletion.into_iter().chain(self.access).reduce(|deletion, access| format!("{deletion}; {access}"))
    }
}

/// Returns whether a room keeps the keyrings of its messages from later members.
fn hides_history(room: &Room) -> bool {
    room.keyrings && !room.until_acked && room.policy.is_some_and(|policy| policy.encrypt && !policy.share_history)
}

/// Returns whether `settings` delete by any rule that is stricter than the room's own.
pub fn keeps_less(room: &Room, settings: RetentionSettings) -> bool {
    // The limits on size and count delete nothing in a work queue.
    let deleting_limits = |RetentionSettings { retention, until_acked }| {
        let limits = retention.unwrap_or_default();
        if until_acked { [limits.max_age_ms, 0, 0] } else { [limits.max_age_ms, limits.max_bytes, limits.max_messages] }
    };
    let retention = room.policy.and_then(|policy| policy.retention);
    let own = deleting_limits(RetentionSettings { retention, until_acked: room.until_acked });
    let is_stricter = |(own, new): (u64, u64)| new > 0 && (own == 0 || new < own);
    settings.until_acked && !room.until_acked || own.into_iter().zip(deleting_limits(settings)).any(is_stricter)
}

/// Counts the messages that `change` would delete. Returns `None` if the caller may not delete any.
pub async fn preview_if_allowed(
    client: &Client,
    room: &Room,
    change: Change,
) -> Result<Option<PreviewDeletionResponse>, Error> {
    match client.preview_deletion(id_of(room)?, change).await {
        Err(error) if error.code == ErrorCode::Forbidden => Ok(None),
        preview => preview.map(Some),
    }
}

/// Says how many messages of a room will be deleted, and how many of them its consumers have not finished.
pub fn describe_deletion(subject: &str, preview: &PreviewDeletionResponse) -> String {
    let deletion = format!("{} of {subject} will be deleted for every reader", count(preview.messages, "message"));
    if preview.unfinished.is_empty() {
        return deletion;
    }
    let describe = |jobs: &UnfinishedJobs| format!("{} by consumer {}", thousands(jobs.count), jobs.consumer);
    format!("{deletion} (not finished: {})", join_first(preview.unfinished.iter().map(describe).collect()))
}

/// Says which message ids a room will forget under an id window of `window_ms`, or returns `None` if it keeps all.
fn describe_forgotten_ids(subject: &str, window_ms: u64, preview: &PreviewDeletionResponse) -> Option<String> {
    (preview.oldest_id_age_ms > window_ms).then(|| {
        format!(
            "the message ids of {subject} that are older than {} will be forgotten, so that a repeat of their messages \
             is stored again",
            exact_duration(window_ms)
        )
    })
}

/// Lists the members of a room that are services or agents.
async fn list_programs_among_members(client: &Client, room: &Room) -> Result<Vec<String>, Error> {
    let members = client.members(id_of(room)?).await?;
    let users = members.into_iter().filter_map(|member| member.user.parse().ok());
    let name_if_program = |user: Handle| async move {
        let devices = client.device_list(&user).await?;
        let mut bundles = devices.bundles.iter().filter_map(|bundle| bundle.decode_unverified::<DeviceBundle>().ok());
        Ok::<_, Error>(bundles.any(|bundle| bundle.kind() != DeviceKind::Person).then(|| user.to_string()))
    };
    let names: Vec<_> = stream::iter(users).map(name_if_program).buffered(PARALLEL_LOOKUPS).try_collect().await?;
    Ok(names.into_iter().flatten().collect())
}

fn join_first(mut names: Vec<String>) -> String {
    let others = names.split_off(names.len().min(NAMES_MAX)).len() as u64;
    names.extend((others > 0).then(|| format!("and {} more", thousands(others))));
    names.join(", ")
}

fn id_of(room: &Room) -> Result<RoomId, Error> {
    RoomId::from_bytes(&room.room_id).map_err(|error| Error::new(ErrorCode::Internal, error.to_string()))
}

#[cfg(test)]
mod tests {
    use unibus_proto::v1::{RoomPolicy, RoomRetention};

    use super::*;

    #[test]
    fn a_shorter_id_window_does_harm_only_if_an_id_is_older() {
        let harm = |oldest_id_age_ms| {
            describe_forgotten_ids("log", 600_000, &PreviewDeletionResponse { oldest_id_age_ms, ..Default::default() })
        };
        assert_eq!([harm(0), harm(600_000)], [None, None]);
        assert!(harm(600_001).unwrap().starts_with("the message ids of log that are older than 10m will be"));
    }

    #[test]
    fn a_limit_on_the_count_deletes_only_outside_a_work_queue() {
        let settings = |max_messages, until_acked| RetentionSettings {
            retention: Some(RoomRetention { max_messages, ..RoomRetention::default() }),
            until_acked,
        };
        let room = |RetentionSettings { retention, until_acked }| Room {
            policy: Some(RoomPolicy { retention, ..RoomPolicy::default() }),
            until_acked,
            ..Room::default()
        };
        assert!(keeps_less(&room(settings(0, false)), settings(10, false)));
        assert!(!keeps_less(&room(settings(10, false)), settings(20, false)));
        assert!(!keeps_less(&room(settings(10, true)), settings(5, true)));
        assert!(keeps_less(&room(settings(10, true)), settings(10, false)));
        assert!(keeps_less(&room(settings(0, false)), settings(0, true)));
    }
}
