//! Forms during faults: a cut connection, a full disk, a restore, and a cluster that lacks a root or replaces a node.

use std::fs;
use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::path::PathBuf;
use std::sync::Arc;
use std::thread;

use parking_lot::Mutex;
use serde_json::Value;
use unibus_broker::commands::dev::loopback::Ports;

use super::http::{Console, Form, between};
use crate::dev::Dev;
use crate::hosts::Hosts;
use crate::node::{Node, until};

/// A relay between a console and its node, which can lose the answer to a chosen write. A node answers a write only
/// after its write-ahead log has it, so the relay looks into that log before it passes an answer on.
struct Relay {
    wal: PathBuf,
    /// The relay carries nothing while the log contains this text.
    marker: Mutex<Option<&'static str>>,
}

impl Relay {
    /// Starts a relay, and a console that reaches the node only through it.
    fn with_console(node: &Node) -> (Arc<Self>, Console) {
        let profile: Value = serde_json::from_str(&node.ok("profile show dev --json")).unwrap();
        let target = profile["nodes"][0].as_str().unwrap().to_owned();
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let relay = Arc::new(Self { wal: node.path().join("dev/n1/data/wal"), marker: Mutex::default() });
        let serving = relay.clone();
        thread::spawn(move || serving.serve(&listener, &target));
        (relay, Console::start(node, &["--node", &address]))
    }

    fn serve(self: Arc<Self>, listener: &TcpListener, target: &str) {
        for client in listener.incoming().flatten().filter(|_| !self.is_cut()) {
            let Ok(node) = TcpStream::connect(target) else { continue };
            let mut from_client = client.try_clone().unwrap();
            let mut to_node = node.try_clone().unwrap();
            thread::spawn(move || io::copy(&mut from_client, &mut to_node));
            let relay = self.clone();
            thread::spawn(move || relay.carry_answers(node, client));
        }
    }

    fn carry_answers(&self, mut node: TcpStream, mut client: TcpStream) {
        let mut buffer = vec![0; 64 << 10];
        while let Ok(size @ 1..) = node.read(&mut buffer) {
            if self.is_cut() || client.write_all(&buffer[..size]).is_err() {
                break;
            }
        }
        client.shutdown(Shutdown::Both).ok();
        node.shutdown(Shutdown::Both).ok();
    }

    fn is_cut(&self) -> bool {
        let Some(marker) = *self.marker.lock() else { return false };
        let mut files = fs::read_dir(&self.wal).into_iter().flatten().flatten();
        files.any(|file| String::from_utf8_lossy(&fs::read(file.path()).unwrap_or_default()).contains(marker))
    }

    /// Submits a form, and cuts the connection once the node has stored `marker`. Returns the page that follows, after
    /// the console has reached the node again.
    fn submit_and_cut(&self, console: &Console, form: &Form, values: &[(&str, &str)], marker: &'static str) -> String {
        *self.marker.lock() = Some(marker);
        let html = console.submit(form, values).text();
        assert!(self.is_cut(), "the log lacks {marker}: {html}");
        *self.marker.lock() = None;
        wait_for_page(console, "rooms");
        html
    }
}

fn wait_for_page(console: &Console, page: &str) {
    until(page, || (console.get(page).status == 200).then_some(()));
}

fn console_of(hosts: &Hosts) -> Console {
    Console::of(hosts.home.command("unibusctl").arg("console"))
}

#[test]
fn a_message_whose_answer_is_lost_is_in_doubt_and_is_not_sent_twice() {
    let node = Node::start();
    node.ok("room create log --plaintext");
    let (relay, console) = Relay::with_console(&node);
    let publish = console.form("rooms/log/messages", "publish");
    let values = [("body", "unanswered")];

    let html = relay.submit_and_cut(&console, &publish, &values, "unanswered");

    assert!(html.contains("It may have happened"), "{html}");
    assert!(console.submit(&publish, &values).text().contains("It may have happened"));
    assert_eq!(node.ok("sub log --from earliest --until-end --lines"), "unanswered\n");
}

#[test]
fn a_service_that_is_cut_off_halfway_shows_the_bundle_that_finishes_it() {
    let node = Node::start();
    node.ok("room create team");
    let (relay, console) = Relay::with_console(&node);
    let create = console.form("people", "service-new");

    let html = relay.submit_and_cut(&console, &create, &[("name", "halfbilling"), ("room", "team")], "halfbilling");

    assert!(html.contains("--out FILE"), "{html}");
    let prefix = "unibus.credentials.";
    let bundle = between(&html, prefix, "<").unwrap_or_else(|| panic!("{html}"));
    node.0.file("bundle", &format!("{prefix}{bundle}"));
    node.0.ok("chmod 600 bundle && unibusctl service new halfbilling --room team --out bundle");
    assert!(node.0.ok("UNIBUS_CREDENTIALS_FILE=bundle unibusctl room list").starts_with("team\tmember"));
}

