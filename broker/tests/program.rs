//! `unibus-node` as a process: `dev` starts, heals, stops and resumes; errors name the remedy.

use std::ffi::OsStr;
use std::fs;
use std::io::{BufRead, BufReader};
use std::net::TcpListener;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::time::{Duration, Instant};

use clap::CommandFactory;
use rustix::process::{Pid, Signal, kill_process};
use unibus_broker::commands::admin_add;
use unibus_broker::commands::args::Cli;
use unibus_broker::commands::dev::loopback::{LOOPBACK, Ports};
use unibus_broker::env::SystemRng;
use unibus_broker::env::listen::SOCKET_NAME;
use unibus_broker::setup::config;
use unibus_broker::setup::plan::{self, ClusterFile, Host, Tuning};
use unibus_host::files::Identity;
use unibus_proto::v1::cluster_service_client::ClusterServiceClient;
use unibus_proto::v1::{DeviceKind, GetStatusResponse, ReplaceNodeRequest};

const PATIENCE: Duration = Duration::from_secs(60);

pub fn program(home: &Path) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_unibus-node"));
    command.env("XDG_CONFIG_HOME", home).env("XDG_DATA_HOME", home);
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    command
}

pub fn until<T>(what: &str, mut look: impl FnMut() -> Option<T>) -> T {
    let begun = Instant::now();
    loop {
        if let Some(found) = look() {
            return found;
        }
        assert!(begun.elapsed() < PATIENCE, "{what}");
        std::thread::sleep(Duration::from_millis(20));
    }
}

pub fn signal(pid: u32, signal: Signal) {
    let pid = Pid::from_raw(pid.try_into().expect("a pid")).expect("a pid");
    kill_process(pid, signal).expect("signalled");
}

/// A running `dev`, stopped with the test at the latest.
struct Dev {
    process: Child,
    home: PathBuf,
    dir: PathBuf,
}

impl Drop for Dev {
    fn drop(&mut self) {
        self.process.kill().ok();
        self.process.wait().ok();
    }
}

impl Dev {
    fn start(root: &Path) -> Self {
        let (home, dir) = (root.join("home"), root.join("dev"));
        let log = root.join("dev.log");
        let errors = fs::File::create(&log).expect("a log");
        let process = program(&home)
            .args(["dev", "--shards", "2", "--dir"])
            .arg(&dir)
            .stdout(errors.try_clone().expect("a log"))
            .stderr(errors)
            .spawn();
        let mut dev = Self { process: process.expect("started"), home, dir };
        until("the cluster is ready", || {
            let ended = dev.process.try_wait().expect("a child");
            let said = fs::read_to_string(&log).unwrap_or_default();
            assert_eq!(ended, None, "dev ended: {said}");
            said.contains("ready after").then_some(())
        });
        dev
    }

    fn pid(&self, node: &str) -> Option<u32> {
        fs::read_to_string(self.dir.join(node).join("pid")).ok()?.trim().parse().ok()
    }

    fn statuses(&self) -> Vec<(&'static str, GetStatusResponse)> {
        let runtime = tokio::runtime::Runtime::new().expect("a runtime");
        let status = |node| {
            let socket = self.dir.join(node).join("data").join(SOCKET_NAME);
            (node, runtime.block_on(admin_add::status(&socket)).expect("a status"))
        };
        ["n1", "n2", "n3"].map(status).into()
    }

    /// Replaces the node `old`, and waits until it has left.
    fn replace(&self, old: &str, with: &str) {
        let runtime = tokio::runtime::Runtime::new().expect("a runtime");
        let socket = self.dir.join("n2").join("data").join(SOCKET_NAME);
        let request = ReplaceNodeRequest { request_id: vec![7; 16].into(), node: old.into(), with: with.into() };
        until("the new node asks to be taken in, and is", || {
            let replace =
                async { ClusterServiceClient::new(admin_add::channel(&socket)).replace_node(request.clone()).await };
            runtime.block_on(replace).ok()
        });
        until("the old node leaves", || {
            let nodes = runtime.block_on(admin_add::status(&socket)).ok()?.nodes;
            (!nodes.iter().any(|node| node.name == old)).then_some(())
        });
    }

