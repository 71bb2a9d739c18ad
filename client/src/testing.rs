//! Support for the tests of an application: a real cluster of one node, and messages and jobs for unit tests.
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
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Child, ChildStdout, Command, Stdio};
use std::sync::OnceLock;

use serde::Deserialize;
use unibus_proto::files::{CredentialBundle, Identity};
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

/// The shell script that runs the cluster until its standard input closes. The shell then removes the directory, which
/// a killed test could not do.
const CLUSTER_SCRIPT: &str = r#""$1" dev --json --control --nodes 1 --shards 1 --dir "$2/cluster"; rm -rf -- "$2""#;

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
    }
}

/// Creates the first delivery of a [`message`].
pub fn job(content: impl Into<Message>) -> Job {
    let message = message(content);
    Job { position: Position::of(&message, 0), message, deliveries: 1, lease_id: 0, content_error: None }
}

/// A cluster of one node in a temporary directory. It ends when it is dropped or when this process ends, even by SIGKILL.
/// Its methods block.
pub struct TestCluster {
    process: Child,
    answers: BufReader<ChildStdout>,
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
        shell.args(["-c", CLUSTER_SCRIPT, "sh"]).arg(program).arg(dir.path());
        shell
            .env_clear()
            .envs(std::env::vars_os().filter(|(name, _)| !name.as_encoded_bytes().starts_with(b"UNIBUS_")));
        shell.env("XDG_CONFIG_HOME", dir.path()).env("XDG_DATA_HOME", dir.path());
        // In a process group of its own, the shell outlives a Ctrl-C and can clean up.
        shell.process_group(0).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(log.try_clone()?);
        let mut process = shell.spawn()?;
        drop(dir.keep());

        let mut answers = BufReader::new(process.stdout.take().expect("a pipe"));
        let mut line = String::new();
        match answers.read_line(&mut line).and_then(|_| load_admin_bundle(&line)) {
            Ok(admin) => Ok(Self { process, answers, admin }),
            Err(error) => {
                process.wait()?;
                log.rewind()?;
                let said = io::read_to_string(log)?;
                Err(if line.is_empty() { io::Error::other(format!("it has ended: {}", said.trim())) } else { error })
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
        self.send_control_command("stop n1").map_err(|why| cluster_error("stop the node", why))
    }

    /// Starts the node again with its data, and waits until it is ready.
    pub fn start_node(&mut self) -> Result<(), Error> {
        self.send_control_command("start n1").map_err(|why| cluster_error("start the node", why))
    }

    fn send_control_command(&mut self, command: &str) -> io::Result<()> {
        writeln!(self.process.stdin.as_mut().expect("a pipe"), "{command}")?;
        let mut line = String::new();
        self.answers.read_line(&mut line)?;
        let answer: serde_json::Value = serde_json::from_str(&line)?;
        answer["error"].as_str().map_or(Ok(()), |why| Err(io::Error::other(why)))
    }
}

impl Drop for TestCluster {
    fn drop(&mut self) {
        // Waiting closes the input first.
        drop(self.process.wait());
    }
}

/// Loads the admin's credentials from the files that the ready line of `unibus-node dev --json` names.
fn load_admin_bundle(ready_line: &str) -> io::Result<CredentialBundle> {
    #[derive(Deserialize)]
    struct Ready {
        identity: PathBuf,
        ca: PathBuf,
        nodes: Vec<Node>,
    }
    #[derive(Deserialize)]
    struct Node {
        client: String,
    }

    let Ready { identity, ca, nodes } = serde_json::from_str(ready_line)?;
    let identity = Identity::load(&identity).map_err(|error| io::Error::other(error.to_string()))?;
    Ok(CredentialBundle::new(
        identity,
        std::fs::read_to_string(ca)?,
        nodes.into_iter().map(|node| node.client).collect(),
    ))
}

/// The users and subjects of one test. Its users are not admins, and may create rooms under its prefix.
pub struct Sandbox {
    admin: CredentialBundle,
    prefix: String,
    bundles: tokio::sync::Mutex<BTreeMap<String, Zeroizing<String>>>,
}

impl Sandbox {
    fn new(admin: CredentialBundle, prefix: String) -> Self {
        Self { admin, prefix, bundles: tokio::sync::Mutex::default() }
    }

    /// Creates a sandbox in a cluster that the caller has started, from the line that `unibus-node dev --json` printed.
    #[doc(hidden)]
    pub fn in_cluster(ready_line: &str, prefix: &str) -> Result<Self, Error> {
        Ok(Self::new(
            load_admin_bundle(ready_line).map_err(|why| cluster_error("read its ready line", why))?,
            prefix.into(),
        ))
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
