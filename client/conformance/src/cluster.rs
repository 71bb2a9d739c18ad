//! Three real nodes on loopback, their users, and the faults that scenarios cause.

use std::cell::{Cell, RefCell};
use std::ffi::OsStr;
use std::fs::{self, File};
use std::net::{TcpListener, UdpSocket};
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::sync::Arc;

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::process::{Child, Command};
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::check::{Checked, TIMEOUT, eventually, require};
use crate::line::Line;

/// Number of nodes.
pub const NODES: usize = 3;
/// The cluster's admin, who is a member of no room unless a scenario adds that user.
pub const ADMIN: &str = "admin";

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
    nodes: Vec<Node>,
    /// Number of restores, which names the folder of the current plan.
    restores: Cell<u32>,
    relays: RefCell<JoinSet<()>>,
    pub admin: User,
}

struct Node {
    name: String,
    /// The port that clients are told.
    client_port: u16,
    /// The port on which the node listens while a relay has `client_port`.
    hidden_port: u16,
    peer_port: u16,
    admin_port: u16,
    process: RefCell<Option<Child>>,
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

/// Returns ports that are free for TCP and UDP. They lie below the range of outgoing connections, one of which could
/// otherwise take the port of a killed node.
fn free_ports(count: usize) -> Checked<Vec<u16>> {
    let first = 10_000 + (std::process::id() % 500) as u16 * 20;
    let is_free =
        |port: &u16| TcpListener::bind(("127.0.0.1", *port)).is_ok() && UdpSocket::bind(("127.0.0.1", *port)).is_ok();
    let ports: Vec<u16> = (first..32_768).filter(is_free).take(count).collect();
    require(ports.len() == count, format!("found {} free ports on loopback, expected {count}", ports.len()))?;
    Ok(ports)
}

impl Cluster {
    /// Starts a cluster with the programs in `bin` and its files in `dir`.
    pub async fn start(bin: &Path, dir: &Path) -> Checked<Self> {
        let node = |(index, ports): (usize, &[u16])| Node {
            name: format!("n{}", index + 1),
            client_port: ports[0],
            hidden_port: ports[1],
            peer_port: ports[2],
            admin_port: ports[3],
            process: RefCell::default(),
        };
        let cluster = Self {
            bin: bin.into(),
            dir: dir.into(),
            nodes: free_ports(NODES * 4)?.chunks(4).enumerate().map(node).collect(),
            restores: Cell::new(0),
            relays: RefCell::default(),
            admin: User { name: ADMIN.into(), bundle: None, home: dir.join(ADMIN) },
        };

        // With one shard for each node, every fault hits a leader.
        let mut hosts = format!("shards = {NODES}\n");
        for Node { name, client_port, peer_port, admin_port, .. } in &cluster.nodes {
            hosts += &format!(
                "[[node]]\nname = \"{name}\"\nhost = \"127.0.0.1\"\ndata_dir = \"data\"\nclient_port = {client_port}\n\
                 peer_port = {peer_port}\nadmin_port = {admin_port}\n"
            );
        }
        fs::write(dir.join("cluster.toml"), hosts)?;
        cluster.node_command("plan cluster.toml --out plan-0").await?;
        cluster.start_all().await?;

        cluster.create_profile(&cluster.admin).await?;
        cluster.node_command(&format!("admin add --config plan-0/n1/node.toml --key {ADMIN}/{ADMIN}.pub")).await?;
        Ok(cluster)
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
        let user = User { name: name.into(), bundle: None, home: self.dir.join(name) };
        self.create_profile(&user).await?;
        self.ctl(&self.admin, &format!("user add {name} --key ../{name}/{name}.pub")).await?;
        Ok(user)
    }

    async fn create_profile(&self, user: &User) -> Checked {
        let name = &user.name;
        fs::create_dir(&user.home)?;
        fs::copy(self.dir.join("plan-0/n1/client-ca.crt"), user.home.join("ca.crt"))?;
        self.ctl(user, &format!("identity new {name} --out .")).await?;
        let nodes: String = self.nodes.iter().map(|node| format!(" --node 127.0.0.1:{}", node.client_port)).collect();
        self.ctl(user, &format!("profile add {name} --identity {name}.identity --ca ca.crt{nodes}")).await.map(drop)
    }

    /// Runs `unibusctl` as a user and returns its output. Spaces separate the arguments.
    pub async fn ctl(&self, user: &User, arguments: &str) -> Checked<String> {
        let mut command = isolated(self.bin.join("unibusctl"), &user.home);
        command.envs(user.bundle.iter().map(|bundle| ("UNIBUS_CREDENTIALS", bundle)));
        output(command, &format!("unibusctl as {}", user.name), arguments).await
    }

    /// Runs `unibusctl` with `--json`, and returns its only object.
    pub async fn ctl_json(&self, user: &User, arguments: &str) -> Checked<Value> {
        Ok(serde_json::from_str(&self.ctl(user, &format!("--json {arguments}")).await?)?)
    }

