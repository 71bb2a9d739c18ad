//! Limits the bytes that wait on a node for their log entry (P12). Publishes and commands have separate budgets, so
//! that no publisher delays a revocation.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use unibus_proto::code::ErrorCode;
use unibus_proto::limits::{COMMAND_BYTES_IN_FLIGHT_MAX, IN_FLIGHT_BYTES_MAX};

use crate::failure::Failure;

/// Retry hint when the budget is used up: about one round trip to the disks of a majority.
const OVERLOADED_HINT: Duration = Duration::from_millis(100);

/// Counts the bytes in flight on the node against a limit.
#[derive(Clone, Debug)]
pub(super) struct Budget {
    what: &'static str,
    most: usize,
    used: Arc<AtomicUsize>,
}

/// A reserved part of the budget, returned on drop.
#[derive(Debug)]
pub(super) struct Reserved(Budget, usize);

impl Drop for Reserved {
    fn drop(&mut self) {
        self.0.used.fetch_sub(self.1, Ordering::Relaxed);
    }
}

impl Budget {
    /// The budget for publishes.
    pub(super) fn of_publishes() -> Self {
        Self { what: "publish", most: IN_FLIGHT_BYTES_MAX, used: Arc::default() }
    }

    /// The budget for all other proposals.
    pub(super) fn of_commands() -> Self {
        Self { what: "propose", most: COMMAND_BYTES_IN_FLIGHT_MAX, used: Arc::default() }
    }

    /// Reserves `bytes`, or fails with `Overloaded`.
    pub(super) fn reserve(&self, bytes: usize) -> Result<Reserved, Failure> {
        let before = self.used.fetch_add(bytes, Ordering::Relaxed);
        let reserved = Reserved(self.clone(), bytes);
        if before + bytes <= self.most {
            return Ok(reserved);
        }
        let message = format!(
            "{}: this node is overloaded: {before} bytes are in flight, and this request would exceed the limit of \
             {} bytes; try again later, or use another node",
            self.what, self.most
        );
        Err(Failure::new(ErrorCode::Overloaded, message).after(OVERLOADED_HINT))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn p12_a_budget_refuses_beyond_its_bound_and_recovers() {
        for budget in [Budget::of_publishes(), Budget::of_commands()] {
            let most = budget.reserve(budget.most).expect("it is empty");
            let refused = budget.reserve(1).expect_err("it is used up");
            assert_eq!(refused.code, ErrorCode::Overloaded);
            assert!(refused.retry_after.is_some() && refused.message.contains(budget.what), "{refused:?}");
            drop(most);
            budget.reserve(1).expect("it was given back");
        }
    }
}
