//! Support for the tests of an application: a real cluster, and messages and jobs for unit tests.
//!
//! ```no_run
//! # async fn test() -> Result<(), unibus_client::Error> {
//! let sandbox = unibus_client::testing::TestCluster::shared()?.sandbox();
//! let bus = sandbox.connect("app").await?;
//! bus.create_room(&sandbox.subject("orders")).await?;
//! # Ok(()) }
//! ```

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fmt::Display;
use std::io::{self, BufRead, BufReader, Seek, Write};
use std::net::SocketAddr;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::OnceLock;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use serde::Deserialize;
use unibus_host::files::{CredentialBundle, Identity};
use unibus_macros::compiled_once;
use unibus_proto::id::{DeviceId, Handle, ProducerId, RoomId};
use unibus_proto::position::Sequence;
use unibus_proto::principal::Principal;
use unibus_proto::subject::SubjectFilter;
use unibus_proto::v1::{DeviceKind, Right, UserRole};
use zeroize::Zeroizing;

use crate::{
    Client, ClientConfig, Credentials, Error, ErrorCode, Job, Message, Platform as _, Position, Received,
    TokioPlatform, Unibus,
};

/// The variable that names the program `unibus-node`.
const PROGRAM_VARIABLE: &str = "UNIBUS_TEST_NODE";

/// The shell script that runs a command, and then removes a directory, which a killed test could not do.
const CLUSTER_SCRIPT: &str = r#"dir=$1; shift; "$@"; rm -rf -- "$dir""#;
/// The time after which `dev` counts as hung. It gives a node 60 s to become ready.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(90);

fn cluster_error(step: &str, why: impl Display) -> Error {
    Error::new(ErrorCode::Invalid, format!("test cluster: {step}: {why}"))
}

/// Creates a message of the user `test` in the room `test`, at sequence 1. Change its fields as the test needs.
pub fn message(content: impl Into<Message>) -> Received {
    let Message { headers, body } = content.into();
    Received {
        room_id: RoomId::default(),
        subject: "test".into(),
        sequence: Sequence(1),
        ephemeral: false,
        time_ms: 0,
        user: "test".into(),
        device: DeviceId::default(),
        producer: ProducerId::default(),
        number: 1,
        headers,
        body,
        loaded_file: None,
        id: None,
        seal: Default::default(),
        restores_sender: false,
    }
}

/// Creates the first delivery of a [`message`].
pub fn job(content: impl Into<Message>) -> Job {
    let message = message(content);
    Job { position: Position::of(&message, 0), message, deliveries: 1, lease_id: 0, content_error: None }
}

/// A node of a [`DevCluster`].
#[derive(Clone, Debug, Deserialize)]
#[non_exhaustive]
pub struct DevNode {
    /// The node's name: `n1`, `n2` and so on.
    pub name: String,
    /// The process id, or `None` while the node is down.
    pub pid: Option<i32>,
    /// The address for clients.
    pub client: SocketAddr,
    /// The address for the other nodes.
    pub peer: SocketAddr,
    /// The address for health checks and metrics.
    pub admin: SocketAddr,
    /// The directory with the node's configuration, log and data.
    pub dir: PathBuf,
}

/// A line with which `unibus-node dev --json` describes its cluster.
#[derive(Default, Deserialize)]
struct Description {
    identity: PathBuf,
    ca: PathBuf,
    nodes: Vec<DevNode>,
}

/// A running `unibus-node dev`, for a test that needs several nodes or other options than a [`TestCluster`] has. The nodes
/// shut down when it is dropped or when this process ends. Its methods block.
///
/// ```no_run
/// # fn test() -> Result<(), unibus_client::Error> {
/// let mut command = std::process::Command::new("unibus-node");
/// command.args(["dev", "--nodes", "3", "--dir", "/tmp/test/dev"]).env("HOME", "/tmp/test");
/// let mut cluster = unibus_client::testing::DevCluster::start(command)?;
/// cluster.control("kill n2")?;
/// # Ok(()) }
/// ```
pub struct DevCluster {
    process: Child,
    /// The lines of the standard output. The mutex only makes the type `Sync`.
    lines: parking_lot::Mutex<mpsc::Receiver<String>>,
    description: Description,
}

impl DevCluster {
    /// Runs `command`, which is `unibus-node dev` with its options, and waits until the nodes are ready. It adds the
    /// options `--json` and `--control`.
    pub fn start(command: Command) -> Result<Self, Error> {
        Self::launch(command).map_err(|why| cluster_error("start unibus-node dev", why))
    }

