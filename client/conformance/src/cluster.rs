//! Three real nodes on loopback, their users, and the faults that scenarios cause.

use std::cell::{Cell, RefCell};
use std::ffi::OsStr;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tokio::net::TcpListener;
use tokio::process::Command;
use tokio::sync::Mutex;
use tokio::task::JoinSet;
use tokio::time::timeout;
use unibus_client::testing::DevNode;

use crate::check::{Checked, Failure, TIMEOUT, eventually, require};
use crate::dev::Dev;
use crate::line::Line;

/// Number of nodes.
pub const NODES: usize = 3;
const ALL_NODES: &str = "n1 n2 n3";
/// The cluster's admin, who is a member of no room unless a scenario adds that user.
pub const ADMIN: &str = "admin";
/// The user of the cluster's root, who is the spare admin of new rooms.
pub const SPARE_ADMIN: &str = "recovery";

/// The credentials of a user.
#[derive(Clone)]
pub struct User {
    pub name: String,
    /// The bundle of a service. Any other user has a profile of the same name.
    pub bundle: Option<String>,
    /// The home directory with which `unibusctl` runs.
    pub home: PathBuf,
}

/// A running cluster. Dropping it kills the nodes.
pub struct Cluster {
    bin: PathBuf,
    dir: PathBuf,
    dev: Mutex<Dev>,
    nodes: RefCell<Vec<DevNode>>,
    /// Number of restores, which names the folder of the nodes that were lost last.
    restores: Cell<u32>,
    relays: RefCell<JoinSet<()>>,
    pub admin: User,
}

/// Prepares a program that sees no credentials and no files of the user who runs the suite.
pub fn isolated(program: impl AsRef<OsStr>, home: &Path) -> Command {
    let mut command = Command::new(program);
    for name in std::env::vars_os().filter_map(|(name, _)| name.into_string().ok()) {
        let is_ours = name.starts_with("UNIBUS_") && name != "UNIBUS_LIBRARY";
        if is_ours || name.starts_with("XDG_") || name == "CREDENTIALS_DIRECTORY" {
            command.env_remove(name);
        }
    }
    command.env("HOME", home).current_dir(home).stdin(Stdio::null()).kill_on_drop(true);
    command
}

impl Cluster {
    /// Starts a cluster with the programs in `bin` and its files in `dir`.
    pub async fn start(bin: &Path, dir: &Path) -> Checked<Self> {
        let admin = User { name: ADMIN.into(), bundle: None, home: dir.join(ADMIN) };
        fs::create_dir(&admin.home)?;

        // With one shard for each node, every fault hits a leader.
        let mut command = isolated(bin.join("unibus-node"), &admin.home);
        command.args(["dev", "--shards", &NODES.to_string(), "--dir"]).arg(dir.join("dev"));
        let (dev, nodes) = Dev::start(command).await?;
        Ok(Self {
            bin: bin.into(),
            dir: dir.into(),
            dev: Mutex::new(dev),
            nodes: RefCell::new(nodes),
            restores: Cell::new(0),
            relays: RefCell::default(),
            admin,
        })
    }

    /// The path of `unibus-node`.
    pub fn node_program(&self) -> PathBuf {
        self.bin.join("unibus-node")
    }

    /// The nodes, with their addresses and directories.
    pub fn nodes(&self) -> Vec<DevNode> {
        self.nodes.borrow().clone()
    }

    /// Creates a user with a credential bundle.
    pub async fn add_service(&self, name: &str) -> Checked<User> {
        let bundle = self.ctl(&self.admin, &format!("service new {name} --out -")).await?;
        let home = self.dir.join(name);
        fs::create_dir(&home)?;
        Ok(User { name: name.into(), bundle: Some(bundle.trim().into()), home })
    }

    /// Creates a user with a profile and a key store on disk.
    pub async fn add_person(&self, name: &str) -> Checked<User> {
        self.add_user(name, "person").await
    }

