//! The items about the cluster as a whole: certificates, backups, the root and spares.

use std::sync::atomic::Ordering;

use unibus_proto::feature::{BACKUP_TIMES_LEVEL, CERTIFICATES_LEVEL};
use unibus_proto::v1::{NodeState, NodeStatus};
use unibus_raft_store::env::Env;

use super::{Audience, Finding, Kind, rough};
use crate::service::Service;

const HOUR_MS: u64 = 3_600_000;
/// Notice before a node's certificate expires, as in `unibusctl cert status`.
const CERTIFICATE_NOTICE_MS: u64 = 21 * 24 * HOUR_MS;
/// Notice before an authority expires. Its successor has to reach every client.
const AUTHORITY_NOTICE_MS: u64 = 90 * 24 * HOUR_MS;
/// Maximum age of the last backup. A daily backup may take most of a day, or fail once.
const BACKUP_AGE_MAX_MS: u64 = 50 * HOUR_MS;

impl<E: Env> Service<E> {
    pub(super) fn cluster_findings(&self) -> Vec<Finding> {
        let mut findings = expiring(&self.status().nodes, self.now_ms());
        if !self.inner.attention.is_development.load(Ordering::Relaxed) {
            findings.extend(self.overdue_backup());
            findings.extend(self.missing_root());
        }
        findings.extend(self.missing_spares());
        findings
    }

    fn missing_spares(&self) -> Vec<Finding> {
        let mut rows = self.shards().meta().view(|machine| machine.node_rows());
        rows.retain(|row| row.expects_spares && row.spares.is_empty() && row.state() != NodeState::Removed);
        let finding = |name: String| Finding {
            kind: Kind::NoSpare,
            audience: Audience::Nobody,
            problem: format!("node {name} has no spare left, so it cannot heal if it loses its disk"),
            object: name,
            remedy:
                "run `unibusctl node spares --plan plan/`; if the plan's spares are used up, first deploy a bundle \
                     with more, from `unibus-node plan --out plan/ --bundle FILE --spares N`"
                    .into(),
        };
        rows.into_iter().filter_map(|row| row.node).map(|node| finding(node.name)).collect()
    }

    /// The start of the newest recorded backup; 0 if there is none.
    pub(super) fn last_backup_ms(&self) -> u64 {
        self.shards().meta().view(|machine| machine.cluster()).map_or(0, |cluster| cluster.backup_ms)
    }

    fn overdue_backup(&self) -> Option<Finding> {
        let backup_ms = self.last_backup_ms();
        // The audit log begins with the first user.
        let installed_ms = || self.shards().meta().view(|machine| machine.audit(0, 1).pop()).map(|entry| entry.time_ms);
        let age_ms = self.now_ms().saturating_sub(if backup_ms > 0 { backup_ms } else { installed_ms()? });
        (self.shards().feature_level() >= BACKUP_TIMES_LEVEL && age_ms > BACKUP_AGE_MAX_MS).then(|| Finding {
            kind: Kind::Backup,
            audience: Audience::Nobody,
            object: String::new(),
            problem: match backup_ms {
                0 => "the cluster has no record of a complete backup".into(),
                _ => format!("the last complete backup is {} old", rough(age_ms)),
            },
            remedy: "run `unibusctl backup create DIR` every day, with a unibusctl that is as new as the nodes".into(),
        })
    }

    fn missing_root(&self) -> Option<Finding> {
        let lacks_root = self.shards().meta().view(|machine| machine.root()).is_none();
        (self.shards().feature_level() >= CERTIFICATES_LEVEL && lacks_root).then(|| Finding {
            kind: Kind::NoRoot,
            audience: Audience::Nobody,
            object: String::new(),
            problem:
                "the cluster has no root, so new devices take the nodes' word for keys, and rooms get no spare admin"
                    .into(),
            remedy: "run `unibusctl trust init`".into(),
        })
    }
}

/// One item for each node with a certificate that expires soon, and one for the authorities, which all nodes share.
fn expiring(nodes: &[NodeStatus], now_ms: u64) -> Vec<Finding> {
    let ends = |expires_ms: u64| match expires_ms.checked_sub(now_ms) {
        Some(left_ms) => format!("expires in {}", rough(left_ms)),
        None => format!("expired {} ago", rough(now_ms - expires_ms)),
    };
    let of_node = |node: &NodeStatus| {
        let expires_ms = node.certificates.iter().map(|certificate| certificate.expires_ms).min()?;
        let remedy = match expires_ms > now_ms {
            true => "run `unibusctl cert rotate` on the machine that has the folder from `unibus-node plan`",
            false => {
                "run `unibus-node plan --out plan/ --renew certificates`, and copy the node's *.crt and *.key files from \
                 that folder to its host"
            }
        };
        (expires_ms < now_ms + CERTIFICATE_NOTICE_MS).then(|| Finding {
            kind: Kind::Certificate,
            audience: Audience::Everybody,
            object: node.name.clone(),
            problem: format!("a certificate of node {} {}", node.name, ends(expires_ms)),
            remedy: remedy.into(),
        })
    };

    let authorities = nodes.iter().flat_map(|node| &node.certificates).map(|it| it.authority_expires_ms);
    let first_ms = authorities.filter(|expires_ms| (1..now_ms + AUTHORITY_NOTICE_MS).contains(expires_ms)).min();
    let authority = first_ms.map(|expires_ms| Finding {
        kind: Kind::Authority,
        audience: Audience::Everybody,
        object: String::new(),
        problem: format!("a certificate authority of the cluster {}", ends(expires_ms)),
        remedy: "run `unibus-node plan --out plan/ --renew authorities`, and follow the steps that it prints".into(),
    });
    nodes.iter().filter_map(of_node).chain(authority).collect()
}
