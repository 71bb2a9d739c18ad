//! `unibus-node install` with real nodes, on hosts that are folders behind stand-ins for ssh and systemd.
#![cfg(target_os = "linux")]

use std::fs;

use serde_json::Value;
use unibus_broker::commands::dev::loopback::Ports;

use crate::dev::{Home, until};

const STAND_INS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../chaos/lib/hosts");
const INSTALL: &str = "unibus-node install cluster.toml";
const TWO_NODES: &str = "the cluster has only 2 nodes, and stops if either of them fails";

/// An operator's machine, and the hosts 127.0.0.1 to 127.0.0.3.
struct Site {
    home: Home,
    ports: Vec<Ports>,
}

impl Drop for Site {
    fn drop(&mut self) {
        [1, 2, 3, 21, 22, 23].into_iter().for_each(|number| drop(self.home.sh(&stop_command(number))));
    }
}

fn stop_command(number: usize) -> String {
    format!("HOST_DIR=hosts/127.0.0.{number} {STAND_INS}/on-host/systemctl stop unibus-node")
}

impl Site {
    fn new() -> Self {
        let site = Self { home: Home::new(), ports: Ports::free(3).unwrap() };
        // The timeout ends the nodes of a test that was killed.
        site.home.ok("for n in 1 2 3; do mkdir -p hosts/127.0.0.$n; echo timeout 1200 >hosts/127.0.0.$n/prefix; done");
        site
    }

    fn list(&self, numbers: &[usize], limits: &str) {
        let mut list = format!("shards = 1\n[store]\nwal_file_bytes = \"1 MiB\"\n[limits]\n{limits}\n");
        for number in numbers {
            let Ports { peer, client, admin } = &self.ports[number - 1];
            let data = self.home.path().join(format!("data/n{number}"));
            list += &format!(
                "[[node]]\nname = \"n{number}\"\nhost = \"127.0.0.{number}\"\ndata_dir = {data:?}\n\
                 peer_port = {peer}\nclient_port = {client}\nadmin_port = {admin}\n"
            );
        }
        self.home.file("cluster.toml", &list);
    }

    fn with_hosts(script: &str) -> String {
        format!("set -e; export HOSTS=$PWD/hosts PATH={STAND_INS}:$PATH; {script}")
    }

    #[track_caller]
    fn ok(&self, script: &str) -> String {
        self.home.ok(&Self::with_hosts(script))
    }

    #[track_caller]
    fn refuses(&self, script: &str, reason: &str) {
        let said = self.home.fails(&Self::with_hosts(script), &[1]);
        assert!(said.contains(reason), "{script}: {said}");
    }

    fn lose_disk(&self, number: usize) {
        self.ok(&format!("{}; rm -r data/n{number}", stop_command(number)));
    }

    /// Runs `install` until it has printed `words`, and returns all that it has printed.
    #[track_caller]
    fn interrupt_install_at(&self, options: &str, words: &str) -> String {
        self.ok(&format!(
            "{INSTALL} {options} >waits 2>&1 & trap \"kill $!\" EXIT
             timeout 90 sh -c 'until grep -q \"{words}\" waits; do sleep 0.3; done' || {{ cat waits; false; }}
             cat waits"
        ))
    }

    fn user_connections(&self, name: &str) -> String {
        self.ok(&format!("unibusctl config effective --node {name} | awk '/^limits.user_connections/ {{ print $2 }}'"))
    }

    fn attention(&self) -> Vec<String> {
        let status: Value = serde_json::from_str(&self.ok("unibusctl status --json")).unwrap();
        let items = status["attention"]["items"].as_array().unwrap();
        items.iter().map(|item| item["problem"].as_str().unwrap().to_owned()).collect()
    }
}