    fn stop(mut self) {
        signal(self.process.id(), Signal::INT);
        let status = self.process.wait().expect("waited");
        assert!(status.success(), "{status}");
    }
}

fn is_running(pid: u32) -> bool {
    // A zombie has no command line.
    fs::read(format!("/proc/{pid}/cmdline")).is_ok_and(|line| !line.is_empty())
}

#[test]
fn dev_heals_stops_and_resumes() {
    let root = tempfile::tempdir().expect("a temporary directory");
    let dev = Dev::start(root.path());
    let identity = fs::read(dev.dir.join("admin.identity")).expect("the first admin");
    for (node, status) in dev.statuses() {
        let waits: Vec<_> = status.nodes.iter().flat_map(|node| &node.not_ready).collect();
        assert!(waits.is_empty(), "dev says that the nodes are ready, {node} that {waits:?}");
    }

    let second = program(&dev.home).args(["dev", "--dir"]).arg(&dev.dir).output().expect("run");
    assert!(failure(&second).contains("in use"), "{second:?}");

    let killed = dev.pid("n2").expect("a pid");
    let limits = fs::read_to_string(format!("/proc/{killed}/limits")).expect("the limits of a process");
    let core = limits.lines().find(|line| line.starts_with("Max core file size")).expect("one of them");
    assert_eq!(core.split_whitespace().filter(|word| *word == "0").count(), 2, "{core}");
    signal(killed, Signal::KILL);
    let healed = until("n2 is started again", || dev.pid("n2").filter(|&pid| pid != killed && is_running(pid)));
    let pids: Vec<u32> = ["n1", "n3"].iter().filter_map(|node| dev.pid(node)).chain([healed]).collect();
    assert_eq!(pids.len(), 3);
    dev.stop();
    assert!(!pids.iter().any(|&pid| is_running(pid)), "nodes outlive dev");

    let mut resumed = Dev::start(root.path());
    assert_eq!(fs::read(resumed.dir.join("admin.identity")).expect("still there"), identity);
    // However dev ends, its nodes end too, and the next dev waits for them.
    let pids: Vec<u32> = ["n1", "n2", "n3"].iter().filter_map(|node| resumed.pid(node)).collect();
    signal(resumed.process.id(), Signal::KILL);
    // A signal takes effect later, and until then the process holds the directory.
    resumed.process.wait().expect("a child");
    let next = Dev::start(root.path());
    assert!(!pids.iter().any(|&pid| is_running(pid)), "nodes outlive a dev that was killed");
    next.stop();
}

/// Extends the plan of a `dev` cluster by a node on free ports.
fn add_to_plan(dir: &Path, name: &str) {
    let on = |name: &str, Ports { peer, client, admin }| Host {
        peer_port: peer,
        client_port: client,
        admin_port: admin,
        data_dir: "data".into(),
        ..Host::new(name, LOOPBACK)
    };
    let port = |address: &str| address.rsplit_once(':').expect("a port").1.parse().expect("a number");
    let mut cluster = ClusterFile { shards: 0, node: Vec::new() };
    for folder in plan::folders(dir).expect("a plan") {
        let file = config::load(&folder.path.join("node.toml"), &[]).expect("loaded");
        let listen = &file.listen;
        let ports = Ports { peer: port(&listen.peer), client: port(&listen.client), admin: port(&listen.admin) };
        cluster.shards = file.cluster.shards;
        cluster.node.push(on(&folder.name, ports));
    }
    cluster.node.push(on(name, Ports::free(1).expect("free ports")[0]));
    plan::extend(&cluster, dir, &SystemRng::default(), &Tuning::default()).expect("extended");
}

#[test]
fn dev_does_not_wait_for_a_node_that_takes_no_part() {
    let root = tempfile::tempdir().expect("a temporary directory");
    let dev = Dev::start(root.path());
    let dir = dev.dir.clone();
    dev.stop();
    add_to_plan(&dir, "n4");

    let dev = Dev::start(root.path());
    assert!(dev.pid("n4").is_some_and(is_running), "it waits to be taken in");
    dev.replace("n1", "n4");
    dev.stop();
    // Without the command that otherwise waits for the first admin.
    Dev::start(root.path()).stop();
}

