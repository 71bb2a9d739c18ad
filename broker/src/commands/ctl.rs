//! Asks and changes a plan's running cluster through `unibusctl`, which has the admin's credentials and all client
//! logic.
#![allow(clippy::disallowed_methods)] // A tool for operators: processes and the environment.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::{env, fs, io};

use serde::Deserialize;
use serde::de::DeserializeOwned;
use unibus_host::files::{self, Profile};
use unibus_proto::code::ErrorCode;
use unibus_proto::id::NodeId;

use crate::setup::plan::{self, Ledger, Member};
use crate::setup::tls;

pub(super) const CLI_PROGRAM_NAME: &str = "unibusctl";
/// Time for which a question waits for the cluster. It covers a sign-in over a slow link, and is short because the
/// cluster may be down.
const QUESTION_TIMEOUT: &str = "8s";

/// The exit code with which `unibusctl` says that it has done only a part of its work.
pub(super) const PARTIAL_EXIT_CODE: i32 = 3;

/// The extent to which a command has done its work.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Completion {
    Whole,
    /// The command has printed the steps that remain.
    Partial,
}

/// Finds `unibusctl` beside this executable, or else on the `PATH`.
pub(super) fn find_program() -> Option<PathBuf> {
    find_beside_executable().or_else(find_on_path)
}

pub(super) fn find_beside_executable() -> Option<PathBuf> {
    env::current_exe().ok().map(|own| own.with_file_name(CLI_PROGRAM_NAME)).filter(|path| path.is_file())
}

pub(super) fn find_on_path() -> Option<PathBuf> {
    env::split_paths(&env::var_os("PATH")?).map(|folder| folder.join(CLI_PROGRAM_NAME)).find(|path| path.is_file())
}

/// `unibusctl`, with a profile for the cluster of one plan.
pub(super) struct Ctl {
    program: PathBuf,
    plan: PathBuf,
    pub profile_name: String,
    pub profile: Profile,
}

/// The state of a running cluster's nodes.
pub(super) struct ClusterView {
    /// All nodes that the cluster has ever had, and those that ask to join.
    pub members: Vec<Member>,
    pub statuses: Vec<NodeStatus>,
    /// True if the cluster reports that its access log has not begun, or lacks an active user.
    pub lacks_root: bool,
}

/// The parts of a node's entry in `unibusctl status --json` that a plan needs.
#[derive(Deserialize)]
pub(super) struct NodeStatus {
    pub node_id: u64,
    pub name: String,
    pub reachable: bool,
    pub not_ready: Vec<String>,
    /// The edition of the node's bundle; `None` if the node has no bundle.
    pub bundle_edition: Option<String>,
    pub links: Vec<LinkStatus>,
}

/// A node's report on its link to another node.
#[derive(Deserialize)]
pub(super) struct LinkStatus {
    pub node_id: u64,
    /// 0 while the other node is heard.
    pub silent_seconds: u64,
}

impl Ctl {
    /// Chooses a profile that trusts an authority of the plan in `out`, so that no other cluster is ever asked. The
    /// profile that is in use comes first.
    pub fn for_plan(out: &Path) -> Result<Self, String> {
        let program = find_program().ok_or("found no unibusctl beside this program or on the PATH")?;
        let ca = plan::client_ca_file(out).map_err(|error| error.to_string())?;
        let authorities = tls::load_chain(&ca).map_err(|error| error.to_string())?;
        let config = files::config_dir().unwrap_or_default();
        for (profile_name, profile) in load_profiles(&config) {
            if tls::load_chain(&profile.ca).is_ok_and(|trusted| trusted.iter().any(|it| authorities.contains(it))) {
                return Ok(Self { program, plan: out.into(), profile_name, profile });
            }
        }
        Err(format!(
            "found no profile for the cluster of {}; add one for an admin: unibusctl profile add NAME --identity FILE \
             --ca {} --node HOST:PORT",
            out.display(),
            ca.display()
        ))
    }

    /// Adds the addresses `new` to the profile, which may have no other that still answers, and removes those in `gone`.
    pub fn update_profile(&self, new: &[String], gone: &[String]) -> Result<(), String> {
        if new.is_empty() {
            return Ok(());
        }
        let mut profile = self.profile.clone();
        profile.nodes.retain(|address| !gone.contains(address) && !new.contains(address));
        profile.nodes.extend_from_slice(new);
        let path = files::profile_path(&files::config_dir().unwrap_or_default(), &self.profile_name);
        profile.save(&path).map_err(|error| error.to_string())
    }

