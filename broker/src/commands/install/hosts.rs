//! Inspects the hosts of a cluster over ssh, gives each a bundle with only its own node's keys, and starts the nodes.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use unibus_raft_store::obstacle::is_storage_shortage;

use super::readiness::has_storage_shortage;
use super::{Editions, data_dir, edition_of, first_admin, pack};
use crate::commands::bundled::{INSTALLED_BUNDLE, INSTALLED_CONFIG};
use crate::commands::ctl::NodeStatus;
use crate::commands::ssh::{Input, run_as_root};
use crate::setup::bundle::Bundle;
use crate::setup::plan::{self, Host, HostList, Ledger, PackOptions};

/// The file from which the package's unit reads the permission to form. A reboot removes it.
const FORM_FILE: &str = "/run/unibus-first-start";
/// A file that exists while the node runs with other settings than its bundle has.
const RESTART_FILE: &str = "/run/unibus-restart";
/// Time for which a sound node may be unready, because its groups elect leaders.
const ELECTION_TIME: Duration = Duration::from_secs(3);
/// Number of lines that are shown from the log of a node that does not run. They cover one attempt to start it.
const LOG_LINES: usize = 10;

/// The hosts of a list, as far as they can be reached. It is empty if the operator deploys the bundle.
#[derive(Default)]
pub(super) struct Hosts {
    reached: Vec<Inspected>,
    /// The reasons why the other hosts were not reached, by the names of their nodes.
    unreached: BTreeMap<String, String>,
}

/// A host, and what was found on it.
struct Inspected {
    entry: Host,
    has_package: bool,
    has_node_toml: bool,
    has_data: bool,
    has_foreign_files: bool,
    may_form: bool,
    needs_restart: bool,
    /// `None` if the host has no bundle, or a damaged one.
    bundle: Option<Bundle>,
}

impl Hosts {
    /// Checks that each host can take its node from the plan in `out`, which has `ledger` if it exists. Changes
    /// nothing. Unless all hosts are `required`, one that cannot be reached is left out.
    pub fn inspect(list: &HostList, ledger: Option<&Ledger>, out: &Path, required: bool) -> Result<Self, String> {
        let mut hosts = Self::default();
        for entry in &list.cluster.node {
            match Inspected::of(entry) {
                Ok(host) => hosts.reached.push(host),
                Err(why) => drop(hosts.unreached.insert(entry.name.clone(), describe(entry, &why))),
            }
        }

        let mut problems = hosts.find_problems(ledger, out);
        if !hosts.are_all_reached() && (required || hosts.reached.is_empty()) {
            problems.extend(hosts.unreached.values().cloned());
            problems.push("expected ssh as root, or with sudo".into());
        }
        if hosts.reached.is_empty() {
            problems.push("without ssh, pass --bundle FILE, and deploy that file yourself".into());
        }
        refuse(&problems)?;
        hosts.unreached.values().for_each(|host| eprintln!("warning: leaving out {host}"));
        Ok(hosts)
    }

    /// Repeats the checks of [`inspect`](Self::inspect) for the plan as it is now.
    pub fn check_again(&self, out: &Path) -> Result<(), String> {
        let ledger = Ledger::load(out).map_err(|error| error.to_string())?;
        refuse(&self.find_problems(Some(&ledger), out))
    }

    fn find_problems(&self, ledger: Option<&Ledger>, out: &Path) -> Vec<String> {
        let problem_of = |host: &Inspected| Some(describe(&host.entry, &host.check(ledger, out).err()?));
        self.reached.iter().filter_map(problem_of).collect()
    }

    /// Fails if the host of a node with one of these `names` was left out.
    pub fn require_reached(&self, names: &[String]) -> Result<(), String> {
        let found = names.iter().find_map(|name| self.unreached.get(name));
        found.map_or(Ok(()), |why| Err(format!("reach a host; nothing was changed:\n  {why}")))
    }

    pub fn are_all_reached(&self) -> bool {
        self.unreached.is_empty()
    }

