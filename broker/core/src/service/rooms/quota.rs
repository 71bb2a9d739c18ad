//! Limits on what each user may publish through this node. A user slightly above the limit is slowed down, which
//! looks like a slower cluster; a user far above it is refused, with the time after which to retry.
//!
//! The limiter uses the generic cell rate algorithm (ITU-T I.371). For each user and limit, it stores the time at which
//! the full quota is available again.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use prost::Message;
use unibus_proto::code::ErrorCode;
use unibus_proto::id::Handle;
use unibus_raft_store::env::{Env, Instant, now, sleep};

use crate::service::{Failure, Outcome, Service};

/// Burst allowance of the rate limit: a user may publish at once as much as the limit allows in this duration.
const BURST_DURATION: Duration = Duration::from_secs(1);
/// Maximum time by which the rate limit delays a request. A request that would wait longer is refused.
const THROTTLE_DELAY_MAX: Duration = Duration::from_millis(500);
/// When the rate limiter tracks this many users, it forgets those whose allowance has fully refilled.
const TRACKED_USERS_MAX: usize = 4_096;

/// The rate limits on what each user may publish through one node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Quota {
    /// Messages per second; `None`: no limit.
    pub messages: Option<u64>,
    /// Bytes of headers and bodies per second; `None`: no limit.
    pub bytes: Option<u64>,
}

/// The rate limiter for publishing, with each user's consumption. Times are measured from the start of the service.
#[derive(Debug, Default)]
pub(in crate::service) struct RateLimiter {
    quota: Quota,
    refilled_at: Mutex<BTreeMap<Handle, [Duration; 2]>>,
}

impl RateLimiter {
    pub(in crate::service) fn new(quota: Quota) -> Self {
        Self { quota, ..Self::default() }
    }

    /// Counts `messages` and `bytes` against a user's rate limit, and returns the time to wait before publishing them.
    /// If the wait would be too long, counts nothing, and returns the delay for a retry as the error.
    fn charge_user(&self, now: Duration, user: &Handle, messages: usize, bytes: usize) -> Result<Duration, Duration> {
        let Quota { messages: per_second, bytes: bytes_per_second } = self.quota;
        let cost = |used: usize, limit: Option<u64>| {
            limit.map_or(Duration::ZERO, |limit| Duration::from_secs_f64(used as f64 / limit.max(1) as f64))
        };
        let costs = [cost(messages, per_second), cost(bytes, bytes_per_second)];
        let mut users = self.refilled_at.lock();
        if users.len() >= TRACKED_USERS_MAX {
            users.retain(|_, refilled_at| refilled_at.iter().any(|at| *at > now));
        }
        let refilled_at = users.get(user).copied().unwrap_or_default().map(|at| at.max(now));
        let wait = refilled_at.into_iter().max().unwrap_or_default().saturating_sub(now + BURST_DURATION);
        if wait > THROTTLE_DELAY_MAX {
            return Err(wait - THROTTLE_DELAY_MAX);
        }
        users.insert(user.clone(), [refilled_at[0] + costs[0], refilled_at[1] + costs[1]]);
        Ok(wait)
    }
}

impl<E: Env> Service<E> {
    /// Sets the rate limits that apply to each user's publishing. Later calls are ignored.
    pub fn set_quota(&self, quota: Quota) {
        drop(self.inner.rate_limiter.set(RateLimiter::new(quota)));
    }

    /// Charges messages or writes to a user's rate limit. Delays the caller if the user is slightly above the limit,
    /// and fails with `RateLimited` if far above.
    pub(in crate::service) async fn apply_rate_limit(&self, user: &Handle, messages: &[impl Message]) -> Outcome<()> {
        let Some(rate_limiter) =
            self.inner.rate_limiter.get().filter(|rate_limiter| rate_limiter.quota != Quota::default())
        else {
            return Ok(());
        };
        let bytes = messages.iter().map(Message::encoded_len).sum();
        let since_start = now::<E>().saturating_duration_since(self.inner.started);
        match rate_limiter.charge_user(since_start, user, messages.len(), bytes) {
            Ok(Duration::ZERO) => {}
            Ok(wait) => sleep::<E>(wait).await,
            Err(after) => {
                let Quota { messages, bytes } = rate_limiter.quota;
                let or = |limit: Option<u64>| limit.map_or_else(|| "any number of".into(), |limit| limit.to_string());
                let message = format!(
                    "publish: {user} may publish {} messages and {} bytes per second through this node; lower the rate",
                    or(messages),
                    or(bytes)
                );
                return Err(Failure::new(ErrorCode::RateLimited, message).after(after));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    fn user(name: &str) -> Handle {
        name.parse().expect("a handle")
    }

    #[test]
    fn p12_a_user_is_slowed_down_then_refused_and_another_is_not() {
        let rate_limiter = RateLimiter::new(Quota { messages: Some(100), bytes: None });
        let take = |at_ms: u32, name| rate_limiter.charge_user(MS * at_ms, &user(name), 10, 1 << 30);
        assert_eq!([0; 11].map(|_| take(0, "alice")), [Ok(Duration::ZERO); 11], "a second's worth at once");
        assert_eq!(take(0, "alice"), Ok(MS * 100));
        assert_eq!([0; 4].map(|_| take(0, "alice")).last(), Some(&Ok(MS * 500)));
        assert_eq!(take(0, "alice"), Err(MS * 100));
        assert_eq!(take(0, "alice"), Err(MS * 100), "what was refused costs nothing");
        assert_eq!(take(0, "bob"), Ok(Duration::ZERO));
        assert_eq!(take(100, "alice"), Ok(MS * 500));
        assert_eq!(take(3_000, "alice"), Ok(Duration::ZERO));
    }

    #[test]
    fn p12_bytes_count_and_idle_users_are_forgotten() {
        let rate_limiter = RateLimiter::new(Quota { messages: None, bytes: Some(1_000) });
        assert_eq!(
            rate_limiter.charge_user(MS, &user("alice"), 1, 3_000),
            Ok(Duration::ZERO),
            "one batch may be larger"
        );
        assert_eq!(rate_limiter.charge_user(MS, &user("alice"), 1, 1), Err(MS * 1_500));
        for at in 0..2 * TRACKED_USERS_MAX as u32 {
            rate_limiter.charge_user(MS * (10 * at), &user(&format!("u{at}")), 1, 1).expect("within the quota");
        }
        assert!(rate_limiter.refilled_at.lock().len() <= TRACKED_USERS_MAX);
    }
}
