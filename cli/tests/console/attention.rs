//! The list "Needs attention" in `status` and in the console, and its remedies.

use serde_json::{Value, json};

use super::http::{Console, between};
use crate::node::{Node, until};

fn attention(node: &Node) -> Value {
    serde_json::from_str::<Value>(&node.ok("status --json")).unwrap()["attention"].take()
}

/// The arguments of the last command in the remedy of an item.
fn remedy(node: &Node, kind: &str) -> String {
    let list = attention(node);
    let item = list["items"].as_array().unwrap().iter().find(|item| item["kind"] == kind).unwrap();
    item["remedy"].as_str().unwrap().rsplit('`').nth(1).unwrap().replace("unibusctl ", "")
}

#[test]
fn a_departure_shows_everywhere_until_the_remedies_are_followed() {
    let node = Node::start();
    node.ok("room create jobs");
    let bob = "export XDG_CONFIG_HOME=$PWD/bob/config XDG_DATA_HOME=$PWD/bob/data";
    node.ok(&format!(
        "user invite bob --room jobs > token && {bob} && u join token && u room create notes --private && \
         u consumer put jobs w && u pub jobs job && u schedule put jobs yearly --cron '0 0 1 7 *' hi && \
         u schedule put jobs later --in 30d hi"
    ));
    assert_eq!(attention(&node)["items"], json!([]));

    node.ok("user revoke bob --yes");
    assert_eq!(attention(&node)["totals"], json!({ "schedule": 1, "no-worker": 1, "no-admin": 1 }));
    let said = node.shell("u status --wait");
    assert_eq!((said.code, said.out.lines().count()), (Some(0), 1));
    assert!(said.err.contains("needs attention: schedule \"later\" and 1 more in jobs are suspended"), "{said:?}");
    assert!(node.ok("consumer list jobs --all").contains("\tno access\t"));

    let console = Console::start(&node, &[]);
    let overview = || console.page("overview");
    let html = until("the list", || Some(overview()).filter(|html| html.contains("room notes has no working admin")));
    assert!(!html.contains("Healthy"), "{html}");
    assert!(between(&console.page("rooms/jobs/members"), "people/bob", "</td>").unwrap().contains(">revoked<"));
    let html = console.page("people/bob");
    assert!(html.contains(">user revoked<") && !html.contains(">live<"), "{html}");
    assert!(console.page("consumers").contains(">owner has no access<"));

    let stale = console.form("rooms/jobs/schedules", "schedule-resume");
    console.act("rooms/jobs/schedules", "schedule-resume", &[]);
    assert!(node.shell("u status").err.contains("schedule \"yearly\" in jobs is suspended"));
    assert!(console.submit(&stale, &[]).text().contains("CONDITION_FAILED"));
    node.ok(&remedy(&node, "schedule"));
    node.ok(&format!("{} --yes", remedy(&node, "no-worker")));
    node.ok(&format!("{} --yes", remedy(&node, "no-admin")));
    assert_eq!(attention(&node)["items"], json!([]));
    until("the console agrees", || overview().contains("Healthy").then_some(()));
}

#[test]
fn quotas_losses_backups_and_workers_are_reported() {
    let node = Node::start();
    node.room("jobs", "a b c");
    node.ok("policy quota jobs --room-bytes 100");
    assert_eq!(attention(&node)["totals"]["quota"], 1);
    node.ok(&remedy(&node, "quota").replace("SIZE", "1GiB"));
    assert_eq!(attention(&node)["totals"]["quota"], Value::Null);

    node.ok(
        "room create mail --plaintext --retain-messages 10 && u consumer put mail w && seq 99 | u pub mail --lines",
    );
    until("the loss", || (attention(&node)["totals"]["missed"] == 1).then_some(()));

    assert!(attention(&node)["last_backup"].is_null());
    assert_ne!(node.shell("u backup create - > /dev/full").code, Some(0));
    assert!(attention(&node)["last_backup"].is_null());
    node.ok("backup create saved");
    assert!(attention(&node)["last_backup"].is_string());

    let console = Console::start(&node, &[]);
    let shows = |badge: &str| until(badge, || console.page("rooms/jobs/consumers").contains(badge).then_some(()));
    let workers = [(); 2].map(|()| node.spawn(&["consume", "jobs", "w", "--", "true"]));
    shows(">2 workers<");
    assert!(node.ok("consumer list jobs --json").contains("\"workers\":2"));
    for mut worker in workers {
        worker.kill().unwrap();
        worker.wait().unwrap();
    }
    shows(">no worker<");
}
