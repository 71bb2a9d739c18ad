//! The command `check posture`, which tests that the nodes refuse unauthenticated clients, and lists the plaintext
//! rooms.

use std::time::Duration;

use futures::future::join_all;
use serde_json::{Value, json};
use unibus_client::Client;
use unibus_proto::v1::{ClusterPolicy, NodeEndpoint, PlaintextRoom};

use super::check::Verdict;
use super::probe::{Metric, ProbeResult};
use crate::base::exit::Result;
use crate::base::output::count;
use crate::operations::cluster::policy;
use crate::session::During;

const STEP: &str = "check posture";
/// Time limit for testing one node, which takes three attempts. It keeps a node that is down from stalling a monitoring
/// system.
const NODE_TIMEOUT: Duration = Duration::from_secs(8);

/// A node's name with its test result: whether it refuses unauthenticated clients, or why it could not be tested.
type NodeTestResult = (String, std::result::Result<bool, String>);

/// Runs `check posture`: tests that every node refuses unauthenticated clients, and compares the plaintext rooms with
/// the cluster's policy.
pub(super) async fn run(client: &Client) -> Result<ProbeResult> {
    let rooms = client.plaintext_rooms().await.during(STEP)?;
    let policy = client.policy().await.during(STEP)?;
    let nodes = client.topology().await.during(STEP)?.nodes;
    let tested = join_all(nodes.into_iter().map(|node| test_node(client, node))).await;
    Ok(rate_security_posture(&tested, &policy, &rooms))
}

async fn test_node(client: &Client, node: NodeEndpoint) -> NodeTestResult {
    let answer = tokio::time::timeout(NODE_TIMEOUT, client.refuses_strangers(&node.client_address)).await;
    let refuses = answer.map_or_else(|_| Err("it does not answer".into()), |it| it.map_err(|error| error.message));
    (node.name, refuses)
}

fn rate_security_posture(nodes: &[NodeTestResult], policy: &ClusterPolicy, rooms: &[PlaintextRoom]) -> ProbeResult {
    let mut findings: Vec<(Verdict, String)> = Vec::new();
    for (name, refuses) in nodes {
        match refuses {
            Ok(true) => {}
            Ok(false) => findings.push((Verdict::Critical, format!("{name} serves strangers"))),
            Err(why) => findings.push((Verdict::Warning, format!("{name} was not tested: {why}"))),
        }
    }
    let refusing = nodes.len() - findings.len();
    findings.push((Verdict::Ok, format!("{refusing} of {} nodes refuse strangers", nodes.len())));
    findings.push((Verdict::Ok, policy::describe_policy(policy)));
    let against = rooms.iter().filter(|room| policy::violates(policy, room)).count();
    let listed = count(rooms.len() as u64, "plaintext room");
    findings.push(match against {
        0 => (Verdict::Ok, listed),
        against => (Verdict::Warning, format!("{listed}, {against} of them against the policy")),
    });

    let line = |room: &PlaintextRoom| {
        let kind = if room.signed { "signed plaintext" } else { "plaintext" };
        let note = if policy::violates(policy, room) { ", against the policy" } else { "" };
        format!("{}: {kind}{note}", room.subject)
    };
    let describe_node = |(name, refuses): &NodeTestResult| {
        json!({
            "name": name, "refuses_strangers": refuses.as_ref().ok(), "error": refuses.as_ref().err(),
        })
    };
    let describe_room = |room: &PlaintextRoom| json!({ "subject": room.subject, "signed": room.signed, "against_policy": policy::violates(policy, room) });
    ProbeResult {
        verdict: findings.iter().map(|(verdict, _)| *verdict).max().unwrap_or(Verdict::Ok),
        message: findings.into_iter().map(|(_, words)| words).collect::<Vec<_>>().join("; "),
        metrics: vec![
            Metric::new("plaintext rooms", rooms.len() as u64, ""),
            Metric::new("against the policy", against as u64, ""),
        ],
        value: json!({
            "nodes": nodes.iter().map(describe_node).collect::<Vec<Value>>(),
            "policy": super::policy::plaintext_policy_json(policy),
            "plaintext_rooms": rooms.iter().map(describe_room).collect::<Vec<Value>>(),
        }),
        details: rooms.iter().map(line).collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_open_node_is_critical_and_a_silent_one_is_no_proof() {
        let of = |second: std::result::Result<bool, String>| {
            let found = rate_security_posture(
                &[("n1".into(), Ok(true)), ("n2".into(), second)],
                &ClusterPolicy::default(),
                &[],
            );
            (found.verdict, found.message.split("; plaintext").next().unwrap().to_owned())
        };
        assert_eq!(of(Ok(true)), (Verdict::Ok, "2 of 2 nodes refuse strangers".into()));
        assert_eq!(of(Ok(false)), (Verdict::Critical, "n2 serves strangers; 1 of 2 nodes refuse strangers".into()));
        assert_eq!(of(Err("it does not answer".into())).0, Verdict::Warning);
    }
}
