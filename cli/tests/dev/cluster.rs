//! `unibus-node dev` as a child process.

use std::fs::{self, File};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use rustix::process::{Pid, Signal, kill_process};
use unibus_client::testing::DevCluster;

use super::{Home, environment, until};

/// A running cluster, which stops when this is dropped.
pub struct Cluster {
    process: Process,
    pub home: Home,
    /// The file with the output that the process has for people.
    log: PathBuf,
}

enum Process {
    /// The SDK's kit runs the cluster, in which a node ends only on request.
    Controlled(DevCluster),
    Interactive(Child),
    Ended,
}

impl Cluster {
    /// Starts the nodes of a plan with this `unibus-node`, and waits until they are ready. They also stop if the test
    /// program is killed.
    pub fn start(mut program: Command, home: Home, folder: &str) -> Self {
        let nodes = home.use_small_wal_files(folder);
        program.args(["dev", "--nodes", &nodes.to_string()]);
        let mut cluster = Self::prepare(&mut program, home, folder);
        let dev = DevCluster::start(program).unwrap_or_else(|error| panic!("{error}: {}", cluster.said()));
        cluster.process = Process::Controlled(dev);
        cluster
    }

    /// Runs a `dev` or `demo` command as a person does, and waits for the end of its instructions.
    pub fn start_interactive(mut command: Command, home: Home, folder: &str) -> Self {
        let mut cluster = Self::prepare(&mut command, home, folder);
        cluster.process = Process::Interactive(command.stdin(Stdio::null()).spawn().unwrap());
        until("the cluster is ready", || {
            let is_running = match &mut cluster.process {
                Process::Interactive(process) => matches!(process.try_wait(), Ok(None)),
                _ => false,
            };
            assert!(is_running, "dev has ended: {}", cluster.said());
            cluster.said().contains("Ctrl-C stops the nodes")
        });
        cluster
    }

    /// Gives `command` its home, its folder and its log, and returns a cluster that has no process yet.
    fn prepare(command: &mut Command, home: Home, folder: &str) -> Self {
        let log = home.path().join(format!("{folder}.log"));
        let file = File::create(&log).unwrap();
        environment(command, home.path()).args(["--dir", folder]).stdout(file.try_clone().unwrap()).stderr(file);
        Self { process: Process::Ended, home, log }
    }

    /// The output of the process.
    pub fn said(&self) -> String {
        fs::read_to_string(&self.log).unwrap()
    }

    /// Runs a command of `dev --control`, and waits until it is done.
    pub fn control(&mut self, command: &str) {
        let Process::Controlled(dev) = &mut self.process else { panic!("{command}: the cluster takes no commands") };
        dev.control(command).unwrap_or_else(|error| panic!("{error}: {}", self.said()));
    }

    /// Writes the profile `dev` for this cluster in a home, with the identity file of a user there.
    pub fn add_profile(&self, home: &Home, user: &str) {
        let Process::Controlled(dev) = &self.process else { panic!("the cluster has not described itself") };
        let nodes: String = dev.nodes().iter().map(|node| format!(" --node {}", node.client)).collect();
        home.ok(&format!("unibusctl profile add dev --identity {user}.identity --ca {:?}{nodes}", dev.ca()));
    }

    /// Shuts the nodes down as Ctrl-C does. `dev` kills a node that does not stop in time.
    pub fn interrupt(&mut self) {
        match std::mem::replace(&mut self.process, Process::Ended) {
            Process::Interactive(mut process) => {
                if matches!(process.try_wait(), Ok(None)) {
                    kill_process(Pid::from_child(&process), Signal::INT).ok();
                }
                process.wait().ok();
            }
            Process::Controlled(dev) => {
                drop(dev);
                let said = self.said();
                assert!(std::thread::panicking() || !said.contains("it starts again"), "a node has crashed: {said}");
            }
            Process::Ended => {}
        }
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        // In an orderly shutdown, the nodes would first try to hand their leaderships over to each other.
        if let Process::Controlled(dev) = &self.process
            && !std::thread::panicking()
        {
            let names: Vec<&str> = dev.nodes().iter().map(|node| node.name.as_str()).collect();
            self.control(&format!("kill {}", names.join(" ")));
        }
        self.interrupt();
    }
}
