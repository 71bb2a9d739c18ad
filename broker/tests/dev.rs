//! `unibus-node dev` as a script uses it: the ready line, the root, the commands on standard input, and the end of that
//! input.

use std::fs;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use serde_json::Value;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::process::{Child, ChildStdout, Command};
use tokio::time::timeout;
use unibus_broker::commands::dev::loopback::{self, Ports};
use unibus_broker::setup::config;
use unibus_proto::feature::FEATURE_LEVEL;

use crate::program::{failure, program};

/// Longer than the time that `dev` itself waits for its nodes.
const TIMEOUT: Duration = Duration::from_secs(120);

struct Dev {
    process: Child,
    lines: Lines<BufReader<ChildStdout>>,
}

impl Dev {
    fn spawn(home: &Path, nodes: &str) -> Self {
        Self::spawn_in(home, nodes, "unibus-dev")
    }

    fn spawn_in(home: &Path, nodes: &str, dir: &str) -> Self {
        let mut command = Command::new(env!("CARGO_BIN_EXE_unibus-node"));
        command.args(["dev", "--json", "--control", "--shards", "1", "--nodes", nodes, "--dir", dir]);
        command.current_dir(home).env("XDG_CONFIG_HOME", home).env("XDG_DATA_HOME", home);
        // A developer's shell may be set up for another cluster.
        command.env("UNIBUS_PROFILE", "other").env("UNIBUS_TRUST_ROOT", "ab".repeat(32));
        let mut process = command.stdin(Stdio::piped()).stdout(Stdio::piped()).kill_on_drop(true).spawn().unwrap();
        let lines = BufReader::new(process.stdout.take().unwrap()).lines();
        Self { process, lines }
    }

    async fn read(&mut self) -> Value {
        let line = timeout(TIMEOUT, self.lines.next_line()).await.expect("an answer in time");
        serde_json::from_str(&line.unwrap().expect("a line")).unwrap()
    }

    async fn ask(&mut self, command: &str) -> Value {
        self.process.stdin.as_mut().unwrap().write_all(format!("{command}\n").as_bytes()).await.unwrap();
        self.read().await
    }

    async fn close(mut self) {
        drop(self.process.stdin.take());
        assert!(timeout(TIMEOUT, self.process.wait()).await.expect("an end in time").unwrap().success());
    }
}

