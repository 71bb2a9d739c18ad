//! Work queues keep their jobs, and the commands around them say what happened.

use crate::dev::Dev;

#[test]
fn a_filter_that_reaches_a_work_queue_takes_its_waiting_jobs() {
    let dev = Dev::shared();
    dev.ok("for room in a b c; do unibusctl room create jobs.$room --retain work; done");
    dev.ok("seq 3 | unibusctl pub jobs.b --lines; unibusctl consumer put jobs.a w");
    assert_eq!(dev.ok("unibusctl consume 'jobs.>' w --until-empty --lines"), "1\n2\n3\n");

    dev.ok("unibusctl consumer remove jobs.c w; unibusctl pub jobs.a 4");
    assert_eq!(dev.ok("unibusctl consume 'jobs.>' w --until-empty --lines"), "4\n");
}

#[test]
fn a_changed_line_under_a_used_id_is_named() {
    let dev = Dev::shared();
    dev.ok("unibusctl room create log --plaintext; seq 2 | unibusctl pub log --lines --id run");
    let said = dev.fails("printf '1\\nother\\n' | unibusctl pub log --lines --id run", &[1]);
    assert!(said.contains("line 2 differs") && said.contains("another --id"), "{said}");
    assert_eq!(dev.read("log"), "1\n2\n");
}

#[test]
fn a_consumer_that_replaces_another_gets_the_waiting_jobs() {
    let dev = Dev::shared();
    for (room, rooms) in [("one", "one"), ("many.a", "'many.>'")] {
        dev.ok(&format!("unibusctl room create {room} --retain work; unibusctl consumer put {rooms} old"));
        dev.ok(&format!("seq 3 | unibusctl pub {room} --lines"));
        dev.ok(&format!("unibusctl consumer put {rooms} new; unibusctl consumer remove {rooms} old"));
        assert_eq!(dev.ok(&format!("unibusctl consume {rooms} new --until-empty --lines")), "1\n2\n3\n");
    }
}

#[test]
fn a_consumer_that_is_created_again_gets_the_jobs_that_another_has_finished() {
    let dev = Dev::shared();
    dev.ok(
        "unibusctl room create jobs --retain work; unibusctl consumer put jobs w; unibusctl consumer put jobs audit",
    );
    dev.ok("seq 3 | unibusctl pub jobs --lines; unibusctl consume jobs audit --until-empty");

    // Retention looks at the room once a second.
    dev.ok("unibusctl consumer remove jobs w; sleep 3; unibusctl consumer put jobs w --key host");

    assert_eq!(dev.ok("unibusctl consume jobs w --until-empty --lines"), "1\n2\n3\n");
}

#[test]
fn removing_a_filter_names_the_narrower_ones_that_go_with_it() {
    let dev = Dev::shared();
    dev.ok("unibusctl consumer put 'd.>' w; unibusctl consumer put 'd.*' w");
    let said = dev.ok("unibusctl consumer remove 'd.>' w 2>&1");
    assert!(said.contains("consumer w of d.* was removed too"), "{said}");
}

#[test]
fn every_form_of_consume_prints_the_content_of_a_file_that_the_queue_then_deletes() {
    let dev = Dev::shared();
    dev.ok("unibusctl room create formed --retain work; unibusctl consumer put formed w; printf content > formed");
    dev.ok("unibusctl blob put formed formed; unibusctl blob put formed formed");

    assert!(dev.ok("unibusctl consume formed w --count 1").ends_with("\tcontent\n"));
    let line = dev.ok("unibusctl consume formed w --count 1 --json");
    assert!(line.contains(r#""body":"Y29udGVudA==""#) && line.contains(r#""name":"formed""#), "{line}");
}

#[test]
fn a_file_in_a_work_queue_is_printed_by_a_subscriber_and_a_worker() {
    let dev = Dev::shared();
    dev.ok("unibusctl room create filed --retain work; unibusctl consumer put filed w; printf content > job");
    dev.ok("unibusctl blob put filed job; unibusctl pub filed message");

    assert_eq!(dev.ok("unibusctl sub filed --from earliest --until-end --lines"), "content\nmessage\n");
    assert_eq!(dev.ok("unibusctl consume filed w --until-empty --lines"), "content\nmessage\n");
}

#[test]
fn the_failure_of_a_queued_file_that_is_too_large_for_a_line_names_raw() {
    let dev = Dev::single();
    dev.ok("unibusctl room create filed --retain work --plaintext; unibusctl consumer put filed w --deliveries-max 1");
    dev.ok("head -c 26214401 /dev/zero >job && unibusctl blob put filed job");

    let said = dev.fails("unibusctl consume filed w --until-empty --json", &[3]);

    assert!(said.contains("25.0 MiB") && said.contains("--raw") && !said.contains("in pieces"), "{said}");
    dev.ok(
        "unibusctl consumer dead retry filed w && unibusctl consume filed w --until-empty --raw >copy && cmp job copy",
    );
}
