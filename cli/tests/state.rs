//! Keys, locks and schedules on the command line. The recipes of the guide are run by `chaos/drills/manual/run`.

use serde_json::Value;

use crate::dev::{Dev, until};

/// Defines `await TEXT FILE`, which waits for a line, and `gone PID`, which waits for the end of a process.
const WAITS: &str = r#"
    set -e
    trap 'kill -9 $(jobs -p) 2>/dev/null || true' EXIT
    await() { timeout 60 sh -c 'until grep -qs "$0" "$1"; do sleep 0.05; done' "$@"; }
    gone() { timeout 60 sh -c 'while kill -0 "$0" 2>/dev/null; do sleep 0.05; done' "$@"; }
"#;

/// Runs a script in a session of its own, as a service manager does.
pub fn script(dev: &Dev, script: &str) -> String {
    dev.file("script", &format!("{WAITS}{script}"));
    dev.ok("setsid --wait bash script")
}

fn json(text: &str) -> Value {
    serde_json::from_str(text).unwrap_or_else(|error| panic!("{error}: {text}"))
}

/// Runs a command that must end with this exit code, and say these words.
pub fn refused(dev: &Dev, command: &str, code: i32, words: &str) {
    let said = dev.fails(command, &[code]);
    assert!(said.contains(words), "{command}: {said}");
}

#[test]
fn keys_and_their_environment() {
    let dev = Dev::shared();
    dev.ok("unibusctl room create app");
    values_keep_their_bytes(&dev);
    a_failed_condition_has_the_current_revision(&dev);
    bad_keys_and_values_change_nothing(&dev);
    a_watch_continues_after_a_revision(&dev);
    an_environment_takes_only_what_it_can_hold(&dev);
    a_running_command_hears_of_changes(&dev);
    only_a_plain_put_removes_an_expiry(&dev);
}

fn only_a_plain_put_removes_an_expiry(dev: &Dev) {
    let key = || json(&dev.ok("unibusctl kv get app ban/A --json"));
    refused(dev, "unibusctl kv put app ban/A 0 --ttl keep", 1, "because it does not exist");
    dev.ok("unibusctl kv put app ban/A 1 --ttl 1h");
    let first = key();
    assert!(first["expires"].is_string(), "{first}");

    assert_eq!(dev.ok("echo A=1 | unibusctl kv import app --prefix ban/"), "");
    assert_eq!(key(), first);

    dev.ok(&format!("unibusctl kv put app ban/A 2 --ttl keep --if-revision {}", first["revision"]));
    let kept = key();
    assert_eq!((&kept["value"], &kept["expires"]), (&"Mg==".into(), &first["expires"]));

    assert!(dev.ok("unibusctl kv put app ban/A 3 2>&1").contains("[EXPIRY_REMOVED]"));
    assert!(key()["expires"].is_null());
    assert!(!dev.ok("unibusctl kv put app ban/A 4 2>&1").contains("[EXPIRY_REMOVED]"));
}

fn values_keep_their_bytes(dev: &Dev) {
    dev.ok("head -c 65536 /dev/urandom >full; unibusctl kv put app full --file full");
    dev.ok("unibusctl kv get app full | cmp - full");
    dev.ok(r"printf 'a\n\033[2J\n' | unibusctl kv put app lines; unibusctl kv put app dash -- -");
    assert_eq!(dev.ok("unibusctl kv get app lines; unibusctl kv get app dash"), "a\n\x1b[2J\n-");
    assert_eq!(json(&dev.ok("unibusctl kv get app dash --json"))["value"], "LQ==");
    assert_eq!(dev.ok("unibusctl kv list app l --values | cut -f 1,5"), "lines\ta\\n\\u{1b}[2J\n");
    assert!(!dev.ok("unibusctl kv list app --json").contains("\"value\""), "values are listed only on request");

    refused(dev, "unibusctl kv get app absent", 1, "[KEY_NOT_FOUND]");
    assert_eq!(dev.ok("unibusctl kv get app absent --default x --with-revision"), "0\tx");
    refused(dev, "unibusctl kv get no.room absent --default x", 1, "[ROOM_NOT_FOUND]");
}

