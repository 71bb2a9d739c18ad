//! `unibus-node dev` as a child process.

use std::fs::{self, File};
use std::io::Write;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use super::{Home, environment, until};

/// A running cluster, which stops when this is dropped.
pub struct Cluster {
    process: Child,
    pub home: Home,
    /// The file with the standard output and standard error of the process.
    log: PathBuf,
    /// True with `--control`, where a node ends only on request.
    is_controlled: bool,
}

impl Cluster {
    /// Starts the nodes of a plan with this `unibus-node`, and waits until they are ready. They also stop if the test
    /// program is killed.
    pub fn start(mut program: Command, home: Home, folder: &str) -> Self {
        let nodes = home.use_small_wal_files(folder);
        program.args(["dev", "--json", "--control", "--nodes", &nodes.to_string()]).stdin(Stdio::piped());
        let mut cluster = Self::spawn(program, home, folder);
        cluster.wait("the cluster is ready", |cluster| !cluster.answers().is_empty());
        cluster
    }

    /// Runs a `dev` or `demo` command as a person does, and waits for the end of its instructions.
    pub fn start_interactive(mut command: Command, home: Home, folder: &str) -> Self {
        command.stdin(Stdio::null());
        let mut cluster = Self::spawn(command, home, folder);
        cluster.wait("the cluster is ready", |cluster| cluster.said().contains("Ctrl-C stops the nodes"));
        cluster
    }

    fn spawn(mut command: Command, home: Home, folder: &str) -> Self {
        let log = home.path().join(format!("{folder}.log"));
        let file = File::create(&log).unwrap();
        environment(&mut command, home.path()).args(["--dir", folder]).stdout(file.try_clone().unwrap()).stderr(file);
        let process = command.spawn().unwrap();
        Self { is_controlled: process.stdin.is_some(), process, home, log }
    }

    fn wait(&mut self, what: &str, holds: impl Fn(&Self) -> bool) {
        until(what, || {
            assert!(matches!(self.process.try_wait(), Ok(None)), "dev has ended: {}", self.said());
            holds(self)
        });
    }

    /// The output of the process.
    pub fn said(&self) -> String {
        fs::read_to_string(&self.log).unwrap()
    }

    /// The ready line, and the answers to the commands since then.
    fn answers(&self) -> Vec<Value> {
        self.said().lines().filter_map(|line| serde_json::from_str(line).ok()).collect()
    }

    /// Runs a command of `dev --control`, and waits until it is done.
    pub fn control(&mut self, command: &str) {
        let earlier = self.answers().len();
        writeln!(self.process.stdin.as_ref().unwrap(), "{command}").unwrap();
        self.wait(command, |cluster| cluster.answers().len() > earlier);
        assert_eq!(self.answers()[earlier].get("error"), None, "{command}");
    }

    /// Writes the profile `dev` for this cluster in a home, with the identity file of a user there.
    pub fn add_profile(&self, home: &Home, user: &str) {
        let ready = &self.answers()[0];
        let nodes = ready["nodes"].as_array().unwrap();
        let nodes: String = nodes.iter().map(|node| format!(" --node {}", node["client"])).collect();
        home.ok(&format!("unibusctl profile add dev --identity {user}.identity --ca {}{nodes}", ready["ca"]));
    }

    /// Shuts the nodes down as Ctrl-C does. `dev` kills a node that does not stop in time.
    pub fn interrupt(&mut self) {
        if matches!(self.process.try_wait(), Ok(None)) {
            kill_process(Pid::from_child(&self.process), Signal::INT).ok();
        }
        self.process.wait().ok();
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if std::thread::panicking() {
            return self.interrupt();
        }

        // In an orderly shutdown, the nodes would first try to hand their leaderships over to each other.
        if self.process.stdin.is_some() {
            let ready = &self.answers()[0];
            let names: Vec<_> =
                ready["nodes"].as_array().unwrap().iter().filter_map(|node| node["name"].as_str()).collect();
            self.control(&format!("kill {}", names.join(" ")));
        }
        self.interrupt();
        assert!(!self.is_controlled || !self.said().contains("it starts again"), "a node has crashed: {}", self.said());
    }
}
