//! Quotas, and the admin's view of all rooms, against real nodes.

use crate::dev::{Dev, until};

const LOGGER: &str = "UNIBUS_CREDENTIALS_FILE=logger.credentials unibusctl";

#[test]
fn an_admin_finds_and_purges_the_encrypted_room_of_a_service() {
    let dev = Dev::single();
    dev.ok("unibusctl service new logger && unibusctl room create private");
    dev.ok(&format!("{LOGGER} room create noisy.log && seq 5 | {LOGGER} pub noisy.log --lines"));

    assert_eq!(dev.ok("unibusctl room list 'noisy.>'"), "");
    assert_eq!(dev.ok("unibusctl room list 'noisy.>' --all | cut -f 1-3,8"), "noisy.log\tnone\t5\tlogger,recovery\n");
    assert!(dev.ok("unibusctl room info noisy.log").contains("admins\tlogger, recovery"));
    assert!(dev.ok("unibusctl top --once").contains("room\tnoisy.log"));
    assert!(!dev.ok(&format!("{LOGGER} room list --all && {LOGGER} top --once")).contains("private"));
    assert!(dev.ok(&format!("! {LOGGER} room purge private --before latest --yes 2>&1")).contains("ROOM_NOT_FOUND"));

    dev.ok("unibusctl room purge noisy.log --before 4 --wait --yes");
    assert_eq!(dev.ok(&format!("{LOGGER} sub noisy.log --from earliest --until-end --lines")), "4\n5\n");
    assert!(dev.ok("unibusctl audit tail").contains("noisy.log before sequence 4"));
}

#[test]
fn a_work_queue_with_a_quota_is_a_bounded_queue() {
    let dev = Dev::single();
    dev.ok("unibusctl room create jobs --retain work && unibusctl consumer put jobs work");
    dev.ok("unibusctl policy quota jobs --room-bytes 8KiB");

    let worked = dev.ok(
        "seq 1500 | unibusctl --timeout 5m pub jobs --lines >/dev/null 2>pub.log &
         until grep -q 'waiting: room jobs has no space left' pub.log; do kill -0 $! || exit; sleep 0.1; done
         unibusctl room info jobs | grep -q 'the room is full' && unibusctl consume jobs work --count 1500 --lines && wait $!",
    );
    assert_eq!(worked, dev.ok("seq 1500"));
}

#[test]
fn a_work_queue_at_its_limit_makes_publishers_wait_and_deletes_nothing() {
    let dev = Dev::single();
    for (room, limit) in [("counted", "--retain-messages 10"), ("sized", "--retain-bytes 2KiB")] {
        dev.ok(&format!("unibusctl room create {room} --retain work && unibusctl consumer put {room} work"));
        dev.ok(&format!("seq 30 | unibusctl pub {room} --lines && unibusctl room update {room} {limit}"));

        let worked = dev.ok(&format!(
            "seq 31 45 | unibusctl --timeout 5m pub {room} --lines >/dev/null 2>{room}.log &
             until grep -q 'waiting: room {room} has no space left' {room}.log; do kill -0 $! || exit; sleep 0.1; done
             unibusctl consume {room} work --count 45 --lines && wait $!"
        ));
        assert_eq!(worked, dev.ok("seq 45"));
    }

    // A schedule cannot wait, and a file waits before its first part.
    dev.ok("seq 10 | unibusctl pub counted --lines && unibusctl schedule put counted late 11 --in 1s");
    until("the schedule has fired into the full queue", || dev.read("counted").lines().count() == 11);
    assert!(dev.ok("unibusctl status 2>&1").contains("work queue counted has reached its limit"));
    let said = dev.fails("echo small | unibusctl --timeout 5s blob put counted - --name small", &[1, 5]);
    assert!(said.contains("--retain-messages"), "{said}");
    assert_eq!(dev.ok("unibusctl consume counted work --count 11 --lines"), dev.ok("seq 11"));

    dev.ok("head -c 4M /dev/urandom >file && unibusctl blob put counted file");
    dev.ok("unibusctl consume counted work --count 1 --raw | cmp -n 4M - file");
}

