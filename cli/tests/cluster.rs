//! Tests of the program against real nodes: remedies and next steps are executed as printed, and
//! their effect is checked.

use std::time::Duration;

use crate::dev::{Dev, until};
use serde_json::Value;

/// The command that an error ends with; an explanation may follow after three spaces.
fn advised(said: &str) -> &str {
    let last = said.lines().last().unwrap_or_default();
    let remedy = last.strip_prefix("  -> ").unwrap_or_else(|| panic!("no advice: {said}"));
    remedy.split("   ").next().unwrap_or(remedy)
}

fn with_long_line(dev: &Dev) {
    dev.file("big", &format!("one\n{}\nthree\n", "y".repeat(2_000_000)));
}

#[test]
fn a_file_with_a_line_that_is_too_long() {
    let dev = Dev::shared();
    with_long_line(&dev);
    dev.ok("unibusctl room create long.file --plaintext");
    let said = dev.fails("unibusctl pub long.file --lines < big", &[1]);
    assert!(said.contains("line 2 has 2000001 bytes") && said.contains("nothing was stored"), "{said}");
    assert_eq!(dev.read("long.file"), "");
    dev.ok(advised(&said));
    assert_eq!(dev.read("long.file"), "one\nthree\n");
}

#[test]
fn a_pipe_with_a_line_that_is_too_long() {
    let dev = Dev::shared();
    with_long_line(&dev);
    dev.ok("unibusctl room create long.pipe --plaintext");
    let said = dev.fails("cat big | unibusctl pub long.pipe --lines", &[3]);
    assert!(said.contains("line 2") && said.contains("stored before it: 1 message"), "{said}");
    dev.ok(&format!("cat big | {}", advised(&said)));
    assert_eq!(dev.read("long.pipe"), "one\nthree\n");
}

#[test]
fn a_majority_is_lost_under_many_lines_in_a_plaintext_room() {
    a_majority_is_lost("lost.plain --plaintext", "--rate 2000", 20_000);
}

#[test]
fn a_majority_is_lost_under_many_lines_in_an_encrypted_room() {
    a_majority_is_lost("lost.sealed", "--rate 2000", 8_000);
}

#[test]
fn a_majority_is_lost_under_many_lines_in_a_forward_secret_room() {
    a_majority_is_lost("lost.letters --forward-secret", "--rate 500", 3_000);
}

fn a_majority_is_lost(room: &str, rate: &str, lines: u32) {
    let dev = Dev::start();
    dev.ok(&format!("unibusctl room create {room}; seq {lines} > numbers"));
    let room = room.split(' ').next().unwrap();
    let script = format!("unibusctl --timeout 4s pub {room} --lines {rate} < numbers");
    let run = dev.command("bash").args(["-c", &script]).spawn().unwrap();
    let head = || {
        let room: Value = serde_json::from_str(&dev.ok(&format!("unibusctl room info {room} --json"))).unwrap();
        room["head"].as_u64().unwrap()
    };
    until("some lines are stored", || head() > 100);
    dev.signal_two("STOP");
    let ended = run.wait_with_output();
    dev.signal_two("CONT");
    let ended = ended.unwrap();
    let said = String::from_utf8(ended.stderr).unwrap();
    match ended.status.code() {
        Some(6) => assert!(said.contains("may be stored, or not"), "{said}"),
        other => assert!(other == Some(3) && said.contains("nothing is stored from line"), "{other:?}: {said}"),
    }
    dev.ok("unibusctl status --wait --timeout 90s");
    dev.ok(advised(&said));
    assert!(dev.read(room) == dev.ok("cat numbers"), "after: {said}");
}

#[test]
fn one_message_without_a_majority() {
    let dev = Dev::start();
    dev.ok("unibusctl room create lost.one --plaintext");
    for at in 0..3 {
        let script = format!("sleep 0.0{at}; unibusctl --timeout 4s pub lost.one -- '- {at}'");
        let run = dev.command("bash").args(["-c", &script]).spawn().unwrap();
        std::thread::sleep(Duration::from_millis(60));
        dev.signal_two("STOP");
        let ended = run.wait_with_output();
        dev.signal_two("CONT");
        let ended = ended.unwrap();
        let said = String::from_utf8(ended.stderr).unwrap();
        dev.ok("unibusctl status --wait --timeout 90s");
        match ended.status.code() {
            Some(0) => {}
            Some(5) => drop(dev.ok(&script)),
            Some(6) => drop(dev.ok(advised(&said))),
            other => panic!("{other:?}: {said}"),
        }
        assert_eq!(dev.read("lost.one").matches(&format!("- {at}")).count(), 1, "{said}");
    }
}