fn a_failed_condition_has_the_current_revision(dev: &Dev) {
    let revision = json(&dev.ok("unibusctl kv put app n 1 --if-absent"));
    for command in ["put app n 2 --if-absent", "put app n 2 --if-revision 7", "delete app n --if-revision 7"] {
        let error = json(&dev.fails(&format!("unibusctl kv {command} --json"), &[1]));
        assert_eq!((&error["code"], &error["revision"]), (&"CONDITION_FAILED".into(), &revision), "{error}");
    }
    refused(dev, "unibusctl kv put app n 2 --fence held=7", 1, "[LOCK_LOST]");
    assert_eq!(dev.ok("unibusctl kv get app n --with-revision"), format!("{revision}\t1"));

    assert_ne!(dev.ok(&format!("unibusctl kv delete app n --if-revision {revision}")), "0\n");
    assert_eq!(dev.ok("unibusctl kv delete app n"), "0\n");
}

fn bad_keys_and_values_change_nothing(dev: &Dev) {
    dev.ok("unibusctl room create live --ephemeral; unibusctl room create letters --forward-secret");
    let before = dev.ok("unibusctl kv list app");
    for (command, code, words) in [
        ("head -c 65537 /dev/zero | unibusctl kv put app full", 1, "exceeds the 64 KiB limit"),
        ("unibusctl kv put app full --file /dev/zero", 1, "exceeds the 64 KiB limit"),
        ("unibusctl kv put app full --file missing", 1, "read missing"),
        ("false | unibusctl kv put app full", 2, "found no value"),
        ("unibusctl kv put app $(printf %0256d 0) v", 2, "found 256 bytes, expected 1 to 255"),
        (r"unibusctl kv put app $'a\nb' v", 2, "control characters"),
        ("unibusctl kv put app k v --ttl 0s", 2, "above zero"),
        ("unibusctl kv put app k v --fence held=", 2, "a lock's name and its token"),
        ("unibusctl kv put live k v", 1, "is ephemeral"),
        ("unibusctl kv put letters k v", 1, "is forward secret"),
    ] {
        refused(dev, command, code, words);
    }
    assert_eq!(dev.ok("unibusctl kv list app"), before);
}

fn a_watch_continues_after_a_revision(dev: &Dev) {
    let first = json(&dev.ok("unibusctl kv put app w/a 1"));
    dev.ok("unibusctl kv put app other 1; unibusctl kv delete app w/a; unibusctl kv put app w/b 2 --ttl 1ms");
    let events = dev.ok(&format!("timeout 60 unibusctl kv watch app w/ --after {first} --count 3 | cut -f 1,3,4"));
    assert_eq!(events, "delete\tw/a\nput\tw/b\t2\nexpire\tw/b\n");
    assert!(dev.fails("unibusctl kv watch app --after 1 --count 0", &[2]).contains("leave out --after"));
    let events = dev.ok("unibusctl kv watch app other --count 0 --json");
    assert_eq!(
        events.lines().map(|line| json(line)["event"].clone()).collect::<Vec<_>>(),
        ["snapshot", "put", "ready"]
    );
}

fn an_environment_takes_only_what_it_can_hold(dev: &Dev) {
    dev.ok(r"printf '$(id) \377\n' | unibusctl kv put app env/A; printf 'a\0b' | unibusctl kv put app nul/A");
    let printed = dev.sh("echo input | unibusctl kv run app --prefix env/ -- sh -c 'cat; printenv A; exit 7'");
    assert_eq!((printed.status.code(), &printed.stdout[..]), (Some(7), &b"input\n$(id) \xff\n\n"[..]));

    refused(dev, "unibusctl kv run app --prefix nul/ -- touch ran", 1, "has a NUL byte");
    refused(dev, "unibusctl kv run app --prefix en -- touch ran", 1, "would become the variable \"v/A\"");
    refused(dev, "unibusctl kv run app --prefix env/ -- ./missing", 1, "run \"./missing\"");
    dev.ok("test ! -e ran");
}