#[test]
fn an_interrupted_installation_ends_with_a_root_and_never_forms_a_second_cluster() {
    let site = Site::new();
    site.list(&[1, 2], "");
    site.refuses(INSTALL, "--admin NAME");
    site.ok("mkdir -p data/n2/wal");
    site.refuses(&format!("{INSTALL} --admin ann"), "has the data of another node");
    site.ok("mv data/n2/wal data/n2/photos");
    site.refuses(&format!("{INSTALL} --admin ann"), "has other files, expected a directory for the node alone");
    assert_eq!(site.ok("rm -r data; ls"), "cluster.toml\nhosts\n", "a refusal changes nothing");

    site.list(&[1, 2], "user_connections = 600");
    site.home.file("ssh", &format!("#!/bin/sh\nexec {STAND_INS}/interrupt {STAND_INS}/ssh \"$@\"\n"));
    site.ok(&format!(
        "chmod +x ssh; until PATH=$PWD:$PATH SEEN_STEPS=steps {INSTALL} --admin ann; do [ $? = 137 ]; done"
    ));
    assert!(site.ok("cat steps").lines().count() >= 8, "each host is inspected, sent its bundle, started and cleared");
    assert_eq!(site.ok("find hosts -name unibus-first-start"), "");

    site.ok("unibusctl service new billing --new-room jobs.in");
    site.ok("UNIBUS_CREDENTIALS_FILE=billing.credentials unibusctl pub jobs.in one");
    assert!(site.ok("unibusctl room member list jobs.in").contains("recovery"));
    assert_eq!(site.attention(), [TWO_NODES]);
    let guest = Home::new();
    guest.file("token", &site.ok("unibusctl user invite bob --room jobs.in"));
    guest.ok("unibusctl join <token");
    for home in [&site.home, &guest] {
        assert_eq!(home.ok("find . -name '*.root' -exec cat {} +"), site.ok("unibusctl trust root"));
    }

    let state = "cat hosts/*/pid hosts/*/etc/unibus/nodes.bundle | sha256sum";
    let before = site.ok(state);
    assert_eq!(site.ok(&format!("{INSTALL} --admin ann")), "2 of 2 nodes are ready\n");
    assert_eq!(site.ok(state), before, "a repeated run restarts nothing");

    site.ok("unibusctl backup create backup");
    (1..=2).for_each(|number| site.lose_disk(number));
    site.interrupt_install_at("--admin ann", "^waiting for the cluster");
    assert_eq!(site.ok("find data hosts -name wal -o -name unibus-first-start"), "");

    site.ok("mv plan lost && unibus-node restore backup --hosts cluster.toml --ca lost/ca");
    // The backup does not know this admin, so waiting would not help.
    let node = format!("127.0.0.1:{}", site.ports[0].client);
    site.ok("unibusctl identity new later");
    site.ok(&format!("unibusctl profile add later --identity later.identity --ca ann.ca.crt --node {node}"));
    site.refuses(INSTALL, "the nodes run, but the cluster stays closed");
    site.refuses(&format!("UNIBUS_PROFILE=later {INSTALL} --yes"), "the nodes run, but refuse the profile later");
    site.ok(INSTALL);
    assert_eq!(site.home.read("jobs.in"), "one");
    assert_eq!(site.user_connections("n2"), "600\n");
    assert_eq!(site.ok("find plan -name restored -o -name '*.credentials'"), "plan/recovery.credentials\n");
    assert_eq!(site.attention(), [TWO_NODES]);
    site.refuses(&format!("{INSTALL} --out lost"), "pass the newest plan");
}

#[test]
fn the_plan_follows_the_cluster_and_the_nodes_follow_the_list() {
    let site = Site::new();
    site.list(&[1, 2, 3], "");
    site.ok(&format!("{INSTALL} --admin ann && unibusctl room create a.b && unibusctl pub a.b one && cp -a plan old"));

    site.ok("sed '/^name/s/n3/n33/' cluster.toml >typo.toml");
    site.refuses("unibus-node install typo.toml", "it runs the cluster's node n3, expected n33");

    site.ok("unibusctl node remove n3 --yes");
    site.refuses(&format!("{INSTALL} --yes"), "has the data of another node");
    site.lose_disk(3);
    until("the bundles are outdated", || site.attention().iter().any(|it| it.contains("n1 still has node n3")));
    site.refuses(INSTALL, "would add n3");
    site.list(&[1, 2], "user_connections = 600");
    site.ok(INSTALL);
    assert_eq!(site.user_connections("n1"), "600\n");
    assert_eq!(site.attention(), [TWO_NODES]);

    // The name and the address are free again, and the new node has the shared settings and spares of its own.
    site.list(&[1, 2, 3], "user_connections = 600");
    site.ok(&format!("{INSTALL} --yes"));
    assert_eq!(site.user_connections("n3"), "600\n");
    site.lose_disk(3);
    site.ok(INSTALL);
    assert_eq!(site.ok("unibusctl --node n3 sub a.b --from earliest --until-end --raw"), "one");
    site.refuses("unibus-node plan --out old --bundle elsewhere", "expected the newest copy of the plan");

    // A host that is down does not keep the others from their new certificates.
    let certificates = "unibusctl cert status --json | grep -o '\"fingerprint\":\"[^\"]*'";
    let before = site.ok(certificates);
    site.ok("unibus-node plan --renew certificates && mkdir some");
    site.ok("ln -s ../hosts/127.0.0.{1,3} some");
    site.refuses(&format!("HOSTS=$PWD/some {INSTALL}"), "these hosts got no bundle");
    let kept = || site.ok(certificates).lines().filter(|line| before.contains(line)).count();
    assert_eq!(kept(), 2);
    site.ok(INSTALL);
    assert_eq!(kept(), 0);
    assert_eq!(site.ok("unibusctl node list --json").matches("\"spares\":3").count(), 3, "a used spare is replaced");
}

