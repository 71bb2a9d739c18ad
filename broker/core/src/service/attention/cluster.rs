//! Finds the items of "Needs attention" that concern the whole cluster: too few nodes, expiring certificates, overdue
//! backups, a missing root of trust, nodes without spares or with an outdated bundle, and a held feature level.

use std::sync::atomic::Ordering;

use unibus_proto::feature::FEATURE_LEVEL;
use unibus_proto::v1::{NodeState, NodeStatus};
use unibus_raft_store::env::Env;

use super::{Finding, FindingKind, Visibility, format_rough_duration};
use crate::cluster::members::state;
use crate::service::Service;
use crate::service::cluster::feature_level::{END_HOLD_REMEDY, describe_hold};

const HOUR_MS: u64 = 3_600_000;
/// A node's certificate is listed as needing attention this long before it expires, as in `unibusctl cert status`.
const CERTIFICATE_EXPIRY_WARNING_MS: u64 = 21 * 24 * HOUR_MS;
/// A certificate authority is listed as needing attention this long before it expires, because its successor must reach
/// every client.
const AUTHORITY_EXPIRY_WARNING_MS: u64 = 90 * 24 * HOUR_MS;
/// The last backup is listed as overdue once it is older than this. A daily backup may take most of a day, or fail
/// once.
const BACKUP_AGE_MAX_MS: u64 = 50 * HOUR_MS;
/// The command that gives the nodes a new bundle.
const INSTALL_COMMAND: &str =
    "`unibus-node install cluster.toml`, with --bundle FILE if you deploy the bundle yourself";

impl<E: Env> Service<E> {
    pub(super) fn cluster_findings(&self) -> Vec<Finding> {
        let nodes = self.status().nodes;
        let mut findings = expiry_findings(&nodes, self.now_ms());
        findings.extend(self.missing_redundancy_finding());
        if !self.inner.attention.is_development.load(Ordering::Relaxed) {
            findings.extend(self.overdue_backup_finding());
        }
        findings.extend(self.missing_root_finding());
        findings.extend(self.missing_spare_findings());
        findings.extend(nodes.iter().filter_map(outdated_bundle_finding));
        findings.extend(held_level_finding(&nodes));
        findings
    }

    fn missing_redundancy_finding(&self) -> Option<Finding> {
        let rows = self.shards().meta().view(|machine| machine.node_rows());
        let staying = rows.iter().filter(|row| matches!(state(row), NodeState::Voter | NodeState::Draining));
        let problem = match staying.count() {
            1 if self.inner.parts.nodes.len() > 1 => "the cluster has only 1 node left, and all data is on its disk",
            2 => "the cluster has only 2 nodes, and stops if either of them fails",
            _ => return None,
        };
        Some(Finding {
            kind: FindingKind::NoRedundancy,
            audience: Visibility::AdminsOnly,
            object: String::new(),
            problem: problem.into(),
            remedy: format!("list three working hosts in cluster.toml, and run {INSTALL_COMMAND}"),
        })
    }

    fn missing_spare_findings(&self) -> Vec<Finding> {
        let mut rows = self.shards().meta().view(|machine| machine.node_rows());
        rows.retain(|row| row.expects_spares && row.spares.is_empty() && row.state() != NodeState::Removed);
        let finding = |name: String| Finding {
            kind: FindingKind::NoSpare,
            audience: Visibility::AdminsOnly,
            problem: format!("node {name} has no spare left, so it cannot heal if it loses its disk"),
            object: name,
            remedy: format!("run {INSTALL_COMMAND}"),
        };
        rows.into_iter().filter_map(|row| row.node).map(|node| finding(node.name)).collect()
    }

    /// Returns the start of the newest recorded backup, in Unix milliseconds; 0 if there is none.
    pub(super) fn last_backup_ms(&self) -> u64 {
        self.shards().meta().view(|machine| machine.cluster()).map_or(0, |cluster| cluster.backup_ms)
    }