    fn launch(mut command: Command) -> io::Result<Self> {
        let mut process = command.args(["--json", "--control"]).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
        let output = BufReader::new(process.stdout.take().expect("a pipe"));
        let (sender, lines) = mpsc::channel();
        #[allow(clippy::disallowed_methods, reason = "a real process is never part of a simulation")]
        std::thread::spawn(move || output.lines().map_while(Result::ok).try_for_each(|line| sender.send(line)));

        let mut cluster = Self { process, lines: lines.into(), description: Description::default() };
        cluster.read_answer().map(|()| cluster)
    }

    /// The nodes, as of the last command.
    pub fn nodes(&self) -> &[DevNode] {
        &self.description.nodes
    }

    /// The path of the certificate authority that clients trust.
    pub fn ca(&self) -> &Path {
        &self.description.ca
    }

    /// Runs a command such as `stop n1`, `kill n1 n2` or `start n1`, and waits until it is done.
    pub fn control(&mut self, command: &str) -> Result<(), Error> {
        let sent = writeln!(self.process.stdin.as_mut().expect("a pipe"), "{command}");
        sent.and_then(|()| self.read_answer()).map_err(|why| cluster_error(command, why))
    }

    /// Ends the cluster without an orderly shutdown, in which the nodes would hand their leaderships over to each other.
    pub fn kill(&mut self) {
        // It has ended already if this fails.
        drop(self.process.kill());
    }

    fn read_answer(&mut self) -> io::Result<()> {
        let line = match self.lines.get_mut().recv_timeout(ANSWER_TIMEOUT) {
            Ok(line) => line,
            Err(RecvTimeoutError::Disconnected) => return Err(io::Error::other("it has ended")),
            Err(RecvTimeoutError::Timeout) => {
                // A late answer would be taken for that of the next command.
                self.kill();
                return Err(io::Error::other(format!("it has not answered in {ANSWER_TIMEOUT:?}")));
            }
        };
        let answer: serde_json::Value = serde_json::from_str(&line)?;
        if let Some(why) = answer["error"].as_str() {
            return Err(io::Error::other(why));
        }
        self.description = serde_json::from_value(answer)?;
        Ok(())
    }
}

impl Drop for DevCluster {
    fn drop(&mut self) {
        // Waiting closes the input first.
        drop(self.process.wait());
    }
}

/// A cluster of one node with a root of trust, in a temporary directory. It ends when it is dropped or when this
/// process ends, even by SIGKILL. Its methods block.
pub struct TestCluster {
    dev: DevCluster,
    admin: CredentialBundle,
}

impl TestCluster {
    /// Returns the cluster that all tests of this process share, and starts it with the first call.
    pub fn shared() -> Result<&'static Self, Error> {
        static SHARED: OnceLock<Result<TestCluster, Error>> = OnceLock::new();
        SHARED.get_or_init(Self::start).as_ref().map_err(Error::clone)
    }

    /// Starts a cluster with the program that `UNIBUS_TEST_NODE` names, or else with the `unibus-node` on the `PATH`.
    pub fn start() -> Result<Self, Error> {
        let program = std::env::var_os(PROGRAM_VARIABLE).filter(|program| !program.is_empty());
        Self::start_program(program.unwrap_or_else(|| "unibus-node".into()))
    }

    /// Starts a cluster with this `unibus-node`.
    pub fn start_program(program: impl AsRef<OsStr>) -> Result<Self, Error> {
        let program = program.as_ref();
        Self::launch(program).map_err(|why| {
            let remedy = format!("put unibus-node on the PATH, or set {PROGRAM_VARIABLE} to its path");
            cluster_error(&format!("start {program:?}"), format_args!("{why}; {remedy}"))
        })
    }

    fn launch(program: &OsStr) -> io::Result<Self> {
        let dir = tempfile::Builder::new().prefix("unibus-").tempdir()?;
        let mut log = tempfile::tempfile()?;
        let mut shell = Command::new("/bin/sh");
        shell.args(["-c", CLUSTER_SCRIPT, "sh"]).arg(dir.path()).arg(program);
        shell.args(["dev", "--nodes", "1", "--shards", "1", "--dir"]).arg(dir.path().join("cluster"));
        shell
            .env_clear()
            .envs(std::env::vars_os().filter(|(name, _)| !name.as_encoded_bytes().starts_with(b"UNIBUS_")));
        shell.env("XDG_CONFIG_HOME", dir.path()).env("XDG_DATA_HOME", dir.path());
        // In a process group of its own, the shell outlives a Ctrl-C and can clean up.
        shell.process_group(0).stderr(log.try_clone()?);

        match DevCluster::launch(shell) {
            Ok(dev) => {
                drop(dir.keep());
                Ok(Self { admin: dev.description.load_admin_bundle()?, dev })
            }
            Err(why) => {
                log.rewind()?;
                Err(io::Error::other(format!("{why}: {}", io::read_to_string(log)?.trim())))
            }
        }
    }

    /// Creates a sandbox, whose users and subjects no other sandbox has.
    pub fn sandbox(&self) -> Sandbox {
        let mut bytes = [0; 6];
        TokioPlatform::new(&self.admin.ca).fill_random(&mut bytes);
        Sandbox::new(self.admin.clone(), format!("t{}", hex::encode(bytes)))
    }

    /// Stops the node, for the test of an outage.
    pub fn stop_node(&mut self) -> Result<(), Error> {
        self.dev.control("stop n1")
    }

    /// Starts the node again with its data, and waits until it is ready.
    pub fn start_node(&mut self) -> Result<(), Error> {
        self.dev.control("start n1")
    }
}