fn a_running_command_hears_of_changes(dev: &Dev) {
    let logs = script(
        dev,
        r#"
        unibusctl kv put app run/A 1 >/dev/null
        unibusctl kv run app --prefix run/ --restart --grace 100ms -- \
            sh -c 'trap "" TERM; echo "A=$A"; exec sleep 600' >restarts 2>errors &
        nohup unibusctl kv run app --prefix run/ --signal HUP -- \
            sh -c 'trap "echo reload; exit" HUP; echo started; while :; do sleep 0.05; done' >signals 2>/dev/null &
        await A=1 restarts; await started signals

        unibusctl kv put app run/not-a-name x >/dev/null
        await 'keeps its earlier values' errors
        unibusctl kv put app run/A 2 >/dev/null
        unibusctl kv delete app run/not-a-name >/dev/null
        await A=2 restarts; await reload signals
        cat restarts signals
        "#,
    );
    assert_eq!(logs, "A=1\nA=2\nstarted\nreload\n");
}

#[test]
fn a_plaintext_room_replaces_no_encrypted_one() {
    let dev = Dev::shared();
    let started = script(
        &dev,
        r#"
        unibusctl room create twice >/dev/null; unibusctl kv put twice A 1 >/dev/null
        unibusctl kv run twice --restart -- sh -c 'echo "A=$A"; exec sleep 600' >starts 2>refusals &
        await A=1 starts
        { unibusctl room remove twice --yes; unibusctl room create twice --plaintext; unibusctl kv put twice A 2; } >&2
        await 'created again without encryption' refusals
        cat starts
        "#,
    );
    assert_eq!(started, "A=1\n");
}

#[test]
fn an_unreadable_value_is_not_absent() {
    let dev = Dev::shared();
    let as_bob = |line: &str| format!("XDG_CONFIG_HOME=$PWD/bob/config XDG_DATA_HOME=$PWD/bob/data unibusctl {line}");
    dev.ok("unibusctl room create team; unibusctl user invite bob --room team >token");
    dev.ok(&as_bob("join token"));
    // An admin who is not in the room reinstates a member, and so cannot pass on the keys.
    dev.ok("unibusctl user revoke bob && unibusctl kv put team A 1");
    dev.ok("unibusctl service new porter && unibusctl user role porter admin");
    dev.sh("UNIBUS_CREDENTIALS_FILE=porter.credentials unibusctl user reinstate bob");

    refused(&dev, &as_bob("kv share team"), 3, "lacks 1 encryption key itself [KEY_PENDING]");
    refused(&dev, &as_bob("kv get team A --default 0"), 1, "unibusctl kv share team [KEY_PENDING]");
    refused(&dev, &as_bob("kv run team -- true"), 1, "[KEY_PENDING]");
    refused(&dev, &as_bob("kv list team --values"), 3, "[KEY_PENDING]");
    assert_eq!(dev.ok(&as_bob("kv watch team --count 0 | cut -f 1")), "snapshot\nunreadable\nready\n");

    dev.ok("unibusctl kv share team");
    assert_eq!(dev.ok(&as_bob("kv get team A")), "1");
}

#[test]
fn a_removed_member_may_know_the_values() {
    let dev = Dev::shared();
    dev.ok("unibusctl room create vault; unibusctl kv put vault pin 4711; unibusctl service new teller --room vault:reader");
    let teller = "UNIBUS_CREDENTIALS_FILE=teller.credentials unibusctl";
    assert_eq!(dev.ok(&format!("{teller} kv get vault pin")), "4711");
    refused(&dev, &format!("{teller} kv put vault pin 0"), 4, "room vault: teller is a reader");
    refused(&dev, "unibusctl kv put vault pin 0 --fence elsewhere=1", 1, "only the locks of room vault");

    let said = dev.ok("unibusctl room member remove vault teller 2>&1");
    assert!(said.contains("teller may know the values of 1 key: \"pin\""), "{said}");
    assert_eq!(json(&dev.ok("unibusctl kv reseal vault --json"))["keys"], 1);
    assert_eq!(json(&dev.ok("unibusctl kv reseal vault --json"))["keys"], 0);
    dev.ok("unibusctl kv accept vault");
    assert_eq!(dev.ok("unibusctl kv get vault pin"), "4711");
}

