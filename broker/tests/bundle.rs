//! Node bundles: what `plan` puts into them, and real nodes that run from them.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::{PermissionsExt, chown, symlink};
use std::path::PathBuf;
use std::process::{Child, Command, Output, Stdio};

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use jiff::{SignedDuration, Timestamp};
use rustix::process::Signal;
use unibus_broker::commands::admin_add;
use unibus_broker::commands::dev::loopback::Ports;
use unibus_broker::env::listen::SOCKET_NAME;
use unibus_broker::setup::tls;
use unibus_host::files::Identity;
use unibus_proto::signed::sha256;
use unibus_proto::v1::{DeviceKind, NodeStatus};

use crate::program::{failure, program, signal, until};

const NAMES: [&str; 3] = ["n1", "n2", "n3"];
const ALIAS: &str = "unibus.team.svc";

/// A plan of three nodes with its bundle, and the nodes that run.
struct Site {
    dir: tempfile::TempDir,
    running: BTreeMap<&'static str, Child>,
}

impl Drop for Site {
    fn drop(&mut self) {
        for (name, node) in &mut self.running {
            node.kill().ok();
            node.wait().ok();
            println!("{}", fs::read_to_string(self.dir.path().join(format!("{name}.log"))).unwrap_or_default());
        }
    }
}

impl Site {
    fn plan() -> Self {
        let site = Self { dir: tempfile::tempdir().unwrap(), running: BTreeMap::new() };
        let mut list = format!("shards = 1\nalso_known_as = [\"{ALIAS}\"]\n");
        for (name, Ports { peer, client, admin }) in NAMES.into_iter().zip(Ports::free(3).unwrap()) {
            list += &format!(
                "[[node]]\nname = \"{name}\"\nhost = \"127.0.0.1\"\npeer_port = {peer}\nclient_port = {client}\n\
                 admin_port = {admin}\ndata_dir = \"{name}\"\n"
            );
        }
        fs::write(site.at("cluster.toml"), list).unwrap();
        let alice = Identity::generate("alice".parse().unwrap(), DeviceKind::Person, 1, |bytes| bytes.fill(5));
        alice.public_card().save(&site.at("alice.pub")).unwrap();
        site.ok("plan cluster.toml --bundle nodes.bundle --admin alice.pub");
        site
    }

    /// Writes `more.toml`, a list with the further node n4 on `host`.
    fn list_n4(&self, host: &str) {
        let Ports { peer, client, admin } = Ports::free(1).unwrap()[0];
        let n4 = format!(
            "[[node]]\nname = \"n4\"\nhost = \"{host}\"\npeer_port = {peer}\nclient_port = {client}\n\
             admin_port = {admin}\ndata_dir = \"n4\"\n"
        );
        fs::write(self.at("more.toml"), self.read("cluster.toml") + &n4).unwrap();
    }