#[test]
fn a_file_that_would_fill_its_room_leaves_no_part() {
    let dev = Dev::single();
    dev.ok("unibusctl room create files && unibusctl policy quota files --room-bytes 1MiB");
    dev.ok("head -c 600000 /dev/zero > file && unibusctl blob put files file");
    let size = || {
        let room: serde_json::Value = serde_json::from_str(&dev.ok("unibusctl room info files --json")).unwrap();
        room["size_bytes"].as_u64().unwrap()
    };
    let before = size();

    let said = dev.ok("! unibusctl blob put files file 2>&1");
    assert!(said.contains("DISK_FULL") && said.contains("policy quota ROOM"), "{said}");
    assert!(dev.ok("! cat file | unibusctl blob put files - --name piped 2>&1").contains("DISK_FULL"));
    assert!(dev.ok("cat file file > large && ! unibusctl blob put files large 2>&1").contains("QUOTA_EXCEEDED"));
    until("the parts of the piped file are deleted", || size() == before);
}

#[test]
fn quotas_survive_other_policies_and_export_and_apply() {
    let dev = Dev::single();
    for wrong in ["", "'a.>'", "--room-bytes 1MiB", "'a.>' --room-bytes 0", "'a.>' --rooms-per-user 1"] {
        dev.fails(&format!("unibusctl policy quota {wrong}"), &[2]);
    }
    dev.ok("unibusctl policy quota '>' --room-bytes 1GiB && unibusctl policy quota --rooms-per-user 1");
    dev.ok("unibusctl policy plaintext allow && unibusctl service new logger");
    let shown = "plaintext rooms are allowed\nquota for >: 1.0 GiB per room\nquota for each user: 1 room\n";
    assert_eq!(dev.ok("unibusctl policy show"), shown);
    let said = dev.ok(&format!("{LOGGER} room create one && ! {LOGGER} room create two 2>&1"));
    assert!(said.contains("QUOTA_EXCEEDED"), "{said}");

    dev.ok("unibusctl export > org.toml");
    assert_eq!(dev.ok("echo '[quotas]' | unibusctl apply -"), "");
    dev.file("wrong.toml", "[quotas]\nrooms_per_user = 5\nroom_bytes = { 'a..b' = '1MiB' }\n");
    dev.fails("unibusctl apply wrong.toml", &[2]);
    dev.file("none.toml", "[quotas]\nrooms_per_user = 'none'\nroom_bytes = { '>' = 'none' }\n");
    for apply in ["unibusctl apply none.toml --dry-run", "unibusctl apply none.toml"] {
        assert_eq!(dev.ok(apply), "- quota for >\n- quota for each user\n");
    }
    assert_eq!(dev.ok("unibusctl policy show"), "plaintext rooms are allowed\n");
    dev.ok("unibusctl apply org.toml");
    assert_eq!(dev.ok("unibusctl policy show"), shown);
}

#[test]
fn a_request_to_a_full_room_names_the_quota() {
    let dev = Dev::single();
    dev.ok("unibusctl room create rpc --plaintext && seq 500 | unibusctl pub rpc --lines");
    dev.ok("unibusctl policy quota rpc --room-bytes 1KiB");

    let said = dev.ok("! unibusctl --timeout 4s request rpc hello 2>&1");
    assert!(said.contains("no space left in its quota") && !said.contains("replier"), "{said}");
}

#[test]
fn a_check_that_may_create_no_room_is_unknown() {
    let dev = Dev::single();
    dev.ok("unibusctl service new logger && unibusctl policy quota --rooms-per-user 1");

    let said = dev.ok(&format!("{LOGGER} room create one >/dev/null; {LOGGER} check || echo exit $?"));
    assert!(said.starts_with("UNKNOWN: ") && said.ends_with("exit 3\n"), "{said}");
    assert!(said.contains("the quota for each user is 1"), "{said}");
}

#[test]
fn a_check_that_runs_out_of_time_names_the_cause() {
    let dev = Dev::single();
    dev.ok("unibusctl policy quota 'check.>' --room-bytes 1KiB");

    let said = dev.fails("unibusctl --timeout 15s check --count 10000", &[3]);
    assert!(said.contains("no space left in its quota") && said.contains("DISK_FULL"), "{said}");
}