    /// Gives each host its data directory, its bundle and any restored data, and starts its node. A host that fails
    /// does not keep these from the others.
    pub fn deploy(&mut self, out: &Path, packing: &PackOptions) -> Result<Editions, String> {
        // No host gets a bundle unless all can be written.
        let pack_for =
            |host: &Inspected| pack(out, &PackOptions { only: Some(host.entry.name.clone()), ..packing.clone() });
        let bundles = self.reached.iter().map(pack_for).collect::<Result<Vec<_>, _>>()?;
        let form_until = first_admin::permission_to_form(out);

        let mut editions = Editions::new();
        let mut failures = Vec::new();
        for (host, bundle) in self.reached.iter_mut().zip(bundles) {
            editions.insert(host.entry.name.clone(), edition_of(&bundle));
            failures.extend(host.deploy(bundle, out, form_until.as_deref()).err());
        }
        if failures.is_empty() { Ok(editions) } else { Err(failures.join("\n")) }
    }

    pub fn withdraw_permission_to_form(&self) -> Result<(), String> {
        let mut permitted = self.reached.iter().filter(|host| host.may_form);
        permitted.try_for_each(|host| host.run("end the first start", &format!("rm -f {FORM_FILE}"), Input::Nothing))
    }

    /// Restarts the nodes whose settings have changed, one at a time. `wait_until_safe` is called with each node's name
    /// before its restart.
    pub fn restart_for_new_settings(
        &self,
        statuses: &[NodeStatus],
        wait_until_safe: impl Fn(&str) -> Result<(), String>,
    ) -> Result<(), String> {
        let mut due = Vec::from_iter(self.reached.iter().filter(|host| host.needs_restart && self.are_all_reached()));
        // A storage shortage holds back the restart of ready nodes, and the new settings may end it.
        due.sort_by_key(|host| !has_storage_shortage(statuses, &host.entry.name));
        for host in due {
            wait_until_safe(&host.entry.name)?;
            host.restart_for_new_settings()?;
        }
        Ok(())
    }

    /// Restarts the nodes that have new settings and are not ready, without waiting. They may never become ready under
    /// their former settings. A node that has only a storage shortage still votes, so it waits for its turn.
    pub fn restart_unready_nodes(&mut self) -> Result<(), String> {
        let is_unready =
            |host: &Inspected| matches!(host.find_obstacle(), Ok(Some(why)) if !why.lines().all(is_storage_shortage));
        // All are chosen before the first restart, which could make a sound node unready.
        let mut unready = Vec::from_iter(self.reached.iter_mut().filter(|host| host.needs_restart && is_unready(host)));
        if !unready.is_empty() {
            std::thread::sleep(ELECTION_TIME);
            unready.retain(|host| is_unready(host));
        }

        for host in unready {
            host.restart_for_new_settings()?;
            host.needs_restart = false;
        }
        Ok(())
    }

    /// Prints why nodes are not ready, as their hosts tell it.
    pub fn show_unready_nodes(&self) {
        for host in &self.reached {
            if let Some(why) = host.find_obstacle().unwrap_or_else(Some) {
                eprintln!("{}", describe(&host.entry, &why));
            }
        }
    }

    /// Fails if a host was left out.
    pub fn report_unreached(&self) -> Result<(), String> {
        if self.are_all_reached() {
            return Ok(());
        }
        Err(format!(
            "these hosts got no bundle, and no voting node was restarted for new settings:\n  {}\nrun this command \
             again once they answer. If a host is lost for good, run `unibusctl node remove NAME`, and list a new host \
             for that name",
            Vec::from_iter(self.unreached.values().cloned()).join("\n  ")
        ))
    }
}

/// Puts the names of a node and its host before `why`, and indents the further lines.
fn describe(entry: &Host, why: &str) -> String {
    format!("{} ({}): {}", entry.name, entry.host, why.replace('\n', "\n    "))
}

fn refuse(problems: &[String]) -> Result<(), String> {
    if problems.is_empty() {
        return Ok(());
    }
    Err(format!("inspect the hosts; nothing was changed:\n  {}", problems.join("\n  ")))
}

