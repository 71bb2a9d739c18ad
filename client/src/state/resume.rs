//! Signs stored schedules again, which resumes them and makes this device their author.

use futures::{StreamExt, stream};
use unibus_macros::compiled_once;
use unibus_proto::v1::StateKind;
use unibus_proto::v1::journal_gift::{Gift, Schedule};
use unibus_proto::v1::timetable::Times;

use super::{Entry, RoomState, StateError, When, Write, Written};
use crate::{Error, ErrorCode, Handover};

/// Maximum difference in milliseconds between the time at which a schedule is signed and the time from which it may
/// fire. Readers tolerate the same clock skew when they verify the schedule's messages.
pub(super) const CLOCK_SKEW_MAX_MS: u64 = 5 * 60_000;
/// Number of entries that are written again at once, so that their writes share fsyncs.
pub(super) const CONCURRENT_PUTS: usize = 128;

#[compiled_once]
impl RoomState {
    /// Resumes a schedule or a delayed message by putting it again, with this user as its author and signed by this
    /// device. Returns `None` if it does not exist.
    ///
    /// The body, the headers and the due time stay the same. An overdue single message is published at once, and a
    /// suspended repeating schedule continues with its next occurrence.
    pub async fn resume(&self, name: &str) -> Result<Option<Written>, StateError> {
        let Some(schedule) = self.get_of(StateKind::Schedule, name).await? else { return Ok(None) };
        self.sign_again(&schedule).await.map(Some)
    }

    /// Puts a schedule of this room again, unless it has changed or ended since it was read. Its messages then have
    /// this user as their author, and are suspended if this device is revoked.
    ///
    /// The body, the headers and the due time stay. An overdue single message is published at once, and a suspended
    /// repeating schedule goes on with its next occurrence.
    #[doc(hidden)]
    pub async fn sign_again(&self, schedule: &Entry) -> Result<Written, StateError> {
        self.prepare_schedule_copy(schedule)?.if_revision(schedule.revision).await
    }

    /// [Signs schedules again](Self::sign_again), and records each success or failure in `done`. Fails only with an
    /// error that concerns the whole room.
    #[doc(hidden)]
    pub async fn sign_all_again(&self, schedules: Vec<Entry>, done: &mut Handover) -> Result<(), Error> {
        let sign = |schedule: Entry| async move { (self.sign_again(&schedule).await, schedule) };
        let mut results = stream::iter(schedules).map(sign).buffered(CONCURRENT_PUTS);
        let mut gifts = Vec::new();
        let mut outcome = Ok(());
        while let Some((result, Entry { name, revision, user, .. })) = results.next().await {
            match result {
                Ok(_) => {
                    gifts.push((user, Gift::Schedule(Schedule { name: name.clone(), revision })));
                    done.schedules.push((self.subject().clone(), name));
                }
                // It has fired or was removed meanwhile.
                Err(StateError::ConditionFailed { revision: 0, .. }) => {}
                Err(StateError::Failed(error)) if error.code != ErrorCode::Invalid => {
                    outcome = Err(error);
                    break;
                }
                Err(error) => done.left.push((self.subject().clone(), error.into())),
            }
        }
        // The puts that are still in flight may hold the room's keys.
        drop(results);
        self.inner.client.journal_gifts(self.subject(), gifts).await;
        outcome
    }

    /// Prepares a write that copies the name, content and due time of `schedule`, which may belong to another room.
    /// Fails unless this device could read and verify that schedule.
    pub(super) fn prepare_schedule_copy(&self, schedule: &Entry) -> Result<Write, StateError> {
        let body = schedule.value()?.clone();
        Ok(self.schedule(&schedule.name, absolute_times(schedule)?, body).with_labels_of(&schedule.stored))
    }
}

/// Returns the times of a schedule. A delay is converted to its absolute end, because a new put would restart it.
fn absolute_times(schedule: &Entry) -> Result<When, Error> {
    let name = &schedule.name;
    let when = schedule.when().ok_or_else(|| Error::new(ErrorCode::Invalid, format!("{name:?} is not a schedule")))?;
    let Some(Times::AfterMs(delay_ms)) = when.timetable().times else { return Ok(when) };

    // Only the nodes state the start of a delay.
    let is_signed = schedule.stored.content.as_ref().is_some_and(|content| !content.signature.is_empty());
    let apart_ms = schedule.stored.terms().map_or(0, |terms| terms.signed_ms).abs_diff(schedule.time_ms);
    if is_signed && apart_ms > CLOCK_SKEW_MAX_MS {
        let message = format!(
            "schedule {name:?}: the nodes and its author's signature differ by {} s about the start of its delay; put it \
             again with the time that you want",
            apart_ms / 1_000
        );
        return Err(Error::new(ErrorCode::Invalid, message));
    }
    Ok(When::at(schedule.time_ms.saturating_add(delay_ms)))
}