#[test]
fn locks_guard_their_commands() {
    let dev = Dev::shared();
    refused(&dev, "unibusctl lock job -- true", 1, "unibusctl room create locks");
    dev.ok("unibusctl room create locks");
    refused(&dev, "unibusctl lock job --ttl 9s -- true", 2, "expected 10s to 300s");
    refused(&dev, "unibusctl lock job -- ./missing", 1, "run \"./missing\"");
    refused(&dev, "unibusctl lock job list", 2, "ROOM/NAME -- COMMAND");
    assert_eq!(json(&dev.ok("unibusctl lock locks/list -- unibusctl lock --json list"))["locks"][0]["name"], "list");
    holders_take_turns(&dev);
    signals_reach_the_command(&dev);
}

fn holders_take_turns(dev: &Dev) {
    let turn = r#"unibusctl lock job -- sh -c 'mkdir inside && echo $UNIBUS_LOCK_TOKEN >>tokens && sleep 0.1 && rmdir inside'"#;
    let tokens = dev.ok(&format!("for _ in 1 2 3 4; do {turn} & done; wait; cat tokens"));
    let tokens: Vec<u64> = tokens.lines().map(|token| token.parse().unwrap()).collect();
    assert!(tokens.len() == 4 && tokens.is_sorted_by(|one, next| one < next), "{tokens:?}");
    refused(dev, "unibusctl lock job -- unibusctl lock job --wait 100ms -- true", 5, "[LOCK_HELD]");
}

fn signals_reach_the_command(dev: &Dev) {
    let printed = script(
        dev,
        r#"
        unibusctl lock job -- sh -c 'trap "exit 9" TERM; sleep 600 & echo $! >left; wait' &
        await . left; kill $!; wait $! || echo "exit $?"
        kill -0 $(cat left) 2>/dev/null || echo 'nothing is left'
        unibusctl lock job --wait 0s -- sh -c 'kill -9 $$' || echo "exit $?"
        "#,
    );
    assert_eq!(printed, "exit 9\nnothing is left\nexit 137\n");
}

#[test]
fn no_process_outlives_its_lock() {
    let dev = Dev::single();
    dev.ok("unibusctl room create locks");
    let printed = script(
        &dev,
        r#"
        for end in killed stopped broken; do
            unibusctl lock $end --ttl 10s -- sh -c "trap '' TERM; setsid sleep 600 & echo \$! >$end; wait" 2>$end.err &
            declare $end=$!
            await . $end
        done
        kill -9 $killed; kill -STOP $stopped; unibusctl lock break broken >/dev/null
        for end in killed broken stopped; do gone $(cat $end); done

        kill -CONT $stopped
        wait $broken || echo "exit $?"; wait $stopped || echo "exit $?"
        cat broken.err stopped.err | grep -c LOCK_LOST
        "#,
    );
    assert_eq!(printed, "exit 6\nexit 6\n2\n");

    let unwatched = "unibusctl lock unwatched -- sh -c 'setsid sleep 600 & echo $! >orphan; kill -9 $PPID; wait'";
    refused(&dev, unwatched, 1, "its watchdog process was killed");
    dev.fails("kill -0 $(cat orphan)", &[1]);
}

#[test]
fn a_command_stops_when_its_lock_cannot_be_renewed() {
    lose_the_quorum_under_a_lock();
}

#[test]
#[ignore = "judges wall-clock speed"]
fn wall_clock_a_command_stops_before_its_lock_can_expire() {
    let took_ms = lose_the_quorum_under_a_lock();
    assert!(took_ms < 10_000, "{took_ms} ms");
}

/// Returns the milliseconds for which the holder of a lock of 10 s has outlived the quorum.
fn lose_the_quorum_under_a_lock() -> u64 {
    let dev = Dev::start();
    dev.ok("unibusctl room create locks");
    let printed = script(
        &dev,
        r#"
        nodes=$(head -qn1 dev/n2/pid dev/n3/pid)
        trap 'kill -CONT $nodes' EXIT
        unibusctl lock cut --ttl 10s -- sh -c 'trap "echo term" TERM; echo started; while :; do sleep 0.05; done' >cut &
        await started cut; kill -STOP $nodes; began=$(date +%s%3N)
        wait $! || echo "exit $?"
        echo $(($(date +%s%3N) - began)) >took
        cat cut
        "#,
    );
    assert_eq!(printed, "exit 6\nstarted\nterm\n");
    dev.ok("cat took").trim().parse().unwrap()
}

