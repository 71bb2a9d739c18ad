//! Clusters of real nodes for the tests. Take the first kind that shows the point of a test:
//!
//! - [`Dev::single`] is one node of the test's own. It starts in a fraction of a second, and has no other rooms or
//!   users.
//! - [`Dev::shared`] is three nodes, which other tests use at the same time.
//! - [`Dev::start`] is three nodes of the test's own, for a test that stops nodes or depends on the whole cluster.
//!
//! Each has a root of trust, whose user `recovery` is the spare admin of rooms. Its bundle is `dev/recovery.credentials`.
#![allow(dead_code, reason = "each test program uses a part of it")]

mod cluster;
mod home;

use std::ops::Deref;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use cluster::Cluster;
#[allow(unused_imports, reason = "each test program uses a part of it")]
pub use home::{Home, NodeProcess, environment};

/// Time after which a wait counts as hung. It is far longer than any step takes on a busy machine.
pub const PATIENCE: Duration = Duration::from_secs(90);
/// The smallest number of shards with which rooms can be in different Raft groups.
pub const SHARDS: u32 = 2;

/// A cluster, and a home whose profile `dev` belongs to an admin of that cluster.
pub struct Dev {
    cluster: Arc<Cluster>,
    pub home: Home,
}

impl Dev {
    /// Starts three nodes in the folder `dev` of a new home.
    pub fn start() -> Self {
        Self::create(3)
    }

    /// Starts one node in the folder `dev` of a new home.
    pub fn single() -> Self {
        Self::create(1)
    }

    /// Joins the three nodes that concurrent tests share, as a new admin in a new home. The cluster runs only while a
    /// test uses it.
    ///
    /// The caller's rooms and users need names that no other caller uses. It must not stop a node, change a setting of
    /// the cluster, or depend on a list of all rooms or users.
    pub fn shared() -> Self {
        static RUNNING: Mutex<Weak<Cluster>> = Mutex::new(Weak::new());
        static ADMINS: AtomicUsize = AtomicUsize::new(0);

        let mut running = RUNNING.lock();
        let cluster = running.upgrade().unwrap_or_else(|| Self::start().cluster);
        *running = Arc::downgrade(&cluster);
        drop(running);

        let home = Home::new();
        let user = format!("admin{}", ADMINS.fetch_add(1, Ordering::Relaxed));
        home.ok(&format!("unibusctl identity new {user}"));
        let files = home.path().join(&user).display().to_string();
        cluster.home.ok(&format!(
            "unibusctl user add {user} --key '{files}.pub' --role admin && cp dev/admin.root '{files}.root'"
        ));
        cluster.add_profile(&home, &user);
        Self { cluster, home }
    }

    /// Starts one node with one shard. Its admin has this name, and the identity file NAME.identity.
    pub fn with_admin(name: &str) -> Self {
        let home = Home::new();
        home.plan("dev", 1, 1);
        home.ok(&format!("unibusctl identity new {name} && cp {name}.identity dev/admin.identity"));
        let dev = Self::start_in(home, "dev");
        dev.ok(&format!("cp dev/admin.root {name}.root"));
        dev.cluster.add_profile(&dev.home, name);
        dev.enable_features();
        dev
    }

    fn create(nodes: u64) -> Self {
        let home = Home::new();
        home.plan("dev", nodes, SHARDS);
        let dev = Self::start_in(home, "dev");
        dev.enable_features();
        dev
    }

    /// Raises the feature level, which a new cluster does by itself only after two seconds. A request about a consumer
    /// over a filter raises the level at once.
    pub fn enable_features(&self) {
        self.ok("unibusctl consumer put 'none.>' none && unibusctl consumer remove 'none.>' none");
    }

    /// Starts the cluster of a folder that `plan` or `restore` has written, and waits until it is ready.
    pub fn start_in(home: Home, folder: &str) -> Self {
        Self::start_program(Command::new(node()), home, folder)
    }

    /// Like [`start_in`](Self::start_in), with this `unibus-node`.
    pub fn start_program(program: Command, home: Home, folder: &str) -> Self {
        Self { cluster: Cluster::start(program, home.clone(), folder).into(), home }
    }

    /// Runs `dev` or `demo` as a person does, for tests of what these commands create and print.
    pub fn start_interactive(mut program: Command, arguments: &str, home: Home, folder: &str) -> Self {
        program.args(arguments.split(' '));
        Self { cluster: Cluster::start_interactive(program, home.clone(), folder).into(), home }
    }

    /// The output of `dev`.
    pub fn said(&self) -> String {
        self.cluster.said()
    }

    /// Shuts all nodes down; the home stays.
    pub fn stop(mut self) -> Home {
        self.own_cluster().interrupt();
        self.home
    }

    /// Runs a command such as `stop n1` or `start n1`, and waits until it is done.
    pub fn control(&mut self, command: &str) {
        self.own_cluster().control(command);
    }

    fn own_cluster(&mut self) -> &mut Cluster {
        Arc::get_mut(&mut self.cluster).expect("the cluster is not shared")
    }

    /// Sends a signal to two nodes, to stop or continue their processes.
    pub fn signal_two(&self, signal: &str) {
        self.ok(&format!("kill -{signal} $(head -qn1 dev/n2/pid dev/n3/pid)"));
    }
}

impl Deref for Dev {
    type Target = Home;

    fn deref(&self) -> &Home {
        &self.home
    }
}

/// The path of `unibus-node`, beside this crate's program. It exists when the whole workspace is tested.
pub fn node() -> PathBuf {
    let ours = Path::new(env!("CARGO_BIN_EXE_unibusctl"));
    let node = ours.with_file_name("unibus-node");
    if !node.exists() {
        let target = ours.ancestors().nth(2).expect("target/debug/unibusctl");
        let mut build = Command::new(env!("CARGO"));
        build.args(["programs", "--target-dir"]).arg(target);
        assert!(build.status().expect("cargo").success(), "unibus-node is not built");
    }
    node
}

/// Waits until a condition holds.
#[track_caller]
pub fn until(what: &str, mut holds: impl FnMut() -> bool) {
    let began = Instant::now();
    while !holds() {
        assert!(began.elapsed() < PATIENCE, "{what}");
        // A check often starts a program, so the checks of a long wait become rarer.
        std::thread::sleep((began.elapsed() / 8).clamp(Duration::from_millis(10), Duration::from_millis(300)));
    }
}