#[test]
fn without_ssh_the_command_writes_a_bundle_and_finishes_once_the_nodes_run() {
    let home = Home::new();
    home.list_hosts(1, 1);
    let install = format!("{INSTALL} --admin ann --bundle nodes.bundle 2>&1");
    let said = home.ok(&install);
    let until = said.split_once("UNIBUS_NODE_FORM_UNTIL=").unwrap().1.split(',').next().unwrap();
    let data_dir = home.path().join("n1").display().to_string();
    let variables = [("UNIBUS_NODE_FORM_UNTIL", until), ("UNIBUS_NODE_DATA_DIR", &data_dir)];
    let _node = home.run_node_with("n1", &["--bundle", "nodes.bundle"], &variables);

    home.ok("unibusctl status --wait --timeout 90s");
    assert!(home.ok(&install).contains("1 of 1 nodes are ready"));
    assert!(fs::exists(home.path().join("plan/recovery.credentials")).unwrap());

    home.ok("unibus-node plan --renew certificates");
    let said = home.ok(&install);
    assert!(said.contains("deploy it") && !said.contains("FORM_UNTIL"), "{said}");
    assert!(home.ok(&install).contains("1 of 1 nodes are ready"));

    // A start script does not replace a room that was removed by mistake.
    let service = "unibusctl service new billing --new-room jobs.in";
    home.ok(&format!("{service} && {service} && unibusctl room remove jobs.in --yes"));
    assert!(!home.sh(service).status.success());
    assert!(!home.ok("unibusctl room list").contains("jobs.in"));

    home.ok("unibusctl room create jobs.open --plaintext");
    let refusal = home.sh("unibusctl service new secretive --new-room jobs.open");
    assert!(String::from_utf8_lossy(&refusal.stderr).contains("found a plaintext room"), "{refusal:?}");
    assert!(!home.ok("unibusctl user list").contains("secretive"));
}

#[test]
fn an_oversized_file_in_the_plan_is_refused() {
    let home = Home::new();
    home.list_hosts(1, 1);
    home.ok(&format!("{INSTALL} --admin ann --bundle nodes.bundle"));

    home.ok("truncate -s 5M plan/ca/notes");
    let said = home.fails("unibus-node plan --renew certificates", &[1]);

    assert!(said.contains("ca/notes") && said.contains("exceeds the 4 MiB limit"), "{said}");
}

#[test]
fn all_nodes_move_at_once_when_their_old_addresses_are_gone() {
    let site = Site::new();
    site.list(&[1, 2, 3], "");
    site.ok(&format!("{INSTALL} --admin ann && unibusctl room create a.b && unibusctl pub a.b one"));
    for number in 1..=3 {
        site.ok(&format!("{}; mv hosts/127.0.0.{number} hosts/127.0.0.2{number}", stop_command(number)));
    }

    site.ok(&format!("sed -i -E 's/127.0.0.([123])/127.0.0.2\\1/' cluster.toml && {INSTALL} --yes"));

    assert_eq!(site.ok("unibusctl node list").matches("127.0.0.2").count(), 6, "both addresses of each node");
    assert_eq!(site.ok("unibusctl pub a.b two >&2 && unibusctl sub a.b --from earliest --until-end --raw"), "onetwo");
    assert_eq!(site.attention(), [""; 0]);
    site.ok("UNIBUS_CREDENTIALS_FILE=plan/recovery.credentials unibusctl whoami");
    let root_bundle = site.ok("sha256sum plan/recovery.credentials");
    assert_eq!(site.ok(INSTALL), "3 of 3 nodes are ready\n");
    assert_eq!(site.ok("sha256sum plan/recovery.credentials"), root_bundle);
    assert_eq!(
        site.ok("unibusctl profile show | grep -o '127.0.0.[0-9]*' | sort | xargs"),
        "127.0.0.21 127.0.0.22 127.0.0.23\n"
    );

    // A host that is lost does not keep the others from moving.
    for number in 21..=23 {
        site.ok(&stop_command(number));
    }
    site.ok("rm -r hosts/127.0.0.23; for n in 1 2; do mv hosts/127.0.0.2$n hosts/127.0.0.$n; done");
    site.ok("sed -i -E 's/127.0.0.2([12])/127.0.0.\\1/' cluster.toml");
    site.refuses(&format!("{INSTALL} --yes"), "these hosts got no bundle");
    site.ok("unibusctl node remove n3 --yes");
    site.list(&[1, 2], "");
    assert_eq!(site.ok(INSTALL), "2 of 2 nodes are ready\n");
    assert_eq!(site.home.read("a.b"), "onetwo");
}