#[test]
fn an_admin_is_added_through_the_local_socket_of_a_node() {
    let root = tempfile::tempdir().expect("a temporary directory");
    let dev = Dev::start(root.path());
    let handle = "alice".parse().expect("a handle");
    let alice = Identity::generate(handle, DeviceKind::Person, 1, |bytes| bytes.fill(5));
    let key = root.path().join("alice.pub");
    alice.public_card().save(&key).expect("saved");
    let add = |node: &str| {
        let config = dev.dir.join(node).join("node.toml");
        program(&dev.home).args(["admin", "add", "--config"]).arg(config).arg("--key").arg(&key).output().expect("run")
    };
    for (node, words) in [("n2", "is an admin of the cluster now"), ("n3", "was an admin already")] {
        let added = add(node);
        assert!(added.status.success(), "{added:?}");
        let said = String::from_utf8_lossy(&added.stdout);
        assert!(said.contains(words) && said.contains(&alice.public_card().fingerprint()), "{said}");
        let steps = String::from_utf8_lossy(&added.stderr);
        assert!(
            steps.contains("unibusctl profile add alice")
                && steps.contains("another admin runs `unibusctl trust init`"),
            "{steps}"
        );
    }
    fs::write(&key, "no card").expect("written");
    assert!(failure(&add("n1")).contains("unibusctl identity new"));
    alice.public_card().save(&root.path().join("again.pub")).expect("saved");
    fs::rename(root.path().join("again.pub"), &key).expect("replaced");
    let (home, dir) = (dev.home.clone(), dev.dir.clone());
    dev.stop();
    let config = dir.join("n1/node.toml");
    let late =
        program(&home).args(["admin", "add", "--config"]).arg(&config).arg("--key").arg(&key).output().expect("run");
    assert!(failure(&late).contains("the node does not run here"), "{late:?}");

    // Settings with which the directory was written cannot change.
    let check = || program(&home).arg("check-config").arg(&config).output().expect("run");
    assert!(check().status.success(), "{:?}", check());
    let text = fs::read_to_string(&config).expect("read");
    for (from, to, expected) in [
        ("shards = 2", "shards = 9", "cluster.shards: found 9, expected 2"),
        ("[cluster]", "[store]\nsegment_bytes = 1048576\n\n[cluster]", "store.segment_bytes: found 1048576, expected"),
    ] {
        fs::write(&config, text.replacen(from, to, 1)).expect("written");
        assert!(failure(&check()).contains(expected), "{to}: {:?}", check());
    }
}

pub fn failure(output: &Output) -> String {
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    String::from_utf8_lossy(&output.stderr).into_owned()
}

#[test]
fn the_same_plan_again_changes_nothing_and_another_one_is_refused() {
    let root = tempfile::tempdir().expect("a temporary directory");
    let (cluster, out) = (root.path().join("cluster.toml"), root.path().join("plan"));
    let text = "[[node]]\nname = \"n1\"\nhost = \"10.0.0.1\"\n[[node]]\nname = \"n2\"\nhost = \"10.0.0.2\"\n";
    let plan = |text: &str| {
        fs::write(&cluster, text).expect("written");
        program(root.path()).arg("plan").arg(&cluster).arg("--out").arg(&out).output().expect("run")
    };
    assert!(plan(text).status.success());
    let files = || {
        ["ca/nodes.toml", "ca/peer-ca.key", "n1/node.toml", "n2/sign.key"]
            .map(|name| fs::read(out.join(name)).expect("there"))
    };
    let before = files();

    let again = plan(text);
    let said = String::from_utf8_lossy(&again.stdout).into_owned();
    assert!(
        again.status.success() && said.contains("nothing changed") && said.contains("never overwritten"),
        "{again:?}"
    );
    let refused = [
        (
            text.replace("10.0.0.2", "10.0.0.9"),
            vec!["n2", "peers at 10.0.0.9:7401", "peers at 10.0.0.2:7401", "unibus-node install"],
        ),
        (format!("{text}client_port = 9\n"), vec!["n2", "clients at 10.0.0.2:9", "clients at 10.0.0.2:7400"]),
        (format!("{text}data_dir = \"/mnt\"\n"), vec!["n2", "data_dir /mnt", "data_dir /var/lib/unibus"]),
        (format!("{text}admin_port = 9\n"), vec!["n2", "admin_port 9", "admin_port 7402"]),
        (text.replace("\"n2\"", "\"n3\""), vec!["no \"n2\"", "node remove n2"]),
        (format!("shards = 9\n{text}"), vec!["shards: found 9, expected 8"]),
    ];
    for (text, expected) in refused {
        let why = failure(&plan(&text));
        assert!(expected.iter().all(|part| why.contains(part)), "{why}: expected {expected:?}");
    }
    assert!(before == files(), "the plan was touched");

    fs::create_dir(root.path().join("other")).expect("made");
    let other = program(root.path()).arg("plan").arg(&cluster).arg("--out").arg(root.path().join("other")).output();
    assert!(failure(&other.expect("run")).contains("never overwritten"), "a folder that is no plan");
}

