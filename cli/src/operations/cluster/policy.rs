//! Changes and describes the cluster's policy on plaintext rooms.

use unibus_client::{Client, Error};
use unibus_proto::subject::SubjectFilter;
use unibus_proto::v1::{ClusterPolicy, PlaintextRoom};

use crate::base::exit::Result;
use crate::base::output::count;
use crate::base::warning::WarningCode;
use crate::operations::{Context, Summary};
use crate::session::During;

/// Maximum number of subjects that a warning about plaintext rooms lists.
const LISTED_SUBJECTS_MAX: usize = 10;

/// Returns a policy that forbids plaintext rooms unless they match one of the filters in `except`.
pub fn forbidding(except: &[SubjectFilter]) -> ClusterPolicy {
    let plaintext_exceptions = except.iter().map(|filter| filter.as_str().to_owned()).collect();
    ClusterPolicy { forbids_plaintext: true, plaintext_exceptions }
}

/// The result of changing the cluster's policy.
pub struct AppliedPolicy {
    /// The policy that is now in force.
    pub policy: ClusterPolicy,
    /// The subjects of the existing plaintext rooms that the new policy would not allow anybody to create.
    violating_rooms: Vec<String>,
}

impl AppliedPolicy {
    /// Summarises the result for the user.
    pub fn summary(&self) -> Summary {
        let mut summary = Summary::line(describe_policy(&self.policy));
        if !self.violating_rooms.is_empty() {
            summary = summary.warn(WarningCode::PolicyViolated.with(describe_violations(&self.violating_rooms)));
        }
        summary.hint("next: unibusctl check posture")
    }
}

/// Replaces the cluster's policy, and lists the existing rooms that violate the new one.
pub async fn set(cx: &Context, policy: ClusterPolicy) -> Result<AppliedPolicy> {
    let client = &cx.client;
    client.set_policy(policy.clone()).await.during("change the policy")?;
    let violating_rooms =
        rooms_violating(client, &policy).await.during("the policy is in force; list the plaintext rooms")?;
    Ok(AppliedPolicy { policy, violating_rooms })
}

/// The subjects of the existing plaintext rooms that the policy would not let anybody create.
pub async fn rooms_violating(client: &Client, policy: &ClusterPolicy) -> std::result::Result<Vec<String>, Error> {
    if !policy.forbids_plaintext {
        return Ok(Vec::new());
    }
    let rooms = client.plaintext_rooms().await?;
    Ok(rooms.into_iter().filter(|room| violates(policy, room)).map(|room| room.subject).collect())
}

/// Returns whether the policy would not let anybody create this room.
pub fn violates(policy: &ClusterPolicy, room: &PlaintextRoom) -> bool {
    !room.subject.parse().is_ok_and(|subject| policy.allows_plaintext(&subject))
}

/// Returns a sentence that names the plaintext rooms that were created before the policy forbade them.
pub fn describe_violations(subjects: &[String]) -> String {
    let named = subjects[..subjects.len().min(LISTED_SUBJECTS_MAX)].join(", ");
    let more = if subjects.len() > LISTED_SUBJECTS_MAX { ", ..." } else { "" };
    format!("the nodes can still read {} from before the policy: {named}{more}", count(subjects.len() as u64, "room"))
}

/// Describes the policy in one line.
pub fn describe_policy(policy: &ClusterPolicy) -> String {
    match (policy.forbids_plaintext, &policy.plaintext_exceptions[..]) {
        (false, _) => "plaintext rooms are allowed".into(),
        (true, []) => "plaintext rooms are forbidden".into(),
        (true, exceptions) => format!("plaintext rooms are forbidden, except {}", exceptions.join(", ")),
    }
}
