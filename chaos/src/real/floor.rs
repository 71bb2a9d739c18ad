//! The nodes of a scenario: processes, each on a disk of its own, set up with the commands that an operator uses, and a
//! user with all rights. Everything is removed when dropped.

use std::fs::{self, OpenOptions};
use std::io::Write;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use tempfile::TempDir;
use tokio::process::Command;
use unibus_broker::commands::dev::loopback::{LOOPBACK, Ports};
use unibus_client::{Client, ClientConfig, TokioPlatform};
use unibus_host::files::{Identity, Root};
use unibus_proto::id::{Handle, NodeId};
use unibus_proto::v1::DeviceKind;
use unibus_sim::root;
use unibus_sim_node::sim::random::Random;

use super::clock::FakeClock;
use super::disk::LoopDisk;
use super::memory::MemoryGroup;
use super::process::{self, NodeProcess, Program};
use super::switch::{Port, Switch};

/// Time for which the SDK retries. It is longer than any fault, so that every call gets through.
const PATIENCE: Duration = Duration::from_secs(90);
const HANDLE: &str = "chaos";

/// Settings of a [`Floor`].
#[derive(Clone, Debug)]
pub struct FloorConfig {
    /// Path of `unibus-node`.
    pub binary: PathBuf,
    /// Path of another version of it.
    pub other_binary: Option<PathBuf>,
    /// Directory for the disk images.
    pub dir: PathBuf,
    /// Number of nodes.
    pub nodes: u64,
    /// True if the nodes talk to each other through a [`Switch`].
    pub has_switch: bool,
    /// True if their wall clocks can be made wrong.
    pub has_clocks: bool,
    /// True if their memory can be limited.
    pub has_memory_groups: bool,
    /// Number of shard groups.
    pub shards: u32,
    /// Size of each disk in bytes; the images are sparse.
    pub disk_bytes: u64,
    /// TOML text that is appended to each `node.toml`.
    pub settings: String,
}

/// A node and its disk. The process is dropped before the disk.
pub struct RealNode {
    /// Its id.
    pub id: NodeId,
    /// Its name.
    pub name: String,
    /// host:port of its gRPC listener.
    pub address: String,
    /// host:port of its QUIC listener.
    pub peer_address: String,
    /// Its process.
    pub process: NodeProcess,
    /// Its disk.
    pub disk: LoopDisk,
}

impl RealNode {
    /// Its data directory.
    pub fn data_dir(&self) -> PathBuf {
        data_dir(self.disk.path())
    }

    /// Ends the process after a power cut, and restores the disk.
    pub async fn restore(&mut self) -> Result<(), String> {
        self.process.kill().await;
        tokio::task::block_in_place(|| self.disk.restore_power())
    }
}

/// All nodes of a cluster. Fields are dropped in this order.
pub struct Floor {
    /// The nodes, by id.
    pub nodes: Vec<RealNode>,
    /// The links between them.
    pub switch: Option<Switch>,
    config: FloorConfig,
    identity: Identity,
    recovery: Identity,
    authority: PathBuf,
    scratch: TempDir,
}

impl Floor {
    /// Creates disks, plan and identity. No node runs yet.
    pub async fn build(config: &FloorConfig) -> Result<Self, String> {
        let scratch = tempfile::Builder::new().prefix("unibus-chaos-").tempdir_in(&config.dir);
        let scratch = scratch.map_err(|error| format!("make a directory in {}: {error}", config.dir.display()))?;
        let at = scratch.path();
        let ports = Ports::free(config.nodes).map_err(|error| format!("find free ports: {error}"))?;
        let mut disks = Vec::new();
        for number in 1..=config.nodes {
            disks.push(LoopDisk::create(at, &format!("d{number}"), config.disk_bytes)?);
        }
        let plan = plan_dir(at);
        write(&at.join("cluster.toml"), &cluster_file(config.shards, &disks, &ports))?;
        let mut command = Command::new(&config.binary);
        run(command.arg("plan").arg(at.join("cluster.toml")).arg("--out").arg(&plan)).await?;
        let mut nodes = Vec::new();
        for (number, (disk, port)) in (1..).zip(disks.into_iter().zip(&ports)) {
            nodes.push(node(config, &plan, number, port, disk)?);
        }
        let switch = if config.has_switch { Some(connect(&plan, &ports).await?) } else { None };
        let authority = plan.join("n1/client-ca.crt");
        let recovery = root::recovery(&mut random_keys(root::RECOVERY));
        Ok(Self { nodes, switch, config: config.clone(), identity: identity(HANDLE)?, recovery, authority, scratch })
    }

