//! Real nodes that run from a bundle, as an admin sees them before and after a disk is lost.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use serde_json::Value;
use unibus_host::files::CredentialBundle;

use crate::dev::{Home, NodeProcess, until};

/// A second name in the nodes' certificates, like that of a Service.
const ALIAS: &str = "127.0.0.2";
const WRITE_BUNDLE: &str = "unibus-node plan --out plan --bundle nodes.bundle";

struct Cluster {
    running: BTreeMap<&'static str, NodeProcess>,
    home: Home,
}

impl Cluster {
    /// Forms three nodes with one spare each, whose client ports are open only at `host`.
    fn form(host: &str) -> Self {
        let home = Home::new();
        home.list_hosts(3, 1);
        let hosts = home.ok("grep -v data_dir cluster.toml");
        home.file("cluster.toml", &format!("also_known_as = [\"{ALIAS}\"]\n{hosts}"));
        home.ok(&format!("unibusctl identity new ann && {WRITE_BUNDLE} cluster.toml --admin ann.pub --spares 1"));

        let mut cluster = Self { running: BTreeMap::new(), home };
        for name in ["n1", "n2", "n3"] {
            cluster.start(name, host);
        }
        let address = format!("{host}:{}", cluster.client_port("n1"));
        let home = &cluster.home;
        home.ok(&format!(
            "unibusctl profile add it --identity ann.identity --ca plan/n1/client-ca.crt --node {address}"
        ));
        cluster.wait_until_healthy();
        home.ok("unibusctl trust init --yes && unibusctl room create a.b && unibusctl pub a.b one");
        cluster
    }

    fn client_port(&self, name: &str) -> String {
        let hosts: toml::Table = self.home.ok("cat cluster.toml").parse().unwrap();
        let host = hosts["node"].as_array().unwrap().iter().find(|host| host["name"].as_str() == Some(name));
        host.unwrap()["client_port"].to_string()
    }

    fn start(&mut self, name: &'static str, host: &str) {
        let form_until = jiff::Timestamp::try_from(SystemTime::now() + Duration::from_secs(3_600)).unwrap().to_string();
        let arguments = ["--bundle", "nodes.bundle", "--name", name, "--form-until", &form_until];
        let data_dir = self.home.path().join(name).display().to_string();
        let listen = format!("{host}:{}", self.client_port(name));
        let variables = [("UNIBUS_NODE_DATA_DIR", &*data_dir), ("UNIBUS_NODE_LISTEN_CLIENT", &*listen)];
        self.running.insert(name, self.home.run_node_with(name, &arguments, &variables));
    }

    fn wait_until_healthy(&self) {
        until("the cluster is healthy", || self.home.sh("unibusctl status --wait --timeout 3s").status.success());
    }

    /// The rows of `node list --all` with this name, oldest first.
    fn rows(&self, name: &str) -> Vec<Value> {
        let list: Value = serde_json::from_str(&self.home.ok("unibusctl node list --all --json")).unwrap();
        list["nodes"].as_array().unwrap().iter().filter(|node| node["name"] == name).cloned().collect()
    }
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "other systems have only one loopback address")]
fn a_healed_node_is_managed_under_its_name() {
    let mut cluster = Cluster::form("127.0.0.1");
    assert_eq!(cluster.rows("n3")[0]["spares"], 1);
    cluster.running.remove("n3");
    until("n3 goes unchecked", || cluster.home.sh("unibusctl cert status").status.code() == Some(3));
    let half_wiped = "rm -r n3/wal && UNIBUS_NODE_DATA_DIR=$PWD/n3 unibus-node run --bundle nodes.bundle --name n3";
    assert!(cluster.home.fails(half_wiped, &[1]).contains("with an empty directory or volume"));
    cluster.home.ok("rm -r n3 && cp -r plan stale");
    cluster.start("n3", "127.0.0.1");
    until("the old id has left", || cluster.rows("n3")[0]["state"] == "removed");
    cluster.wait_until_healthy();
    let id = cluster.rows("n3")[1]["node_id"].to_string();

    let home = &cluster.home;
    assert!(home.ok("unibusctl audit tail").contains("node.heal"));
    assert!(home.ok("unibusctl node drain n3").starts_with(&format!("n3\t{id}\tdraining")));
    home.ok("unibusctl node undrain n3 && unibusctl group transfer s1 n3 && unibusctl --node n3 pub a.b two");
    assert_eq!(home.ok("unibusctl cert status").matches("n3\t").count(), 2);
    assert!(home.ok("unibusctl node list").lines().all(|line| line.split('\t').count() == 9));

    // Its only spare is used up.
    assert!(home.ok("unibusctl node spares 2>&1").contains("--spares 4"));
    until("the admin is told", || home.ok("unibusctl status --json").contains("no-spare"));
    home.ok(&format!("{WRITE_BUNDLE} --spares 4"));
    assert_eq!(home.ok("unibusctl node spares"), "n1\t4\nn2\t4\nn3\t3\n");
    assert!(home.fails("unibusctl node spares --plan stale", &[1]).contains("latest copy"));

    // It moves only to a host that its certificate names.
    cluster.running.remove("n3");
    cluster.start("n3", "127.0.0.3");
    cluster.wait_until_healthy();
    assert!(cluster.home.fails("unibusctl node move n3 --host 127.0.0.3", &[5]).contains("unibus-node install"));
    assert!(!cluster.home.ok("unibusctl node list; cat plan/ca/nodes.toml").contains("127.0.0.3"));
    cluster.running.remove("n3");
    cluster.start("n3", ALIAS);
    cluster.wait_until_healthy();
    cluster.home.ok(&format!("unibusctl node move {id} --host {ALIAS} --peer-host 127.0.0.1"));

    assert!(cluster.home.ok("unibusctl node remove n3 --yes 2>&1").contains("unibusctl service refresh"));
    assert_eq!(cluster.home.ok("unibusctl node spares"), "n1\t4\nn2\t4\n");
    assert_eq!(cluster.rows("n3")[1]["spares"], 0);
    assert_eq!(cluster.home.read("a.b"), "onetwo");
}

