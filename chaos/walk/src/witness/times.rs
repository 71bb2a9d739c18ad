//! A device signs the time of its own clock, whatever the nodes say. The clocks of a walk's devices are right.

use unibus_proto::v1::{RosterEvent, RosterOp};

use super::Witness;
use crate::route::INVITATION_LIFETIME;
use crate::site::now;
use crate::verdict::{Checked, ensure};

impl Witness {
    /// Checks that a signed time lies within the current step.
    pub(super) fn judge_time(&self, what: &str, signed_ms: u64) -> Checked {
        let now_ms = self.wall_ms;
        // Both times are rounded down to milliseconds.
        let began_ms = now_ms - (now() - self.step_began).as_millis() as u64 - 1;
        let is_in_step = (began_ms..=now_ms).contains(&signed_ms);
        ensure!(Asked, is_in_step, "has dated {what} at {signed_ms} ms, in a step from {began_ms} to {now_ms} ms");
        Ok(())
    }

    /// An encrypted room may also be dated right after an earlier room of its subject.
    pub(super) fn judge_event_time(&self, event: &RosterEvent) -> Checked {
        let is_encrypted_room = event.op() == RosterOp::Create && event.policy.is_some_and(|policy| policy.encrypt);
        let mut earlier = self.rooms.values().filter(|room| room.subject == event.subject);
        if is_encrypted_room && earlier.any(|room| room.created_ms + 1 == event.created_ms) {
            return Ok(());
        }
        self.judge_time(&format!("the event {:?}", event.op()), event.created_ms)
    }

    /// A node can shorten an invitation, as it could refuse it, but cannot extend it.
    pub(super) fn judge_expiry(&self, expires_ms: u64) -> Checked {
        let excess_ms = expires_ms.saturating_sub(self.wall_ms + INVITATION_LIFETIME.as_millis() as u64);
        ensure!(Asked, excess_ms == 0, "has signed an invitation that lasts {excess_ms} ms longer than was asked");
        Ok(())
    }
}
