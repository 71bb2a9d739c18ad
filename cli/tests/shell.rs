//! Values as a shell passes them, files of keys, and the supervision of commands.

use serde_json::{Value, json};

use crate::dev::Dev;
use crate::state::{refused, script};

/// The standard error of a script that must succeed.
fn said(dev: &Dev, script: &str) -> String {
    dev.fails(script, &[0])
}

#[test]
fn values_are_stored_exactly_and_dangerous_ones_are_refused() {
    let dev = Dev::single();
    dev.ok("unibusctl room create app; echo s3cret >line; : >empty");
    for (command, stored, warning) in [
        ("echo s3cret | PUT", "s3cret\n", "ends with a newline"),
        ("echo s3cret | PUT --no-trim", "s3cret\n", ""),
        (r"printf '\357\273\277 s3cret \r\n' | PUT --trim", " s3cret ", ""),
        (r"printf 'a\nb\n' | PUT", "a\nb\n", ""),
        ("PUT ''", "", ""),
        ("PUT v <line", "v", "standard input is ignored"),
        ("seq 2 | while read -r n; do PUT $n; done", "2", ""),
        ("PUT '-----BEGIN s3cret' --ttl 1h", "-----BEGIN s3cret", ""),
        ("PUT -- -hs3cret", "-hs3cret", "no longer expires"),
    ] {
        let said = said(&dev, &command.replace("PUT", "unibusctl kv put app K"));
        assert!(said.contains(warning) && said.is_empty() == warning.is_empty(), "{command}: {said}");
        assert!(!said.contains("s3cret"), "{command}: {said}");
        assert_eq!(dev.ok("unibusctl kv get app K"), stored, "{command}");
    }

    let before = dev.ok("unibusctl kv list app --values; unibusctl room info app");
    for (command, cause) in [
        ("false | unibusctl kv put app K -", "standard input is empty"),
        ("unibusctl kv put app K --file empty", "empty is empty"),
        ("false | unibusctl pub app -", "standard input is empty"),
        ("false | unibusctl blob put app - --name dump.sql", "standard input is empty"),
        ("false | unibusctl apply -", "is empty"),
        ("unibusctl kv put app PW=s3cret USER=shop", "NAME=VALUE"),
        ("unibusctl kv put app PW=s3cret -- value", "NAME=VALUE"),
        ("unibusctl kv put app PW=s3cret", "NAME=VALUE"),
        ("unibusctl schedule put app s --in 9d <line", "standard input is redirected"),
    ] {
        let said = dev.fails(command, &[2]);
        assert!(said.contains(cause) && !said.contains("s3cret"), "{command}: {said}");
    }
    assert_eq!(dev.ok("unibusctl kv list app --values; unibusctl room info app; unibusctl schedule list app"), before);
    assert_eq!(dev.ok("unibusctl kv put app -- a=b c >&2 && unibusctl kv get app a=b"), "c");
    dev.ok(r"printf '%065536d\r\n' 0 | unibusctl kv put app K --trim; echo one | unibusctl pub app --trim");
    assert_eq!(dev.read("app"), "one");

    for command in ["pub app", "request app", "kv put app K", "schedule put app s --in 9d"] {
        for value in ["'-h s3cret'", "-Hs3cret", "--s3cret"] {
            let said = dev.fails(&format!("unibusctl {command} {value}"), &[2]);
            assert!(said.contains("put -- before") && !said.contains("s3cret"), "{command} {value}: {said}");
        }
        refused(&dev, &format!("yes '' | unibusctl {command} - --trim"), 1, "exceeds the");
    }
}

/// A file for which python-dotenv, without interpolation, and Node's dotenv give the values of [`sample_values`].
const SAMPLE: &str = r#"# comment
export HOST=db1 # another

NAME = Zoë M
EMPTY=
HASH='a#b'
CODE='$(touch ran) ${HOST}'
DIR='C:\new\table'
ESCAPED="a\nb"
PEM="-----BEGIN
x==
-----END"
HOST=db2
"#;

fn sample_values() -> Value {
    json!({
        "HOST": "db2", "NAME": "Zoë M", "EMPTY": "", "HASH": "a#b", "CODE": "$(touch ran) ${HOST}",
        "DIR": r"C:\new\table", "ESCAPED": "a\nb", "PEM": "-----BEGIN\nx==\n-----END",
    })
}