#[test]
fn the_last_node_that_a_credential_bundle_knows_is_kept() {
    let mut cluster = Cluster::form("127.0.0.1");
    let home = &cluster.home;
    home.ok("unibusctl service new plain && unibusctl service new rekeyed");
    home.ok("unibusctl service new kept --keeper kept.keeper && unibusctl service new rotated --keeper rotated.keeper");
    home.ok("unibusctl service new revoked");
    // Repeating `service new` records the addresses that the file has, as if it came from a cluster of n3 alone.
    let address = cluster.rows("n3")[0]["client_address"].as_str().unwrap().to_owned();
    for name in ["plain", "rekeyed", "kept", "rotated", "revoked"] {
        let path = home.path().join(format!("{name}.credentials"));
        let mut bundle = CredentialBundle::load(&path).unwrap();
        bundle.nodes = vec![address.clone(), format!("{ALIAS}:7400")];
        bundle.replace(&path).unwrap();
        home.ok(&format!("unibusctl service new {name} $(test -e {name}.keeper && echo --keeper {name}.keeper)"));
    }
    let stranded = |home: &Home| {
        let said = home.fails("unibusctl node remove n3 --yes", &[4]);
        assert!(said.contains("unibusctl service refresh") && !said.contains("permission"), "{said}");
        said.split_once("know: ").unwrap().1.split(';').next().unwrap().to_owned()
    };
    assert_eq!(stranded(home), "kept, plain, rekeyed, revoked, rotated");

    home.ok("unibusctl service refresh plain.credentials kept.keeper && unibusctl service rotate rotated");
    home.ok("unibusctl user revoke revoked --yes && unibusctl identity new rekeyed");
    home.ok("unibusctl user rekey rekeyed --key rekeyed.pub --yes");
    assert_eq!(stranded(home), "kept", "no program starts from a keeper");
    home.fails("unibusctl service new kept --keeper kept.keeper --out - > /dev/full", &[1]);
    assert_eq!(stranded(home), "kept", "the bundle was not printed");
    home.fails("unibusctl service rotate kept --out - > /dev/full", &[3]);
    assert_eq!(stranded(home), "kept", "the new bundle was not written");

    cluster.running.remove("n3");
    cluster.home.ok("unibusctl node remove n3 --yes --force");
    cluster.home.ok("unibusctl service refresh kept.credentials");
    cluster.home.ok("UNIBUS_CREDENTIALS_FILE=kept.credentials unibusctl whoami");
}

#[test]
fn nodes_that_a_recovery_has_removed_lose_and_get_spares() {
    let mut cluster = Cluster::form("127.0.0.1");
    cluster.running.clear();
    cluster
        .home
        .ok("UNIBUS_NODE_DATA_DIR=$PWD/n1 unibus-node recover --bundle nodes.bundle --name n1 --others-are-lost");
    cluster.start("n1", "127.0.0.1");
    cluster.home.ok("unibusctl trust open --yes");
    cluster.wait_until_healthy();

    let home = &cluster.home;
    assert_eq!(home.ok("unibusctl node spares --newest 0"), "n1\t0\nn2\t0\nn3\t0\n");
    home.ok(&format!("{WRITE_BUNDLE} --spares 3"));
    assert_eq!(home.ok("unibusctl node spares"), "n1\t2\nn2\t2\nn3\t2\n");
}

