//! The times of schedules: cron expressions, time zones, and what commands say about them.

use serde_json::{Value, json};
use unibus_client::state::When;

use crate::node::{Node, until};

/// 1 January 2027.
const NOW_MS: u64 = 1_798_761_600_000;
const YEAR_MS: u64 = 365 * 24 * 3_600_000;

/// Runs a line that must succeed, and returns its standard error.
#[track_caller]
fn remarks(node: &Node, line: &str) -> String {
    let said = node.shell(line);
    assert_eq!(said.code, Some(0), "{line}: {said:?}");
    said.err
}

fn json_of(node: &Node, line: &str) -> Value {
    let said = node.shell(&format!("{line} --json"));
    serde_json::from_str(&said.out).unwrap_or_else(|_| panic!("{line}: {said:?}"))
}

#[test]
fn only_expressions_that_may_surprise_draw_a_warning() {
    for (expression, zone, words) in [
        ("*/15 0-6 * * *", "Europe/Berlin", Some("this schedule fires a repeated time once")),
        ("30 0-23 * * *", "Europe/Berlin", Some("this schedule fires a repeated time twice")),
        ("0 9 */1 * +MON", "UTC", None),
        ("0 9 1-7 * +*/7", "UTC", None),
        ("0 9 */1 * */1", "UTC", None),
        ("0 9 13 * FRI", "UTC", None),
        ("*/60 * * * *", "UTC", None),
        ("*/15 0-6 * * *", "Asia/Tokyo", None),
        ("*/15 3-6 * * *", "Europe/Berlin", None),
        ("*/15 0-6 * * MON-FRI", "Europe/Berlin", None),
        ("0/15 * * * *", "Europe/Berlin", None),
        ("30 2 * * *", "Europe/Berlin", None),
        ("@hourly", "Europe/Berlin", None),
    ] {
        let warnings = When::cron(expression, zone, NOW_MS).unwrap().warnings();
        assert_eq!(warnings.len(), usize::from(words.is_some()), "{expression}: {warnings:?}");
        assert!(words.is_none_or(|words| warnings[0].contains(words)), "{expression}: {warnings:?}");
    }
}

#[test]
fn refusals_of_expressions_are_short_and_printable() {
    let long = "1".repeat(1 << 20);
    for (expression, zone, words) in [
        (long.as_str(), "UTC", "at most 255 bytes"),
        ("@daily", long.as_str(), "is unknown"),
        ("\u{1b}[2J * * * *", "UTC", r"\u{1b}"),
        ("/15 * * * *", "UTC", "*/15"),
        ("0 9 */1 * MON", "UTC", "\"+MON\""),
        ("0 9 1-7 * */7", "UTC", "\"+*/7\""),
        ("*/90 * * * *", "UTC", "step 90 exceeds the 60 values"),
        ("0 9 * * MON/2", "UTC", "MON-FRI/2"),
    ] {
        let message = When::cron(expression, zone, NOW_MS).unwrap_err().message;
        assert!(
            message.contains(words) && message.len() < 300 && !message.contains(char::is_control),
            "{message:.300}"
        );
    }
}

#[test]
fn stored_zone_rules_are_outdated_only_near_their_end() {
    let when = When::cron("@daily", "Europe/Berlin", NOW_MS).unwrap();
    assert_eq!([0, 7, 9].map(|years| when.has_other_zone_rules(NOW_MS + years * YEAR_MS)), [false, false, true]);
}

#[test]
fn zones_come_from_the_machine_or_else_the_program_and_apply_follows_them() {
    let node = Node::start();
    node.ok("room create jobs && mkdir -p old/Asia");
    // The only zone of this machine is a Tokyo that is eight hours ahead, in version 1 of RFC 8536.
    let counts = [0_u32, 0, 0, 0, 1, 4, 8 * 3_600].map(u32::to_be_bytes).concat();
    let tokyo = [&b"TZif"[..], &[0; 16], &counts, b"\0\0OLD\0"].concat();
    std::fs::write(node.path().join("old/Asia/Tokyo"), tokyo).unwrap();
    let old = "TZDIR=$PWD/old u schedule put jobs";

    let put = json_of(&node, &format!("{old} berlin --cron '5/25 9 1 7 *' --zone Europe/Berlin"));
    let mut times: Vec<_> = put["upcoming"].as_array().unwrap().iter().map(|it| &it.as_str().unwrap()[5..16]).collect();
    times.sort_unstable();
    assert_eq!(times, ["07-01T07:05", "07-01T07:30", "07-01T07:55"]);
    let skipped = json_of(&node, &format!("TZ=Europe/Berlin {old} gap --at '2099-03-29 02:30'"));
    assert_eq!(skipped["upcoming"], json!(["2099-03-29T01:00:00.000Z"]));

    let put_old = format!("{old} tokyo --cron '0 9 1 7 *' --zone Asia/Tokyo");
    assert_eq!(remarks(&node, &put_old).matches("-07-01 09:00 OLD").count(), 3);
    assert!(node.ok("schedule list jobs tokyo").contains("-07-01T01:00"));
    assert!(remarks(&node, "u schedule list jobs").contains("stored in 1 schedule: \"tokyo\""));
    assert_eq!(node.ok("export | u apply -"), "~ schedule \"tokyo\" of room jobs: zone rules\n");
    assert!(node.ok("schedule list jobs tokyo").contains("-07-01T00:00"));
    assert_eq!(node.ok("export | u apply -"), "");
    assert!(remarks(&node, &put_old).contains("warning: [ZONE_RULES_DIFFER] this machine's rules"));
}

#[test]
fn apply_says_what_it_makes_of_a_schedule() {
    let node = Node::start();
    node.ok("room create jobs && u schedule put jobs s x --cron '*/15 0-6 * * *' --zone UTC");
    let apply = |name: &str, more: &str| {
        format!("echo '[rooms.jobs.schedules.{name}]\ncron = \"*/15 0-6 * * *\"\n{more}' | u apply - --dry-run")
    };

    let said = remarks(&node, &apply("s", r#"zone = "Europe/Berlin""#));
    assert!(said.contains("in Europe/Berlin instead of */15 0-6 * * * in UTC") && said.contains("Debian"), "{said}");
    let changed = node.shell(&apply("s", "zone = \"UTC\"\nbody = \"secret\"\nheaders = [[\"to\", \"ann\"]]"));
    assert_eq!(changed.out, "~ schedule \"s\" of room jobs: headers, body\n", "{changed:?}");
    for (name, obstacle) in [("s", "it keeps firing"), ("new", "it is not created")] {
        let said = node.shell(&apply(name, "suspended = true"));
        assert!(said.code == Some(3) && said.err.contains(obstacle), "{said:?}");
    }
    let refused = node.shell(&apply("s", r#"headers = [["a", "b", "c", "d"]]"#));
    assert!(refused.code == Some(2) && refused.err.contains("header of length 4"), "{refused:?}");
}

#[test]
fn a_time_in_the_past_is_refused_unless_its_id_is_known() {
    let node = Node::start();
    node.ok("room create jobs");
    let late = "u pub jobs m --id first --at 2020-01-01T00:00:00Z";
    assert!(node.shell(late).err.contains("is in the past"));

    let first = json_of(&node, "u pub jobs m --id first --in 0s");
    until("the message is published", || node.ok("schedule list jobs").is_empty().then_some(()));
    assert!(node.shell(late).err.contains("[ID_REUSED]"), "another time is other content");
    assert_eq!(json_of(&node, &format!("{late} --keep-first"))["revision"], first["revision"]);
    assert_eq!(node.ok("sub jobs --from earliest --until-end --raw"), "m");
}
