//! Evaluates the cluster's policy, which can forbid plaintext rooms.

use crate::subject::{Subject, SubjectFilter};
use crate::v1::ClusterPolicy;

impl ClusterPolicy {
    /// Returns whether a plaintext room may be created with this subject.
    pub fn allows_plaintext(&self, subject: &Subject) -> bool {
        let selects = |filter: &String| filter.parse().is_ok_and(|filter: SubjectFilter| filter.matches(subject));
        !self.forbids_plaintext || self.plaintext_exceptions.iter().any(selects)
    }
}