    /// Runs a command without questions, and returns its output. Its warnings are passed on.
    pub fn run(&self, arguments: &[&str]) -> Result<String, String> {
        self.run_unconfirmed(&[&["--yes"], arguments].concat())
    }

    /// Like [`run`](Self::run), but every question of the command is declined.
    pub fn run_unconfirmed(&self, arguments: &[&str]) -> Result<String, String> {
        self.attempt(arguments).map_err(|reported| reported.message)
    }

    /// Runs a command that asks the operator questions, unless `is_confirmed`. All its output goes to standard error.
    pub fn run_in_terminal(&self, arguments: &[&str], is_confirmed: bool) -> Result<Completion, String> {
        let mut command = Command::new(&self.program);
        command.args(["--profile", &self.profile_name]).args(arguments).args(is_confirmed.then_some("--yes"));
        command.stdout(io::stderr());
        match command.status() {
            Ok(status) if status.success() => Ok(Completion::Whole),
            Ok(status) if status.code() == Some(PARTIAL_EXIT_CODE) => Ok(Completion::Partial),
            Ok(status) => Err(format!("{CLI_PROGRAM_NAME} ended with {status}, for the reason above")),
            Err(error) => Err(format!("run {}: {error}", self.program.display())),
        }
    }

    fn attempt(&self, arguments: &[&str]) -> Result<String, Reported> {
        let uncoded = |message: String| Reported { message, ..Reported::default() };
        let mut command = Command::new(&self.program);
        command.args(["--profile", &self.profile_name]).args(arguments).stdin(Stdio::null());
        let output = command.output().map_err(|error| uncoded(format!("run {}: {error}", self.program.display())))?;
        let said = String::from_utf8_lossy(&output.stderr);
        let printed = String::from_utf8_lossy(&output.stdout).into_owned();
        if output.status.success() {
            said.lines().filter(|line| line.starts_with("warning:")).for_each(|line| eprintln!("{line}"));
            return Ok(printed);
        }
        let last = said.lines().last().and_then(|line| serde_json::from_str(line).ok());
        Err(Reported { printed, ..last.unwrap_or_else(|| uncoded(said.trim().to_owned())) })
    }

    /// Returns the reason if the cluster answers, but refuses the profile's user. Waiting does not mend that.
    pub fn find_refusal(&self) -> Option<String> {
        let reported = self.attempt(&["--json", "--timeout", QUESTION_TIMEOUT, "node", "list"]).err()?;
        let refusals = [ErrorCode::Invalid, ErrorCode::Unauthenticated, ErrorCode::Forbidden];
        refusals.iter().any(|code| code.as_str() == reported.code).then_some(reported.message)
    }

    /// Runs a command that takes the plan's folder.
    fn run_on_plan(&self, arguments: &[&str]) -> Result<String, String> {
        self.run(&[arguments, &["--plan", &self.plan.to_string_lossy()]].concat())
    }

    fn ask<T: DeserializeOwned>(&self, arguments: &[&str]) -> Result<T, String> {
        match self.attempt(&[&["--json", "--timeout", QUESTION_TIMEOUT], arguments].concat()) {
            Ok(answer) => serde_json::from_str(&answer).map_err(|_| "unibusctl is older than unibus-node".into()),
            // `status` fails for a cluster that has problems, which it describes all the same.
            Err(reported) => serde_json::from_str(&reported.printed).map_err(|_| reported.message),
        }
    }

    /// Asks the cluster for its nodes. The error says why there is no answer from the plan's cluster.
    pub fn view(&self) -> Result<ClusterView, String> {
        #[derive(Deserialize)]
        struct Status {
            cluster_id: String,
            nodes: Vec<NodeStatus>,
            attention: Option<Attention>,
        }
        #[derive(Deserialize)]
        struct Attention {
            totals: BTreeMap<String, u64>,
        }
        #[derive(Deserialize)]
        struct List {
            nodes: Vec<Member>,
        }

        let ledger = Ledger::load(&self.plan).map_err(|error| error.to_string())?;
        let cluster = ledger.cluster_id(&self.plan).map_err(|error| error.to_string())?;
        let status: Status = self.ask(&["status"])?;
        let members = self.ask::<List>(&["node", "list", "--all"])?.nodes;
        if status.cluster_id != cluster.to_string() {
            return Err(format!("found cluster {}, expected {cluster}", status.cluster_id));
        }
        if members.iter().all(|member| ledger.is_before_restore(NodeId(member.node_id))) {
            return Err("the nodes that answer are from before the restore that wrote this plan".into());
        }
        let lacks_root = status.attention.is_some_and(|attention| attention.totals.contains_key("no-root"));
        Ok(ClusterView { members, statuses: status.nodes, lacks_root })
    }