#[test]
fn a_corrected_setting_reaches_the_node_that_it_has_left_unready() {
    let site = Site::new();
    site.list(&[1, 2, 3], "");
    site.ok(&format!("{INSTALL} --admin ann"));
    let other_nodes = "cat hosts/127.0.0.[23]/pid";
    let before = site.ok(other_nodes);

    site.ok("sed -i 's/^.store.$/&\\ndisk_low_bytes = \"900 TiB\"/' cluster.toml");
    site.interrupt_install_at("", "^waiting for the nodes: n1 is not ready: takes no new messages");
    assert_eq!(site.ok(other_nodes), before, "the bad setting stops at the first node");

    site.list(&[1, 2, 3], "");
    assert_eq!(site.ok(INSTALL), "3 of 3 nodes are ready\n");
}

#[test]
fn nodes_with_full_disks_are_restarted_one_at_a_time() {
    let site = Site::new();
    site.list(&[1, 2, 3], "");
    site.ok(&format!("{INSTALL} --admin ann"));
    // Before each restart, this ssh records the last line of each node's answer about its readiness.
    let probe = "for bundle in hosts/*/etc/unibus/nodes.bundle; do
                     echo \"$(unibus-node probe readyz --bundle $bundle | tail -n 1)\"
                 done";
    let record = format!("case $* in *'systemctl stop'*) {probe} >>answers </dev/null;; esac");
    site.home.file("ssh", &format!("#!/bin/sh\n{record}\nexec {STAND_INS}/ssh \"$@\"\n"));

    // The disks of n2 and n3 count as full until their next start.
    for number in [2, 3] {
        let host = format!("hosts/127.0.0.{number}");
        site.ok(&format!(
            "{}; sed -i '1i UNIBUS_NODE_STORE_DISK_LOW_BYTES=1000000000000000' {host}/prefix
             HOST_DIR=$PWD/{host} {STAND_INS}/on-host/systemctl start --no-block unibus-node",
            stop_command(number)
        ));
    }
    let answer_of = |number: usize| {
        site.home
            .sh(&format!("unibus-node probe readyz --bundle hosts/127.0.0.{number}/etc/unibus/nodes.bundle"))
            .stdout
    };
    until("both are full", || [2, 3].into_iter().all(|number| answer_of(number).starts_with(b"takes no new messages")));
    site.ok("sed -i 1d hosts/127.0.0.[23]/prefix");

    site.list(&[1, 2, 3], "user_connections = 600");
    assert_eq!(site.ok(&format!("chmod +x ssh; PATH=$PWD:$PATH timeout 120 {INSTALL}")), "3 of 3 nodes are ready\n");

    let answers = site.ok("cut -d : -f 1 answers");
    let full = "takes no new messages";
    let expected = [["ready", full, full], ["ready", "ready", full], ["ready", "ready", "ready"]];
    assert_eq!(Vec::from_iter(answers.lines()), expected.concat());
}

#[test]
fn a_full_disk_is_reported_and_not_waited_for() {
    let site = Site::new();
    site.list(&[1], "");
    site.ok(&format!("{INSTALL} --admin ann"));
    assert_eq!(site.attention(), [""; 0], "it was planned with one node");

    site.ok("sed -i 's/^.store.$/&\\ndisk_low_bytes = \"900 TiB\"/' cluster.toml");
    let said = site.home.fails(&Site::with_hosts(&format!("timeout 90 {INSTALL}")), &[3]);

    assert!(said.contains("left to do: n1 is not ready: takes no new messages"), "{said}");
}