#[test]
fn schedules_and_their_files() {
    let dev = Dev::single();
    dev.ok("unibusctl room create jobs");
    bad_times_change_nothing(&dev);
    a_delayed_message_arrives_unless_it_is_cancelled(&dev);
    an_export_keeps_encrypted_bodies_to_itself(&dev);
    a_suspension_is_visible_and_stays(&dev);
    dev.ok("unibusctl kv put jobs k v; unibusctl backup create saved");
    forward_secrecy_waits_until_no_values_are_left(&dev);
    an_extract_counts_the_state_that_it_leaves_out(&dev);
}

fn bad_times_change_nothing(dev: &Dev) {
    for (command, code, words) in [
        ("schedule put jobs s --cron '0 0 30 2 *'", 1, "would never fire"),
        ("schedule put jobs s --cron '0 0 * *'", 1, "found 4 fields"),
        ("schedule put jobs s --cron '0 0 * * *' --zone Mars/Olympus", 1, "\"Mars/Olympus\" is unknown"),
        ("schedule put jobs s --every 999ms", 1, "at least 1s"),
        ("schedule put jobs s --every 1h --zone UTC", 2, "cannot be used with"),
        ("schedule put jobs s --every 1h --in 1h", 2, "cannot be used with"),
        ("schedule put jobs s --every 1h -H unibus-due:1", 1, "the nodes set the header"),
        ("schedule put jobs s", 2, "--every"),
        ("pub jobs m --at 2020-01-01T00:00:00Z", 2, "is in the past"),
        ("pub jobs m --at 10m", 2, "use --in"),
        ("pub jobs m --in 1h --at 14:00", 2, "cannot be used with"),
        ("pub jobs m --in 1h --ttl 1m", 2, "cannot be used with"),
        ("pub jobs m --in 1h --producer import", 2, "cannot be used with"),
        ("pub jobs --in 1h --lines", 2, "cannot be used with"),
        ("pub jobs - --in 1h </dev/zero", 1, "exceeds the 64 KiB limit"),
    ] {
        refused(dev, &format!("unibusctl {command}"), code, words);
    }
    assert_eq!(dev.ok("unibusctl schedule list jobs"), "");
}

fn a_delayed_message_arrives_unless_it_is_cancelled(dev: &Dev) {
    let cancelled = json(&dev.ok("unibusctl pub jobs never --at 2999-01-01T00:00:00Z --json"));
    assert_eq!(cancelled["next"], "2999-01-01T00:00:00.000Z");
    dev.ok(&format!("unibusctl schedule remove jobs {}", cancelled["name"]));

    let fired = dev.ok("unibusctl pub jobs soon --in 100ms");
    until("the message is published", || dev.read("jobs") == "soon");
    refused(dev, &format!("unibusctl schedule remove jobs {fired}"), 1, "[SCHEDULE_NOT_FOUND]");
    assert_eq!(dev.ok("unibusctl schedule list jobs"), "");
}

fn an_export_keeps_encrypted_bodies_to_itself(dev: &Dev) {
    dev.ok(
        "unibusctl schedule put jobs yearly top-secret --cron '0 3 29 2 *' -H kind:full; unibusctl pub jobs x --in 9d",
    );
    let exported = dev.ok("unibusctl export | tee org.toml; unibusctl export --json");
    assert!(
        exported.contains("0 3 29 2 *") && !exported.contains("top-secret") && !exported.contains("pub-"),
        "{exported}"
    );
    assert_eq!(dev.ok("unibusctl apply org.toml --remove schedules"), "");

    let changed = dev.ok("sed 's/0 3 29/0 4 29/' org.toml | unibusctl apply -");
    assert_eq!(changed, "~ schedule \"yearly\" of room jobs: cron \"0 4 29 2 *\"\n");
    let listed = dev.ok("unibusctl schedule list jobs yearly --bodies | cut -f 2,7");
    assert_eq!(listed, "0 4 29 2 * in UTC\ttop-secret\n");
    refused(dev, "sed 's/0 3 29/0 3 30/' org.toml | unibusctl apply -", 2, "would never fire");

    dev.ok("unibusctl export --with-bodies >whole.toml");
    let removed = dev.ok("echo '[rooms.jobs.schedules]' | unibusctl apply - --remove schedules");
    assert_eq!(removed, "- schedule \"yearly\" of room jobs\n");
    refused(dev, "unibusctl apply org.toml", 3, "the file has no body for it");
    for option in ["--dry-run", ""] {
        assert_eq!(dev.ok(&format!("unibusctl apply whole.toml {option}")), "+ schedule \"yearly\" of room jobs\n");
    }
    dev.ok("unibusctl export --with-bodies | cmp - whole.toml");

    dev.ok(r"printf 'a\nb\r\n' | unibusctl schedule put jobs lines - --every 9d");
    assert_eq!(dev.ok(r"unibusctl export --with-bodies | sed 's/$/\r/' | unibusctl apply -"), "");

    dev.ok("unibusctl schedule put jobs lines '' --every 9d --header customer:ann");
    assert_eq!(dev.ok("unibusctl export | tee bare.toml | grep -c '\"ann\"' || true"), "0\n");
    assert_eq!(dev.ok("unibusctl apply bare.toml"), "");
    dev.ok("sed 's/\"9d\"/\"8d\"/' bare.toml | unibusctl apply - && unibusctl export --with-bodies | grep '\"ann\"'");
    dev.ok("unibusctl schedule remove jobs lines");
}