    /// Fails while a node has joined only some of the Raft groups. The error tells its progress.
    pub fn require_complete_membership(&self) -> Result<(), String> {
        #[derive(Deserialize)]
        struct List {
            nodes: Vec<Progress>,
            moving: Vec<String>,
        }
        #[derive(Deserialize)]
        struct Progress {
            name: String,
            state: String,
            groups_moved: u32,
            groups: u32,
        }

        let list: List = self.ask(&["node", "list"])?;
        let joining = list.nodes.iter().find(|node| node.state == "voter" && node.groups_moved < node.groups);
        let Some(Progress { name, groups_moved, groups, .. }) = joining else { return Ok(()) };
        let obstacle = list.moving.first().map(|why| format!("; {why}")).unwrap_or_default();
        Err(format!("{name} has joined {groups_moved} of {groups} groups{obstacle}"))
    }

    /// Brings the plan up to date with the cluster, and returns the cluster's nodes. Fails if the plan is an outdated
    /// copy. A cluster that does not answer may need the plan in order to start, so that only gives a note and `None`.
    pub fn follow_cluster(&self) -> Result<Option<ClusterView>, String> {
        self.follow_view(self.view())
    }

    /// Like [`follow_cluster`](Self::follow_cluster), with the result of a call of [`view`](Self::view).
    pub fn follow_view(&self, view: Result<ClusterView, String>) -> Result<Option<ClusterView>, String> {
        let view = view.inspect_err(|why| eprintln!("note: the plan was not compared with its cluster: {why}"));
        let Ok(view) = view else { return Ok(None) };
        for change in plan::follow_cluster(&view.members, &self.plan).map_err(|error| error.to_string())? {
            eprintln!("the plan now knows that {change}");
        }
        Ok(Some(view))
    }

    /// Registers the plan's new spares. Returns false if that is left to an admin, because one has turned healing off,
    /// or because a node cannot say whether it is off.
    pub fn register_spares(&self, view: &ClusterView) -> Result<bool, String> {
        let ledger = Ledger::load(&self.plan).map_err(|error| error.to_string())?;
        let holders = || view.members.iter().filter(|member| member.keeps_its_name());
        let is_unknown = view.statuses.iter().any(|node| node.reachable && node.bundle_edition.is_none());
        if is_unknown || holders().any(|member| member.healing_off) {
            return Ok(false);
        }
        let lacks_spare = |member: &Member| {
            let mut usable = ledger.spares_of(&member.name).filter(|spare| spare.id >= member.spares_from);
            usable.any(|spare| !member.spare_ids.contains(&spare.id))
        };
        if holders().any(lacks_spare) {
            self.run_on_plan(&["node", "spares"])?;
        }
        Ok(true)
    }
}

/// A failure that `unibusctl --json` reports.
#[derive(Default, Deserialize)]
struct Reported {
    code: String,
    message: String,
    /// The standard output of the command.
    #[serde(skip)]
    printed: String,
}

/// Returns the name of the profile that the user has made the default, if there is one.
pub(super) fn read_current_profile(config: &Path) -> Option<String> {
    let text = files::read_credential_text(&config.join("current")).ok()?;
    Some(text.trim().to_owned()).filter(|name| !name.is_empty())
}

/// Returns the user's readable profiles with their names, beginning with those that `unibusctl` would choose.
pub(super) fn load_profiles(config: &Path) -> Vec<(String, Profile)> {
    let entries = fs::read_dir(files::profile_path(config, "any").with_file_name("")).into_iter().flatten().flatten();
    let name = |entry: fs::DirEntry| Some(entry.file_name().to_str()?.strip_suffix(".json")?.to_owned());
    let mut all: Vec<String> = entries.filter_map(name).collect();
    all.sort();
    let chosen = [env::var("UNIBUS_PROFILE").ok(), read_current_profile(config)];
    let names = chosen.into_iter().flatten().map(|name| name.trim().to_owned()).chain(all);
    let load = |name: String| Profile::load(&files::profile_path(config, &name)).ok().map(|profile| (name, profile));
    names.filter_map(load).collect()
}