impl Inspected {
    fn of(entry: &Host) -> Result<Self, String> {
        let tests = [
            ("package", format!("systemctl cat unibus-node 2>/dev/null | grep -q {FORM_FILE}")),
            ("folder", format!("[ -e {INSTALLED_CONFIG} ]")),
            ("data", data_dir::test_for_data(&entry.data_dir)),
            ("foreign", data_dir::test_for_foreign_files(&entry.data_dir)),
            ("form", format!("[ -e {FORM_FILE} ]")),
            ("restart", format!("[ -e {RESTART_FILE} ]")),
        ];
        // A login script may print lines of its own.
        let tests = tests.map(|(fact, test)| format!("if {test}; then echo found:{fact}; fi; ")).concat();
        let script = format!("{tests}echo found:end; if [ -e {INSTALLED_BUNDLE} ]; then cat {INSTALLED_BUNDLE}; fi");
        let answer = run_as_root(&entry.host, &script, Input::Nothing)?;
        let (facts, bundle) = answer.split_once("found:end\n").ok_or("its shell did not run `sh`")?;
        let has = |fact: &str| facts.contains(&format!("found:{fact}\n"));
        Ok(Self {
            entry: entry.clone(),
            has_package: has("package"),
            has_node_toml: has("folder"),
            has_data: has("data"),
            has_foreign_files: has("foreign"),
            may_form: has("form"),
            needs_restart: has("restart"),
            bundle: Bundle::parse(bundle).ok(),
        })
    }

    /// Checks that this host can take its node from the plan in `out`.
    fn check(&self, ledger: Option<&Ledger>, out: &Path) -> Result<(), String> {
        let Host { name, data_dir, .. } = &self.entry;
        if !self.has_package {
            return Err("found no unibus package of this version; install it".into());
        }
        data_dir::check_path(data_dir)?;
        if self.has_foreign_files && !self.has_data {
            return Err(format!(
                "data_dir: {} has other files, expected a directory for the node alone, such as {}",
                data_dir.display(),
                data_dir.join("unibus").display()
            ));
        }
        if self.has_node_toml && self.bundle.is_none() {
            return Err(format!(
                "it runs a node from {INSTALLED_CONFIG}; convert that node as \"Upgrades\" in the manual says or, if its \
                 cluster is gone for good, purge the package and install it again"
            ));
        }
        let deployed = self.bundle.as_ref().and_then(|bundle| Some((bundle, Ledger::of_bundle(bundle)?)));
        if let Some((bundle, theirs)) = &deployed {
            let cluster = theirs.cluster_id(out).map_err(|error| error.to_string())?;
            let Some(ledger) = ledger.filter(|ledger| ledger.cluster_id(out).is_ok_and(|own| own == cluster)) else {
                return Err(format!(
                    "it has a node of cluster {cluster}; pass that cluster's plan with --out or, if the cluster is gone \
                     for good, purge the package and install it again"
                ));
            };
            if let Some(lag) = plan::describe_lag(ledger, &out.join("ca"), bundle).map_err(|error| error.to_string())? {
                return Err(format!(
                    "its bundle has {lag}, which the plan in {} lacks; pass the newest plan with --out: after a \
                     restore, that is the folder that `restore` wrote",
                    out.display()
                ));
            }
            let runs_here = |(other, id, host): &(&str, u64, &str)| {
                other != name && *host == self.entry.host && theirs.current(other).is_some_and(|node| node.id == *id)
            };
            if let Some((other, ..)) = ledger.hosts().find(runs_here).filter(|_| self.has_data) {
                return Err(format!(
                    "it runs the cluster's node {other}, expected {name}; correct the list of hosts, or first run \
                     `unibusctl node remove {other}`"
                ));
            }
        }

        // Data stays only with the node for which the host already has a bundle, or with a disk that has moved.
        let planned = ledger.and_then(|ledger| ledger.current(name)).map(|node| node.id);
        let is_own = match &deployed {
            Some((bundle, theirs)) => {
                bundle.names().contains(&&**name) && theirs.current(name).map(|node| node.id) == planned
            }
            None => planned.is_some() && !first_admin::is_unfinished(out) && !self.restored_data(out).exists(),
        };
        if self.has_data && !is_own {
            return Err(format!(
                "{} has the data of another node, expected a blank directory; if that node is gone for good, run \
                 `systemctl stop unibus-node` there, and move the data away",
                data_dir.display()
            ));
        }
        Ok(())
    }

    fn restored_data(&self, out: &Path) -> PathBuf {
        out.join(&self.entry.name).join(plan::RESTORED_DIR)
    }

    fn run(&self, step: &str, script: &str, input: Input<'_>) -> Result<(), String> {
        let failed = |why| {
            let failure = describe(&self.entry, &format!("{step}: {why}"));
            format!("{failure}\nonce that is mended, run this command again")
        };
        run_as_root(&self.entry.host, script, input).map(drop).map_err(failed)
    }

