//! Replays the policy on the oldest client, and its record of sign-ins. Only the logs of 0.4.0 have these commands.

use unibus_proto::code::ErrorCode;
use unibus_proto::fields::{invalid, reject, require};
use unibus_proto::id::DeviceId;
use unibus_proto::limits::DEVICES_MAX;
use unibus_proto::log::{OlderClientSeen, OldestClientSet};
use unibus_proto::row::{ClusterRow, OlderClientsRow, OlderSignIn};
use unibus_proto::v1::Reject;

use crate::invariants::{self, check_each_row, ensure};
use crate::key::{Key, ordinal};
use crate::level::RUNS_LEVEL;
use crate::meta::user;
use crate::request::run_audited_once;
use crate::rows::{self, Rows};
use crate::step::{CommandReply, Step, done};

/// A device is recorded at most once in this time, although its client signs in every few minutes.
const RECORD_INTERVAL_MS: u64 = 24 * 60 * 60 * 1000;
/// Time for which a recorded sign-in counts. It is long enough to include a job that runs every few weeks.
const RECORD_KEPT_MS: u64 = 30 * RECORD_INTERVAL_MS;

/// Returns the name that the audit log gives to a level of the policy.
pub(crate) fn client_version(level: u32) -> String {
    match level {
        0 => "any".into(),
        RUNS_LEVEL => "0.4".into(),
        _ => format!("level {level}"),
    }
}

fn load_sign_ins(rows: &dyn Rows, user: &str) -> Vec<OlderSignIn> {
    rows::get::<OlderClientsRow>(rows, &Key::OlderClients(user)).unwrap_or_default().sign_ins
}

fn still_counts(sign_in: &OlderSignIn, now_ms: u64) -> bool {
    now_ms.saturating_sub(sign_in.seen_ms) < RECORD_KEPT_MS
}

fn require_runs_level(rows: &dyn Rows) -> Result<ClusterRow, Reject> {
    let cluster: ClusterRow = rows::get(rows, &Key::Cluster).ok_or_else(|| invalid("there is no cluster yet"))?;
    let found = cluster.feature_level;
    require(found >= RUNS_LEVEL, || {
        let message = format!("oldest client: found feature level {found}, expected {RUNS_LEVEL}; upgrade all nodes");
        reject(ErrorCode::VersionSkew, message)
    })?;
    Ok(cluster)
}

pub(crate) fn set_oldest_client(step: &mut Step<'_>, set: &OldestClientSet) -> Result<CommandReply, Reject> {
    require_runs_level(step.rows)?;
    run_audited_once(step, set, |step| {
        user::require_admin_actor(step.rows, &set.actor)?;
        let level = set.level;
        require(level == 0 || level == RUNS_LEVEL, || {
            invalid(format!("oldest client: found level {level}, expected {RUNS_LEVEL} for version 0.4, or 0 for any"))
        })?;
        let cluster = require_runs_level(step.rows)?;
        rows::put(step.rows, &Key::Cluster, &ClusterRow { oldest_client_level: level, ..cluster });
        Ok(done())
    })
}

/// Records a sign-in with an older client, and deletes the user's records that no longer count.
pub(crate) fn record_older_client(step: &mut Step<'_>, seen: &OlderClientSeen) -> Result<CommandReply, Reject> {
    require_runs_level(step.rows)?;
    let device = DeviceId::from_bytes(&seen.device_id).map_err(invalid)?;
    require(user::find_user(step.rows, &seen.user).is_some(), || {
        reject(ErrorCode::UserNotFound, format!("older client: user {:?} is unknown", seen.user))
    })?;

    let now_ms = step.now();
    let mut sign_ins = load_sign_ins(step.rows, &seen.user);
    sign_ins.retain(|it| it.device_id != seen.device_id && still_counts(it, now_ms));
    // Only the latest are kept, so that a user who replaces devices takes no more space.
    if sign_ins.len() >= DEVICES_MAX {
        sign_ins.remove(0);
    }
    sign_ins.push(OlderSignIn { device_id: device.to_bytes(), seen_ms: now_ms });
    rows::put(step.rows, &Key::OlderClients(&seen.user), &OlderClientsRow { sign_ins });
    Ok(done())
}

/// Checks that each record belongs to a user, and has a bounded number of sign-ins in the order of their times.
pub(crate) fn check_invariants(rows: &dyn Rows) -> invariants::Result {
    check_each_row::<OlderClientsRow>(rows, &[ordinal::OLDER_CLIENTS], |key, row| {
        let Key::OlderClients(handle) = key else { return Ok(()) };
        let count = row.sign_ins.len();
        ensure(user::find_user(rows, handle).is_some(), || "its user is unknown".into())?;
        ensure((1..=DEVICES_MAX).contains(&count), || format!("{count} sign-ins"))?;
        ensure(row.sign_ins.is_sorted_by_key(|it| it.seen_ms), || "the sign-ins are out of order".into())
    })
}