#[test]
fn withdrawn_spares_stay_withdrawn_and_a_foreign_plan_is_refused() {
    let cluster = Cluster::form("127.0.0.1");
    let home = &cluster.home;
    assert_eq!(home.ok("unibusctl node spares --newest 0 --plan offline"), "n1\t0\nn2\t0\nn3\t0\n");

    home.ok("unibus-node plan cluster.toml --out other --bundle other.bundle --admin ann.pub");
    assert!(home.fails("unibusctl node spares --plan other", &[1]).contains("is the plan of cluster"));
    assert_eq!(cluster.rows("n1")[0]["spares"], 0);

    assert_eq!(home.ok("unibusctl node spares"), "n1\t0\nn2\t0\nn3\t0\n");
    home.ok(&format!("{WRITE_BUNDLE} --spares 3"));
    for command in ["unibusctl node spares", "unibusctl node spares --newest 2", "unibusctl node spares"] {
        assert_eq!(home.ok(command), "n1\t2\nn2\t2\nn3\t2\n");
    }
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "other systems have only one loopback address")]
fn clients_work_through_an_alias_while_no_advertised_address_answers() {
    let cluster = Cluster::form(ALIAS);
    let home = &cluster.home;
    home.ok("unibusctl node drain n1 && unibusctl pub a.b two");
    home.ok("unibusctl node spares && unibusctl service new billing --room a.b");
    home.ok("UNIBUS_CREDENTIALS_FILE=billing.credentials unibusctl pub a.b three");

    let guest = Home::new();
    guest.file("token", &home.ok("unibusctl user invite bob --room a.b"));
    guest.ok("unibusctl join <token && unibusctl pub a.b four");
    assert_eq!(home.read("a.b"), "onetwothreefour");
}

#[test]
fn a_renewed_bundle_replaces_the_signing_keys_of_all_nodes() {
    let cluster = Cluster::form("127.0.0.1");
    // A registration that times out is repeated, so a key can have several entries.
    let rekeys = |id: usize| {
        let audit = cluster.home.ok("unibusctl audit tail");
        audit.lines().filter(|line| line.contains("node.rekey") && line.contains(&format!("node {id}"))).count()
    };
    until("the planned keys are retired", || (1..=3).all(|id| rekeys(id) > 0));
    let before = [1, 2, 3].map(|id| (id, rekeys(id)));

    cluster.home.ok(&format!("{WRITE_BUNDLE} --renew certificates"));

    until("the keys of the first bundle are retired", || before.iter().all(|&(id, count)| rekeys(id) > count));
}

#[test]
fn a_backup_is_restored_into_the_blank_directories_of_waiting_nodes() {
    let mut cluster = Cluster::form("127.0.0.1");
    cluster.home.ok("unibusctl backup create backup");
    cluster.running.clear();
    cluster.home.ok("rm -r n1 n2 n3");
    // One node is already waiting with the old bundle.
    cluster.start("n1", "127.0.0.1");
    until("n1 waits", || cluster.home.sh("unibus-node probe livez --bundle nodes.bundle --name n1").status.success());
    cluster.home.ok("unibus-node restore backup --hosts cluster.toml --ca plan/ca --out new --bundle nodes.bundle");
    let outdated = cluster.home.fails("unibus-node plan --out plan --renew certificates --bundle nodes.bundle", &[1]);
    assert!(outdated.contains("it has node 7 (n1), which the plan in plan lacks"), "{outdated}");
    // The new plan may replace a bundle of the lost cluster.
    let unanswered = cluster.home.fails("unibus-node plan --out plan --bundle lost", &[1]);
    assert!(unanswered.contains("add --cluster-is-down"), "{unanswered}");
    cluster
        .home
        .ok("set -e; for plan in plan new; do unibus-node plan --out $plan --bundle lost --cluster-is-down; done");
    cluster.start("n2", "127.0.0.1");

    let home = &cluster.home;
    let fill = |archive: &str, name: &str| {
        format!(
            "{archive} | UNIBUS_NODE_DATA_DIR={name} unibus-node restore - --fill --bundle nodes.bundle --name {name}"
        )
    };
    home.ok("for name in n1 n2 n3; do tar -cf $name.tar -C new/$name/restored .; done");
    assert!(home.fails(&fill("cat n2.tar", "n1"), &[1]).contains("the archive holds node 8"));
    assert!(home.fails(&fill("head -c 512 n1.tar", "n1"), &[1]).contains("cut off"));
    let left_over = "find new/n1/restored -exec touch -t 202001010000 {} + && tar -cC new/n1/restored .";
    assert!(home.fails(&fill(left_over, "n1"), &[1]).contains("hours old, expected less than 24"));
    for name in ["n1", "n2", "n3"] {
        home.ok(&fill(&format!("cat {name}.tar"), name));
    }
    assert!(home.fails(&fill("cat n3.tar", "n3"), &[1]).contains("expected a blank directory"));
    cluster.start("n3", "127.0.0.1");

    cluster.home.ok("unibusctl trust open --plan new --yes");
    cluster.wait_until_healthy();
    assert_eq!(cluster.home.ok("unibusctl node spares --plan new"), "n1\t3\nn2\t3\nn3\t3\n");
    assert_eq!(cluster.home.read("a.b"), "one");
}