fn a_suspension_is_visible_and_stays(dev: &Dev) {
    dev.ok("unibusctl room create ticks; unibusctl service new clock --room ticks");
    dev.ok("UNIBUS_CREDENTIALS_FILE=clock.credentials unibusctl schedule put ticks tick x --every 1s");
    let said = dev.ok("unibusctl room member remove ticks clock 2>&1");
    assert!(said.contains("clock has put 1 schedule") && said.contains("\"tick\""), "{said}");
    assert_eq!(json(&dev.ok("unibusctl kv reseal ticks --json"))["schedules_left"][0], "tick");
    let is_suspended = || dev.ok("unibusctl schedule list ticks").contains("suspended: clock may no longer publish");
    until("the schedule is suspended", is_suspended);

    assert_eq!(dev.ok("unibusctl export | unibusctl apply -"), "");
    refused(dev, "unibusctl export | grep -v suspended | unibusctl apply -", 3, "to resume it, give its `body`");
    dev.ok("unibusctl export --with-bodies | grep -v suspended | unibusctl apply -");
    assert_eq!(dev.ok("unibusctl schedule list ticks | cut -f 5,6"), "admin\tactive\n");
}

fn forward_secrecy_waits_until_no_values_are_left(dev: &Dev) {
    let switch = "unibusctl room update sealed --forward-secret";
    dev.ok("unibusctl room create sealed; unibusctl kv put sealed k v; unibusctl schedule put sealed s x --in 9d");
    refused(dev, switch, 1, "keys: 1, schedules and delayed messages: 1");
    dev.ok("unibusctl kv put sealed k w; unibusctl kv delete sealed k");
    refused(dev, switch, 1, "keys: 0, schedules and delayed messages: 1");
    refused(dev, "unibusctl schedule remove sealed s --if-revision 1", 1, "[CONDITION_FAILED]");
    dev.ok(&format!("unibusctl schedule remove sealed s && {switch}"));
}

fn an_extract_counts_the_state_that_it_leaves_out(dev: &Dev) {
    let said = dev.ok("unibusctl backup extract saved jobs --as copy --messages-only && unibusctl kv list copy");
    assert_eq!(said, "copy: 1 message of jobs stored now, 0 known already\n");
    assert_eq!(dev.read("copy"), "soon");

    dev.ok("unibusctl room remove jobs --yes");
    let said = dev.fails("unibusctl backup extract saved jobs --as jobs --messages-only", &[3]);
    assert!(said.contains("left out 1 key because") && said.contains("left out 2 schedules because"), "{said}");
}

#[test]
fn a_list_escapes_reversed_names_and_a_terminal_shows_a_final_newline() {
    let dev = Dev::shared();
    dev.ok("unibusctl room create state.shown; echo pw | unibusctl kv put state.shown 'a\u{202e}b'");

    assert_eq!(dev.ok("unibusctl kv list state.shown --values | cut -f 1,5"), "a\\u{202e}b\tpw\n");
    let table = dev.ok("script -qec 'unibusctl kv list state.shown --values' /dev/null");
    assert!(table.contains("pw\\n"), "{table}");
}