    /// Creates a user whose profile has a device of this kind, and no root.
    pub async fn add_user(&self, name: &str, kind: &str) -> Checked<User> {
        let user = User { name: name.into(), bundle: None, home: self.dir.join(name) };
        fs::create_dir(&user.home)?;
        self.ctl(&user, &format!("identity new {name} --kind {kind} --out .")).await?;
        self.add_profile(&user).await?;
        self.ctl(&self.admin, &format!("user add {name} --key ../{name}/{name}.pub")).await?;
        Ok(user)
    }

    /// Adds a device to a person, and returns the same user with that device's home directory.
    pub async fn add_device(&self, person: &User) -> Checked<User> {
        let name = &person.name;
        let user = User { home: self.dir.join(format!("{name}-laptop")), ..person.clone() };
        fs::create_dir(&user.home)?;
        self.ctl(person, &format!("device add --out ../{name}-laptop/{name}.identity")).await?;
        self.add_profile(&user).await?;
        self.ctl(&user, "whoami").await?;
        Ok(user)
    }

    async fn add_profile(&self, user: &User) -> Checked {
        let name = &user.name;
        fs::copy(self.dir.join("dev/n1/client-ca.crt"), user.home.join("ca.crt"))?;
        let nodes: String = self.nodes().iter().map(|node| format!(" --node {}", node.client)).collect();
        self.ctl(user, &format!("profile add {name} --identity {name}.identity --ca ca.crt{nodes}")).await.map(drop)
    }

    /// Runs `unibusctl` as a user and returns its output. Spaces separate the arguments.
    pub async fn ctl(&self, user: &User, arguments: &str) -> Checked<String> {
        let mut command = isolated(self.bin.join("unibusctl"), &user.home);
        command.envs(user.bundle.iter().map(|bundle| ("UNIBUS_CREDENTIALS", bundle)));
        output(command, &format!("unibusctl as {}", user.name), arguments).await
    }

    /// Revokes a user, and waits until every node has confirmed that. An election in any shard delays its confirmation.
    pub async fn revoke(&self, name: &str) -> Checked {
        let is_confirmed = async || match self.ctl(&self.admin, &format!("user revoke {name} --yes")).await {
            Err(Failure(reason)) if reason.contains("not every node has confirmed") => Ok(false),
            result => result.map(|_| true),
        };
        eventually(&format!("every node has confirmed that {name} is revoked"), is_confirmed).await
    }

    /// Runs `unibusctl` with `--json`, and returns its only object.
    pub async fn ctl_json(&self, user: &User, arguments: &str) -> Checked<Value> {
        Ok(serde_json::from_str(&self.ctl(user, &format!("--json {arguments}")).await?)?)
    }

    /// Runs a Bash script in the admin's home directory. The programs are on its path, and `BIN` is their directory.
    pub async fn script(&self, path: &str) -> Checked {
        let mut command = isolated("bash", &self.admin.home);
        let path_variable = format!("{}:{}", self.bin.display(), std::env::var("PATH")?);
        command.env("BIN", &self.bin).env("PATH", path_variable);
        output(command, "bash", path).await.map(drop)
    }

    async fn node_command(&self, arguments: &str) -> Checked {
        output(isolated(self.node_program(), &self.dir), "unibus-node", arguments).await.map(drop)
    }

    /// Runs a command of `dev` for the named nodes. Fails if a node has crashed, which a restart by `dev` would hide.
    async fn control(&self, verb: &str, names: &str) -> Checked {
        let nodes = self.dev.lock().await.run(format!("{verb} {names}")).await?;
        for (before, now) in self.nodes.replace(nodes.clone()).iter().zip(&nodes) {
            let is_killed = verb == "kill" && names.contains(&now.name);
            let complaint = format!("{} has ended by itself; --keep keeps its log", now.name);
            require(is_killed || before.pid.is_none() || before.pid == now.pid, complaint)?;
        }
        Ok(())
    }

    /// Starts the nodes that do not run, and waits until all are ready.
    async fn start_all(&self) -> Checked {
        self.control("start", ALL_NODES).await
    }

    /// Kills a node with SIGKILL.
    pub async fn kill(&self, node: usize) -> Checked {
        self.control("kill", &self.nodes()[node].name).await
    }