    fn at(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.at(name)).unwrap()
    }

    fn copy(&self, from: &str, to: &str) {
        assert!(Command::new("cp").arg("-Rp").args([self.at(from), self.at(to)]).status().unwrap().success());
    }

    fn command(&self, line: &str) -> Command {
        let mut command = program(self.dir.path());
        command.current_dir(&self.dir).env("UNIBUS_NODE_BUNDLE", "nodes.bundle").args(line.split_whitespace());
        command
    }

    fn run(&self, line: &str) -> Output {
        self.command(line).output().unwrap()
    }

    fn ok(&self, line: &str) -> String {
        let output = self.run(line);
        assert!(output.status.success(), "{line}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    /// Runs `plan` with these options on an existing plan, whose cluster no profile reaches.
    fn replan(&self, options: &str) -> String {
        self.ok(&format!("plan --cluster-is-down {options}"))
    }

    /// Restores the backup of an earlier release for one host.
    fn restore(&self, options: &str) -> Output {
        fs::write(self.at("hosts.toml"), "shards = 8\n[[node]]\nname = \"n1\"\nhost = \"127.0.0.1\"\n").unwrap();
        let backup = fs::File::open(concat!(env!("CARGO_MANIFEST_DIR"), "/../cli/tests/kept/0.1.0/backup.tar"));
        self.command(&format!("restore - --hosts hosts.toml {options}")).stdin(backup.unwrap()).output().unwrap()
    }

    /// The files in a bundle.
    fn unpack(&self, bundle: &str) -> BTreeMap<String, String> {
        let bytes = URL_SAFE_NO_PAD.decode(self.read(bundle).trim().strip_prefix("unibus.nodes.v1.").unwrap()).unwrap();
        serde_json::from_slice(&bytes[..bytes.len() - 4]).unwrap()
    }

    fn start(&mut self, names: &[&'static str], options: &str) {
        for name in names {
            let log = fs::File::create(self.at(&format!("{name}.log"))).unwrap();
            let mut node = self.command(&format!("run --exit-with-stdin --name {name} {options}"));
            node.env("UNIBUS_NODE_STORE_WAL_FILE_BYTES", (4 << 20).to_string());
            self.running.insert(name, node.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(log).spawn().unwrap());
        }
    }

    fn form(&mut self) {
        self.start(&NAMES, &format!("--form-until {}", Timestamp::now() + SignedDuration::from_hours(1)));
        self.wait_until_ready();
    }

    fn stop(&mut self, names: &[&str]) {
        for name in names {
            let node = self.running.get_mut(*name).unwrap();
            signal(node.id(), Signal::TERM);
            assert!(until("the node stops", || node.try_wait().unwrap()).success());
        }
    }

    fn lose_disks(&mut self, names: &[&'static str]) {
        self.stop(names);
        names.iter().for_each(|name| fs::remove_dir_all(self.at(name)).unwrap());
        self.start(names, "");
    }

    fn wait_until_ready(&self) {
        for name in NAMES {
            until(name, || self.run(&format!("probe readyz --name {name}")).status.success().then_some(()));
        }
    }

    fn wait_for_reason(&self, name: &str, words: &str) {
        let reason = || String::from_utf8(self.run(&format!("probe readyz --name {name}")).stdout).unwrap();
        until(words, || reason().contains(words).then_some(()));
    }

    fn status(&self, name: &str) -> NodeStatus {
        let socket = self.at(name).join(SOCKET_NAME);
        let status = tokio::runtime::Runtime::new().unwrap().block_on(admin_add::status(&socket)).unwrap();
        status.nodes.into_iter().find(|node| node.node_id == status.node_id).unwrap()
    }
}

#[test]
fn a_bundle_holds_the_secrets_of_its_nodes_and_no_others() {
    let site = Site::plan();
    assert_eq!(fs::metadata(site.at("nodes.bundle")).unwrap().permissions().mode() & 0o777, 0o600);
    let files = site.unpack("nodes.bundle");
    assert_eq!(files["n2/peer.key"], site.read("plan/n2/peer.key"));
    for key in ["plan/ca/peer-ca.key", "plan/ca/client-ca.key"] {
        assert!(!files.values().any(|content| content.contains(&site.read(key))), "{key}");
    }

    site.replan("--bundle again.bundle");
    assert_eq!(site.read("again.bundle"), site.read("nodes.bundle"));

    site.replan("--bundle n2.bundle --only n2");
    let shared: Vec<_> = site.unpack("n2.bundle").into_keys().filter(|path| !path.starts_with("n2/")).collect();
    assert_eq!(shared, ["ca/edition", "ca/nodes.toml"]);
    assert!(site.ok("check-config --bundle n2.bundle").contains("node 2 (n2) would start"));
}

#[test]
fn later_nodes_and_certificates_respect_spares_and_aliases() {
    let site = Site::plan();
    let has_alias = |name: &str| {
        let chain = tls::load_chain(&site.at("nodes.bundle").join(name).join("client.crt")).unwrap();
        tls::is_valid_for(&chain[0], ALIAS)
    };
    site.list_n4("127.0.0.4");
    assert!(site.replan("more.toml --bundle nodes.bundle").contains("node 13 added"));
    assert!(has_alias("n1") && has_alias("n4"));
    let before = site.unpack("nodes.bundle");

    site.replan("--renew certificates --bundle nodes.bundle --spares 1");

    let after = site.unpack("nodes.bundle");
    assert!(has_alias("n1"));
    assert!(before.keys().eq(after.keys()), "a node may be running under any spare");
    assert_ne!(before["n4/spare-14.key"], after["n4/spare-14.key"]);
    assert_eq!(before["n4/spare-14.sign.key"], after["n4/spare-14.sign.key"], "its registration stays valid");
}

#[test]
fn an_outdated_copy_of_the_plan_does_not_replace_the_bundle() {
    for (changes, words) in [
        (&["more.toml"][..], "node 13 (n4)"),
        (&["--spares 4"], "node 13 (n1)"),
        (&["--renew authorities", "--renew certificates"], "newer certificate authorities"),
        (&["--renew authorities"], "later changes"),
        (&["--renew certificates"], "later changes"),
    ] {
        let site = Site::plan();
        site.list_n4("127.0.0.4");
        site.copy("plan", "old");
        for change in changes {
            site.replan(&format!("{change} --bundle nodes.bundle"));
        }
        let secrets = || ["nodes.bundle", "old/ca/nodes.toml", "old/n1/peer.crt"].map(|name| site.read(name));
        let before = secrets();

        for change in ["", "--renew certificates", "more.toml"] {
            let why = failure(&site.run(&format!("plan --out old {change} --bundle nodes.bundle")));
            assert!(why.contains(&format!("it has {words}, which the plan in old lacks")), "{why}");
        }
        assert!(secrets() == before);
    }
}

#[test]
fn an_outdated_copy_of_the_plan_does_not_bring_back_a_retired_authority() {
    let site = Site::plan();
    site.replan("--bundle n2.bundle --only n2");
    site.replan("--renew authorities --bundle nodes.bundle");
    site.replan("--renew certificates --bundle nodes.bundle");
    site.copy("plan", "old");
    site.replan("--renew retire --bundle nodes.bundle");
    let retired = site.read("nodes.bundle");

    let why = failure(&site.run("plan --out old --bundle nodes.bundle"));

    assert!(why.contains("it has later changes, which the plan in old lacks"), "{why}");
    assert!(site.read("nodes.bundle") == retired);
    // The newest plan replaces any of its earlier bundles, and a copy of it serves as well.
    site.copy("plan", "current");
    site.replan("--out current --bundle n2.bundle --only n2");
}

#[test]
fn a_restore_with_an_outdated_copy_of_the_plan_does_not_replace_the_bundle() {
    let site = Site::plan();
    let restores = |options: &str| {
        let output = site.restore(options);
        assert!(output.status.success(), "{options}: {output:?}");
    };
    let authority = |bundle: &str| site.unpack(bundle).remove("n1/client-ca.crt").unwrap();
    // This makes a plan of the backup's cluster.
    restores("--out live --bundle live.bundle");
    let retired = authority("live.bundle");
    site.copy("live/ca", "old-ca");

    for (step, words) in [
        ("authorities", "later changes"),
        ("certificates", "newer certificate authorities"),
        ("retire", "newer certificate authorities"),
    ] {
        site.replan(&format!("--out live --renew {step} --bundle live.bundle"));
        let before = site.read("live.bundle");

        let why = failure(&site.restore("--ca old-ca --out new --bundle live.bundle"));

        assert!(why.contains(&format!("it has {words}, which the plan in old-ca lacks")), "{why}");
        assert!(why.contains("pass a new file to --bundle") && why.contains("leave out --ca"), "{why}");
        assert!(site.read("live.bundle") == before && !site.at("new").exists());
    }

    // Each way that the refusal names works.
    let current = authority("live.bundle");
    restores("--ca old-ca --out from-old --bundle from-old.bundle");
    assert_eq!(authority("from-old.bundle"), retired);
    restores("--out fresh --bundle fresh.bundle");
    assert!(![&retired, &current].contains(&&authority("fresh.bundle")));
    let unasked = failure(&site.restore("--ca live/ca --out new --bundle live.bundle"));
    assert!(unasked.contains("no admin's profile") && unasked.contains("move this file away"), "{unasked}");
    fs::rename(site.at("live.bundle"), site.at("lost.bundle")).unwrap();
    restores("--ca live/ca --out new --bundle live.bundle");
    assert_eq!(authority("live.bundle"), current);
}

#[test]
fn a_plan_that_was_not_compared_with_its_cluster_writes_no_bundle() {
    let site = Site::plan();
    site.list_n4("127.0.0.4");
    let secrets = || ["nodes.bundle", "plan/ca/nodes.toml", "plan/n1/peer.crt"].map(|name| site.read(name));
    let before = secrets();

    for change in ["", "--renew certificates", "more.toml"] {
        for bundle in ["nodes.bundle", "new.bundle"] {
            let why = failure(&site.run(&format!("plan {change} --bundle {bundle}")));
            assert!(why.contains("may be an outdated copy") && why.contains("add --cluster-is-down"), "{why}");
        }
    }

    assert!(secrets() == before && !site.at("new.bundle").exists());
}

#[test]
fn a_node_keeps_its_data_if_its_bundle_is_from_an_outdated_plan() {
    let mut site = Site::plan();
    site.copy("plan", "old");
    // Both plans have a node n4, as those from before and after a restore have, but under different ids.
    site.list_n4("127.0.0.1");
    site.replan("--out old more.toml --bundle old.bundle");
    site.replan("--spares 5 --bundle nodes.bundle");
    site.replan("more.toml --bundle nodes.bundle");
    let data_dir = site.at("n4");
    let mut node = site.command("run --exit-with-stdin --config plan/n4/node.toml");
    node.env("UNIBUS_NODE_DATA_DIR", &data_dir).env("UNIBUS_NODE_STORE_WAL_FILE_BYTES", (4 << 20).to_string());
    site.running.insert("n4", node.stdin(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap());
    until("n4 has data", || data_dir.join(SOCKET_NAME).exists().then_some(()));

    let why = failure(&site.run("check-config --bundle old.bundle --name n4"));

    assert!(why.contains("the bundle is older than the directory. Keep the directory"), "{why}");
    assert!(!why.contains("empty"), "{why}");
}

#[test]
fn the_remedy_for_a_damaged_bundle_works_as_printed() {
    let site = Site::plan();
    let line = site.read("nodes.bundle");
    fs::write(site.at("nodes.bundle"), &line[..line.len() / 2]).unwrap();
    let why = failure(&site.run("plan cluster.toml --out new --bundle nodes.bundle"));
    assert!(why.contains("not a node bundle of this cluster"), "a new cluster replaces no bundle: {why}");

    let why = failure(&site.run("check-config --name n1"));
    let remedy = why.split('`').find_map(|quoted| quoted.strip_prefix("unibus-node ")).expect(&why);
    let remedy = remedy.replace("FILE", "nodes.bundle");
    assert!(failure(&site.run(&remedy)).contains("add --cluster-is-down"), "no node runs");
    let repaired = site.run(&format!("{remedy} --cluster-is-down"));

    assert!(repaired.status.success(), "{repaired:?}");
    assert!(String::from_utf8_lossy(&repaired.stderr).contains("cannot be compared with the plan"), "{repaired:?}");
    assert!(site.read("nodes.bundle") == line);
}

#[test]
fn mistakes_change_nothing_and_show_no_secret() {
    let site = Site::plan();
    let line = site.read("nodes.bundle");
    fs::write(site.at("cut"), &line[..line.len() / 2]).unwrap();
    fs::write(site.at("open"), &line).unwrap();
    fs::set_permissions(site.at("open"), fs::Permissions::from_mode(0o644)).unwrap();
    for (command, words) in [
        ("plan cluster.toml --out new --bundle nodes.bundle", "not a node bundle of this cluster"),
        ("plan cluster.toml --out new --bundle new.bundle --admin nodes.bundle", "unibusctl identity new"),
        ("plan --renew certificates --bundle alice.pub", "not a node bundle"),
        ("plan --renew certificates --bundle nodes.bundle --only n9", "n1, n2, n3"),
        ("plan --bundle nodes.bundle --spares 200", "at most 19"),
        ("check-config --bundle cut --name n1", "cut off"),
        ("check-config --bundle open --name n1", "chmod 600"),
        ("check-config --name n9", "n1, n2, n3"),
        ("check-config nodes.bundle", "--bundle"),
        ("run --exit-with-stdin --name n1 --form-until 2999-01-01T00:00:00Z", "at most a day ahead"),
        ("run --exit-with-stdin --name n1 --form-until tomorrow", "Z or an offset"),
    ] {
        let why = failure(&site.run(command));
        assert!(why.contains(words) && !why.contains(&line[20..40]), "{command}: {why}");
    }
    let encoded = URL_SAFE_NO_PAD.encode(&line);
    for value in [&line, &encoded] {
        let why = failure(&site.command("check-config").env("UNIBUS_NODE_BUNDLE", value).output().unwrap());
        assert!(why.contains("expected its path") && !why.contains(&value[20..40]), "{why}");
    }
    site.replan("--bundle nodes.bundle");
    assert!(site.read("nodes.bundle") == line && !site.at("new").exists() && !site.at("n1").exists());

    let wrapped = format!("\u{feff}\"{}\r\n  {}\"\r\n", &line[..76], line[76..].trim());
    fs::write(site.at("nodes.bundle"), wrapped).unwrap();
    site.ok("check-config --name n1");
}

#[test]
fn nodes_form_only_with_permission_and_heal_after_their_authorities_were_replaced() {
    let mut site = Site::plan();
    site.start(&NAMES, "--form-until 2020-01-01T00:00:00Z");
    for name in NAMES {
        site.wait_for_reason(name, "--form-until");
        site.ok(&format!("probe livez --name {name}"));
    }
    site.stop(&NAMES);
    assert!(NAMES.iter().all(|name| !site.at(name).exists()));

    site.form();
    assert!(site.ok("admin add --name n2 --key alice.pub").contains("was an admin already"));

    // Neither the bundle of another cluster nor more spares count as a renewal.
    site.ok("plan cluster.toml --out other --bundle next");
    assert!(failure(&site.run("check-config --bundle next --name n1")).contains("another cluster"));
    for words in ["another cluster", "the certificates that are in use"] {
        fs::rename(site.at("next"), site.at("nodes.bundle")).unwrap();
        until(words, || site.read("n1.log").contains(words).then_some(()));
        site.replan("--bundle next --spares 4");
    }
    assert!(!site.read("n1.log").contains("certificates were renewed"));

    for (earlier, step) in ["authorities", "certificates", "retire"].into_iter().enumerate() {
        // Kubernetes updates a mounted Secret in this way.
        site.replan(&format!("--renew {step} --bundle {step}"));
        symlink(step, site.at("link")).unwrap();
        fs::rename(site.at("link"), site.at("nodes.bundle")).unwrap();
        for name in NAMES {
            let renewals = || site.read(&format!("{name}.log")).matches("certificates were renewed").count();
            until(step, || (renewals() > earlier).then_some(()));
        }
    }
    site.stop(&["n1"]);
    site.copy("n1", "old");
    site.start(&["n1"], "");
    site.lose_disks(&["n3"]);
    site.wait_until_ready();

    let spare = tls::load_chain(&site.at("plan/n3/spare-10.crt")).unwrap();
    assert_eq!(site.status("n3").certificates[0].fingerprint[..], sha256(&spare[0]));
    assert!(site.ok("check-config --name n3").contains("node 10 (n3) is running"));
    site.stop(&["n3"]);
    site.start(&["n3"], "");
    site.wait_until_ready();
    assert_eq!(site.status("n3").node_id, 10);
    assert!(!site.read("n2.log").contains("not valid for name"), "the search for spares causes no warnings");

    // A disk from before the healing does not take n3 for lost.
    site.stop(&["n1", "n2"]);
    let recovered = site.command("recover --name n1 --others-are-lost").env("UNIBUS_NODE_DATA_DIR", "old").output();
    let why = failure(&recovered.unwrap());
    assert!(why.contains("n3 (") && why.contains("is not lost"), "{why}");
}

#[test]
fn probes_pass_whatever_happens_to_the_secrets_of_a_running_node() {
    let mut site = Site::plan();
    let token = site.at("metrics.token");
    let replace = |path: &PathBuf, content: &str| {
        let next = path.with_extension("next");
        fs::write(&next, content).unwrap();
        fs::set_permissions(&next, fs::Permissions::from_mode(0o600)).unwrap();
        fs::rename(next, path).unwrap();
    };
    let (first, second) = ("1".repeat(64), "2".repeat(64));
    replace(&token, &first);
    let config = site.read("plan/n1/node.toml");
    fs::write(site.at("plan/n1/node.toml"), format!("{config}\n[admin]\ntoken_file = {token:?}\n")).unwrap();
    site.replan("--bundle nodes.bundle");
    site.form();
    // As in the chart.
    let probe = |what: &str| {
        let mut command = site.command(&format!("probe {what} --name n1"));
        command.env("UNIBUS_NODE_DATA_DIR", site.at("n1"));
        command
    };
    let passes = |what: &str| probe(what).output().unwrap().status.success();
    let is_healthy = || passes("livez") && until("it is ready", || passes("readyz").then_some(true));
    let accepts = |shown: &str| {
        replace(&site.at("shown.token"), shown);
        probe("metrics").env("UNIBUS_NODE_ADMIN_TOKEN_FILE", site.at("shown.token")).output().unwrap().status.success()
    };
    assert!(accepts(&first) && !accepts(&second));

    replace(&token, &second);
    assert!(is_healthy());
    until("the new token counts", || accepts(&second).then_some(()));
    assert!(!accepts(&first));

    replace(&token, "");
    until("it reports the token", || site.read("n1.log").contains("new credentials cannot be used").then_some(()));
    assert!(is_healthy() && accepts(&second) && !accepts(""));

    replace(&site.at("nodes.bundle"), &site.read("nodes.bundle")[..2_000]);
    assert!(is_healthy());

    signal(site.running["n1"].id(), Signal::KILL);
    until("a dead node fails", || (!passes("livez")).then_some(()));
}

#[test]
fn a_probe_answers_only_for_the_node_that_it_names() {
    let mut site = Site::plan();
    site.form();
    let probe = |options: &str| {
        site.command(&format!("probe livez {options}")).env("UNIBUS_NODE_DATA_DIR", site.at("n1")).output().unwrap()
    };

    for is_damaged in [false, true] {
        if is_damaged {
            fs::write(site.at("nodes.bundle"), &site.read("nodes.bundle")[..2_000]).unwrap();
        }
        for right in ["", "--name n1", "--bundle nodes.bundle --name n1", "--config plan/n1/node.toml"] {
            assert_eq!(probe(right).stdout, b"ok\n", "{right}");
        }
        for (wrong, words) in [
            ("--name n2", "found node n1 running there, expected n2"),
            ("--name n9", "found node n1 running there, expected n9"),
            ("--config plan/n2/node.toml", "found node n1 running there, expected n2"),
            ("--config missing.toml", "read missing.toml"),
            ("--config cluster.toml", "cluster.toml"),
            ("--bundle missing.bundle --name n1", "--bundle missing.bundle"),
        ] {
            let why = failure(&probe(wrong));
            assert!(why.contains(words), "{wrong}: {why}");
        }
    }
}

#[test]
fn a_blank_node_tells_a_foreign_bundle_from_a_lost_cluster() {
    let mut site = Site::plan();
    site.start(&["n1", "n2"], "");
    site.wait_for_reason("n1", "n2 is blank");

    site.ok("plan cluster.toml --out other --bundle other.bundle --admin alice.pub");
    site.start(&["n3"], "--bundle other.bundle");

    until("n3 blames its bundle", || site.read("n3.log").contains("belongs to another cluster").then_some(()));
    site.wait_for_reason("n1", "n3 fails the TLS handshake");
}

#[test]
fn blank_nodes_wait_until_the_survivor_is_recovered_and_then_join_it() {
    let mut site = Site::plan();
    site.form();
    site.lose_disks(&["n1", "n3"]);
    site.wait_for_reason("n1", "unibus-node recover");

    site.stop(&["n2"]);
    site.ok("recover --name n2 --others-are-lost");
    site.start(&["n2"], "");

    site.wait_until_ready();
    assert_eq!(NAMES.map(|name| site.status(name).node_id), [4, 2, 10]);
}

#[test]
fn the_first_nodes_do_not_form_a_cluster_while_a_later_one_is_silent() {
    let mut site = Site::plan();
    site.list_n4("127.0.0.1");
    site.replan("more.toml --bundle nodes.bundle");
    site.start(&NAMES, &format!("--form-until {}", Timestamp::now() + SignedDuration::from_hours(1)));

    site.wait_for_reason("n1", "n4");
    // Long enough for several rounds in which n2 and n3 answer.
    std::thread::sleep(std::time::Duration::from_secs(10));
    assert!(NAMES.iter().all(|name| !site.at(name).exists()));
}

#[test]
fn root_writes_into_a_data_directory_only_as_its_user() {
    const NOBODY: u32 = 65_534;
    if !rustix::process::geteuid().is_root() {
        return println!("SKIPPED: this test needs root");
    }
    let site = Site::plan();
    let set_mode = |name, mode| fs::set_permissions(site.at(name), fs::Permissions::from_mode(mode)).unwrap();
    fs::create_dir(site.at("n1")).unwrap();
    chown(site.at("n1"), Some(NOBODY), Some(NOBODY)).unwrap();
    set_mode(".", 0o755);
    set_mode("n1", 0o700);
    assert!(failure(&site.run("recover --name n1")).contains("run chown 65534 nodes.bundle"));

    chown(site.at("nodes.bundle"), None, Some(NOBODY)).unwrap();
    set_mode("nodes.bundle", 0o440);

    let why = failure(&site.run("recover --name n1"));
    assert!(why.contains("continuing as user 65534") && why.contains("it is blank"), "{why}");
}