    /// Returns why the node is not ready, in its own words; `None` if it is ready. Fails if the host does not answer.
    fn find_obstacle(&self) -> Result<Option<String>, String> {
        let script = format!(
            "if why=$(unibus-node probe readyz --bundle {INSTALLED_BUNDLE}); then exit 0; fi; echo found:unready; \
             if [ -n \"$why\" ]; then echo \"$why\"; else echo the node does not answer, and its log ends with:; \
             journalctl --unit unibus-node --lines {LOG_LINES} --output cat || true; fi"
        );
        let answer = run_as_root(&self.entry.host, &script, Input::Nothing)?;
        Ok(answer.split_once("found:unready\n").map(|(_, why)| why.trim().to_owned()))
    }

    fn deploy(&mut self, bundle: Bundle, out: &Path, form_until: Option<&str>) -> Result<(), String> {
        self.run("prepare the data directory", &data_dir::script_to_prepare(&self.entry.data_dir), Input::Nothing)?;
        self.send_bundle(bundle)?;
        self.fill_with_restored_data(out)?;
        self.start(form_until)
    }

    fn send_bundle(&mut self, bundle: Bundle) -> Result<(), String> {
        if self.bundle.as_ref().is_some_and(|deployed| edition_of(deployed) == edition_of(&bundle)) {
            return Ok(());
        }
        let settings = Path::new(&self.entry.name).join("node.toml");
        let has_other_settings = self.bundle.as_ref().is_some_and(|it| it.get(&settings) != bundle.get(&settings));
        let line = bundle.to_line();
        let new = format!("{INSTALLED_BUNDLE}.new");

        let mut steps = vec!["umask 022; mkdir -p /etc/unibus".to_owned()];
        // The node's user can write in that directory, so the new file must not be a link that it has left.
        steps.push(format!("rm -f {new}; umask 277; set -C; cat >{new}; set +C; umask 077"));
        // An interrupted ssh ends the input early.
        steps.push(format!("[ $(wc -c <{new}) = {} ]; chown -h unibus:unibus {new}; sync {new}", line.len()));
        if has_other_settings && self.has_data {
            steps.push(format!("touch {RESTART_FILE}"));
            self.needs_restart = true;
        }
        steps.push(format!("mv -T {new} {INSTALLED_BUNDLE}"));
        self.run("send the bundle", &steps.join("; "), Input::Bytes(line.as_bytes()))?;
        eprintln!("{}: has its bundle", self.entry.name);
        self.bundle = Some(bundle);
        Ok(())
    }

    /// Moves the data that `restore` has written for this node to the host. The plan's copy is then deleted, because a
    /// node that started from it a second time could lose acknowledged messages.
    fn fill_with_restored_data(&mut self, out: &Path) -> Result<(), String> {
        let data = self.restored_data(out);
        if !data.exists() {
            return Ok(());
        }
        if !self.has_data {
            let fill = format!("unibus-node restore - --fill --bundle {INSTALLED_BUNDLE}");
            self.run("send the restored data", &fill, Input::Archive(&data, vec![".".into()]))?;
            eprintln!("{}: has its restored data", self.entry.name);
            self.has_data = true;
        }
        fs::remove_dir_all(&data).map_err(|error| format!("remove {}: {error}", data.display()))
    }

    /// Starts the node without waiting for it. A blank node that runs already has read its settings and the permission
    /// to form at its start, so it starts again.
    fn start(&mut self, form_until: Option<&str>) -> Result<(), String> {
        let mut steps =
            Vec::from_iter(form_until.map(|until| format!("echo UNIBUS_NODE_FORM_UNTIL={until} >{FORM_FILE}")));
        self.may_form |= form_until.is_some();
        if !self.has_data {
            steps.push(format!("rm -f {RESTART_FILE}"));
            self.needs_restart = false;
        }
        let verb = if self.has_data { "start" } else { "restart" };
        steps.push(format!("systemctl enable --quiet unibus-node; systemctl {verb} --no-block unibus-node"));
        self.run("start the node", &steps.join("; "), Input::Nothing)
    }

    /// Returns when the former process has ended, so that nobody takes its readiness for that of the new one. The unit
    /// limits the time of a stop, but not that of a start.
    fn restart_for_new_settings(&self) -> Result<(), String> {
        eprintln!("{}: restarting with its new settings", self.entry.name);
        let script =
            format!("systemctl stop unibus-node; rm -f {RESTART_FILE}; systemctl start --no-block unibus-node");
        self.run("restart the node", &script, Input::Nothing)
    }
}
