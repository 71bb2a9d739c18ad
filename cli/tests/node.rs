//! A real node on loopback in this process, and `unibusctl` beside it.

use std::fs;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Child, Command, Output, Stdio};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use tempfile::TempDir;
use tokio::sync::oneshot;
use unibus_broker::commands::args::AdminAdd;
use unibus_broker::commands::dev::loopback::{LOOPBACK, Ports};
use unibus_broker::commands::{admin_add, run};
use unibus_broker::env::SystemRng;
use unibus_broker::setup::plan::{self, ClusterFile, Host, Tuning};
use unibus_broker::setup::{config, resolve};

pub const PATIENCE: Duration = Duration::from_secs(90);

/// A cluster of one node, with alice as its admin and the only profile.
pub struct Node {
    dir: TempDir,
    running: Option<(oneshot::Sender<()>, JoinHandle<()>)>,
}

impl Node {
    pub fn start() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let ports = &Ports::free(1).unwrap()[0];
        let host = Host {
            peer_port: ports.peer,
            client_port: ports.client,
            admin_port: ports.admin,
            data_dir: "data".into(),
            ..Host::new("n1", LOOPBACK)
        };
        let cluster = ClusterFile { shards: 1, node: vec![host] };
        plan::write(&cluster, &dir.path().join("plan"), &SystemRng::default(), &Tuning::default()).unwrap();
        let mut node = Self { dir, running: None };
        node.resume();
        node.ok("identity new alice");
        let args = AdminAdd { config: node.config(), key: node.path().join("alice.pub") };
        // The socket appears once the node runs.
        until("alice is an admin", || block_on(admin_add::run(&args)).ok());
        let address = format!("{LOOPBACK}:{}", ports.client);
        node.ok(&format!("profile add dev --identity alice.identity --ca plan/n1/client-ca.crt --node {address}"));
        node
    }

    fn config(&self) -> std::path::PathBuf {
        self.path().join("plan/n1/node.toml")
    }

    pub fn path(&self) -> &Path {
        self.dir.path()
    }

    /// Starts the node again.
    pub fn resume(&mut self) {
        let path = self.config();
        let (stop, stopped) = oneshot::channel::<()>();
        let running = std::thread::spawn(move || {
            let resolved = resolve::resolve(&path, &config::load(&path, &[]).unwrap()).unwrap();
            block_on(run::run(resolved, async { drop(stopped.await) })).unwrap();
        });
        self.running = Some((stop, running));
    }

    /// Stops the node, and with it the quorum.
    pub fn stop(&mut self) {
        let Some((stop, running)) = self.running.take() else { return };
        drop(stop);
        running.join().unwrap();
    }

    pub fn command(&self, program: &str) -> Command {
        let mut command = Command::new(program);
        let ctl = Path::new(env!("CARGO_BIN_EXE_unibusctl")).parent().unwrap();
        command
            .env("PATH", format!("{}:{}", ctl.display(), std::env::var("PATH").unwrap_or_default()))
            .env("HOME", self.path())
            .env("XDG_CONFIG_HOME", self.path().join("config"))
            .env("XDG_DATA_HOME", self.path().join("share"))
            .env("TZ", "UTC")
            .env_remove("UNIBUS_PROFILE")
            .current_dir(self.path())
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        command
    }

    /// Runs a line in a shell in which `unibusctl` is called `u`.
    pub fn shell(&self, line: &str) -> Said {
        let script = format!("u() {{ unibusctl \"$@\"; }}; {line}");
        Said::of(self.command("bash").args(["-c", &script]).output().unwrap())
    }

    /// Runs `unibusctl`, which must succeed.
    pub fn ok(&self, line: &str) -> String {
        let said = self.shell(&format!("u {line}"));
        assert_eq!(said.code, Some(0), "{line}: {}", said.err);
        said.out
    }

    /// Creates a plaintext room with a message for each word, and a consumer `w` from its beginning.
    pub fn room(&self, subject: &str, words: &str) {
        self.ok(&format!("room create {subject} --plaintext"));
        if !words.is_empty() {
            let said = self.shell(&format!("printf '%s\\n' {words} | u pub {subject} --lines"));
            assert_eq!(said.code, Some(0), "{}", said.err);
        }
        self.ok(&format!("consumer put {subject} w --from earliest"));
    }

    pub fn spawn(&self, arguments: &[&str]) -> Child {
        self.command("unibusctl").args(arguments).spawn().unwrap()
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.stop();
    }
}

/// The result of a command.
#[derive(Debug)]
pub struct Said {
    pub code: Option<i32>,
    pub out: String,
    pub err: String,
}

impl Said {
    pub fn of(output: Output) -> Self {
        let text = |bytes| String::from_utf8_lossy(bytes).into_owned();
        Self { code: output.status.code(), out: text(&output.stdout), err: text(&output.stderr) }
    }
}

pub fn until<T>(what: &str, mut look: impl FnMut() -> Option<T>) -> T {
    let begun = Instant::now();
    loop {
        if let Some(found) = look() {
            return found;
        }
        assert!(begun.elapsed() < PATIENCE, "{what}");
        std::thread::sleep(Duration::from_millis(50));
    }
}

/// Reads lines until one contains a word, and returns all of them.
pub fn read_until(stream: &mut impl BufRead, word: &str) -> String {
    let mut text = String::new();
    while !text.contains(word) {
        assert!(stream.read_line(&mut text).unwrap() > 0, "expected {word:?}: {text}");
    }
    text
}

pub fn errors_of(child: &mut Child) -> BufReader<std::process::ChildStderr> {
    BufReader::new(child.stderr.take().unwrap())
}

pub fn count_lines(file: &Path) -> usize {
    fs::read_to_string(file).unwrap_or_default().lines().count()
}

fn block_on<T>(work: impl Future<Output = T>) -> T {
    tokio::runtime::Runtime::new().unwrap().block_on(work)
}
