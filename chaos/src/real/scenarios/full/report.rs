//! Results of the scenario with full disks.

use std::path::PathBuf;
use std::time::Duration;

use serde_json::{Value, json};
use unibus_sim_node::invariants::Violation;

use crate::real::stage::Compared;

/// Result of filling one or two disks.
#[derive(Clone, Debug, Default)]
pub struct Act {
    /// Its name.
    pub name: &'static str,
    /// The nodes.
    pub nodes: Vec<String>,
    /// Time until the last of them reported it on `/readyz`.
    pub said_after: Duration,
    /// Time until they led nothing. `None` where no other node could lead in their place.
    pub stepped_down_after: Option<Duration>,
    /// Writes through full nodes: their number, and the longest time until an answer.
    pub answers: (usize, Duration),
    /// Number of these writes that were refused because of the disk.
    pub refused: usize,
    /// Text of a refusal.
    pub says: String,
    /// Entries read meanwhile.
    pub read: usize,
    /// Time from when there was space until all nodes are ready and take writes.
    pub recovered_after: Duration,
    /// Longest time without an acknowledgement.
    pub gap: Duration,
    /// Number of messages of the load that were acknowledged.
    pub acked: usize,
    /// Amount of data that was compared afterwards.
    pub compared: Compared,
}

impl Act {
    fn proves_nothing(&self) -> bool {
        self.acked == 0 || self.answers.0 == 0 || self.compared.is_nothing()
    }
}

/// Results of the scenario.
#[derive(Debug, Default)]
pub struct FullReport {
    /// Results of the acts, in order.
    pub acts: Vec<Act>,
    /// Broken promises, each with the name of its act.
    pub violations: Vec<(&'static str, Violation)>,
    /// Directory with images and logs, if a promise was broken.
    pub kept: Option<PathBuf>,
}

impl FullReport {
    /// 0 pass, 1 a promise is broken, 2 nothing was tried, or nothing was compared.
    pub fn exit_code(&self) -> u8 {
        match self {
            Self { violations, .. } if !violations.is_empty() => 1,
            Self { acts, .. } if acts.is_empty() || acts.iter().any(Act::proves_nothing) => 2,
            _ => 0,
        }
    }

    /// The report as JSON.
    pub fn to_json(&self) -> Value {
        let acts = self.acts.iter().map(|act| {
            json!({
                "act": act.name,
                "nodes": act.nodes,
                "said_after_ms": act.said_after.as_millis(),
                "stepped_down_after_ms": act.stepped_down_after.map(|after| after.as_millis()),
                "writes_through_them": act.answers.0,
                "longest_answer_ms": act.answers.1.as_millis(),
                "refused": act.refused,
                "says": act.says,
                "read": act.read,
                "recovered_after_ms": act.recovered_after.as_millis(),
                "longest_without_acknowledgement_ms": act.gap.as_millis(),
                "acknowledged": act.acked,
                "read_back": act.compared.read,
                "state_hashes_compared": act.compared.hashes,
            })
        });
        let violations = self
            .violations
            .iter()
            .map(|(act, violation)| json!({ "act": act, "invariant": violation.invariant, "what": violation.what }));
        json!({
            "schema": "unibus.chaos.v1.disk-full",
            "exit_code": self.exit_code(),
            "acts": acts.collect::<Vec<_>>(),
            "violations": violations.collect::<Vec<_>>(),
            "kept": self.kept,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_run_that_tried_or_compared_nothing_proves_nothing() {
        let compared = Compared { read: 1, hashes: 1 };
        let act = Act { acked: 1, answers: (1, Duration::ZERO), compared, ..Act::default() };
        let of = |act: Act| FullReport { acts: vec![act], ..FullReport::default() }.exit_code();
        assert_eq!(of(act.clone()), 0);
        assert_eq!(of(Act { acked: 0, ..act.clone() }), 2);
        assert_eq!(of(Act { compared: Compared::default(), ..act.clone() }), 2);
        assert_eq!(FullReport::default().exit_code(), 2);
        let violations = vec![("act", Violation { invariant: "I1", what: "lost".into() })];
        let report = FullReport { acts: vec![act], violations, kept: None };
        assert_eq!((report.exit_code(), report.to_json()["violations"][0]["act"].as_str()), (1, Some("act")));
    }
}
