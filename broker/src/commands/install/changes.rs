//! The nodes that `cluster.toml` adds to a cluster or moves to another host.

use std::io::{BufRead, IsTerminal};
use std::path::Path;

use unibus_host::input::address;

use super::hosts::Hosts;
use super::wait::wait;
use crate::commands::args::Install;
use crate::commands::ctl::{ClusterView, Ctl};
use crate::commands::plan as plan_command;
use crate::env::SystemRng;
use crate::setup::plan::{self, ClusterFile, Host, HostList, Ledger, Tuning};

/// The differences between a list of hosts and its cluster that `install` carries out.
pub(super) struct Changes {
    /// The names of the nodes that have yet to join the cluster.
    added: Vec<String>,
    /// The entries of the nodes that the cluster has on another host, each with its present client address.
    moved: Vec<(Host, String)>,
    /// The list with the moved nodes still on their present hosts.
    unmoved: ClusterFile,
}

impl Changes {
    /// Compares `list` with the plan in `out`, which has followed the cluster if there is a `view` of it. Fails if the
    /// list differs in any other way, or adds a node to a cluster that does not answer. A move needs no answer, because
    /// the former addresses may be gone.
    pub fn find(list: &HostList, view: Option<&ClusterView>, out: &Path) -> Result<Self, String> {
        let ledger = Ledger::load(out).map_err(|error| error.to_string())?;
        let has_joined = |name: &str| {
            let Some(view) = view else { return ledger.current(name).is_some() };
            view.members.iter().any(|member| !member.is_waiting() && ledger.is_id_of(name, member.node_id))
        };
        let host_of = |address: &str| address::split(address).map_or("", |(host, _)| host).to_owned();

        let mut changes = Self { added: Vec::new(), moved: Vec::new(), unmoved: list.cluster.clone() };
        for listed in &mut changes.unmoved.node {
            let Some(node) = ledger.current(&listed.name).filter(|_| has_joined(&listed.name)) else {
                changes.added.push(listed.name.clone());
                continue;
            };
            let host = host_of(&node.client);
            let peer_host = host_of(&node.peer);
            if host != listed.host || peer_host != listed.peer_host_or_host() {
                changes.moved.push((listed.clone(), node.client.clone()));
                listed.host = host;
                listed.peer_host = Some(peer_host);
            }
        }
        ledger.check_host_list(&changes.unmoved).map_err(|error| error.to_string())?;
        if view.is_none() && !changes.added.is_empty() {
            return Err(format!(
                "the list of hosts would add {}, which needs a running cluster; nothing was changed. Run this command \
                 without that entry first or, if no node has ever run, remove {}",
                changes.added.join(", "),
                out.display()
            ));
        }
        Ok(changes)
    }

    /// Returns whether `other` adds or moves only nodes that these changes also add or move.
    pub fn include(&self, other: &Self) -> bool {
        other.names().iter().all(|name| self.names().contains(name))
    }

    /// Returns the new client addresses of the nodes that move.
    pub fn new_client_addresses(&self) -> Vec<String> {
        self.moved.iter().map(|(to, _)| address::join(&to.host, to.client_port)).collect()
    }

    /// Returns the names of all nodes that are added or moved.
    pub fn names(&self) -> Vec<String> {
        self.added.iter().chain(self.moved.iter().map(|(to, _)| &to.name)).cloned().collect()
    }

    fn describe(&self) -> Option<String> {
        let added = self.added.iter().map(|name| format!("add {name}"));
        let moved = self.moved.iter().map(|(to, from)| format!("move {} from {from} to {}", to.name, to.host));
        Some(Vec::from_iter(added.chain(moved)).join(", ")).filter(|what| !what.is_empty())
    }

    /// Asks before nodes are added or moved, because the list may just be older than the cluster.
    pub fn confirm(&self, args: &Install) -> Result<(), String> {
        let Some(what) = self.describe().filter(|_| !args.yes) else { return Ok(()) };
        let list = args.cluster.display();
        eprintln!("{list} differs from the cluster: it would {what}");
        if ask_to_continue()? {
            return Ok(());
        }
        Err(format!("nothing was changed; pass --yes to continue, or correct {list}"))
    }

    /// Gives the plan in `out` the new nodes, addresses, names and settings of `list`.
    pub fn update_plan(&self, list: &HostList, out: &Path) -> Result<(), String> {
        let update = || {
            plan::set_aliases(&list.aliases, out)?;
            plan::share_settings(&list.settings, out)?;
            let (plan, created) = plan::extend(&self.unmoved, out, &SystemRng::default(), &Tuning::default())?;
            if !created.is_empty() {
                plan_command::warn_of_unshared_settings(out, None, "new nodes");
                plan_command::print_firewall_ports(&plan.nodes);
            }
            self.moved.iter().try_for_each(|(to, _)| plan::listen_at(to, out))?;
            plan::certify_names(&list.cluster.node, out)?;
            // With these addresses in their bundles, the nodes find each other before the cluster has recorded them.
            self.moved.iter().try_for_each(|(to, _)| plan::record_move(to, out))
        };
        update().map_err(|error| error.to_string())
    }

    /// Records the new addresses in the cluster. Returns false if no node was to move.
    pub fn move_nodes(&self, ctl: &Ctl, hosts: &Hosts) -> Result<bool, String> {
        for (to, _) in &self.moved {
            eprintln!("{}: moving to {}", to.name, to.host);
            let command = ["node", "move", &to.name, "--host", &to.host, "--peer-host", to.peer_host_or_host()];
            wait(hosts, &format!("{} at its new address", to.name), || ctl.run(&command))?;
        }
        let former: Vec<String> = self.moved.iter().map(|(_, from)| from.clone()).collect();
        ctl.update_profile(&self.new_client_addresses(), &former)?;
        if !self.moved.is_empty() {
            eprintln!("note: services' bundles keep the former addresses until you run `unibusctl service refresh`");
        }
        Ok(!self.moved.is_empty())
    }

    /// Admits the new nodes one after another, each once it asks to join.
    pub fn add_nodes(&self, ctl: &Ctl, hosts: &Hosts) -> Result<(), String> {
        for name in &self.added {
            let asking = wait(hosts, name, || {
                let found = ctl.view()?.members.into_iter().find(|member| member.name == *name && member.is_waiting());
                found.ok_or_else(|| "it has not asked to join; check its log, and that the firewalls pass UDP".into())
            })?;
            eprintln!("{name}: joining, and copying the data");
            // This command may reach a node that has not heard the request yet.
            wait(hosts, name, || ctl.run(&["node", "add", "--no-wait", &asking.node_id.to_string()]))?;
            wait(hosts, name, || ctl.require_complete_membership())?;
        }
        Ok(())
    }
}

/// Asks on the terminal, and returns true if the answer is yes. Returns false if there is no terminal.
fn ask_to_continue() -> Result<bool, String> {
    if !std::io::stdin().is_terminal() {
        return Ok(false);
    }
    eprint!("continue? [y/N] ");
    let mut answer = String::new();
    std::io::stdin().lock().read_line(&mut answer).map_err(|error| format!("read the answer: {error}"))?;
    Ok(matches!(answer.trim(), "y" | "Y" | "yes"))
}
