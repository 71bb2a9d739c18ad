//! Work queues keep their jobs, and the commands around them say what happened.

use crate::dev::{Dev, until};

#[test]
fn a_filter_that_reaches_a_work_queue_takes_its_waiting_jobs() {
    let dev = Dev::start();
    dev.ok("for room in a b c; do unibusctl room create jobs.$room --retain work; done");
    dev.ok("seq 3 | unibusctl pub jobs.b --lines; unibusctl consumer put jobs.a w");
    assert_eq!(dev.ok("unibusctl consume 'jobs.>' w --until-empty --lines"), "1\n2\n3\n");

    dev.ok("unibusctl consumer remove jobs.c w; unibusctl pub jobs.a 4");
    assert_eq!(dev.ok("unibusctl consume 'jobs.>' w --until-empty --lines"), "4\n");
}

#[test]
fn a_dead_letter_without_content_does_not_keep_the_others_from_being_moved() {
    let dev = Dev::start();
    dev.ok(
        "unibusctl room create jobs; unibusctl room create failed; unibusctl consumer put jobs w --deliveries-max 1",
    );
    dev.ok("unibusctl pub jobs 1; unibusctl pub jobs 2 --ttl 15s; unibusctl pub jobs 3");
    dev.fails("unibusctl consume jobs w --until-empty -- false", &[3]);
    until("the second job has expired", || !dev.read("jobs").contains('2'));

    let said = dev.fails("unibusctl consumer dead move jobs w --to failed", &[3]);
    assert!(said.contains("unibusctl consumer dead drop jobs w 2"), "{said}");
    assert_eq!(dev.ok("unibusctl sub failed --from earliest --until-end --lines"), "1\n3\n");
}

#[test]
fn a_changed_line_under_a_used_id_is_named() {
    let dev = Dev::start();
    dev.ok("unibusctl room create log --plaintext; seq 2 | unibusctl pub log --lines --id run");
    let said = dev.fails("printf '1\\nother\\n' | unibusctl pub log --lines --id run", &[1]);
    assert!(said.contains("line 2 differs") && said.contains("another --id"), "{said}");
    assert_eq!(dev.read("log"), "1\n2\n");
}

#[test]
fn a_consumer_that_replaces_another_gets_the_waiting_jobs() {
    let dev = Dev::start();
    for (room, rooms) in [("one", "one"), ("many.a", "'many.>'")] {
        dev.ok(&format!("unibusctl room create {room} --retain work; unibusctl consumer put {rooms} old"));
        dev.ok(&format!("seq 3 | unibusctl pub {room} --lines"));
        dev.ok(&format!("unibusctl consumer put {rooms} new; unibusctl consumer remove {rooms} old"));
        assert_eq!(dev.ok(&format!("unibusctl consume {rooms} new --until-empty --lines")), "1\n2\n3\n");
    }
}