#[test]
fn systemd_is_told_what_a_node_waits_for_and_that_it_is_ready() {
    let root = tempfile::tempdir().expect("a temporary directory");
    let (cluster, out, notify) =
        (root.path().join("cluster.toml"), root.path().join("plan"), root.path().join("notify"));
    let ports = Ports::free(2).expect("free ports");
    let host = |(number, Ports { peer, client, admin }): (usize, &Ports)| {
        format!(
            "[[node]]\nname = \"n{number}\"\nhost = \"127.0.0.1\"\npeer_port = {peer}\nclient_port = {client}\n\
             admin_port = {admin}\ndata_dir = \"data\"\n"
        )
    };
    fs::write(&cluster, (1..).zip(&ports).map(host).collect::<String>()).expect("written");
    let planned = program(root.path()).arg("plan").arg(&cluster).arg("--out").arg(&out).output().expect("run");
    assert!(planned.status.success(), "{planned:?}");
    let manager = UnixDatagram::bind(&notify).expect("bound");
    manager.set_read_timeout(Some(PATIENCE)).expect("set");
    let run = |node: &str| {
        let config = out.join(node).join("node.toml");
        let mut command = program(root.path());
        command.args(["run", "--exit-with-stdin", "--config"]).arg(config).env("NOTIFY_SOCKET", &notify);
        command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null()).spawn().expect("started")
    };
    let told = |expected: &str| {
        let mut all = Vec::new();
        while !all.iter().any(|said: &String| said.contains(expected)) {
            let mut buffer = [0; 4_096];
            let length = manager.recv(&mut buffer).unwrap_or_else(|error| panic!("{expected}: {error}: {all:?}"));
            all.push(String::from_utf8_lossy(&buffer[..length]).into_owned());
        }
        all
    };
    // The other host may be set up later, so the command that starts this one returns.
    let mut one = run("n1");
    told("READY=1");
    assert!(told("STATUS=waits: ").iter().all(|said| !said.contains("STATUS=ready")));
    let mut two = run("n2");
    told("STATUS=ready");
    for node in [&mut one, &mut two] {
        drop(node.stdin.take());
        node.wait().expect("ended");
    }
    // In later runs the node has started once it is ready, which takes the other one.
    let mut one = run("n1");
    let before = told("STATUS=waits: ");
    assert!(before.iter().all(|said| !said.contains("READY=1")), "{before:?}");
    let mut two = run("n2");
    told("READY=1");
    for node in [&mut one, &mut two] {
        drop(node.stdin.take());
        node.wait().expect("ended");
    }
}