    /// Creates a node in place of node number `at`, which is down and whose disk is lost. The new node is not started.
    /// Returns the name of the old one.
    pub async fn mint_instead_of(&mut self, at: usize) -> Result<String, String> {
        let (root, number) = (self.scratch.path(), self.nodes.iter().map(|node| node.id.0).max().unwrap_or(0) + 1);
        let ports = Ports::free(1).map_err(|error| format!("find free ports: {error}"))?;
        let disk = LoopDisk::create(root, &format!("d{number}"), self.config.disk_bytes)?;
        let (plan, old) = (plan_dir(root), self.nodes[at].name.clone());
        let list = root.join("cluster.toml");
        let is_old = |node: &toml::Value| node["name"].as_str() == Some(&old);
        let entry: toml::Table = host_entry(number, &disk, &ports[0]).parse().expect("it is TOML");
        edit_nodes(&list, |node| *node = if is_old(node) { entry["node"][0].clone() } else { node.clone() })?;
        // The plan would learn this from the cluster, but only after the replacement, and through a profile.
        edit_nodes(&plan.join("ca/nodes.toml"), |node| {
            if is_old(node) {
                node.as_table_mut().expect("it has a name").insert("replaced".into(), true.into());
            }
        })?;
        run(Command::new(&self.config.binary).arg("plan").arg(list).arg("--out").arg(&plan)).await?;
        self.nodes[at] = node(&self.config, &plan, number, &ports[0], disk)?;
        Ok(old)
    }

    /// Starts all nodes, waits until the cluster serves, adds the user, and creates the root.
    pub async fn form(&mut self, binary: &Path, patience: Duration) -> Result<(), String> {
        for node in &mut self.nodes {
            node.process.start()?;
        }
        for node in &self.nodes {
            let ready = node.process.wait_ready(patience).await;
            let log = || process::last_lines(&node.process.log_path(), 5);
            ready.map_err(|why| format!("{}: {why}; its log ends with:\n{}", node.name, log()))?;
        }
        let card = self.scratch.path().join("chaos.pub");
        self.identity.public_card().save(&card).map_err(|error| error.to_string())?;
        let config = self.scratch.path().join("plan/n1/node.toml");
        let mut command = Command::new(binary);
        run(command.args(["admin", "add", "--config"]).arg(config).arg("--key").arg(card)).await?;

        let admin = self.client(None).await?;
        root::create(&admin, &self.recovery).await.map_err(|error| format!("create the root: {error}"))
    }

    /// A client of all nodes, or of one only.
    pub async fn client(&self, pin: Option<&RealNode>) -> Result<Client, String> {
        self.client_of(&self.identity, pin).await
    }

    /// A client of another user, for all nodes or for one only.
    pub async fn client_of(&self, identity: &Identity, pin: Option<&RealNode>) -> Result<Client, String> {
        let platform = TokioPlatform::from_ca_file(&self.authority).map_err(|error| error.to_string())?;
        let nodes = self.nodes.iter().map(|node| node.address.clone());
        let pin = pin.map(|node| node.name.clone());
        let config = ClientConfig::new(nodes).pinned(pin).patience(PATIENCE);
        let identity = identity.clone().with_root(Some(Root::of(&self.recovery)));
        let connected = Client::connect(platform, config, identity).await;
        connected.map_err(|error| format!("connect: {error}"))
    }

    /// Lets node number `at` run the other version, or the first one, from its next start on.
    pub fn change_version(&mut self, at: usize, to_other: bool) {
        let other = self.config.other_binary.as_ref().filter(|_| to_other);
        self.nodes[at].process.set_binary(other.unwrap_or(&self.config.binary).clone());
    }

    /// Number of groups besides meta.
    pub fn shards(&self) -> u32 {
        self.config.shards
    }

    /// The certificate authority that clients pin.
    pub fn authority_pem(&self) -> Result<Vec<u8>, String> {
        fs::read(&self.authority).map_err(|error| format!("read {}: {error}", self.authority.display()))
    }

    /// Shuts down all nodes properly.
    pub async fn stop(&mut self) -> Result<(), String> {
        let stops = self.nodes.iter_mut().map(|node| node.process.stop());
        futures::future::join_all(stops).await.into_iter().collect()
    }

    /// Keeps the images and logs, and returns their directory.
    pub fn keep(mut self) -> PathBuf {
        self.scratch.disable_cleanup(true);
        self.scratch.path().to_owned()
    }
}

fn plan_dir(scratch: &Path) -> PathBuf {
    scratch.join("plan")
}

fn name(number: u64) -> String {
    format!("n{number}")
}