    /// Sends a signal to a node, if it runs.
    pub fn signal(&self, node: usize, signal: Signal) -> Checked {
        let DevNode { name, pid, .. } = &self.nodes()[node];
        let sent = pid.and_then(Pid::from_raw).map_or(Ok(()), |pid| kill_process(pid, signal));
        Ok(sent.map_err(|why| format!("signal {name}: {why}; --keep keeps its log"))?)
    }

    async fn kill_all(&self) -> Checked {
        self.control("kill", ALL_NODES).await
    }

    /// Takes a backup for [`restore`](Self::restore).
    pub async fn back_up(&self) -> Checked {
        self.ctl(&self.admin, "backup create ../backup").await.map(drop)
    }

    /// Replaces all nodes by new ones with the data of the last backup and the same addresses.
    pub async fn restore(&self) -> Checked {
        self.kill_all().await?;

        let mut hosts = format!("shards = {NODES}\n");
        for DevNode { name, client, peer, admin, .. } in self.nodes() {
            let [client, peer, admin] = [client, peer, admin].map(|address| address.port());
            hosts += &format!(
                "[[node]]\nname = \"{name}\"\nhost = \"127.0.0.1\"\ndata_dir = \"data\"\nclient_port = {client}\n\
                 peer_port = {peer}\nadmin_port = {admin}\n"
            );
        }
        fs::write(self.dir.join("cluster.toml"), hosts)?;
        self.restores.set(self.restores.get() + 1);
        let lost = format!("lost-{}", self.restores.get());
        fs::rename(self.dir.join("dev"), self.dir.join(&lost))?;
        self.node_command(&format!("restore backup --hosts cluster.toml --out dev --ca {lost}/ca")).await?;
        for file in ["admin.identity", "admin.root"] {
            fs::copy(self.dir.join(&lost).join(file), self.dir.join("dev").join(file))?;
        }

        // `dev` also opens the restored cluster.
        self.start_all().await
    }

    /// Restarts the nodes behind relays that have their addresses, so that no client can avoid the line.
    pub async fn put_behind(&self, line: &Arc<Line>) -> Checked {
        self.kill_all().await?;
        for node in self.nodes() {
            // Peers use UDP, so the TCP port of that number is free.
            listen_for_clients(&node, node.peer.port())?;
            let listener = TcpListener::bind(node.client).await?;
            self.relays.borrow_mut().spawn(line.clone().relay(listener, node.peer.port()));
        }
        self.start_all().await
    }

    /// Undoes the faults that a scenario has left.
    pub async fn heal(&self) -> Checked {
        let mut relays = self.relays.take();
        if !relays.is_empty() {
            relays.shutdown().await;
            self.kill_all().await?;
            self.nodes().iter().try_for_each(|node| listen_for_clients(node, node.client.port()))?;
        }
        for node in 0..NODES {
            self.signal(node, Signal::CONT)?;
        }
        self.start_all().await
    }
}

impl Drop for Cluster {
    /// Nodes that shut down in order would still write to the directory while it is deleted.
    fn drop(&mut self) {
        for node in 0..NODES {
            self.signal(node, Signal::KILL).ok();
        }
    }
}

/// Sets the port on which a node listens from its next start on. The address that clients are told stays the same.
fn listen_for_clients(node: &DevNode, port: u16) -> Checked {
    let path = node.dir.join("node.toml");
    let config = fs::read_to_string(&path)?;
    // The table `listen` precedes the list of all nodes.
    let line = config.lines().find(|line| line.starts_with("client = ")).ok_or("node.toml has no listen.client")?;
    Ok(fs::write(path, config.replacen(line, &format!("client = \"127.0.0.1:{port}\""), 1))?)
}

async fn output(mut command: Command, program: &str, arguments: &str) -> Checked<String> {
    let step = format!("{program}: {arguments}");
    let ended = timeout(TIMEOUT, command.args(arguments.split(' ')).output()).await;
    let output =
        ended.map_err(|_| format!("{step}: no end in {TIMEOUT:?}"))?.map_err(|why| format!("{step}: {why}"))?;
    require(output.status.success(), format!("{step}: {}", String::from_utf8_lossy(&output.stderr).trim()))?;
    Ok(String::from_utf8(output.stdout)?)
}
