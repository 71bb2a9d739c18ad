//! Signs stored schedules again, which resumes them and makes this device their author.

use unibus_proto::v1::StateKind;
use unibus_proto::v1::timetable::Times;

use super::{Entry, RoomState, StateError, When, Write, Written};
use crate::{Error, ErrorCode, Handover, Platform};

/// Tolerated difference between the signing of a schedule and its start, as readers tolerate for its messages.
pub(super) const SKEW_MS: u64 = 5 * 60_000;

impl<P: Platform> RoomState<P> {
    /// Resumes a schedule or a delayed message by [signing it again](Self::sign_again). `None` if it does not exist.
    pub async fn resume(&self, name: &str) -> Result<Option<Written>, StateError> {
        let Some(schedule) = self.get_of(StateKind::Schedule, name).await? else { return Ok(None) };
        self.sign_again(&schedule).await.map(Some)
    }

    /// Puts a schedule of this room again, unless it has changed or ended since it was read. Its messages then have this
    /// user as their author, and depend on this device.
    ///
    /// The body, the headers and the due time stay. An overdue single message is published at once, and a suspended
    /// repeating schedule goes on with its next occurrence.
    #[doc(hidden)]
    pub async fn sign_again(&self, schedule: &Entry) -> Result<Written, StateError> {
        self.copy_schedule(schedule)?.if_revision(schedule.revision).await
    }

    /// [Signs schedules again](Self::sign_again), and records each one in `done`. An error concerns the whole room.
    #[doc(hidden)]
    pub async fn sign_all_again(&self, schedules: Vec<Entry>, done: &mut Handover) -> Result<(), Error> {
        for schedule in schedules {
            match self.sign_again(&schedule).await {
                Ok(_) => done.schedules.push((self.subject().clone(), schedule.name)),
                // It has fired or was removed meanwhile.
                Err(StateError::ConditionFailed { revision: 0, .. }) => {}
                Err(StateError::Failed(error)) if error.code != ErrorCode::Invalid => return Err(error),
                Err(error) => done.left.push((self.subject().clone(), error.into())),
            }
        }
        Ok(())
    }

    /// The write of a schedule with the name, content and due time of one that may belong to another room. Fails unless
    /// this device has read and verified that schedule.
    pub(super) fn copy_schedule(&self, schedule: &Entry) -> Result<Write<P>, StateError> {
        let body = schedule.value()?.clone();
        Ok(self.schedule(&schedule.name, fixed_times(schedule)?, body).stored_headers(schedule.headers()))
    }
}

/// The times of a schedule, with a delay turned into its end, because it would otherwise begin anew.
fn fixed_times(schedule: &Entry) -> Result<When, Error> {
    let name = &schedule.name;
    let when = schedule.when().ok_or_else(|| Error::new(ErrorCode::Invalid, format!("{name:?} is not a schedule")))?;
    let Some(Times::AfterMs(delay_ms)) = when.timetable().times else { return Ok(when) };

    // Only the nodes state the start of a delay.
    let is_signed = schedule.stored.content.as_ref().is_some_and(|content| !content.signature.is_empty());
    let apart_ms = schedule.stored.terms().map_or(0, |terms| terms.signed_ms).abs_diff(schedule.time_ms);
    if is_signed && apart_ms > SKEW_MS {
        let message = format!(
            "schedule {name:?}: the nodes and its author's signature differ by {} s about the start of its delay; put it \
             again with the time that you want",
            apart_ms / 1_000
        );
        return Err(Error::new(ErrorCode::Invalid, message));
    }
    Ok(When::at(schedule.time_ms.saturating_add(delay_ms)))
}