/// Runs a shell script in `home`, with both programs on the `PATH`, and returns its output.
#[track_caller]
fn sh(home: &Path, script: &str) -> String {
    let programs = Path::new(env!("CARGO_BIN_EXE_unibus-node")).parent().unwrap();
    let mut command = std::process::Command::new("sh");
    command.args(["-ec", &format!("PATH=$0:$PATH; {script}")]).arg(programs).current_dir(home);
    let output = command.env("XDG_CONFIG_HOME", home).env("XDG_DATA_HOME", home).output().unwrap();
    assert!(output.status.success(), "{script}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// Writes a `cluster.toml` with one node on free ports.
fn list_host(home: &Path, data_dir: &Path) {
    let Ports { peer, client, admin } = Ports::free(1).unwrap()[0];
    let data_dir = data_dir.display();
    let list = format!(
        "shards = 1\n[[node]]\nname = \"n1\"\nhost = \"127.0.0.1\"\ndata_dir = \"{data_dir}\"\n\
         peer_port = {peer}\nclient_port = {client}\nadmin_port = {admin}\n"
    );
    fs::write(home.join("cluster.toml"), list).unwrap();
}

fn text(value: &Value) -> &str {
    value.as_str().expect("a string")
}

fn running(cluster: &Value) -> Vec<&str> {
    let nodes = cluster["nodes"].as_array().unwrap_or_else(|| panic!("no nodes in {cluster}"));
    nodes.iter().filter(|node| node["pid"].is_u64()).map(|node| text(&node["name"])).collect()
}

fn pid(node: &Value) -> rustix::process::Pid {
    rustix::process::Pid::from_raw(node["pid"].as_i64().unwrap().try_into().unwrap()).unwrap()
}

fn exists(node: &Value) -> bool {
    rustix::process::test_kill_process(pid(node)).is_ok()
}

#[tokio::test]
async fn the_ready_line_describes_a_cluster_that_ends_with_standard_input() {
    let home = tempfile::tempdir().unwrap();
    let mut dev = Dev::spawn(home.path(), "1");

    let cluster = dev.read().await;

    let node = &cluster["nodes"][0];
    let file = config::load(&Path::new(text(&node["dir"])).join("node.toml"), &[]).unwrap();
    assert_eq!(file.cluster.shards, 1);
    assert_eq!(text(&node["client"]), file.listen.client);
    assert_eq!(text(&cluster["profile"]), "dev");
    assert!(Path::new(text(&cluster["ca"])).is_file() && Path::new(text(&cluster["identity"])).is_file());
    let ready = async { while loopback::ready(text(&node["admin"])).await.is_err() {} };
    timeout(TIMEOUT, ready).await.expect("the admin address answers");

    for wrong in ["", "halt n1", "stop", "kill n1 n9"] {
        assert!(text(&dev.ask(wrong).await["error"]).contains("expected"), "{wrong}");
    }
    assert_eq!(dev.ask("start n1").await, cluster, "the node has run all the time");

    dev.close().await;
    assert!(!exists(node));
}

#[tokio::test]
async fn a_ready_cluster_has_a_root_that_is_the_spare_admin_and_keeps_it() {
    let home = tempfile::tempdir().unwrap();
    let mut roots = Vec::new();
    for room in ["first", "second"] {
        let mut dev = Dev::spawn(home.path(), "1");
        dev.read().await;

        roots.push(sh(home.path(), "cat unibus-dev/admin.root"));
        sh(home.path(), &format!("unibusctl room create {room}; unibusctl pub {room} hello"));
        let read = format!("unibusctl sub {room} --from 1 --count 1 --raw");
        assert_eq!(
            sh(home.path(), &format!("UNIBUS_CREDENTIALS_FILE=unibus-dev/recovery.credentials {read}")),
            "hello"
        );
        dev.close().await;
    }
    assert_eq!(roots[0], roots[1]);
}

#[tokio::test]
async fn a_restored_cluster_runs_in_its_folder_and_its_root_certifies_the_new_admin() {
    let home = tempfile::tempdir().unwrap();
    list_host(home.path(), Path::new("data"));
    sh(
        home.path(),
        "unibus-node plan cluster.toml --out lost; unibusctl identity new ann; mv ann.identity lost/admin.identity",
    );
    let mut lost = Dev::spawn_in(home.path(), "1", "lost");
    lost.read().await;
    let root = sh(home.path(), "unibusctl backup create saved >&2; unibusctl trust root");
    lost.close().await;

    let data_dir = home.path().join("on-the-host");
    list_host(home.path(), &data_dir);
    let said = sh(home.path(), "unibus-node restore saved --hosts cluster.toml --ca lost/ca --out again 2>&1");
    assert!(said.contains("`unibus-node dev --dir again`"), "{said}");
    let mut restored = Dev::spawn_in(home.path(), "1", "again");
    let profile = restored.read().await["profile"].clone();

    let as_admin = |script: &str| sh(home.path(), &format!("export UNIBUS_PROFILE={}; {script}", text(&profile)));
    as_admin(
        "unibusctl service new billing --new-room jobs; unset UNIBUS_PROFILE; UNIBUS_CREDENTIALS_FILE=billing.credentials unibusctl pub jobs one",
    );
    assert_eq!(as_admin("unibusctl trust root"), root);
    assert!(!data_dir.exists());
    restored.close().await;
}

#[tokio::test]
async fn the_cluster_of_a_plan_gets_its_root_from_install_once_the_operator_agrees() {
    let home = tempfile::tempdir().unwrap();
    list_host(home.path(), &home.path().join("data"));
    let said = sh(
        home.path(),
        "unibusctl identity new ann; unibus-node plan cluster.toml --bundle nodes.bundle --admin ann.pub 2>&1",
    );
    let steps: Vec<&str> = said.lines().filter_map(|line| line.strip_prefix("  unibus")).collect();
    let [run, add_profile, "ctl --profile HANDLE trust init"] = steps[..] else { panic!("{said}") };
    let mut node = Command::new(env!("CARGO_BIN_EXE_unibus-node"));
    node.args(run.replace("NAME", "n1").split(' ').skip(1)).current_dir(home.path()).stderr(Stdio::null());
    let _node = node.kill_on_drop(true).spawn().unwrap();
    sh(home.path(), &format!("unibus{}; unibusctl status --wait --timeout 90s", add_profile.replace("HANDLE", "ann")));

    let install = "unibus-node install cluster.toml --bundle nodes.bundle";
    let refusal = sh(home.path(), &format!("! {install} 2>&1"));
    assert!(refusal.contains("--yes") && !home.path().join("plan/recovery.credentials").exists(), "{refusal}");

    assert_eq!(sh(home.path(), &format!("{install} --yes")), "1 of 1 nodes are ready\n");
    sh(home.path(), &format!("unibusctl room create first; unibusctl pub first hello; {install}"));
    let read = "UNIBUS_CREDENTIALS_FILE=plan/recovery.credentials unibusctl sub first --from 1 --count 1 --raw";
    assert_eq!(sh(home.path(), read), "hello");
}

#[test]
fn nothing_is_created_without_unibusctl() {
    let home = tempfile::tempdir().unwrap();
    // A hard link needs the same file system.
    let alone = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let node = alone.path().join("unibus-node");
    fs::hard_link(env!("CARGO_BIN_EXE_unibus-node"), &node).unwrap();

    let output = std::process::Command::new(node).arg("dev").current_dir(home.path()).env("PATH", "").output().unwrap();

    assert!(failure(&output).contains("found no unibusctl"), "{output:?}");
    assert_eq!(fs::read_dir(home.path()).unwrap().count(), 0);
}

#[tokio::test]
async fn every_node_of_a_ready_cluster_uses_the_newest_feature_level() {
    for nodes in ["1", "3"] {
        let home = tempfile::tempdir().unwrap();
        let mut dev = Dev::spawn(home.path(), nodes);

        let cluster = dev.read().await;

        for node in cluster["nodes"].as_array().unwrap() {
            let config = Path::new(text(&node["dir"])).join("node.toml");
            let probed = program(home.path()).args(["probe", "metrics", "--config"]).arg(config).output().unwrap();
            let metrics = String::from_utf8(probed.stdout).unwrap();
            let level = metrics.lines().find_map(|line| line.strip_prefix("unibus_cluster_feature_level "));
            assert_eq!(level, Some(FEATURE_LEVEL.to_string().as_str()), "{node}");
        }
        dev.close().await;
    }
}

#[tokio::test]
async fn stopped_and_killed_nodes_stay_down_until_they_are_started() {
    let home = tempfile::tempdir().unwrap();
    let mut dev = Dev::spawn(home.path(), "3");
    let before = dev.read().await;

    assert_eq!(running(&dev.ask("stop n1").await), ["n2", "n3"]);
    assert!(!exists(&before["nodes"][0]));
    assert_eq!(running(&dev.ask("kill n2").await), ["n3"]);
    assert!(!exists(&before["nodes"][1]));

    // A node that crashes later is restarted, so the pause before a restart has passed for the other two as well.
    rustix::process::kill_process(pid(&before["nodes"][2]), rustix::process::Signal::KILL).unwrap();
    let restarted = async {
        loop {
            let now = dev.ask("stop n1").await;
            if now["nodes"][2]["pid"].is_u64() && now["nodes"][2] != before["nodes"][2] {
                return now;
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    assert_eq!(running(&timeout(TIMEOUT, restarted).await.expect("n3 is restarted")), ["n3"]);

    assert_eq!(running(&dev.ask("start n1 n2").await), ["n1", "n2", "n3"]);
    dev.close().await;
}

#[tokio::test]
async fn standard_input_may_end_before_the_cluster_is_ready() {
    let home = tempfile::tempdir().unwrap();

    Dev::spawn(home.path(), "1").close().await;

    assert!(!home.path().join("unibus-dev/n1/pid").exists());
}