#[test]
fn a_file_that_is_cut_off_halfway_names_its_changes_and_is_applied_again() {
    let node = Node::start();
    node.ok("room create jobs --plaintext");
    let (relay, console) = Relay::with_console(&node);
    let values = [("file", "[rooms.jobs.consumers]\nfirst = {}\nsecondworkers = {}\nthird = {}\n")];
    let dry_run = || console.submit(&console.form("organization", "apply"), &values).expect(200);
    let confirmation = Form::of(&dry_run(), "apply");

    let html = relay.submit_and_cut(&console, &confirmation, &[("_typed", "apply")], "secondworkers");

    assert!(html.contains("+ consumer first of room jobs") && html.contains("make a new dry run"), "{html}");
    let rest = dry_run();
    assert_eq!(between(&rest, "<pre>", "</pre>"), Some("+ consumer third of room jobs"), "{rest}");
    console.submit(&Form::of(&rest, "apply"), &[("_typed", "apply")]).done();
    assert_eq!(node.ok("consumer list jobs | cut -f1"), "first\nsecondworkers\nthird\n");
}

#[test]
fn a_full_disk_keeps_the_typed_message_for_another_attempt() {
    let mut hosts = Hosts::plan(1);
    hosts.start(&[1]);
    hosts.wait_for("readyz", &[1]);
    hosts.add_admin();
    hosts.ok("unibusctl room create log --plaintext && unibusctl pub log kept");
    hosts.stop(&[1]);
    // No disk has a pebibyte free.
    let full = hosts.home.run_node("n1", &[("UNIBUS_NODE_STORE_DISK_LOW_BYTES", &(1_u64 << 50).to_string())]);
    let console = console_of(&hosts);
    let page = "rooms/log/messages";
    until("the node is full", || console.page("nodes").contains("MiB are needed").then_some(()));
    wait_for_page(&console, page);

    let refusal = console.submit(&console.form(page, "publish"), &[("body", "typed")]).text();

    assert!(refusal.contains("DISK_FULL") && refusal.contains("typed</textarea>"), "{refusal}");
    assert!(console.page(page).contains("kept"));
    drop(full);
    hosts.start(&[1]);
    hosts.wait_for("readyz", &[1]);
    wait_for_page(&console, page);
    console.submit(&Form::of(&refusal, "publish"), &[("body", "typed")]).done();
    assert_eq!(hosts.home.read("log"), "kepttyped");
}

#[test]
fn a_form_from_before_a_restore_erases_no_other_message() {
    let lost = Dev::single();
    lost.ok("unibusctl room create log --plaintext && unibusctl pub log kept && unibusctl backup create saved");
    lost.ok("unibusctl pub log lost");
    let console = Console::of(lost.command("unibusctl").arg("console"));
    let question = console.submit(&console.form("rooms/log/messages/2", "message-erase"), &[]).expect(200);

    let home = lost.stop();
    home.ok("unibus-node restore saved --hosts cluster.toml --ca dev/ca --out again && cp -p dev/admin.identity again");
    let dev = Dev::start_in(home, "again");
    dev.ok("unibusctl profile use dev && unibusctl pub log new");
    wait_for_page(&console, "rooms/log/messages");

    let refusal = console.submit(&Form::of(&question, "message-erase"), &[("_typed", "log")]).expect(422);
    assert!(refusal.contains("was restored since"), "{refusal}");
    assert_eq!(dev.read("log"), "keptnew");
}

#[test]
fn a_running_console_adopts_the_root_of_a_later_trust_init() {
    let mut hosts = Hosts::plan(1);
    hosts.start(&[1]);
    hosts.wait_for("readyz", &[1]);
    hosts.ok("unibusctl identity new ann && unibus-node admin add --config plan/n1/node.toml --key ann.pub");
    hosts.add_profile();
    let console = console_of(&hosts);
    let create = console.form("rooms", "room-create");
    let submit = || console.submit(&create, &[("subject", "team")]);
    until("the root is missed", || submit().text().contains("unibusctl trust init").then_some(()));

    hosts.ok("unibusctl trust init --yes");

    submit().done();
    console.act("people", "service-new", &[("name", "billing"), ("room", "team")]);
    assert_eq!(hosts.ok("unibusctl room member list team | cut -f1"), "ann\nbilling\nrecovery\n");
}

#[test]
fn a_node_is_replaced() {
    let mut hosts = Hosts::plan(3);
    hosts.start(&[1, 2, 3]);
    hosts.wait_for("readyz", &[1, 2, 3]);
    hosts.add_admin();
    let Ports { peer, client, admin } = Ports::free(1).unwrap().remove(0);
    let new = format!(
        "[[node]]\nname = \"n4\"\nhost = \"127.0.0.1\"\ndata_dir = \"data\"\n\
         peer_port = {peer}\nclient_port = {client}\nadmin_port = {admin}\n"
    );
    hosts.home.file("cluster.toml", &format!("{}{new}", hosts.ok("cat cluster.toml")));
    hosts.ok("unibus-node plan cluster.toml --out plan");
    hosts.start(&[4]);
    let is_listed = |pattern: &str| {
        let script = format!("unibusctl node list --all 2>&1 | grep -q '{pattern}'");
        until(pattern, || hosts.home.sh(&script).status.success().then_some(()));
    };
    is_listed("n4");
    let console = console_of(&hosts);

    let result = console.act_and_confirm("do/node-replace?fixed.node=n3", "node-replace", &[("with", "n4")], "n3");

    assert!(result.contains("the cluster completes it in the background"), "{result}");
    is_listed("^n3.*removed");
    until("the page shows the new nodes", || {
        let html = console.page("nodes");
        (html.contains("<h2>n4 ") && !html.contains("<h2>n3 ")).then_some(())
    });
}
