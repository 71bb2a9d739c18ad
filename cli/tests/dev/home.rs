//! A temporary home directory, and the programs that a test runs in it.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::sync::Arc;

use tempfile::TempDir;
use unibus_broker::commands::dev::loopback::Ports;

use super::node;

/// Size of a file of the write-ahead log. A new node fills three such files with zeros, which takes more time than most
/// tests at the default size of 64 MiB.
const WAL_FILE_BYTES: i64 = 1 << 20;

/// A home directory, which is deleted when its last clone is dropped.
#[derive(Clone)]
pub struct Home(Arc<TempDir>);

impl Home {
    pub fn new() -> Self {
        Self(Arc::new(tempfile::tempdir().unwrap()))
    }

    pub fn path(&self) -> &Path {
        self.0.path()
    }

    /// A command that runs in this home, without input and with piped output.
    pub fn command(&self, program: &str) -> Command {
        let mut command = Command::new(program);
        environment(&mut command, self.path()).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        command
    }

    pub fn sh(&self, script: &str) -> Output {
        self.command("bash").args(["-c", script]).output().unwrap()
    }

    /// Runs a script that must succeed, and returns its standard output.
    #[track_caller]
    pub fn ok(&self, script: &str) -> String {
        let output = self.sh(script);
        assert!(output.status.success(), "{script}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    /// Runs a script that must end with one of these codes, and returns its standard error.
    #[track_caller]
    pub fn fails(&self, script: &str, codes: &[i32]) -> String {
        let Output { status, stderr, .. } = self.sh(script);
        let said = String::from_utf8(stderr).unwrap();
        assert!(status.code().is_some_and(|code| codes.contains(&code)), "{script}: {status:?}: {said}");
        said
    }

    /// The bodies in a room.
    #[track_caller]
    pub fn read(&self, room: &str) -> String {
        self.ok(&format!("unibusctl sub {room} --from earliest --until-end --raw"))
    }

    pub fn file(&self, name: &str, text: &str) {
        fs::write(self.path().join(name), text).unwrap();
    }

    /// Writes a `cluster.toml` with nodes on loopback. Their ports stay reserved until the test program ends.
    pub fn list_hosts(&self, nodes: u64, shards: u32) {
        let host = |(number, Ports { peer, client, admin }): (u32, Ports)| {
            format!(
                "[[node]]\nname = \"n{number}\"\nhost = \"127.0.0.1\"\ndata_dir = \"data\"\n\
                 peer_port = {peer}\nclient_port = {client}\nadmin_port = {admin}\n"
            )
        };
        let hosts: String = (1..).zip(Ports::free(nodes).unwrap()).map(host).collect();
        self.file("cluster.toml", &format!("shards = {shards}\n{hosts}"));
    }

    /// Writes the plan of a new cluster to a folder.
    pub fn plan(&self, folder: &str, nodes: u64, shards: u32) {
        self.list_hosts(nodes, shards);
        self.ok(&format!("unibus-node plan cluster.toml --out {folder}"));
    }

    /// Configures small WAL files for the nodes of a plan, and returns the number of nodes.
    pub(super) fn use_small_wal_files(&self, folder: &str) -> usize {
        let entries = fs::read_dir(self.path().join(folder)).unwrap();
        let paths = entries.map(|entry| entry.unwrap().path().join("node.toml"));
        let paths: Vec<PathBuf> = paths.filter(|path| path.exists()).collect();
        for path in &paths {
            let mut config: toml::Table = fs::read_to_string(path).unwrap().parse().unwrap();
            let store = config.entry("store").or_insert_with(|| toml::Table::new().into());
            store.as_table_mut().unwrap().insert("wal_file_bytes".into(), WAL_FILE_BYTES.into());
            fs::write(path, config.to_string()).unwrap();
        }
        paths.len()
    }

    /// Starts one node of the folder `plan` with `unibus-node run`, for tests of what an operator does on a host.
    pub fn run_node(&self, name: &str, variables: &[(&str, &str)]) -> NodeProcess {
        self.run_node_with(name, &["--config", &format!("plan/{name}/node.toml")], variables)
    }

    /// Starts `unibus-node run` with these arguments.
    pub fn run_node_with(&self, name: &str, arguments: &[&str], variables: &[(&str, &str)]) -> NodeProcess {
        let log = File::create(self.path().join(format!("{name}.log"))).unwrap();
        let mut command = self.command("unibus-node");
        command.args(["run", "--exit-with-stdin"]).args(arguments);
        command.env("UNIBUS_NODE_STORE_WAL_FILE_BYTES", WAL_FILE_BYTES.to_string()).envs(variables.iter().copied());
        NodeProcess(command.stdin(Stdio::piped()).stdout(log.try_clone().unwrap()).stderr(log).spawn().unwrap())
    }
}

/// A node outside `unibus-node dev`, which is killed when this is dropped.
pub struct NodeProcess(Child);

impl Drop for NodeProcess {
    fn drop(&mut self) {
        self.0.kill().ok();
        self.0.wait().ok();
    }
}

/// Makes a command run in a home, with `unibusctl` and `unibus-node` on its path.
pub fn environment<'a>(command: &'a mut Command, home: &Path) -> &'a mut Command {
    let path = format!("{}:{}", node().parent().unwrap().display(), std::env::var("PATH").unwrap_or_default());
    command
        .env("PATH", path)
        .env("HOME", home)
        .env("XDG_CONFIG_HOME", home.join("config"))
        .env("XDG_DATA_HOME", home.join("data"))
        .env("TZ", "UTC")
        .env_remove("UNIBUS_PROFILE")
        .env_remove("UNIBUS_STRICT")
        .current_dir(home)
}
