//! `unibus-node dev`: runs real nodes as child processes on loopback. Their folders are written by the same code as
//! those of `plan`.
//!
//! The directory holds the files that `plan` writes, each node's data, log and pid, the first admin's identity and the
//! root's credential bundle. The next start resumes the cluster from that directory.
#![allow(clippy::disallowed_methods)] // A tool on a developer's machine: processes, sockets, time.

mod admin;
mod child;
mod first_steps;
mod fresh;
pub mod loopback;
mod root;
mod script;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::fs::FlockOperation;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};
use tokio::time::Instant;
use unibus_proto::limits::SHARDS_DEFAULT;
use unibus_raft_store::identity::WAL_DIR;

use super::args::{Dev, DevOptions};
use crate::api::admin::STARTING_REASON;
use crate::env::SystemRng;
use crate::os;
use crate::setup::config::{self, NodeFile};
use crate::setup::plan::{self, ClusterFile, Host, Tuning};
use child::Child;
use first_steps::Unibusctl;
use loopback::{LOOPBACK, Ports};
use root::TrustCommands;

/// Time within which all nodes must become ready after reading their data. It is generous, because a debug build on a
/// busy machine is slow.
const READY_TIMEOUT: Duration = Duration::from_secs(60);
/// Time after which `dev` prints the nodes that it is still waiting for.
const READY_NOTICE_DELAY: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Datagram size in bytes between the nodes of `unibus-node dev`. Most loopback interfaces allow larger datagrams, but
/// at this size ten of them still fit into one system call.
const LOOPBACK_MTU: u16 = 6_500;
/// Combined size of the IPv4 and UDP headers.
const IP_UDP_HEADER_BYTES: u16 = 28;

/// Runs `unibus-node dev`: starts a local cluster as child processes, and keeps it running until Ctrl-C.
pub(super) async fn run(args: &Dev, options: &DevOptions) -> Result<(), String> {
    run_cluster(args, options, false).await
}

/// Runs a local cluster until Ctrl-C. Once the nodes are ready, publishes and reads one encrypted message as a demo.
pub async fn demo(args: &Dev) -> Result<(), String> {
    run_cluster(args, &DevOptions::default(), true).await
}

async fn run_cluster(args: &Dev, options: &DevOptions, is_demo: bool) -> Result<(), String> {
    let dir = std::path::absolute(&args.dir).map_err(|error| format!("--dir {}: {error}", args.dir.display()))?;
    let unibusctl = Unibusctl::find()?;
    let create = |dir: &Path| create_cluster_dir(dir, args.nodes, options.shards.unwrap_or(SHARDS_DEFAULT));
    if !dir.exists() {
        create(&dir)?;
    } else if args.fresh {
        fresh::replace_cluster(&dir, create)?;
    }
    let _lock = lock_cluster_dir(&dir)?;
    let nodes = load_node_configs(&dir, args.nodes)?;
    let shards = nodes[0].1.cluster.shards;
    if let Some(wanted) = options.shards.filter(|wanted| *wanted != shards) {
        eprintln!(
            "{} already has {shards} shards, which are kept; pass --fresh to delete them with all their data and \
             create {wanted} shards",
            dir.display()
        );
    }

    for (folder, file) in &nodes {
        child::wait_for_leftover_node(folder, file).await?;
    }
    let mut children = Vec::new();
    for (folder, file) in nodes {
        children.push(Child::start(folder, file).map_err(|error| format!("start a node: {error}"))?);
    }

    let (sender, commands) = unbounded_channel();
    let commands = options.json.then_some(commands);
    let mut stop = StopSignals::new().map_err(|error| format!("listen for signals: {error}"))?;
    let outcome = tokio::select! {
        biased;
        () = stop.wait() => Ok(()),
        () = script::read_commands(sender), if options.control => Ok(()),
        outcome = Box::pin(set_up_and_supervise(&dir, &mut children, &unibusctl, is_demo, commands)) => {
            outcome
        }
    };
    eprintln!("stopping {} nodes", children.len());
    child::stop_nodes(children.iter_mut().collect()).await;
    outcome
}