#[test]
fn a_node_that_does_not_start_is_explained_and_a_blank_disk_is_prepared() {
    let site = Site::new();
    site.list(&[1, 2, 3], "");
    site.ok(&format!("{INSTALL} --admin ann && unibusctl room create a.b && unibusctl pub a.b one"));
    site.lose_disk(3);
    site.ok("mkdir -m 755 data/n3 data/n3/lost+found");

    site.ok("cp hosts/127.0.0.3/prefix . && sed -i '1i UNIBUS_NODE_LOG=loud' hosts/127.0.0.3/prefix");
    let said = site.interrupt_install_at("", "is not a log level");
    assert!(said.contains("n3 (127.0.0.3): the node does not answer, and its log ends with:"), "{said}");

    site.ok(&format!("mv prefix hosts/127.0.0.3 && {INSTALL}"));
    assert_eq!(site.ok("unibusctl --node n3 sub a.b --from earliest --until-end --raw"), "one");
}

#[test]
fn ssh_runs_no_remote_command_of_its_own_and_its_errors_arrive_whole() {
    let site = Site::new();
    site.list(&[1], "");
    site.home
        .file("ssh", "#!/bin/sh\necho \"$@\" >asked; printf 'remove the old key\\r\\nfailed.\\r\\n' >&2; exit 255");

    let install = format!("chmod +x ssh; PATH=$PWD:$PATH {INSTALL} --admin ann");
    site.refuses(&install, "n1 (127.0.0.1): remove the old key\n    failed.\n");

    let asked = site.ok("cat asked");
    for option in ["RemoteCommand=none", "RequestTTY=no", "ServerAliveInterval=15"] {
        assert!(asked.contains(&format!("-o {option} ")), "{asked}");
    }
}

#[test]
fn steps_that_the_opening_leaves_end_the_command_with_code_3() {
    let site = Site::new();
    site.list(&[1], "");
    site.ok(&format!("{INSTALL} --admin ann && unibusctl room create cards && unibusctl service new billing"));
    site.ok("unibusctl room member role cards ann member --yes && unibusctl backup create backup");
    // Only the root could repeat this change, and its bundle is lost.
    site.ok("UNIBUS_CREDENTIALS_FILE=plan/recovery.credentials unibusctl room member add cards billing");
    site.lose_disk(1);
    site.ok("rm plan/recovery.credentials && mv plan lost");
    site.ok("unibus-node restore backup --hosts cluster.toml --ca lost/ca");

    let said = site.home.fails(&Site::with_hosts(&format!("{INSTALL} --yes")), &[3]);

    assert!(said.contains("run: unibusctl room member add cards billing"), "{said}");
    assert!(said.contains("left to do: the steps that `unibusctl trust open` has named above"), "{said}");
}

#[test]
fn the_bundle_of_the_root_follows_new_authorities() {
    let site = Site::new();
    site.list(&[1], "");
    site.ok(&format!("{INSTALL} --admin ann"));

    for renewal in ["authorities", "certificates", "retire"] {
        site.ok(&format!("unibus-node plan --renew {renewal} && {INSTALL}"));
    }

    site.ok("UNIBUS_CREDENTIALS_FILE=plan/recovery.credentials unibusctl whoami");
}

#[test]
fn mistakes_in_the_list_are_reported_with_their_line() {
    let home = Home::new();
    let node = "[[node]]\nname = \"n1\"\n";
    for (list, reason) in [
        (node.to_owned(), "line 1"),
        (format!("{node}host = \"a\"\nclient_port = \"7400\"\n"), "line 4"),
        (format!("{node}host = \"a\"\nalso_known_as = [\"b\"]\n"), "line 4: unknown key"),
        (format!("{node}host = \"a\"\nlog = \"info\"\n"), "it belongs at the top"),
        (format!("{node}host = \"a\"\n[limits]\nuser_connections = 0\n"), "line 5: limits.user_connections"),
        (format!("{node}host = \"a\"\n[metrics]\nrooms = 7\n"), "line 5: metrics.rooms"),
        (format!("{node}host = \"a\"\n[store]\nsegment_bytes = 7\n"), "line 5: unknown key"),
    ] {
        home.file("cluster.toml", &list);
        let said = home.fails("unibus-node plan cluster.toml", &[1]);
        assert!(said.contains(reason), "{list}: {said}");
    }
    assert_eq!(home.ok("ls"), "cluster.toml\n");
}
