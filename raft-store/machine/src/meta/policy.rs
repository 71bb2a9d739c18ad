//! The cluster's policy: the rules that a new room must meet, whoever creates it.

use unibus_proto::code::ErrorCode;
use unibus_proto::fields::{invalid, parse, reject, require, require_at_most};
use unibus_proto::limits::PLAINTEXT_EXCEPTIONS_MAX;
use unibus_proto::log::PolicySet;
use unibus_proto::reason::phrase::PLAINTEXT_FORBIDDEN;
use unibus_proto::row::ClusterRow;
use unibus_proto::subject::SubjectFilter;
use unibus_proto::v1::Reject;
use unibus_trust::Creation;

use crate::key::Key;
use crate::meta::user;
use crate::request::run_audited_once;
use crate::rows;
use crate::step::{CommandReply, Step, done};

pub(crate) fn set_policy(step: &mut Step<'_>, set: &PolicySet) -> Result<CommandReply, Reject> {
    run_audited_once(step, set, |step| {
        user::require_admin_actor(step.rows, &set.actor)?;
        let policy = set.policy.clone().ok_or_else(|| invalid("policy: not set"))?;
        let exceptions = &policy.plaintext_exceptions;
        require_at_most(exceptions.len(), PLAINTEXT_EXCEPTIONS_MAX, "exceptions of the policy")?;
        exceptions.iter().try_for_each(|filter| parse::<SubjectFilter>(filter).map(drop))?;
        require(policy.forbids_plaintext || exceptions.is_empty(), || {
            invalid("policy: it allows plaintext rooms, so it has no exceptions; leave them out")
        })?;

        let cluster: ClusterRow =
            rows::get(step.rows, &Key::Cluster).ok_or_else(|| invalid("there is no cluster yet"))?;
        rows::put(step.rows, &Key::Cluster, &ClusterRow { policy: Some(policy), ..cluster });
        Ok(done())
    })
}

/// Refuses a new plaintext room if the cluster's policy forbids it. An encrypted room never becomes plaintext, so the
/// policy is checked only at creation.
pub(crate) fn check_room_allowed(cluster: &ClusterRow, creation: &Creation) -> Result<(), Reject> {
    let subject = &creation.subject;
    let is_allowed = cluster.policy.as_ref().is_none_or(|policy| policy.allows_plaintext(subject));
    require(creation.policy.encrypt || is_allowed, || {
        let message = format!(
            "the cluster's {PLAINTEXT_FORBIDDEN} rooms; create {subject} as an encrypted room, or ask an admin for an \
             exception: `unibusctl policy plaintext forbid --except FILTER`"
        );
        reject(ErrorCode::Forbidden, message)
    })
}