/// A node of the plan, on its disk.
fn node(config: &FloorConfig, plan: &Path, number: u64, port: &Ports, disk: LoopDisk) -> Result<RealNode, String> {
    let (name, binary) = (name(number), config.binary.clone());
    let folder = plan.join(&name);
    append(&folder.join("node.toml"), &config.settings)?;
    let clock = if config.has_clocks { Some(FakeClock::new(folder.join("clock"))?) } else { None };
    let memory = if config.has_memory_groups { Some(Arc::new(MemoryGroup::new(&name)?)) } else { None };
    let admin = format!("{LOOPBACK}:{}", port.admin);
    let program = Program { binary, folder, admin, clock, memory, nodes: config.nodes };
    let [address, peer_address] = [port.client, port.peer].map(|port| format!("{LOOPBACK}:{port}"));
    Ok(RealNode { id: NodeId(number), name, address, peer_address, process: NodeProcess::new(program), disk })
}

/// Moves the nodes' peer listeners to hidden addresses, and starts a switch at the planned ones.
async fn connect(plan: &Path, ports: &[Ports]) -> Result<Switch, String> {
    let hidden = Ports::free(ports.len() as u64).map_err(|error| format!("find free ports: {error}"))?;
    let mut connected = Vec::new();
    for (number, (known, own)) in (1..).zip(ports.iter().zip(&hidden)) {
        let path = plan.join(name(number)).join("node.toml");
        let text = fs::read_to_string(&path).map_err(|error| format!("read {}: {error}", path.display()))?;
        // The first match is the node's own listener, later ones are addresses at which nodes are known.
        let [listens, hides] = [known, own].map(|port| format!("peer = \"{LOOPBACK}:{}\"", port.peer));
        write(&path, &text.replacen(&listens, &hides, 1))?;
        let at = |port: &Ports| SocketAddr::new(LOOPBACK.parse().expect("an address"), port.peer);
        connected.push(Port { known: at(known), own: at(own) });
    }
    Switch::start(connected, 0).await.map_err(|error| format!("connect the nodes: {error}"))
}

/// Data directory of a node. It is not the root of the disk, which holds `lost+found`.
fn data_dir(disk: &Path) -> PathBuf {
    disk.join("data")
}

fn cluster_file(shards: u32, disks: &[LoopDisk], ports: &[Ports]) -> String {
    let entries = (1..).zip(disks.iter().zip(ports)).map(|(number, (disk, ports))| host_entry(number, disk, ports));
    format!("shards = {shards}\n{}", entries.collect::<String>())
}

fn host_entry(number: u64, disk: &LoopDisk, Ports { peer, client, admin }: &Ports) -> String {
    format!(
        "[[node]]\nname = \"n{number}\"\nhost = \"{LOOPBACK}\"\npeer_port = {peer}\nclient_port = {client}\n\
         admin_port = {admin}\ndata_dir = \"{}\"\n",
        data_dir(disk.path()).display()
    )
}

/// Applies `edit` to each `[[node]]` of a TOML file.
fn edit_nodes(path: &Path, edit: impl Fn(&mut toml::Value)) -> Result<(), String> {
    let text = fs::read_to_string(path).map_err(|error| format!("read {}: {error}", path.display()))?;
    let mut file: toml::Table = text.parse().map_err(|error| format!("{}: {error}", path.display()))?;
    file["node"].as_array_mut().into_iter().flatten().for_each(edit);
    write(path, &file.to_string())
}

/// Creates the identity of a new user.
pub fn identity(handle: &str) -> Result<Identity, String> {
    minted(handle).map(|(identity, _)| identity)
}

/// Creates an identity, and returns its private keys too: the user's, the device's, and that of its Olm account.
pub fn minted(handle: &str) -> Result<(Identity, Vec<Vec<u8>>), String> {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let mut random = random_keys(handle);
    let handle: Handle = handle.parse().map_err(|error| format!("{error}"))?;
    let mut secrets = Vec::new();
    let identity = Identity::generate(handle, DeviceKind::Service, now.as_millis() as u64, |buffer| {
        random.fill(buffer);
        secrets.push(buffer.to_vec());
    });
    Ok((identity, secrets))
}

/// Returns the source of a user's keys. It is good enough for a cluster that lives for minutes on loopback.
fn random_keys(handle: &str) -> Random {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    Random::stream(now.as_nanos() as u64, handle, u64::from(std::process::id()))
}

fn write(path: &Path, text: &str) -> Result<(), String> {
    fs::write(path, text).map_err(|error| format!("write {}: {error}", path.display()))
}

fn append(path: &Path, text: &str) -> Result<(), String> {
    let appended = OpenOptions::new().append(true).open(path).and_then(|mut file| file.write_all(text.as_bytes()));
    appended.map_err(|error| format!("append to {}: {error}", path.display()))
}

async fn run(command: &mut Command) -> Result<(), String> {
    let what = format!("{:?}", command.as_std());
    let output = command.stdin(Stdio::null()).output().await.map_err(|error| format!("{what}: {error}"))?;
    if output.status.success() {
        return Ok(());
    }
    Err(format!("{what}: {}, {}", output.status, String::from_utf8_lossy(&output.stderr).trim()))
}