/// Waits until the cluster is ready, sets up its admin and its root, announces it, and then keeps the nodes running.
/// With `commands`, the announcement is a line of JSON for a script.
async fn set_up_and_supervise(
    dir: &Path,
    children: &mut [Child],
    unibusctl: &Unibusctl,
    is_demo: bool,
    commands: Option<UnboundedReceiver<String>>,
) -> Result<(), String> {
    let begun = Instant::now();
    let mut all: Vec<&mut Child> = children.iter_mut().collect();
    let outside = wait_until_ready(async || poll_readiness(&mut all).await).await?;
    let inside: Vec<&Child> = children.iter().filter(|child| !outside.contains_key(child.name())).collect();
    let admin = admin::ensure_admin_and_profile(dir, &inside).await?;
    let trust = TrustCommands { unibusctl: unibusctl.path(), admin: &admin, dir };
    trust.prepare_cluster(&inside[0].socket()).await?;
    if let Some(commands) = commands {
        if let Some(note) = &admin.note {
            eprintln!("{note}");
        }
        print_non_members(&outside);
        return script::serve_control_commands(children, &trust, commands).await;
    }

    print_node_table(&inside, &admin, begun.elapsed());
    // After a failed demo, the nodes keep running, so that the user can look for the cause.
    let has_room = is_demo
        && unibusctl.publish_and_read_demo_message(&admin).await.inspect_err(|why| eprintln!("{why}\n")).is_ok();
    first_steps::print_suggested_commands(&admin, has_room, inside.first().map(|child| child.pid()));
    print_non_members(&outside);
    child::supervise_nodes(children).await
}

fn print_non_members(outside: &BTreeMap<String, String>) {
    for (name, why) in outside {
        eprintln!("\n{name} is not taking part in the cluster: {}", why.lines().next().unwrap_or_default());
    }
}