#[test]
fn a_node_that_runs_is_asked_with_what_its_admin_port_wants_to_see() {
    let root = tempfile::tempdir().expect("a temporary directory");
    let (cluster, out) = (root.path().join("cluster.toml"), root.path().join("plan"));
    let Ports { peer, client, admin } = Ports::free(1).expect("free ports")[0];
    let text = format!(
        "[[node]]\nname = \"n1\"\nhost = \"127.0.0.1\"\npeer_port = {peer}\nclient_port = {client}\n\
         admin_port = {admin}\ndata_dir = \"data\"\n"
    );
    fs::write(&cluster, text).expect("written");
    let planned = program(root.path()).arg("plan").arg(&cluster).arg("--out").arg(&out).output().expect("run");
    assert!(planned.status.success(), "{planned:?}");
    let config = out.join("n1/node.toml");
    let ask = |what: &str| {
        let asked = program(root.path()).args(["probe", what, "--config"]).arg(&config).output().expect("run");
        (asked.status.success(), String::from_utf8_lossy(&[asked.stdout, asked.stderr].concat()).into_owned())
    };
    let (ok, said) = ask("livez");
    assert!(!ok && said.contains("the node does not run"), "{said}");

    let token = out.join("n1/admin.token");
    fs::write(&token, "0123456789abcdef0123456789abcdef\n").expect("written");
    fs::set_permissions(&token, fs::Permissions::from_mode(0o600)).expect("set");
    let plain = fs::read_to_string(&config).expect("read");
    for access in ["", "token_file = \"admin.token\"\n", "token_file = \"admin.token\"\nclient_ca = \"peer-ca.crt\"\n"]
    {
        let section = if access.is_empty() { String::new() } else { format!("\n[admin]\n{access}") };
        fs::write(&config, format!("{plain}{section}")).expect("written");
        let mut node = program(root.path());
        node.args(["run", "--exit-with-stdin", "--config"]).arg(&config).stdin(Stdio::piped());
        let mut node = node.stdout(Stdio::null()).stderr(Stdio::null()).spawn().expect("started");
        until(&format!("ready, with {access:?}"), || ask("readyz").0.then_some(()));
        assert_eq!(ask("readyz").1, "ready\n");
        assert!(ask("metrics").1.contains("\nunibus_ready 1\n"), "{access:?}");

        let check = program(root.path()).arg("check-config").arg(&config).output().expect("run");
        let said = String::from_utf8_lossy(&check.stdout);
        assert!(check.status.success() && said.contains("node 1 (n1) is running"), "{check:?}");
        drop(node.stdin.take());
        node.wait().expect("ended");
    }
    let check = program(root.path()).arg("check-config").arg(&config).output().expect("run");
    assert!(String::from_utf8_lossy(&check.stdout).contains("would start"), "{check:?}");

    // Authorities that did not sign the node's own certificate.
    fs::write(&config, format!("{plain}\n[admin]\nclient_ca = \"client-ca.crt\"\n")).expect("written");
    let mut node = program(root.path());
    node.args(["run", "--exit-with-stdin", "--config"]).arg(&config).stdin(Stdio::piped());
    let mut node = node.stdout(Stdio::null()).stderr(Stdio::null()).spawn().expect("started");
    until("it wants another certificate", || ask("metrics").1.contains("curl --cert").then_some(()));
    until("the socket needs none", || ask("livez").0.then_some(()));
    drop(node.stdin.take());
    node.wait().expect("ended");
}

#[test]
fn help_fits_a_terminal_of_80_columns() {
    fn check(command: &clap::Command) {
        let end = command.get_after_help().map(ToString::to_string).unwrap_or_default();
        let lines: Vec<_> = end.lines().collect();
        for pair in lines.windows(2).chain(lines.last().map(std::slice::from_ref)) {
            // Text flows; what is indented is printed as it is.
            let is_text = |line: &str| !line.is_empty() && !line.starts_with(' ');
            assert!(is_text(pair[0]) || pair[0].len() <= 80, "{}: longer than 80: {}", command.get_name(), pair[0]);
            let is_cut = pair.len() == 2 && is_text(pair[0]) && is_text(pair[1]);
            assert!(!is_cut, "{}: a line ends within a paragraph: {}", command.get_name(), pair[0]);
        }
        command.get_subcommands().for_each(check);
    }
    check(&Cli::command());
}