    async fn node_command(&self, arguments: &str) -> Checked {
        output(isolated(self.bin.join("unibus-node"), &self.dir), "unibus-node", arguments).await.map(drop)
    }

    /// Starts the nodes that do not run, and waits until all are ready.
    pub async fn start_all(&self) -> Checked {
        for node in self.nodes.iter().filter(|node| node.process.borrow().is_none()) {
            let log = File::options().create(true).append(true).open(self.log_of(node))?;
            let config = format!("plan-{}/{}/node.toml", self.restores.get(), node.name);
            let port = if self.relays.borrow().is_empty() { node.client_port } else { node.hidden_port };
            let mut command = isolated(self.bin.join("unibus-node"), &self.dir);
            command.args(["run", "--config", &config, "--listen-client", &format!("127.0.0.1:{port}")]);
            // The kernel sends SIGHUP to a stopped process if the shell that started its process group exits.
            command.process_group(0).arg("--exit-with-stdin").stdin(Stdio::piped());
            node.process.replace(Some(command.stdout(log.try_clone()?).stderr(log).spawn()?));
        }
        for node in &self.nodes {
            let is_ready = async || {
                if let Some(status) = node.exit_status()? {
                    let log = fs::read_to_string(self.log_of(node))?;
                    let last = log.lines().last().unwrap_or_default();
                    return Err(format!("{} has ended ({status}); its last line is: {last}", node.name).into());
                }
                Ok(node.is_ready().await.unwrap_or(false))
            };
            eventually(&format!("{} is ready", node.name), is_ready).await?;
        }
        Ok(())
    }

    fn log_of(&self, node: &Node) -> PathBuf {
        self.dir.join(format!("{}.log", node.name))
    }

    /// Kills a node with SIGKILL.
    pub async fn kill(&self, node: usize) -> Checked {
        if let Some(mut process) = self.nodes[node].process.take() {
            process.kill().await?;
        }
        Ok(())
    }

    /// Sends a signal to a node, if it runs.
    pub fn signal(&self, node: usize, signal: Signal) -> Checked {
        let id = self.nodes[node].process.borrow().as_ref().and_then(Child::id);
        Ok(id.and_then(|id| Pid::from_raw(id as i32)).map_or(Ok(()), |pid| kill_process(pid, signal))?)
    }

    async fn kill_all(&self) -> Checked {
        for node in 0..NODES {
            self.kill(node).await?;
        }
        Ok(())
    }

    /// Takes a backup for [`restore`](Self::restore).
    pub async fn back_up(&self) -> Checked {
        self.ctl(&self.admin, "backup create ../backup").await.map(drop)
    }

    /// Replaces all nodes by new ones with the data of the last backup and the same addresses.
    pub async fn restore(&self) -> Checked {
        self.kill_all().await?;
        let plan = self.restores.get() + 1;
        self.node_command(&format!("restore backup --hosts cluster.toml --out plan-{plan} --ca plan-0/ca")).await?;
        self.restores.set(plan);
        self.start_all().await
    }

    /// Restarts the nodes behind relays that have their addresses, so that no client can avoid the line.
    pub async fn put_behind(&self, line: &Arc<Line>) -> Checked {
        self.kill_all().await?;
        for node in &self.nodes {
            let listener = tokio::net::TcpListener::bind(("127.0.0.1", node.client_port)).await?;
            self.relays.borrow_mut().spawn(line.clone().relay(listener, node.hidden_port));
        }
        self.start_all().await
    }

    /// Undoes the faults that a scenario has left.
    pub async fn heal(&self) -> Checked {
        let mut relays = self.relays.take();
        if !relays.is_empty() {
            relays.shutdown().await;
            self.kill_all().await?;
        }
        for node in 0..NODES {
            self.signal(node, Signal::CONT)?;
        }
        self.start_all().await
    }
}

impl Node {
    fn exit_status(&self) -> Checked<Option<ExitStatus>> {
        Ok(self.process.borrow_mut().as_mut().map_or(Ok(None), Child::try_wait)?)
    }

    async fn is_ready(&self) -> Checked<bool> {
        let mut stream = TcpStream::connect(("127.0.0.1", self.admin_port)).await?;
        stream.write_all(b"GET /readyz HTTP/1.0\r\n\r\n").await?;
        let mut answer = String::new();
        stream.read_to_string(&mut answer).await?;
        Ok(answer.split(' ').nth(1) == Some("200"))
    }
}

async fn output(mut command: Command, program: &str, arguments: &str) -> Checked<String> {
    let step = format!("{program}: {arguments}");
    let ended = timeout(TIMEOUT, command.args(arguments.split(' ')).output()).await;
    let output =
        ended.map_err(|_| format!("{step}: no end in {TIMEOUT:?}"))?.map_err(|why| format!("{step}: {why}"))?;
    require(output.status.success(), format!("{step}: {}", String::from_utf8_lossy(&output.stderr).trim()))?;
    Ok(String::from_utf8(output.stdout)?)
}
