//! Runs `unibus-node dev` as a process, with `unibusctl` on the path of each shell.
#![allow(dead_code, reason = "each test uses a part of it")]

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::rc::Rc;
use std::time::{Duration, Instant};

const PATIENCE: Duration = Duration::from_secs(90);

/// `unibus-node dev` in a home that it may share with others.
pub struct Dev {
    process: Child,
    pub home: Rc<tempfile::TempDir>,
    log: PathBuf,
}

/// The path of `unibus-node`, beside this crate's program. It exists when the whole workspace is tested.
pub fn node() -> PathBuf {
    let ours = Path::new(env!("CARGO_BIN_EXE_unibusctl"));
    let node = ours.with_file_name("unibus-node");
    if !node.exists() {
        let target = ours.ancestors().nth(2).expect("target/debug/unibusctl");
        let mut build = Command::new(env!("CARGO"));
        build.args(["build", "--workspace", "--locked", "--bin", "unibus-node", "--target-dir"]).arg(target);
        assert!(build.status().expect("cargo").success(), "unibus-node is not built");
    }
    node
}

impl Dev {
    /// Starts a cluster in a home of its own, in the folder `dev`.
    pub fn start() -> Self {
        let dev = Self::start_in(Rc::new(tempfile::tempdir().unwrap()), "dev");
        until("the cluster is ready", || dev.sh("unibusctl status").status.success());
        dev
    }

    /// Starts the cluster of a folder, which may exist; it is ready when this returns.
    pub fn start_in(home: Rc<tempfile::TempDir>, folder: &str) -> Self {
        Self::start_program(Command::new(node()), home, folder)
    }

    /// Like [`start_in`](Self::start_in), with this `unibus-node`.
    pub fn start_program(program: Command, home: Rc<tempfile::TempDir>, folder: &str) -> Self {
        Self::start_command(program, "dev", home, folder)
    }

    /// Like [`start_program`](Self::start_program), with `dev` or `demo` as the command.
    pub fn start_command(mut program: Command, command: &str, home: Rc<tempfile::TempDir>, folder: &str) -> Self {
        let log = home.path().join(format!("{folder}.log"));
        let file = fs::File::create(&log).unwrap();
        let process = environment(&mut program, home.path())
            .args([command, "--dir", folder])
            .stdin(Stdio::null())
            .stdout(file.try_clone().unwrap())
            .stderr(file)
            .spawn();
        let mut dev = Self { process: process.unwrap(), home, log };
        until("dev says that the cluster is ready", || {
            assert!(matches!(dev.process.try_wait(), Ok(None)), "dev has ended: {}", dev.said());
            dev.said().contains("Ctrl-C stops the nodes")
        });
        dev
    }

    /// The output of `dev`.
    pub fn said(&self) -> String {
        fs::read_to_string(&self.log).unwrap()
    }

    /// Stops all nodes; the home stays.
    pub fn stop(self) -> Rc<tempfile::TempDir> {
        self.home.clone()
    }

    pub fn sh(&self, script: &str) -> Output {
        let mut shell = Command::new("bash");
        environment(&mut shell, self.home.path()).args(["-c", script]).stdin(Stdio::null()).output().unwrap()
    }

    /// Runs a script that must succeed, and returns its standard output.
    pub fn ok(&self, script: &str) -> String {
        let output = self.sh(script);
        assert!(output.status.success(), "{script}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    /// Runs a script that must end with one of these codes, and returns its standard error.
    pub fn fails(&self, script: &str, codes: &[i32]) -> String {
        let output = self.sh(script);
        let said = String::from_utf8(output.stderr).unwrap();
        assert!(
            output.status.code().is_some_and(|code| codes.contains(&code)),
            "{script}: {:?}: {said}",
            output.status
        );
        said
    }

    /// The bodies in a room.
    pub fn read(&self, room: &str) -> String {
        self.ok(&format!("unibusctl sub {room} --from earliest --until-end --raw"))
    }

    /// Sends a signal to two nodes, to stop or continue their processes.
    pub fn signal_two(&self, signal: &str) {
        self.ok(&format!("kill -{signal} $(head -qn1 dev/n2/pid dev/n3/pid)"));
    }

    pub fn file(&self, name: &str, text: &str) {
        fs::write(self.home.path().join(name), text).unwrap();
    }
}

impl Drop for Dev {
    fn drop(&mut self) {
        let _ = Command::new("kill").args(["-INT", &self.process.id().to_string()]).status();
        let began = Instant::now();
        while began.elapsed() < Duration::from_secs(20) && matches!(self.process.try_wait(), Ok(None)) {
            std::thread::sleep(Duration::from_millis(50));
        }
        self.process.kill().ok();
        self.process.wait().ok();
    }
}

pub fn environment<'a>(command: &'a mut Command, home: &Path) -> &'a mut Command {
    let programs = Path::new(env!("CARGO_BIN_EXE_unibusctl")).parent().unwrap();
    let path = format!("{}:{}", programs.display(), std::env::var("PATH").unwrap_or_default());
    command
        .env("PATH", path)
        .env("HOME", home)
        .env("XDG_CONFIG_HOME", home.join("config"))
        .env("XDG_DATA_HOME", home.join("data"))
        .env_remove("UNIBUS_PROFILE")
        .current_dir(home)
}

pub fn until(what: &str, mut holds: impl FnMut() -> bool) {
    let began = Instant::now();
    while !holds() {
        assert!(began.elapsed() < PATIENCE, "{what}");
        std::thread::sleep(Duration::from_millis(100));
    }
}