#[test]
fn messages_in_shell_scripts() {
    let dev = Dev::shared();
    dev.ok("unibusctl room create said.sh --plaintext");
    let each =
        |room: &str| dev.ok(&format!("unibusctl sub {room} --from earliest --until-end --json | grep -o '\"body.*'"));
    dev.ok(r#"printf 'one\n-\n--lines\n-1 degrees\nfour\n' | while read -r l; do unibusctl pub said.sh -- "$l"; done"#);
    assert_eq!(dev.read("said.sh"), "one---lines-1 degreesfour");
    assert_eq!(each("said.sh").lines().count(), 5);
    dev.ok("unibusctl room create said.pipe --plaintext");
    dev.ok("unibusctl pub said.pipe '-1 degrees'; echo piped | unibusctl pub said.pipe; echo dash | unibusctl pub said.pipe -");
    assert_eq!(dev.read("said.pipe"), "-1 degreespiped\ndash\n");
    assert!(dev.fails("true | unibusctl pub said.pipe", &[2]).contains("standard input is empty"));
}

#[test]
fn keys_that_cannot_be_used() {
    let dev = Dev::shared();
    dev.ok("unibusctl room create keys.plain --plaintext; unibusctl room create keys.sealed --forward-secret");
    // A file in place of the folder cannot be written to, not even by root.
    dev.file("no-folder", "");
    let broken = "export XDG_DATA_HOME=$PWD/no-folder;";
    dev.ok(&format!("{broken} unibusctl pub keys.plain hello"));
    assert_eq!(dev.read("keys.plain"), "hello");
    let said = dev.fails(&format!("{broken} unibusctl pub keys.sealed hello"), &[1]);
    assert!(said.contains("[LOCAL]") && said.contains("no-folder") && !said.contains("status"), "{said}");

    // A damaged store may have recorded that the room was encrypted.
    dev.ok("unibusctl pub keys.sealed first");
    dev.ok("cp -r data copy; for f in copy/unibus/keys/*/*.keys; do echo damaged > $f; done");
    let broken = "export XDG_DATA_HOME=$PWD/copy;";
    for room in ["keys.plain", "keys.sealed"] {
        assert!(dev.fails(&format!("{broken} unibusctl pub {room} again"), &[1]).contains("[LOCAL]"));
    }
    assert_eq!(dev.read("keys.plain"), "hello");
}

#[test]
fn whoami_and_room_info_name_nodes_as_status_does() {
    let dev = Dev::single();
    dev.ok("unibusctl room create named");

    let said = dev.ok("unibusctl whoami && unibusctl room info named");
    assert!(said.contains("answered by\tn1\n") && said.contains("leader\tn1\n"), "{said}");
}

#[test]
fn consumer_put_tells_when_and_whether_it_created_the_consumer() {
    let dev = Dev::single();
    dev.ok("unibusctl room create jobs");

    for is_new in [true, false] {
        let put: Value = serde_json::from_str(&dev.ok("unibusctl consumer put jobs work --json")).unwrap();
        assert!(put["created"].is_string(), "{put}");
        assert_eq!(put["created_now"], is_new, "{put}");
    }
}

#[test]
fn checks_leave_nothing_behind() {
    let dev = Dev::single();
    dev.ok("unibusctl check; unibusctl check --encrypted; unibusctl check --loop --for 1s; unibusctl room create kept.room");
    let listed = dev.ok("unibusctl room list");
    assert!(listed.contains("kept.room") && !listed.contains("check."), "{listed}");
    let own: Value = serde_json::from_str(&dev.ok("unibusctl room list 'check.>' --json")).unwrap();
    let own = own["rooms"].as_array().unwrap();
    assert_eq!(own.len(), 1, "a single check removes its room: {own:?}");
    for room in own {
        assert!(room["policy"]["retention"]["max_age_ms"].as_u64() > Some(0), "{room}");
    }
}

/// Monitoring runs a check every minute, so nothing may pile up: no rooms, no audit entries and no keys.
#[test]
fn encrypted_checks_remove_their_rooms_however_they_end() {
    const CHECK: &str = "unibusctl check --warn 60s --critical 60s";
    let dev = Dev::single();
    let has_room = || dev.ok("unibusctl room list 'check.>'").contains("check.");
    let key_stores = || dev.ok("find data -path '*/keys/*' -type f -exec cksum {} + || true");

    let before = key_stores();
    dev.ok(&format!("{CHECK} --encrypted && {CHECK} --encrypted"));
    assert_eq!(key_stores(), before);
    assert!(!has_room());

    // Two checks of one device share a room, which the faster one removes.
    dev.ok(&format!("{CHECK} --encrypted --count 100 & {CHECK} --encrypted --count 1 && wait $!"));
    assert!(!has_room());

    let mut long = dev.command("unibusctl").args(["check", "--encrypted", "--count", "10000"]).spawn().unwrap();
    until("the check creates its room", has_room);
    dev.ok(&format!("kill {}", long.id()));
    assert!(!long.wait().unwrap().success());
    assert!(!has_room(), "an interrupted check has left its room");

    dev.ok(&format!("unibusctl policy plaintext forbid && {CHECK}"));
    assert!(!has_room(), "a check that had to encrypt has left its room");

    dev.ok("unibusctl policy quota 'check.>' --room-bytes 1KiB");
    let said = dev.fails(&format!("{CHECK} --encrypted --count 10000 --timeout 10s"), &[2, 3]);
    assert!(!has_room(), "a failed check has left its room: {said}");

    dev.ok("unibusctl room create audited && unibusctl room remove audited --yes");
    until("the audit log has the removal", || dev.ok("unibusctl audit tail").contains("audited"));
    let log = dev.ok("unibusctl audit tail");
    assert!(!log.contains("check.sealed"), "{log}");
}

/// The exit codes are those of Nagios, and the only line ends with performance data.
#[test]
fn checks_of_one_thing() {
    let dev = Dev::shared();
    dev.ok("unibusctl status --wait --timeout 60s; unibusctl room create seen.jobs --plaintext");
    dev.ok("unibusctl consumer put seen.jobs workers; seq 20 | unibusctl pub seen.jobs --lines");
    let cases = [
        ("room seen.jobs --silent-for 1h", 0, "OK: seen.jobs got its last message", "'silent'="),
        ("room seen.jobs --silent-for 1ms,1h", 1, "WARNING: ", "'silent'="),
        ("room seen.jobs --silent-for 1ms", 2, "CRITICAL: ", "'silent'="),
        ("room no.room --silent-for 1h", 2, "CRITICAL: ", ""),
        (
            "consumer seen.jobs workers --waiting 20 --oldest 1h --dead 0",
            0,
            "OK: consumer workers of seen.jobs: 20",
            "'waiting'=20;;20",
        ),
        ("consumer seen.jobs workers --waiting 10,20", 1, "WARNING: ", "'waiting'=20;10;20"),
        ("consumer seen.jobs workers --waiting 19", 2, "CRITICAL: ", "'waiting'=20;;19"),
        ("consumer seen.jobs others", 2, "CRITICAL: ", ""),
        ("node", 0, "OK: all 3 nodes are ready", "'n3 fsync'="),
        ("node n2", 0, "OK: n2 is ready", "'n2 disk free'="),
        ("node n9", 3, "UNKNOWN: ", ""),
        ("cert", 0, "OK: ", "'n1 peer days'="),
        ("cert --days 99999", 2, "CRITICAL: ", "'n1 peer days'="),
        ("--count 3 cert", 3, "UNKNOWN: --count applies only to", ""),
    ];
    for (probe, code, begins, measures) in cases {
        let output = dev.sh(&format!("unibusctl check {probe}"));
        let said = String::from_utf8(output.stdout).unwrap();
        assert_eq!((output.status.code(), said.lines().count()), (Some(code), 1), "{probe}: {said}");
        let (words, figures) = said.split_once(" | ").unwrap_or((&said, ""));
        assert!(words.starts_with(begins) && figures.contains(measures), "{probe}: {said}");
        let output = dev.sh(&format!("unibusctl check {probe} --json"));
        let value: Value = serde_json::from_slice(&output.stdout).unwrap();
        let status = value["status"].as_str().unwrap().to_uppercase();
        assert!(output.status.code() == Some(code) && begins.starts_with(&status), "{probe}: {value}");
    }
    assert!(dev.fails("unibusctl status --wait --timeout 1ms", &[5]).contains("not healthy"));
}

fn json(text: &str) -> Value {
    serde_json::from_str(text).unwrap_or_else(|error| panic!("{error}: {text}"))
}

#[test]
fn what_is_busy_is_on_top() {
    top_shows_rates_above(0.0);
}

#[test]
#[ignore = "judges wall-clock speed"]
fn wall_clock_top_shows_the_rate_of_a_busy_room() {
    top_shows_rates_above(100.0);
}

fn top_shows_rates_above(per_second: f64) {
    let dev = Dev::single();
    dev.ok("unibusctl room create top.idle --plaintext; unibusctl room create top.busy --plaintext");
    dev.ok("unibusctl consumer put top.busy slow; head -c 100000 /dev/zero | unibusctl pub top.idle");
    let load = "exec unibusctl pub top.busy --lines --rate 1000 < <(yes)";
    let mut publisher = dev.command("bash").args(["-c", load]).spawn().unwrap();
    until("the room is busy", || json(&dev.ok("unibusctl room info top.busy --json"))["head"].as_u64() > Some(200));

    let top = json(&dev.ok("unibusctl top 'top.>' --once --every 1s --json"));
    publisher.kill().unwrap();
    publisher.wait().unwrap();

    assert_eq!((&top["rooms"][0]["subject"], &top["notes"]), (&"top.busy".into(), &Value::Array(Vec::new())));
    assert!(top["rooms"][0]["messages_per_s"].as_f64() > Some(per_second), "{top}");
    assert!(
        top["nodes"].as_array().unwrap().iter().any(|node| node["published_per_s"].as_f64() > Some(per_second)),
        "{top}"
    );
    assert!(top["consumers"][0]["name"] == "slow" && top["consumers"][0]["waiting"].as_u64() > Some(100), "{top}");
    assert_eq!(top["users"][0]["user"], "admin");
    let lines = dev.ok("unibusctl top 'top.>' --once --by size --every 10ms");
    assert!(lines.lines().any(|line| line.starts_with("room\ttop.idle\t")), "{lines}");
}

#[test]
fn a_bundle_without_secrets() {
    let dev = Dev::start();
    dev.ok("unibusctl room create bundle.hidden --plaintext; unibusctl pub bundle.hidden 'the code is 4711-0815'");
    dev.ok("unibusctl grant add @member publish 'bundle.hidden.*'");
    dev.ok("(cat dev/admin.identity dev/n1/*.key; echo 'bob came with password=hunter2'; echo 'node n1 is ready') > planted");
    let said = dev.sh("unibusctl support-bundle b.tar.gz --log planted --log dev/n1/log");
    assert!(said.status.success(), "{said:?}");
    dev.ok("mkdir bundle && tar xzf b.tar.gz -C bundle --strip-components 1");
    let all = dev.ok("find bundle -type f -exec cat {} +");

    let identity = json(&dev.ok("cat dev/admin.identity"));
    let keys = ["user_key", "device_key", "curve25519_key"].map(|key| identity[key].as_str().unwrap().to_owned());
    let pem = dev.ok("cat dev/n1/*.key | grep -v -e -----");
    let others = ["hunter2", "4711-0815"].map(str::to_owned);
    let secrets: Vec<String> = keys.into_iter().chain(pem.lines().map(str::to_owned)).chain(others).collect();
    assert!(secrets.len() > 7, "{}", secrets.len());
    for secret in secrets.iter().filter(|secret| !secret.is_empty()) {
        assert!(dev.ok("cat planted").contains(secret) || secret == "4711-0815", "it was planted");
        assert!(!all.contains(secret), "{secret} is in the bundle");
    }
    for expected in ["bob came with", "node n1 is ready", "timing.heartbeat_ms", "grant.add", "applied_index"] {
        assert!(all.contains(expected), "{expected} is missing");
    }
    assert!(!dev.ok("cat bundle/audit.json").contains("hidden"), "it names a room");
    let again = dev.fails("unibusctl support-bundle b.tar.gz", &[1]);
    assert!(again.contains("not overwritten"), "{again}");
}

#[test]
fn a_profile_follows_its_nodes() {
    let dev = Dev::start();
    let status = json(&dev.ok("unibusctl status --wait --timeout 60s --json"));
    let address = status["nodes"][0]["client_address"].as_str().unwrap();
    let files = "--identity dev/admin.identity --ca dev/n1/client-ca.crt";
    dev.ok(&format!("unibusctl profile add moved {files} --node {address}"));
    let (profile, learnt) = ("config/unibus/profiles/moved.json", "config/unibus/profiles/moved.nodes");
    let written = dev.ok(&format!("cat {profile}"));
    dev.ok(&format!("unibusctl --profile moved --node {address} whoami; test ! -e {learnt}"));
    dev.ok(&format!("chmod 444 {profile}; unibusctl --profile moved whoami; test ! -e {learnt}; chmod 600 {profile}"));
    dev.ok("unibusctl --profile moved whoami");
    let shown = json(&dev.ok("unibusctl profile show moved --json"));
    assert_eq!(shown["learnt_nodes"].as_array().map(Vec::len), Some(2), "{shown}");

    // The only node that the profile names answers no more.
    dev.ok("kill -STOP $(head -qn1 dev/n1/pid)");
    let there = dev.sh("unibusctl --profile moved whoami");
    dev.ok("kill -CONT $(head -qn1 dev/n1/pid)");
    assert!(there.status.success(), "{there:?}");
    assert_eq!(dev.ok(&format!("cat {profile}")), written, "the profile stays as it was written");
    dev.ok(&format!("unibusctl profile rm moved; test ! -e {learnt}; unibusctl status --wait --timeout 60s"));
}

/// Each case is a situation, its remedy, and the commands to run, with real names in them.
#[test]
fn remedies_and_next_steps() {
    let dev = Dev::single();
    dev.ok("unibusctl identity new bob; unibusctl user add bob --key bob.pub; echo hello > FILE");
    let cases = [
        ("unibusctl room info no.room", "unibusctl room list", "unibusctl room list"),
        (
            "unibusctl room create said.again --plaintext; unibusctl room create said.again",
            "unibusctl room info said.again",
            "",
        ),
        ("unibusctl room create said.next --plaintext", "unibusctl pub said.next --lines < FILE", ""),
        (
            "unibusctl room create said.sealed",
            "unibusctl room member add said.sealed USER",
            "unibusctl room member add said.sealed bob",
        ),
        (
            "unibusctl room create said.history --share-history",
            "both new and earlier messages",
            "unibusctl room member add said.history bob",
        ),
        ("unibusctl room update said.next --retain-age 7d", "unibusctl room info said.next", ""),
        ("unibusctl room member add said.next bob", "unibusctl room member list said.next", ""),
        (
            "unibusctl room member add said.next nobody",
            "unibusctl user add nobody --key nobody.pub",
            "unibusctl identity new nobody && unibusctl user add nobody --key nobody.pub && unibusctl room member add said.next nobody",
        ),
        ("unibusctl room member share said.next bob", "unibusctl room update said.next --share-history true", "true"),
        ("unibusctl user info carol", "unibusctl user list", ""),
        ("unibusctl consume said.next none --until-empty -- cat", "unibusctl consumer put said.next none", ""),
        (
            "unibusctl consumer put said.next w",
            "unibusctl consume said.next w",
            "unibusctl consume said.next w --until-empty -- cat",
        ),
        (
            "unibusctl identity new bob",
            "unibusctl identity new HANDLE --out ANOTHER_DIR",
            "mkdir there && unibusctl identity new bob --out there",
        ),
        ("unibusctl identity new eve", "unibusctl user add eve --key ./eve.pub", ""),
        ("unibusctl user revoke eve --yes", "unibusctl user reinstate eve", ""),
        ("unibusctl grant add eve publish 'ops.>'", "unibusctl grant list eve", ""),
        ("unibusctl key backup create; unibusctl key backup create", "unibusctl key backup create --replace", ""),
        (
            "unibusctl device add --out d2.identity",
            "unibusctl profile add NAME --identity FILE --ca client-ca.crt --node HOST:PORT",
            "unibusctl profile add d2 --identity d2.identity --ca dev/n1/client-ca.crt --node \"$(unibusctl profile show --json | grep -o '127[^\"]*' | head -n1)\" && unibusctl --profile d2 whoami",
        ),
        ("unibusctl blob put said.next there", "tar c there | unibusctl blob put said.next - --name there.tar", ""),
        (
            "head -c 2000000 /dev/zero | unibusctl pub said.next",
            "unibusctl blob put SUBJECT FILE",
            "unibusctl blob put said.next FILE",
        ),
        ("unibusctl profile show nope", "unibusctl profile list", ""),
        ("unibusctl profile use dev", "unibusctl whoami", ""),
        (
            "unibusctl sub said.next --from 999",
            "unibusctl sub 'said.next' --from earliest",
            "unibusctl sub 'said.next' --from earliest --until-end",
        ),
    ];
    let mut wrong = Vec::new();
    for (situation, advice, command) in cases {
        let said = String::from_utf8(dev.sh(situation).stderr).unwrap();
        let command = if command.is_empty() { advice } else { command };
        if !said.contains(advice) {
            wrong.push(format!("{situation}: expected {advice:?}, found: {said}"));
        } else if !dev.sh(command).status.success() {
            wrong.push(format!("{situation}: {command}: {:?}", dev.sh(command)));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}
