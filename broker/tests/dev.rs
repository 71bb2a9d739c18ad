//! `unibus-node dev` as a script uses it: the ready line, the commands on standard input, and the end of that input.

use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use serde_json::Value;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::process::{Child, ChildStdout, Command};
use tokio::time::timeout;
use unibus_broker::commands::dev::loopback;
use unibus_broker::setup::config;
use unibus_proto::feature::FEATURE_LEVEL;

use crate::program::program;

/// Longer than the time that `dev` itself waits for its nodes.
const TIMEOUT: Duration = Duration::from_secs(120);

struct Dev {
    process: Child,
    lines: Lines<BufReader<ChildStdout>>,
}

impl Dev {
    fn spawn(home: &Path, nodes: &str) -> Self {
        let mut command = Command::new(env!("CARGO_BIN_EXE_unibus-node"));
        command.args(["dev", "--json", "--control", "--shards", "1", "--nodes", nodes]);
        command.current_dir(home).env("XDG_CONFIG_HOME", home);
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
