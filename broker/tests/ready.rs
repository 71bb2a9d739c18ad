//! `/readyz` and `/metrics` of three processes: two are killed, one listens at another address than the others know,
//! and one has too many clients.

use std::fs;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use unibus_broker::api::connection::NOT_SIGNED_IN_MAX;
use unibus_broker::commands::admin_add;
use unibus_broker::commands::dev::loopback::{self, LOOPBACK, Ports};
use unibus_broker::env::SystemRng;
use unibus_broker::env::listen::SOCKET_NAME;
use unibus_broker::setup::plan::{self, ClusterFile, Host, Tuning};

const PATIENCE: Duration = Duration::from_secs(60);
/// Time within which a lost majority shows: 5 s, and the rest for a busy machine.
const LOSS_SHOWS: Duration = Duration::from_secs(8);
/// Time within which stalled replication shows: 10 s, and the rest for a busy machine.
const STANDSTILL_SHOWS: Duration = Duration::from_secs(14);

struct Cluster {
    dir: TempDir,
    ports: Vec<Ports>,
    nodes: Vec<Option<Child>>,
}

impl Drop for Cluster {
    fn drop(&mut self) {
        (1..=self.nodes.len()).for_each(|node| self.kill(node));
    }
}

impl Cluster {
    async fn start() -> Self {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let ports = Ports::free(3).expect("free ports");
        let host = |(number, ports): (usize, &Ports)| Host {
            peer_port: ports.peer,
            client_port: ports.client,
            admin_port: ports.admin,
            data_dir: "data".into(),
            ..Host::new(&format!("n{number}"), LOOPBACK)
        };
        let file = ClusterFile { shards: 2, node: (1..).zip(&ports).map(host).collect() };
        plan::write(&file, &dir.path().join("plan"), &SystemRng::default(), &Tuning::default()).expect("planned");
        let mut cluster = Self { dir, ports, nodes: vec![None, None, None] };
        (1..=3).for_each(|node| cluster.run(node));
        for node in 1..=3 {
            cluster.until_ready(node).await;
        }
        cluster
    }

    fn folder(&self, node: usize) -> PathBuf {
        self.dir.path().join("plan").join(format!("n{node}"))
    }

    fn run(&mut self, node: usize) {
        let mut command = Command::new(env!("CARGO_BIN_EXE_unibus-node"));
        command.args(["run", "--exit-with-stdin", "--config"]).arg(self.folder(node).join("node.toml"));
        // Small log files, because each start fills two of them with zeros.
        command.env("UNIBUS_NODE_STORE_WAL_FILE_BYTES", (4 << 20).to_string());
        let log = fs::File::create(self.log(node)).expect("a log");
        let started = command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(log).spawn();
        self.nodes[node - 1] = Some(started.expect("started"));
    }

    fn log(&self, node: usize) -> PathBuf {
        self.dir.path().join(format!("n{node}.log"))
    }

    fn kill(&mut self, node: usize) {
        if let Some(mut process) = self.nodes[node - 1].take() {
            process.kill().ok();
            process.wait().ok();
        }
    }

    fn admin(&self, node: usize) -> String {
        format!("{LOOPBACK}:{}", self.ports[node - 1].admin)
    }