/// Waits until all members of the cluster are ready. Returns the nodes that are not members, each with the reason: it
/// was removed, or no admin has admitted it yet.
async fn wait_until_ready(
    mut poll_readiness: impl AsyncFnMut() -> Result<Readiness, String>,
) -> Result<BTreeMap<String, String>, String> {
    let begun = Instant::now();
    let mut last_reading = begun;
    let mut told = false;
    loop {
        let (members, waiting) = poll_readiness().await?;
        if !members.is_empty() && !waiting.keys().any(|name| members.contains(name)) {
            return Ok(waiting);
        }
        let say = |(name, why): (&String, &String)| format!("\n  {name}: {}", why.trim().replace('\n', "; "));
        let missing: String = waiting.iter().map(say).collect();
        // Reading takes as long as the data is large.
        if waiting.values().any(|why| why.contains(STARTING_REASON)) {
            last_reading = Instant::now();
        }
        if last_reading.elapsed() > READY_TIMEOUT {
            return Err(format!("not ready after {} s:{missing}", begun.elapsed().as_secs()));
        }
        if begun.elapsed() > READY_NOTICE_DELAY && !told {
            told = true;
            eprintln!("still waiting:{missing}");
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// The result of one readiness poll: the cluster's members as reported by the ready nodes, and the reason why each
/// other node is not ready.
type Readiness = (BTreeSet<String>, BTreeMap<String, String>);

async fn poll_readiness(children: &mut [&mut Child]) -> Result<Readiness, String> {
    let names: Vec<String> = children.iter().map(|child| child.name().to_owned()).collect();
    let (mut members, mut waiting) = (BTreeSet::new(), BTreeMap::new());
    for child in children {
        if let Some(ended) = child.try_exit_status() {
            let (name, log) = (child.name(), child.log_path());
            return Err(format!("{name} exited during startup ({ended}); {log} says:\n{}", child.last_log_lines()));
        }
        match child.check_readiness(&names).await {
            Ok(known) => members.extend(known),
            Err(why) => drop(waiting.insert(child.name().to_owned(), why)),
        }
    }
    Ok((members, waiting))
}

fn create_cluster_dir(dir: &Path, nodes: u8, shards: u32) -> Result<(), String> {
    let cluster = build_loopback_host_list(nodes, shards).map_err(|error| format!("find free ports: {error}"))?;
    let fits = os::loopback_mtu().is_none_or(|mtu| mtu >= u32::from(LOOPBACK_MTU + IP_UDP_HEADER_BYTES));
    let tuning = Tuning { initial_mtu: fits.then_some(LOOPBACK_MTU), ..Tuning::default() };
    plan::write(&cluster, dir, &SystemRng::default(), &tuning).map(drop).map_err(|error| error.to_string())
}

fn build_loopback_host_list(nodes: u8, shards: u32) -> io::Result<ClusterFile> {
    let host = |(number, ports): (usize, Ports)| Host {
        peer_port: ports.peer,
        client_port: ports.client,
        admin_port: ports.admin,
        data_dir: "data".into(),
        ..Host::new(&format!("n{number}"), LOOPBACK)
    };
    let hosts = (1..).zip(Ports::free(nodes.into())?).map(host).collect();
    Ok(ClusterFile { shards, node: hosts })
}

fn lock_cluster_dir(dir: &Path) -> Result<File, String> {
    let path = dir.join("dev.lock");
    let open = File::options().create(true).truncate(false).write(true).open(&path);
    let file = open.map_err(|error| format!("open {}: {error}", path.display()))?;
    rustix::fs::flock(&file, FlockOperation::NonBlockingLockExclusive).map_err(|_| {
        format!(
            "{} is in use by another `unibus-node dev`: stop it, or choose another directory with --dir",
            dir.display()
        )
    })?;
    Ok(file)
}

fn load_node_configs(dir: &Path, nodes: u8) -> Result<Vec<(PathBuf, NodeFile)>, String> {
    let entries = fs::read_dir(dir).map_err(|error| format!("read {}: {error}", dir.display()))?;
    let folders: BTreeSet<PathBuf> =
        entries.filter_map(|entry| Some(entry.ok()?.path())).filter(|path| path.join("node.toml").exists()).collect();
    if folders.is_empty() {
        return Err(format!(
            "{} was not made by `unibus-node dev`: choose another directory with --dir",
            dir.display()
        ));
    }
    if folders.len() != usize::from(nodes) {
        eprintln!(
            "{} already has {} nodes, which are resumed; pass --fresh to delete them with all their data and create \
             {nodes} nodes",
            dir.display(),
            folders.len()
        );
    }
    let load = |folder: PathBuf| {
        let mut file = config::load(&folder.join("node.toml"), &[]).map_err(|error| error.to_string())?;
        // An absolute `data_dir` is a path on the node's own host, to which this restored data has not been moved.
        if folder.join(plan::RESTORED_DIR).join(WAL_DIR).exists() {
            file.data_dir = plan::RESTORED_DIR.into();
        }
        Ok((folder, file))
    };
    folders.into_iter().map(load).collect()
}

fn print_node_table(children: &[&Child], admin: &admin::Admin, ready: Duration) {
    println!("{} nodes, ready after {:.1} s\n", children.len(), ready.as_secs_f64());
    println!("{:<6}{:<9}{:<23}{:<30}DATA", "NODE", "PID", "CLIENT", "ADMIN");
    for child in children {
        let admin = format!("http://{}", child.file.listen.admin);
        let data = child.folder.join(&child.file.data_dir);
        println!(
            "{:<6}{:<9}{:<23}{:<30}{}",
            child.name(),
            child.pid(),
            child.file.listen.client,
            admin,
            data.display()
        );
    }
    println!("\nAdmin {:?}, profile {} ({})\n", admin.handle, admin.profile_name, admin.profile_path.display());
    if let Some(note) = &admin.note {
        eprintln!("{note}\n");
    }
}

struct StopSignals {
    interrupt: tokio::signal::unix::Signal,
    terminate: tokio::signal::unix::Signal,
}

impl StopSignals {
    fn new() -> io::Result<Self> {
        Ok(Self { interrupt: signal(SignalKind::interrupt())?, terminate: signal(SignalKind::terminate())? })
    }

    async fn wait(&mut self) {
        tokio::select! {
            biased;
            _ = self.interrupt.recv() => {}
            _ = self.terminate.recv() => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_time_limit_begins_when_the_nodes_have_read_their_data() {
        let begun = Instant::now();
        let poll_readiness = async || {
            let why = if begun.elapsed() < Duration::from_secs(100) { STARTING_REASON } else { "no leader" };
            Ok((BTreeSet::new(), BTreeMap::from([("n1".into(), why.into())])))
        };

        assert_eq!(wait_until_ready(poll_readiness).await, Err("not ready after 160 s:\n  n1: no leader".into()));
    }
}