#[test]
fn errors_name_what_and_the_remedy() {
    let root = tempfile::tempdir().expect("a temporary directory");
    let (home, cluster, out) = (root.path().join("home"), root.path().join("cluster.toml"), root.path().join("plan"));
    let taken = TcpListener::bind("127.0.0.1:0").expect("bound");
    let port = taken.local_addr().expect("bound").port();
    let Ports { peer, admin, .. } = Ports::free(1).expect("free ports")[0];
    let text = format!(
        "[[node]]\nname = \"n1\"\nhost = \"127.0.0.1\"\npeer_port = {peer}\nclient_port = {port}\nadmin_port = {admin}\n\
         data_dir = \"d\"\n"
    );
    fs::write(&cluster, text).expect("written");
    let plan = || program(&home).arg("plan").arg(&cluster).arg("--out").arg(&out).output().expect("run");
    assert!(plan().status.success());

    let config = out.join("n1/node.toml");
    let run = program(&home).args(["run", "--config"]).arg(&config).output().expect("run");
    assert!(failure(&run).contains("choose another port"), "{run:?}");
    let check = program(&home).arg("check-config").arg(&config).output().expect("run");
    assert!(failure(&check).contains("listen.client"), "{check:?}");

    let foreign = OsStr::from_bytes(b"caf\xe9");
    let check = program(&home).env("TERM_TITLE", foreign).env(foreign, "x").arg("check-config").arg(&config).output();
    assert!(failure(&check.expect("run")).contains("listen.client"), "variables of others are nobody's concern");
    let check = program(&home).env("UNIBUS_NODE_LOG", foreign).arg("check-config").arg(&config).output().expect("run");
    assert!(failure(&check).contains("UNIBUS_NODE_LOG: found bytes that are not UTF-8"), "{check:?}");
    let check = program(&home).env("UNIBUS_NODE_LOG", "inof").arg("check-config").arg(&config).output().expect("run");
    assert!(failure(&check).contains("found \"inof\", which is not a log level"), "{check:?}");
    let run = program(&home).env("UNIBUS_NODE_LOG", "warning").args(["run", "--config"]).arg(&config).output();
    assert!(failure(&run.expect("run")).contains("found \"warning\", which is not a log level"));

    fs::remove_file(out.join("n1/sign.key")).expect("removed");
    let check = program(&home).arg("check-config").arg(&config).output().expect("run");
    assert!(failure(&check).contains("sign.key"), "{check:?}");
    let usage = program(&home).arg("rnu").output().expect("run");
    assert_eq!(usage.status.code(), Some(2));

    let foreign = root.path().join("precious");
    fs::create_dir(&foreign).expect("made");
    let fresh = program(&home).args(["dev", "--fresh", "--dir"]).arg(&foreign).output().expect("run");
    assert!(failure(&fresh).contains("not wiped") && foreign.exists(), "{fresh:?}");
}

#[test]
fn a_host_is_checked_with_another_that_answers() {
    let root = tempfile::tempdir().expect("a temporary directory");
    let data = root.path().join("data");
    let check = |peer: &str| {
        let mut check = program(root.path());
        let output = check.args(["check-host", "--json", "--peer", peer, "--data-dir"]).arg(&data).output();
        let output = output.expect("run");
        let found: serde_json::Value = serde_json::from_slice(&output.stdout).expect("an object");
        assert_eq!(found["good"].as_bool(), Some(output.status.success()), "{output:?}");
        let checks = found["checks"].as_array().expect("a list").clone();
        let of = |name: &str| checks.iter().find(|check| check["name"] == name).cloned().unwrap_or_default();
        assert!(["fsync", "disk", "memory", "files", "clock"].iter().all(|name| of(name).is_object()), "{found}");
        (of("udp"), of("clocks"))
    };
    let mut other = program(root.path());
    let mut other = other.args(["check-host", "--listen", "127.0.0.1:0"]).spawn().expect("started");
    let mut said = String::new();
    let output = other.stdout.take().expect("a pipe");
    BufReader::new(output).read_line(&mut said).expect("its address");
    let peer = said.split_whitespace().nth(2).expect("an address").to_owned();
    let (udp, clocks) = check(&peer);
    other.kill().expect("a child");
    other.wait().expect("ended");
    assert!(udp["found"].as_str().is_some_and(|found| found.contains("of 1000 answered")), "{udp}");
    assert_eq!(clocks["verdict"], "good", "it is the same clock");
    let (udp, clocks) = check(&peer);
    assert!(udp["verdict"] == "bad" && clocks.is_null(), "{udp}");
    assert!(udp["found"].as_str().is_some_and(|found| found.contains("check-host --listen")), "{udp}");
    assert!(!data.exists() && fs::read_dir(root.path()).expect("there").count() == 0, "nothing is left behind");
}