    fn overdue_backup_finding(&self) -> Option<Finding> {
        let backup_ms = self.last_backup_ms();
        // The audit log begins with the first user.
        let installed_ms = || self.shards().meta().view(|machine| machine.audit(0, 1).pop()).map(|entry| entry.time_ms);
        let age_ms = self.now_ms().saturating_sub(if backup_ms > 0 { backup_ms } else { installed_ms()? });
        (age_ms > BACKUP_AGE_MAX_MS).then(|| Finding {
            kind: FindingKind::Backup,
            audience: Visibility::AdminsOnly,
            object: String::new(),
            problem: match backup_ms {
                0 => "the cluster has no record of a complete backup".into(),
                _ => format!("the last complete backup is {} old", format_rough_duration(age_ms)),
            },
            remedy: "run `unibusctl backup create DIR` every day".into(),
        })
    }

    fn missing_root_finding(&self) -> Option<Finding> {
        let (root, head) = self.shards().meta().view(|machine| (machine.root(), machine.access_head()));
        head.is_none().then(|| Finding {
            kind: FindingKind::NoRoot,
            audience: Visibility::AdminsOnly,
            object: String::new(),
            problem: match root {
                Some(_) => "the cluster's root has not begun the access log, by which clients verify users".into(),
                None => "the cluster has no root, so clients refuse its encrypted and signed rooms".into(),
            },
            remedy: match self.shards().feature_level() < FEATURE_LEVEL {
                true => "once all nodes and `unibusctl` are upgraded, run `unibusctl trust init`".into(),
                false => "run `unibusctl trust init`".into(),
            },
        })
    }
}

fn outdated_bundle_finding(node: &NodeStatus) -> Option<Finding> {
    let bundle = node.bundle.as_ref().filter(|bundle| node.reachable && !bundle.difference.is_empty())?;
    Some(Finding {
        kind: FindingKind::Bundle,
        audience: Visibility::AdminsOnly,
        object: node.name.clone(),
        problem: format!("the bundle of node {} {}", node.name, bundle.difference),
        remedy: format!("list the current nodes in cluster.toml, and run {INSTALL_COMMAND}"),
    })
}

fn held_level_finding(nodes: &[NodeStatus]) -> Option<Finding> {
    Some(Finding {
        kind: FindingKind::Held,
        audience: Visibility::AdminsOnly,
        object: String::new(),
        problem: format!("{}, so new features are off, and a downgrade is possible", describe_hold(nodes)?),
        remedy: END_HOLD_REMEDY.into(),
    })
}

/// Returns one finding for each node whose certificate expires soon, and one if a certificate authority does, since all
/// nodes share the authorities.
fn expiry_findings(nodes: &[NodeStatus], now_ms: u64) -> Vec<Finding> {
    let ends = |expires_ms: u64| match expires_ms.checked_sub(now_ms) {
        Some(left_ms) => format!("expires in {}", format_rough_duration(left_ms)),
        None => format!("expired {} ago", format_rough_duration(now_ms - expires_ms)),
    };
    let of_node = |node: &NodeStatus| {
        let expires_ms = node.certificates.iter().map(|certificate| certificate.expires_ms).min()?;
        let remedy = if node.bundle.is_some() {
            format!("run `unibus-node plan --renew certificates`, and then {INSTALL_COMMAND}")
        } else {
            "run `unibus-node plan --out plan/ --renew certificates`, and copy the node's *.crt and *.key files from \
             that folder to its host"
                .into()
        };
        (expires_ms < now_ms + CERTIFICATE_EXPIRY_WARNING_MS).then(|| Finding {
            kind: FindingKind::Certificate,
            audience: Visibility::Everybody,
            object: node.name.clone(),
            problem: format!("a certificate of node {} {}", node.name, ends(expires_ms)),
            remedy,
        })
    };

    let authorities = nodes.iter().flat_map(|node| &node.certificates).map(|it| it.authority_expires_ms);
    let first_ms =
        authorities.filter(|expires_ms| (1..now_ms + AUTHORITY_EXPIRY_WARNING_MS).contains(expires_ms)).min();
    let authority = first_ms.map(|expires_ms| Finding {
        kind: FindingKind::Authority,
        audience: Visibility::Everybody,
        object: String::new(),
        problem: format!("a certificate authority of the cluster {}", ends(expires_ms)),
        remedy: "run `unibus-node plan --out plan/ --renew authorities`, and follow the steps that it prints".into(),
    });
    nodes.iter().filter_map(of_node).chain(authority).collect()
}
