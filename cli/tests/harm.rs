//! A mistaken or refused command neither deletes messages nor prints a secret.

use crate::dev::{Dev, until};

#[test]
fn a_refused_upload_pushes_nothing_out() {
    let dev = Dev::single();
    dev.ok(
        "unibusctl room create harm.files --retain-bytes 10MiB; head -c 9M /dev/urandom >fits; truncate -s 11M large",
    );
    let id = dev.ok("cat fits | unibusctl blob put harm.files - --name fits | cut -f1");

    for upload in ["unibusctl blob put harm.files large", "cat large | unibusctl blob put harm.files - --name large"] {
        let said = dev.fails(upload, &[1]);
        assert!(said.contains("QUOTA_EXCEEDED") && said.contains("nothing was stored"), "{said}");
    }

    dev.ok(&format!("unibusctl blob get {} --out - | cmp - fits", id.trim()));
}

#[test]
fn only_a_user_who_may_purge_deletes_jobs_by_skipping_them() {
    let dev = Dev::shared();
    dev.ok("unibusctl service new harm-viewer; unibusctl room create harm.jobs --retain work --plaintext");
    dev.ok("unibusctl room member add harm.jobs harm-viewer --role reader; seq 3 | unibusctl pub harm.jobs --lines");

    let viewer = "UNIBUS_CREDENTIALS_FILE=harm-viewer.credentials unibusctl";
    dev.ok(&format!("{viewer} consumer put harm.jobs peek --from latest"));
    let kept = || dev.sh("unibusctl sub harm.jobs --from earliest --until-end --raw").stdout;
    // The queue deletes in ticks, once a second.
    dev.ok("sleep 3");
    assert_eq!(kept(), b"1\n2\n3\n");

    dev.ok("unibusctl consumer put harm.jobs own --from latest --yes");
    until("the jobs that an admin has skipped are deleted", || kept().is_empty());
}

#[test]
fn the_remedy_for_another_ordering_key_repeats_no_finished_job() {
    let dev = Dev::shared();
    dev.ok("unibusctl room create harm.keyed; unibusctl consumer put harm.keyed w");
    dev.ok("seq 3 | unibusctl pub harm.keyed --lines; unibusctl consume harm.keyed w --count 2");

    let said = dev.fails("unibusctl consumer put harm.keyed w --key host", &[1, 2]);
    dev.ok(said.split('`').nth(1).unwrap_or_else(|| panic!("{said}")));

    assert_eq!(dev.ok("unibusctl consume harm.keyed w --until-empty --raw").trim(), "3");
}

#[test]
fn a_change_that_deletes_messages_says_how_many_and_asks() {
    let dev = Dev::shared();
    dev.ok("unibusctl room create harm.orders; unibusctl room create harm.queue --retain work");
    dev.ok("for room in harm.orders harm.queue; do
            unibusctl consumer put $room w; seq 5 | unibusctl pub $room --lines; done");
    dev.ok("unibusctl consume harm.orders w --count 2; sleep 1.1");

    for (command, words) in [
        ("room update harm.orders --retain-age 1s", "5 messages of harm.orders will be deleted"),
        ("room update harm.orders --retain-messages 2", "4 messages of harm.orders will be deleted"),
        ("room update harm.orders --retain work", "2 messages of harm.orders will be deleted"),
        ("room update harm.orders --retain work", "has 5 messages, and as a work queue it gives those that it keeps"),
        ("room purge harm.orders --before latest", "(not finished: 3 by consumer w)"),
        ("room update harm.queue --retain all --retain-bytes 1", "5 messages of harm.queue"),
        ("consumer reset harm.queue w --to latest", "will skip 5 unfinished jobs"),
        ("consumer put harm.queue late --from latest", "will skip 5 unfinished jobs"),
        ("consumer skip harm.queue w --before 3", "will skip 2 unfinished jobs"),
    ] {
        let said = dev.fails(&format!("unibusctl {command}"), &[2]);
        assert!(said.contains(words) && said.contains("--yes"), "{command}: {said}");
    }
    let said = dev.fails("echo \"rooms.'harm.orders'.retain_age = '1s'\" | unibusctl apply -", &[3]);
    assert!(said.contains("5 messages of harm.orders") && said.contains("--remove messages"), "{said}");
    let said = dev.fails("unibusctl room purge harm.orders --before 2100-01-01T00:00:00Z --yes", &[1]);
    assert!(said.contains("in the future") && said.contains("`latest`"), "{said}");

    dev.ok("unibusctl room update harm.orders --retain-age 1d; unibusctl consumer reset harm.orders w --to latest");
    for room in ["harm.orders", "harm.queue"] {
        assert_eq!(dev.read(room).lines().count(), 5);
    }
}

#[test]
fn a_switch_to_forward_secrecy_names_the_services_and_asks() {
    let dev = Dev::shared();
    dev.ok("unibusctl service new harm-worker --new-room harm.letters");

    for switch in [
        "unibusctl room update harm.letters --forward-secret",
        "echo \"rooms.'harm.letters'.forward_secret = true\" | unibusctl apply -",
    ] {
        let said = dev.fails(switch, &[2]);
        assert!(said.contains("1 member may be locked out of harm.letters (harm-worker)"), "{said}");
    }
    dev.ok("unibusctl room update harm.letters --forward-secret --yes");
}

#[test]
fn a_local_time_in_an_unknown_zone_is_refused() {
    let dev = Dev::shared();
    dev.ok("unibusctl room create harm.log; unibusctl pub harm.log kept");

    let said = dev.fails("TZ=Europe/Berln unibusctl room purge harm.log --before '2020-01-01 12:00' --yes", &[2]);
    assert!(said.contains("Europe/Berln"), "{said}");

    dev.ok("TZ=Europe/Berln unibusctl room purge harm.log --before 2020-01-01T12:00:00+01:00 --yes");
    assert_eq!(dev.read("harm.log").trim(), "kept");
}

#[test]
fn a_misplaced_secret_is_not_printed() {
    let dev = Dev::single();
    let bundle = "unibus.credentials.v1.s3cret".to_owned() + &"A".repeat(400);
    for command in [
        format!("UNIBUS_PROFILE={bundle} unibusctl whoami"),
        format!("UNIBUS_PROFILE={bundle} unibusctl whoami --help"),
        format!("unibusctl --json --profile {bundle} whoami"),
        format!("unibusctl {bundle}"),
        format!("unibusctl profile add x --identity={bundle} --ca {bundle} --node localhost:1"),
        format!("unibusctl apply {bundle}"),
        format!("echo {bundle} >file; unibusctl apply file"),
        format!("unibus-node run --config {bundle}"),
        format!("echo {bundle} >file; unibus-node check-config file"),
        format!("echo {bundle} >file; unibus-node plan file"),
        "unibusctl kv put app KEY $'-----BEGIN KEY-----\\ns3cret'".into(),
        "unibusctl kv put app KEY --s3cret".into(),
        "unibusctl kv put app KEY unquoted s3cret".into(),
        "unibusctl pub app --s3cret".into(),
        "unibusctl request app --s3cret".into(),
        "unibusctl schedule put app daily --every 1d --s3cret".into(),
    ] {
        let said = String::from_utf8(dev.sh(&format!("{command} 2>&1")).stdout).unwrap();
        assert!(!said.is_empty() && !said.contains("s3cret"), "{command}: {said}");
    }

    let error = unibus_client::Credentials::from_profile(&bundle).unwrap_err().to_string();
    assert!(error.contains("UNIBUS_CREDENTIALS") && !error.contains("s3cret"), "{error}");
}