#[test]
fn files_of_keys_are_imported_and_exported() {
    let dev = Dev::single();
    dev.ok("unibusctl room create app; unibusctl room create copy");
    let exported = |place: &str| -> Value {
        serde_json::from_str(&dev.ok(&format!("unibusctl kv export {place} --format json"))).unwrap()
    };
    bad_files_change_nothing(&dev);

    let windows = format!("\u{feff}{}", SAMPLE.replace('\n', "\r\n"));
    let utf16: Vec<u8> = windows.encode_utf16().flat_map(u16::to_le_bytes).collect();
    for (name, bytes) in [("plain", SAMPLE.as_bytes()), ("windows", windows.as_bytes()), ("utf16", &utf16[..])] {
        std::fs::write(dev.path().join(name), bytes).unwrap();
        dev.ok(&format!("unibusctl kv import app {name} --prefix {name}/"));
        assert_eq!(exported(&format!("app --prefix {name}/")), sample_values(), "{name}");
    }

    let before = dev.ok("unibusctl kv export app --prefix plain/ >out.env; unibusctl kv list app");
    assert_eq!(dev.ok("unibusctl kv import app out.env --prefix plain/"), "");
    let changes = dev.ok(r#"echo '{"HOST": 1, "NEW": true}' | unibusctl kv import app --prefix plain/ --dry-run"#);
    assert_eq!(changes, "~ plain/HOST\n+ plain/NEW\n");
    assert_eq!(dev.ok("unibusctl kv list app"), before);
    dev.ok(". ./out.env && test ! -e ran");
    let expanded = said(&dev, "unibusctl kv export app --prefix plain/");
    assert!(expanded.contains("python-dotenv expands") && expanded.contains("values of \"CODE\";"), "{expanded}");
    assert_eq!(said(&dev, "unibusctl kv export app --prefix plain/ --format json"), "");
    dev.ok("unibusctl kv put app odd/a-b $(printf %064d 0); unibusctl kv put app odd/abc ''");
    assert!(said(&dev, "unibusctl kv export app --prefix odd/ >odd.env").contains("do not source"));
    assert_eq!(dev.ok("unibusctl kv import app odd.env --prefix odd/"), "");

    dev.ok(r"printf '\377\0' | unibusctl kv put app BINARY");
    refused(&dev, "unibusctl kv export app", 1, "--format json");
    dev.ok("unibusctl kv export app --json | unibusctl kv import copy");
    assert_eq!(exported("copy"), exported("app"));

    let expiry = "unibusctl kv list copy ban --json | grep -o '\"expires\":\"[^\"]*'";
    let before = dev.ok(&format!("unibusctl kv put copy ban a --ttl 1h >&2 && {expiry}"));
    assert_eq!(dev.ok(&format!("echo ban=b | unibusctl kv import copy >&2 && {expiry}")), before);
}

fn bad_files_change_nothing(dev: &Dev) {
    let long = format!("B={}", "s3cret".repeat(11_000));
    let lines = ["s3cret", "B: s3cret", "B=s3cret#1", "B='s3cret", "B='s3cret'x", r#"B="s3cret\t""#, "Ä=s3cret", &long];
    let expanded = [r#"B="s3cret\$tea""#, "B=s3cret/$HOST", r#"B="${HOST}/s3cret""#, r"B=s3cret\nline"];
    let members = [r#""B": ["s3cret"]"#, r#""B": {"s3cret": 1}"#, r#""B": 1.10"#, r#""A": "s3cret""#, r#""": 1"#];
    let env_files: Vec<_> = lines.iter().chain(&expanded).map(|line| format!("A=1\n{line}\nC=3\n")).collect();
    let json_files = members.map(|member| format!("{{\"A\": 1,\n{member},\n\"C\": 3}}"));
    for text in env_files.iter().chain(&json_files) {
        dev.file("bad", text);
        let said = dev.fails("unibusctl kv import app bad", &[1]);
        assert!(said.contains("line 2") && !said.contains("s3cret"), "{text}: {said}");
    }
    for (width, tail) in [(64, "s3cret=="), (64, "s3cretA="), (71, "s3cretA="), (0, "s3cretMYfAuJiBfxLAqut7Z=")] {
        dev.file("bad", &format!("A={}\n{tail}\n", "0".repeat(width)));
        let said = dev.fails("unibusctl kv import app bad", &[1]);
        assert!(said.contains("line 2: this looks like the end of a base64") && !said.contains("s3cret"), "{said}");
    }
    refused(dev, "unibusctl kv put app K </dev/zero", 1, "exceeds the 64 KiB limit");
    refused(dev, "false | unibusctl kv import app", 1, "the input is empty");
    refused(dev, "unibusctl kv import app /dev/zero", 1, "exceeds the 16 MiB limit");
    assert_eq!(dev.ok("unibusctl kv list app"), "");
}

/// A service that logs its start and each SIGTERM, and ends only when the file `drained` appears.
const SERVICE: &str = r#"
    trap 'terms=$((terms + 1)); echo "term $terms of $A"' TERM
    echo "started $A"
    until rm drained 2>/dev/null; do sleep 0.05; done
"#;

#[test]
#[cfg(target_os = "linux")]
fn commands_are_supervised_while_they_stop() {
    let dev = Dev::single();
    dev.ok("unibusctl room create app; unibusctl kv put app A 1");
    dev.file("service", SERVICE);
    a_restart_follows_values_and_signals(&dev);
    a_command_that_could_not_start_again_keeps_running(&dev);
    a_lock_is_followed_during_the_grace_period(&dev);
    handlers_get_their_grace_period(&dev);
}

fn a_restart_follows_values_and_signals(dev: &Dev) {
    let starts = script(
        dev,
        r#"
        unibusctl kv run app --restart --grace 5m -- sh service >log 2>errors &
        await 'started 1' log; unibusctl kv put app A 2 >&2; await 'term 1 of 1' log
        unibusctl kv put app A 3 >&2; echo x | unibusctl kv put app LINE >&2
        await LINE errors; touch drained; await 'started 3' log

        unibusctl kv put app A 4 >&2; await 'term 1 of 3' log
        kill $!; await 'term 2 of 3' log; touch drained; wait $! || true
        grep started log
        "#,
    );
    assert_eq!(starts, "started 1\nstarted 3\n");

    for name in ["NODE_OPTIONS", "LD_LIBRARY_PATH", "UNIBUS_LIBRARY", "INHERITED"] {
        dev.ok(&format!("unibusctl kv put app {name} x"));
        refused(dev, "INHERITED=own unibusctl kv run app -- touch ran", 1, &format!("the key {name} of app would"));
        assert_eq!(dev.ok("INHERITED=own unibusctl kv run app --only A -- printenv A INHERITED"), "4\nown\n");
        assert_eq!(dev.ok(&format!("INHERITED=own unibusctl kv run app --only {name} -- printenv {name}")), "x\n");
        dev.ok(&format!("unibusctl kv delete app {name}"));
    }
    refused(dev, "ABSENT=live unibusctl kv run app --only A,ABSENT -- touch ran", 1, "has no key \"ABSENT\"");
    refused(dev, "unibusctl kv run app --prefix misspelt/ -- touch ran", 1, "has no keys");
    dev.ok("test ! -e ran && unibusctl kv delete app LINE");
}

fn a_command_that_could_not_start_again_keeps_running(dev: &Dev) {
    let log = script(
        dev,
        r#"
        ulimit -s 8192
        unibusctl kv run app --restart -- sh service >kept 2>refusals &
        await started kept
        unibusctl kv put app PATH /api/v1 >&2; await 'the key PATH' refusals
        for n in $(seq 34); do printf "B$n=%065000d\n" 0; done | unibusctl kv import app >&2
        unibusctl kv delete app PATH >&2; await 'exceeds the limit' refusals
        touch drained; wait $!; cat kept
        "#,
    );
    assert_eq!(log, "started 4\n");
}

fn a_lock_is_followed_during_the_grace_period(dev: &Dev) {
    let printed = script(
        dev,
        r#"
        unibusctl lock app/l --ttl 60s --grace 5m -- sh -c 'sh service; true' >held &
        await started held; kill $!; await 'term 1' held
        sleep 1.5; kill $!; await 'term 2' held
        unibusctl lock list app | cut -f 1
        unibusctl lock break app/l >&2; wait $! || echo "exit $?"

        unibusctl lock app/l --ttl 5m --grace 100ms -- sh -c 'sh service; true' >cut 2>&1 &
        await started cut; kill $!; wait $! || echo "exit $?"
        grep -c -e --grace cut
        "#,
    );
    assert_eq!(printed, "l\nexit 6\nexit 143\n1\n");
}

fn handlers_get_their_grace_period(dev: &Dev) {
    let printed = script(
        dev,
        r#"
        unibusctl consumer put app w --deliveries-max 1 >&2; unibusctl pub app job
        unibusctl consume app w --count 1 --job-timeout 15s --grace 5m -- sh service >job &
        await 'term 1' job; touch drained; wait $! || [ $? = 3 ]
        unibusctl consumer dead list app w | grep -c 'timed out'

        unibusctl room create rpc --ephemeral --plaintext >&2
        unibusctl reply rpc --grace 5m -- sh -c 'sh service >left & cat' 2>replier &
        await answering replier; echo question | unibusctl request rpc --no-trim
        await started left; kill $!; await 'term 1' left; touch drained; wait $! || test ! -e drained
        "#,
    );
    assert_eq!(printed, "1\nquestion\n");
}

#[test]
#[cfg(target_os = "linux")]
fn a_restart_waits_for_its_program_and_its_variables() {
    let dev = Dev::single();
    dev.ok("unibusctl room create app; unibusctl kv put app A 1");
    dev.file("service", &format!("trap 'echo hangup' HUP\n{SERVICE}"));
    dev.file("good", "#!/bin/sh\nexec sh service\n");
    let printed = script(
        &dev,
        r#"
        cp good program; chmod +x program
        env --default-signal=HUP unibusctl kv run app --only A --restart --grace 5m -- ./program >log 2>>errors &
        await 'started 1' log; unibusctl kv delete app A >&2; await 'has no key' errors
        : >program; unibusctl kv put app A 2 >&2; await 'cut short' errors
        exec 7>>program; cat good >&7; await 'open for writing' errors
        : >errors; head -c 100 /bin/sh >program; exec 7>&-; await 'cut short' errors
        cat log

        cp good program; await 'term 1 of 1' log
        kill -HUP $!; await hangup log
        rm program; touch drained; await waiting errors
        printf '#!/bin/sh\nexec sleep 60\n' >program; chmod +x program
        wait $! || echo "exit $?"
        "#,
    );
    assert_eq!(printed, "started 1\nexit 129\n");
}

#[test]
#[cfg(target_os = "linux")]
fn a_finished_command_is_not_reported_as_stopped() {
    let dev = Dev::single();
    dev.ok("unibusctl room create app");
    dev.file("service", SERVICE);
    dev.file("job", "sh service & until grep -q started log; do sleep 0.05; done; exit 42");
    let printed = script(
        &dev,
        r#"
        unibusctl lock app/l --ttl 45s --grace 5m -- sh job >log 2>errors &
        await 'term 1' log; unibusctl lock break app/l >&2
        wait $! || echo "exit code $?"; cat errors
        "#,
    );
    assert!(printed.contains("exit code 42") && printed.contains("remaining processes were killed"), "{printed}");
}

#[test]
fn a_waiting_lock_survives_reload_signals_and_names_the_signal_that_ends_it() {
    let dev = Dev::single();
    dev.ok("unibusctl room create app");
    let printed = script(
        &dev,
        r#"
        unibusctl lock app/l -- sh -c 'echo leading; exec sleep 600' >leader &
        leader=$!; await leading leader

        unibusctl lock app/l -- echo started 2>ended &
        await waiting ended; kill $!; wait $! || echo "exit $?"
        grep -o 'SIGTERM has ended the wait' ended

        unibusctl lock app/l -- echo 'took over' 2>standby &
        await waiting standby
        for signal in HUP USR1 USR2; do kill -$signal $!; done
        kill $leader; wait $!
        "#,
    );
    assert_eq!(printed, "exit 130\nSIGTERM has ended the wait\ntook over\n");
}

#[test]
fn a_replier_waits_only_for_its_command_and_limits_its_time() {
    let dev = Dev::single();
    dev.ok("unibusctl room create rpc --ephemeral --plaintext");
    // The background process writes more than a pipe holds, after its command has answered.
    dev.file(
        "answer",
        r#"case $(cat) in
            start) (until [ -e go ]; do sleep 0.05; done; head -c 200000 /dev/zero && echo alive >late; sleep 600) & ;;
            hang) sleep 600 ;;
        esac
        echo accepted"#,
    );
    let printed = script(
        &dev,
        r#"
        for options in '' --stream; do
            rm -f go late
            unibusctl reply rpc --count 2 $options -- sh answer 2>log &
            unibusctl request rpc start
            touch go; await alive late
            unibusctl request rpc next
            wait $!
        done

        unibusctl reply rpc --count 1 --job-timeout 200ms -- sh answer 2>log &
        unibusctl request rpc hang >failure 2>&1 || echo "exit $?"
        grep -om1 'timed out' failure; await HANDLER_FAILED log; grep -o HANDLER_FAILED log
        "#,
    );
    let lines: Vec<_> = printed.lines().filter(|line| !line.is_empty()).collect();
    assert_eq!(lines, ["accepted", "accepted", "accepted", "accepted", "exit 1", "timed out", "HANDLER_FAILED"]);
}

#[test]
fn a_passphrase_is_not_cut_silently() {
    let dev = Dev::single();
    dev.ok("unibusctl identity new bob --out .; cp bob.identity before");
    refused(&dev, r"yes | tr -d '\n' | unibusctl identity seal bob.identity", 2, "too long");
    dev.ok("cmp bob.identity before");
    dev.file("lines", "correct horse\nbattery staple\n");
    assert!(said(&dev, "unibusctl identity seal bob.identity <lines").contains("only the first line"));
}

#[test]
fn a_download_leaves_other_files_alone() {
    let dev = Dev::single();
    dev.ok("unibusctl room create app; echo stored >file; echo mine >copy.partial");
    dev.ok("unibusctl blob get $(unibusctl blob put app file) --out copy");
    assert_eq!(dev.ok("cat copy*"), "stored\nmine\n");
}
