//! Real nodes that run from folders: renewals, commands under sudo, and the keys of unibus 0.9.

use std::collections::BTreeMap;
use std::process::Output;

use crate::dev::{Home, NodeProcess, until};
use crate::node::Node;

/// The user and group id of `nobody`.
const SERVICE: u32 = 65_534;

/// Nodes that are started one by one from the folders of a plan.
pub struct Hosts {
    running: BTreeMap<usize, NodeProcess>,
    pub home: Home,
}

impl Hosts {
    pub fn plan(count: u64) -> Self {
        let home = Home::new();
        home.plan("plan", count, 1);
        Self { running: BTreeMap::new(), home }
    }

    pub fn start(&mut self, numbers: &[usize]) {
        for number in numbers {
            self.running.insert(*number, self.home.run_node(&format!("n{number}"), &[]));
        }
    }

    pub fn stop(&mut self, numbers: &[usize]) {
        self.running.retain(|number, _| !numbers.contains(number));
    }

    pub fn wait_for(&self, page: &str, numbers: &[usize]) {
        for number in numbers {
            let probe = format!("unibus-node probe {page} --config plan/n{number}/node.toml");
            until(&probe, || self.sh(&probe).status.success());
        }
    }

    pub fn add_admin(&self) {
        self.ok("unibusctl identity new ann && unibus-node admin add --config plan/n1/node.toml --key ann.pub");
        self.add_profile();
        self.ok("unibusctl trust init --yes");
    }

    /// Writes a profile with the client addresses in the plan.
    pub fn add_profile(&self) {
        self.ok(r#"unibusctl profile add it --identity ann.identity --ca plan/n1/client-ca.crt \
            $(sed -n 's/^client = "\(.*\)"/--node \1/p' plan/ca/nodes.toml)"#);
    }

    fn sh(&self, script: &str) -> Output {
        self.home.sh(&format!("set -e; {script}"))
    }

    pub fn ok(&self, script: &str) -> String {
        let output = self.sh(script);
        assert!(output.status.success(), "{script}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    fn fails(&self, script: &str) -> String {
        let output = self.sh(script);
        assert!(!output.status.success(), "{script}: {output:?}");
        String::from_utf8(output.stderr).unwrap()
    }
}

#[test]
fn commands_of_root_leave_the_files_of_a_service_to_its_user() {
    if !rustix::process::geteuid().is_root() {
        eprintln!("SKIPPED: commands under sudo (the test does not run as root)");
        return;
    }
    let mut hosts = Hosts::plan(1);
    hosts.ok(&format!("chmod 755 . && chown -R {SERVICE}:{SERVICE} plan && chmod 640 plan/n1/client.crt"));

    hosts.start(&[1]);
    hosts.wait_for("readyz", &[1]);
    hosts.add_admin();
    hosts.ok("unibusctl room create a.b && unibusctl pub a.b one");
    hosts.stop(&[1]);
    let alone = hosts.fails("unibus-node recover --config plan/n1/node.toml");
    assert!(alone.contains("knows of no other nodes"), "{alone}");
    hosts.ok(r#"printf '[[node]]\nname = "n2"\nhost = "127.0.0.2"\n' >>cluster.toml"#);
    hosts.ok("unibus-node plan --renew authorities && unibus-node plan cluster.toml");
    hosts.ok(&format!(
        "unibusctl gate token one --publish a.b && chown {SERVICE}:{SERVICE} gate.toml && chmod 640 gate.toml
         unibusctl gate token two --publish a.b"
    ));

    assert_eq!(hosts.ok("find plan gate.toml -user 0 -o -group 0"), "");
    assert_eq!(hosts.ok("stat -c %a plan/n1/client.crt gate.toml"), "640\n640\n");

    hosts.ok("chown 0 plan/n1/data/wal/*");
    for command in ["check-config", "run --config"] {
        let foreign = hosts.fails(&format!("timeout 60 unibus-node {command} plan/n1/node.toml"));
        assert!(foreign.contains(&format!("chown -R {SERVICE} plan/n1/data")), "{foreign}");
    }
}

#[test]
fn a_user_of_unibus_0_9_is_added_by_key_and_signs_in_with_the_old_file() {
    // The first test vector of RFC 8032.
    const PUBLIC: &str = "d75a980182b10ab7d54bfed3c964073a0ee172f3daa62325af021a68f707511a";
    const OLD_FILE: &str = r#"{"sign_priv":"nWGxne/9WmC6hEr0kuwsxERJxWl7MmkZcDusAxyuf2A="}"#;
    let node = Node::start();

    let secret = node.shell(&format!("u user add bob --sign-pub {PUBLIC}{PUBLIC}"));
    assert!(secret.code == Some(2) && !secret.err.contains(PUBLIC), "{secret:?}");
    node.ok(&format!("user add bob --sign-pub {PUBLIC} --role admin"));
    node.ok(&format!("user add bob --sign-pub {PUBLIC}"));
    let demoted = node.shell(&format!("u user add bob --sign-pub {PUBLIC} --role member"));
    assert!(demoted.code == Some(1) && demoted.err.contains("unibusctl user role bob member"), "{demoted:?}");
    let signed_in = node.shell(&format!(
        r#"umask 077 && echo '{OLD_FILE}' >old.json && u identity new bob --from old.json &&
        u profile add bob --identity bob.identity --ca dev/n1/client-ca.crt \
            $(sed -n 's/^client = "\(.*\)"/--node \1/p' dev/ca/nodes.toml) && u --profile bob room create room.bob"#
    ));

    assert_eq!(signed_in.code, Some(0), "{signed_in:?}");
}

#[test]
fn a_renewal_replaces_all_keys_and_survives_a_crash() {
    let mut hosts = Hosts::plan(1);
    hosts.start(&[1]);
    hosts.wait_for("readyz", &[1]);
    hosts.add_admin();
    let unchanged = "for key in peer client; do if cmp -s old/$key.key plan/n1/$key.key; then echo $key; fi; done";

    let certificates = |hosts: &Hosts| hosts.ok("unibusctl cert status --json | grep -o '\"fingerprint\":\"[^\"]*'");
    let before = certificates(&hosts);
    hosts.ok("mkdir old && cp -p plan/n1/*.key old && unibus-node plan --renew certificates");
    assert_eq!(hosts.ok(unchanged), "");
    until("the node loads them", || certificates(&hosts).lines().all(|line| !before.contains(line)));

    // A crash of 0.4.0 has come between the new certificate and its key.
    hosts.stop(&[1]);
    hosts.ok("mv plan/n1/client.key plan/n1/client.key.renewed && cp -p old/client.key plan/n1");
    hosts.start(&[1]);
    hosts.wait_for("readyz", &[1]);
    assert_eq!(hosts.ok(unchanged), "");
}
