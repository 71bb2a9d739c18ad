//! Limits the bytes of the proposals that wait on a node to be committed (promise P12). Publishes and other commands
//! have separate budgets, so that no publisher delays a revocation.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use unibus_proto::code::ErrorCode;
use unibus_proto::limits::{COMMAND_BYTES_IN_FLIGHT_MAX, IN_FLIGHT_BYTES_MAX};

use crate::failure::Failure;

/// Retry delay suggested to clients when the limit on bytes in flight is reached: about one round trip to the disks of
/// a majority.
const OVERLOADED_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Counts the bytes in flight on the node against a limit.
#[derive(Clone, Debug)]
pub(super) struct ByteBudget {
    operation: &'static str,
    limit_bytes: usize,
    used_bytes: Arc<AtomicUsize>,
}

/// A number of bytes that is reserved in a [`ByteBudget`]. Dropping the reservation frees them.
#[derive(Debug)]
pub(super) struct BudgetReservation(ByteBudget, usize);

impl Drop for BudgetReservation {
    fn drop(&mut self) {
        self.0.used_bytes.fetch_sub(self.1, Ordering::Relaxed);
    }
}

impl ByteBudget {
    /// Creates the limit on the bytes of publishes that wait on this node to be committed.
    pub(super) fn of_publishes() -> Self {
        Self { operation: "publish", limit_bytes: IN_FLIGHT_BYTES_MAX, used_bytes: Arc::default() }
    }

    /// Creates the limit on the bytes of commands, other than publishes, that wait on this node to be committed.
    pub(super) fn of_commands() -> Self {
        Self { operation: "propose", limit_bytes: COMMAND_BYTES_IN_FLIGHT_MAX, used_bytes: Arc::default() }
    }

    /// Reserves `bytes`, or fails with `Overloaded`.
    pub(super) fn reserve(&self, bytes: usize) -> Result<BudgetReservation, Failure> {
        let before = self.used_bytes.fetch_add(bytes, Ordering::Relaxed);
        let reserved = BudgetReservation(self.clone(), bytes);
        if before + bytes <= self.limit_bytes {
            return Ok(reserved);
        }
        let message = format!(
            "{}: this node is overloaded: {before} bytes are in flight, and this request would exceed the limit of \
             {} bytes; try again later, or use another node",
            self.operation, self.limit_bytes
        );
        Err(Failure::new(ErrorCode::Overloaded, message).after(OVERLOADED_RETRY_DELAY))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn p12_a_budget_refuses_beyond_its_bound_and_recovers() {
        for budget in [ByteBudget::of_publishes(), ByteBudget::of_commands()] {
            let limit_bytes = budget.reserve(budget.limit_bytes).expect("it is empty");
            let refused = budget.reserve(1).expect_err("it is used up");
            assert_eq!(refused.code, ErrorCode::Overloaded);
            assert!(refused.retry_after.is_some() && refused.message.contains(budget.operation), "{refused:?}");
            drop(limit_bytes);
            budget.reserve(1).expect("it was given back");
        }
    }
}
