//! The arguments of the tools for keys, locks and schedules. The comments on the fields are the descriptions that a
//! model reads.

use rmcp::schemars::JsonSchema;
use serde::Deserialize;
use unibus_proto::limits::LOCK_TTL_MAX;

use super::arguments::{LIMIT_MAX, WAIT_SECONDS_MAX};

/// Maximum revision that a tool accepts: the largest integer that every JSON parser represents exactly. Revisions stay
/// below it until the year 2255.
const REVISION_MAX: u64 = (1 << 53) - 1;
/// Longest delay, period and time to live, in seconds: ten years.
const SECONDS_MAX: u64 = 3_653 * 24 * 3_600;
/// Longest time to live of a lock, in seconds.
const LOCK_SECONDS_MAX: u64 = LOCK_TTL_MAX.as_secs();

/// Arguments of `get_key`.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(crate = "rmcp::schemars")]
pub struct GetKeyArguments {
    /// Subject of the room
    pub room: String,
    /// Name of the key
    pub name: String,
    /// Show the value from this character on
    #[schemars(range(max = u32::MAX))]
    pub offset: Option<u32>,
}

/// Arguments of `list_keys`, `list_locks` and `list_schedules`.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(crate = "rmcp::schemars")]
pub struct ListArguments {
    /// Subject of the room
    pub room: String,
    /// List only the names that begin with this text
    pub prefix: Option<String>,
    /// To continue a list that has `more`: its last name
    pub after: Option<String>,
    /// Maximum number of entries; default 20
    #[schemars(range(max = LIMIT_MAX))]
    pub limit: Option<u32>,
}

/// Arguments of `put_key`.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(crate = "rmcp::schemars")]
pub struct PutKeyArguments {
    /// Subject of the room
    pub room: String,
    /// Name of the key, which is not encrypted
    pub name: String,
    /// The value, at most 64 KiB
    pub text: String,
    /// Write only if the key has this revision; 0: only if it does not exist
    #[schemars(range(max = REVISION_MAX))]
    pub if_revision: Option<u64>,
    /// Seconds after which the key is deleted; by default it stays, even if it had an expiry
    #[schemars(range(max = SECONDS_MAX))]
    pub ttl_seconds: Option<u64>,
    /// Instead of `ttl_seconds`: an existing key expires at the same time as before
    pub keep_expiry: Option<bool>,
    /// With `fencing_token`: write only while you hold this lock of the same room
    pub lock: Option<String>,
    /// The token that the `lock` tool has returned
    #[schemars(range(max = REVISION_MAX))]
    pub fencing_token: Option<u64>,
}

/// Arguments of `delete_key`.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(crate = "rmcp::schemars")]
pub struct DeleteKeyArguments {
    /// Subject of the room
    pub room: String,
    /// Name of the key
    pub name: String,
    /// Delete only if the key has this revision
    #[schemars(range(max = REVISION_MAX))]
    pub if_revision: Option<u64>,
    /// With `fencing_token`: write only while you hold this lock of the same room
    pub lock: Option<String>,
    /// The token that the `lock` tool has returned
    #[schemars(range(max = REVISION_MAX))]
    pub fencing_token: Option<u64>,
}

/// Arguments of `lock`.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(crate = "rmcp::schemars")]
pub struct LockArguments {
    /// Subject of the room
    pub room: String,
    /// Name of the lock, which is not encrypted
    pub name: String,
    /// Seconds for which the lock lasts after it is acquired or renewed; at least 10, default 300. A renewal cannot
    /// change it
    #[schemars(range(max = LOCK_SECONDS_MAX))]
    pub ttl_seconds: Option<u64>,
    /// Seconds to wait if the lock is held; default 0
    #[schemars(range(max = WAIT_SECONDS_MAX))]
    pub wait_seconds: Option<u64>,
    /// Only to renew a lock that you hold: the token that this tool has returned
    #[schemars(range(max = REVISION_MAX))]
    pub fencing_token: Option<u64>,
}

/// Arguments of `unlock`.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(crate = "rmcp::schemars")]
pub struct UnlockArguments {
    /// Subject of the room
    pub room: String,
    /// Name of the lock
    pub name: String,
    /// The token that the `lock` tool has returned
    #[schemars(range(max = REVISION_MAX))]
    pub fencing_token: u64,
}

/// Arguments of `schedule`.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(crate = "rmcp::schemars")]
pub struct ScheduleArguments {
    /// Subject of the room that gets the message
    pub room: String,
    /// Name of the schedule, which is not encrypted
    pub name: String,
    /// The message
    pub text: String,
    /// Send it once, after this many seconds
    #[schemars(range(max = SECONDS_MAX))]
    pub in_seconds: Option<u64>,
    /// Send it once, at a future time such as 2027-01-31T14:00:00Z
    pub at: Option<String>,
    /// Send it repeatedly, with this period
    #[schemars(range(max = SECONDS_MAX))]
    pub every_seconds: Option<u64>,
    /// Send it at the times of a cron expression of five fields, such as 30 8 * * MON-FRI
    pub cron: Option<String>,
    /// With `cron`: a time zone such as Europe/Berlin; default UTC
    pub zone: Option<String>,
}

/// Arguments of `unschedule`.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(crate = "rmcp::schemars")]
pub struct UnscheduleArguments {
    /// Subject of the room
    pub room: String,
    /// Name of the schedule
    pub name: String,
}