    async fn until_ready(&self, node: usize) {
        let begun = Instant::now();
        while let Err(why) = loopback::ready(&self.admin(node)).await {
            assert!(begun.elapsed() < PATIENCE, "n{node} is not ready: {why}");
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    /// A value of `/metrics`, summed over its labels.
    async fn metric(&self, node: usize, name: &str) -> f64 {
        let mut stream = TcpStream::connect(self.admin(node)).await.expect("connected");
        stream.write_all(b"GET /metrics HTTP/1.0\r\n\r\n").await.expect("asked");
        let mut answer = String::new();
        stream.read_to_string(&mut answer).await.expect("answered");
        let lines =
            answer.lines().filter(|line| line.strip_prefix(name).is_some_and(|rest| rest.starts_with([' ', '{'])));
        lines.filter_map(|line| line.rsplit_once(' ')?.1.parse::<f64>().ok()).sum()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_counts_every_refused_client_and_logs_the_first() {
    let cluster = Cluster::start().await;
    let mut clients = Vec::new();
    for _ in 0..NOT_SIGNED_IN_MAX + 3 {
        clients.push(TcpStream::connect((LOOPBACK, cluster.ports[0].client)).await.expect("connected"));
    }

    // Each of these silent clients is refused at once, or dropped when its time for the handshake is over.
    for mut client in clients {
        tokio::time::timeout(PATIENCE, client.read_to_end(&mut Vec::new())).await.expect("closed").ok();
    }
    let begun = Instant::now();
    while cluster.metric(1, "unibus_connections").await > 0.0 {
        assert!(begun.elapsed() < PATIENCE, "connections are still counted");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }

    let refused = cluster.metric(1, "unibus_port_refusals_total{limit=\"address-connections\"}").await;
    let dropped = cluster.metric(1, "unibus_port_refusals_total{limit=\"sign-in-time\"}").await;
    assert_eq!((refused, dropped), (3.0, NOT_SIGNED_IN_MAX as f64));
    let log = fs::read_to_string(cluster.log(1)).expect("the log");
    let lines: Vec<_> = log.lines().filter(|line| line.contains("address-connections")).collect();
    assert_eq!(lines.len(), 1, "{log}");
    assert!(lines[0].contains("WARN") && lines[0].contains("128 connections from 127.0.0.1"), "{log}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_last_of_three_nodes_is_out_of_service_until_one_comes_back() {
    lost_majority_shows_within(PATIENCE).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "measures wall-clock time"]
async fn wall_clock_a_lost_majority_shows_in_time() {
    lost_majority_shows_within(LOSS_SHOWS).await;
}

async fn lost_majority_shows_within(limit: Duration) {
    let mut cluster = Cluster::start().await;
    assert_eq!(cluster.metric(1, "unibus_ready").await, 1.0);
    let begun = Instant::now();
    [2, 3].into_iter().for_each(|node| cluster.kill(node));
    // Each group misses its majority in its own time.
    let expected = "all 3 groups: no leader with a majority: 1 of 3 voters are reachable";
    loop {
        let said = loopback::ready(&cluster.admin(1)).await.err().unwrap_or_else(|| "ready".into());
        if said.contains(expected) {
            break;
        }
        assert!(begun.elapsed() < limit, "{said}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    assert_eq!(cluster.metric(1, "unibus_ready").await, 0.0);
    assert_eq!(cluster.metric(1, "unibus_group_leader").await, 0.0, "nobody leads");

    cluster.run(3);
    cluster.until_ready(1).await;
    cluster.until_ready(3).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_listens_elsewhere_is_heard_and_never_ready() {
    wrong_address_shows_within(PATIENCE).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "measures wall-clock time"]
async fn wall_clock_a_node_that_listens_elsewhere_shows_in_time() {
    wrong_address_shows_within(STANDSTILL_SHOWS).await;
}

async fn wrong_address_shows_within(limit: Duration) {
    let mut cluster = Cluster::start().await;
    cluster.kill(3);
    let (known, other) = (cluster.ports[2].peer, Ports::free(1).expect("a free port")[0].peer);
    let config = cluster.folder(3).join("node.toml");
    let text = fs::read_to_string(&config).expect("its configuration");
    fs::write(&config, text.replace(&format!(":{known}\""), &format!(":{other}\""))).expect("changed");
    cluster.run(3);
    let (begun, socket) = (Instant::now(), cluster.folder(1).join("data").join(SOCKET_NAME));
    loop {
        let why = loopback::ready(&cluster.admin(3)).await.expect_err("no entry reaches it");
        let told = admin_add::status(&socket).await.expect("n1 answers").problems.join("\n");
        let names_it = |text: &str| text.contains("no entries have arrived") && text.contains(&format!(":{known};"));
        if names_it(&why) && names_it(&told) && told.contains("n3 is not ready") {
            break;
        }
        assert!(begun.elapsed() < limit, "n3 says {why}, n1 says {told}");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    assert_eq!(cluster.metric(3, "unibus_ready").await, 0.0);
    assert!(cluster.metric(3, "unibus_group_stale_seconds").await > 0.0);
    loop {
        // The leader of each group notices it in its own time.
        let [one, two] = [1, 2].map(|node| cluster.metric(node, "unibus_group_silent_members"));
        let silent = one.await + two.await;
        if silent == 3.0 {
            break;
        }
        assert!(begun.elapsed() < 2 * limit, "it is missing in {silent} of 3 groups");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    loopback::ready(&cluster.admin(1)).await.expect("the others go on");
}