impl Description {
    /// Loads the admin's credentials from the files that the description names.
    fn load_admin_bundle(&self) -> io::Result<CredentialBundle> {
        let identity = Identity::load(&self.identity).map_err(|error| io::Error::other(error.to_string()))?;
        let nodes = self.nodes.iter().map(|node| node.client.to_string()).collect();
        Ok(CredentialBundle::new(identity, std::fs::read_to_string(&self.ca)?, nodes))
    }
}

/// The users and subjects of one test. Its users are certified services, and no admins. They are entitled to create
/// rooms under its prefix, so they refuse each other's rooms elsewhere, as they would in production.
pub struct Sandbox {
    admin: CredentialBundle,
    prefix: String,
    bundles: tokio::sync::Mutex<BTreeMap<String, Zeroizing<String>>>,
}

#[compiled_once]
impl Sandbox {
    fn new(admin: CredentialBundle, prefix: String) -> Self {
        Self { admin, prefix, bundles: tokio::sync::Mutex::default() }
    }

    /// Creates a sandbox in a cluster that the caller has started, from the line that `unibus-node dev --json` printed.
    #[doc(hidden)]
    pub fn in_cluster(ready_line: &str, prefix: &str) -> Result<Self, Error> {
        let load = || serde_json::from_str::<Description>(ready_line)?.load_admin_bundle();
        Ok(Self::new(load().map_err(|why| cluster_error("read its ready line", why))?, prefix.into()))
    }

    /// The first token of the sandbox's subjects.
    pub fn prefix(&self) -> &str {
        &self.prefix
    }

    /// Returns the subject or filter `PREFIX.name`.
    pub fn subject(&self, name: &str) -> String {
        format!("{}.{name}", self.prefix)
    }

    /// Returns the handle `PREFIX-name`. The user exists once [`credentials`](Self::credentials) has been called.
    pub fn user(&self, name: &str) -> String {
        format!("{}-{name}", self.prefix)
    }

    /// Returns a user's credential bundle, in the form that `UNIBUS_CREDENTIALS` takes. The first call with a name
    /// creates the user.
    ///
    /// Not cancel safe: the name of a cancelled call may be unusable.
    pub async fn credentials(&self, name: &str) -> Result<Zeroizing<String>, Error> {
        let mut bundles = self.bundles.lock().await;
        if !bundles.contains_key(name) {
            let bundle = Box::pin(self.add_user(name)).await?;
            bundles.insert(name.into(), bundle);
        }
        Ok(bundles[name].clone())
    }

    /// Signs in with the [`credentials`](Self::credentials) of a user.
    ///
    /// Not cancel safe: the name of a cancelled call may be unusable.
    pub async fn connect(&self, name: &str) -> Result<Unibus, Error> {
        let credentials = Credentials::from_bundle(&self.credentials(name).await?)?;
        Unibus::from_credentials(&credentials).await
    }

    async fn add_user(&self, name: &str) -> Result<Zeroizing<String>, Error> {
        let handle: Handle = self.user(name).parse().map_err(|why| cluster_error("add a user", why))?;
        let rooms: SubjectFilter = self.subject(">").parse().map_err(|why| cluster_error("add a user", why))?;
        let platform = TokioPlatform::new(&self.admin.ca);
        let identity = Identity::generate(handle.clone(), DeviceKind::Service, platform.wall_ms(), |bytes| {
            platform.fill_random(bytes)
        });

        let admin =
            Client::connect(platform, ClientConfig::new(&self.admin.nodes), self.admin.identity.clone()).await?;
        admin.add_user(&identity.public_card(), UserRole::Member).await?;
        admin.add_grant(&Principal::User(handle), &rooms, &[Right::Create]).await?;

        // The first sign-in registers the device, for which others can encrypt from then on.
        let user = admin.as_user(identity);
        user.who_am_i().await?;
        Ok(CredentialBundle::new(user.identity().clone(), self.admin.ca.clone(), self.admin.nodes.clone()).to_text())
    }
}
