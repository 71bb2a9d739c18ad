//! The conditions for which `install` waits. They are only what its next step needs: other problems that `unibusctl
//! status` lists, such as a disk that is filling up or a wrong clock, do not pass by waiting.

use unibus_raft_store::obstacle::is_storage_shortage;

use super::Editions;
use super::hosts::Hosts;
use super::wait::wait;
use crate::commands::ctl::{ClusterView, Ctl, NodeStatus};

/// Waits until each node in `editions` runs from that edition, and is ready or has only a storage shortage.
pub(super) fn wait_until_running(ctl: &Ctl, hosts: &Hosts, editions: &Editions) -> Result<ClusterView, String> {
    wait(hosts, "the nodes", || {
        let view = ctl.view()?;
        require_running(&view.statuses, editions)?;
        if hosts.are_all_reached() {
            // An earlier run may have ended while a node was joining.
            ctl.require_complete_membership()?;
        }
        Ok(view)
    })
}

/// Waits until the cluster can do without the node `name`.
pub(super) fn wait_until_safe_to_restart(ctl: &Ctl, hosts: &Hosts, name: &str) -> Result<(), String> {
    wait(hosts, "the nodes", || require_others_sound(&ctl.view()?.statuses, name))
}

/// Says for each node in `editions` that is not ready why that is so.
pub(super) fn describe_unready_nodes(statuses: &[NodeStatus], editions: &Editions) -> impl Iterator<Item = String> {
    let listed = statuses.iter().filter(|node| editions.contains_key(&node.name));
    listed.filter_map(|node| Some(describe_unready(node, node.not_ready.first()?)))
}

fn require_running(statuses: &[NodeStatus], editions: &Editions) -> Result<(), String> {
    for (name, edition) in editions {
        let found = statuses.iter().find(|node| node.name == *name && node.reachable);
        let node = found.ok_or_else(|| describe_silent(name))?;
        if let Some(why) = node.not_ready.iter().find(|why| !is_storage_shortage(why)) {
            return Err(describe_unready(node, why));
        }
        if node.bundle_edition.as_ref().is_some_and(|loaded| loaded != edition) {
            return Err(format!("{name} has not loaded the new bundle"));
        }
    }
    Ok(())
}

/// Returns true if the node `name` lacks disk space or file descriptors.
pub(super) fn has_storage_shortage(statuses: &[NodeStatus], name: &str) -> bool {
    statuses.iter().any(|node| node.name == name && node.not_ready.iter().any(|why| is_storage_shortage(why)))
}

/// Fails unless all nodes but `name` are ready and hear each other.
///
/// Another node's storage shortage counts, because the new settings may be its cause, and must then not spread. It
/// does not count if `name` has one too: the new settings may be the remedy, and the nodes would wait for each other.
fn require_others_sound(statuses: &[NodeStatus], name: &str) -> Result<(), String> {
    let tolerates_shortage = has_storage_shortage(statuses, name);
    let others = Vec::from_iter(statuses.iter().filter(|node| node.name != name));
    for node in &others {
        if !node.reachable {
            return Err(describe_silent(&node.name));
        }
        if let Some(why) = node.not_ready.iter().find(|why| !(tolerates_shortage && is_storage_shortage(why))) {
            return Err(describe_unready(node, why));
        }
    }

    for node in &others {
        let mut silent = node.links.iter().filter(|link| link.silent_seconds > 0);
        if let Some(unheard) = silent.find_map(|link| others.iter().find(|other| other.node_id == link.node_id)) {
            return Err(format!(
                "{} does not hear {}, and the cluster needs both while {name} restarts; let the firewalls pass UDP \
                 between their peer ports",
                node.name, unheard.name
            ));
        }
    }
    Ok(())
}

fn describe_silent(name: &str) -> String {
    format!("{name} does not answer; its log says why")
}

fn describe_unready(node: &NodeStatus, why: &str) -> String {
    format!("{} is not ready: {why}", node.name)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::ctl::LinkStatus;

    fn ready_nodes() -> [NodeStatus; 3] {
        [1, 2, 3].map(|node_id| NodeStatus {
            node_id,
            name: format!("n{node_id}"),
            reachable: true,
            not_ready: Vec::new(),
            bundle_edition: Some("new".into()),
            links: Vec::new(),
        })
    }

    #[test]
    fn a_full_disk_holds_back_only_the_restart_of_other_nodes() {
        let mut nodes = ready_nodes();
        let editions: Editions = nodes.iter().map(|node| (node.name.clone(), "new".into())).collect();
        nodes[0].not_ready = vec!["takes no new messages: 3 MiB free".into()];

        assert_eq!(require_running(&nodes, &editions), Ok(()));
        assert_eq!(require_others_sound(&nodes, "n1"), Ok(()));
        let why = "n1 is not ready: takes no new messages: 3 MiB free";
        assert_eq!(require_others_sound(&nodes, "n2"), Err(why.into()));
        assert_eq!(Vec::from_iter(describe_unready_nodes(&nodes, &editions)), [why]);

        nodes[0].not_ready.insert(0, "catching up".into());
        assert_eq!(require_running(&nodes, &editions), Err("n1 is not ready: catching up".into()));
    }

    #[test]
    fn nodes_with_full_disks_wait_for_each_other_only_during_a_restart() {
        let mut nodes = ready_nodes();
        nodes[0].not_ready = vec!["takes no new messages: 3 MiB free".into()];
        nodes[1].not_ready = nodes[0].not_ready.clone();
        assert_eq!(["n1", "n2", "n3"].map(|name| require_others_sound(&nodes, name).is_ok()), [true, true, false]);

        nodes[0].not_ready = vec!["shutting down".into()];
        assert_eq!(require_others_sound(&nodes, "n2"), Err("n1 is not ready: shutting down".into()));
    }

    #[test]
    fn a_node_is_restarted_only_while_the_others_hear_each_other() {
        let mut nodes = ready_nodes();
        nodes[0].links = vec![LinkStatus { node_id: 3, silent_seconds: 9 }];
        assert_eq!(["n1", "n3"].map(|name| require_others_sound(&nodes, name)), [Ok(()), Ok(())]);
        assert!(require_others_sound(&nodes, "n2").unwrap_err().starts_with("n1 does not hear n3"));

        nodes[2].reachable = false;
        assert!(require_others_sound(&nodes, "n1").unwrap_err().starts_with("n3 does not answer"));
    }
}
