//! Tests of services that have only their credentials: no profile, no home and no key store.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use serde_json::Value;
use unibus_client::{Credentials, ErrorCode, Unibus};

use crate::node::{Node, Said};

/// Defines `svc`, which runs `unibusctl` in an empty directory with only the bundle of the service `billing`, or of
/// the one in `$WHO`.
const SERVICE: &str = r#"mkdir -p empty; svc() (
    line=$(cat ${WHO:-billing}.credentials); cd empty
    unset HOME XDG_CONFIG_HOME XDG_DATA_HOME
    UNIBUS_CREDENTIALS=$line TMPDIR=$PWD unibusctl "$@"
)"#;

/// A cluster with the encrypted room `jobs.in`, of which the service `billing` is a member.
fn with_service() -> Node {
    let node = Node::start();
    node.ok("room create jobs.in");
    assert_eq!(node.ok("service new billing --room jobs.in"), "billing.credentials\n");
    node
}

fn shell(node: &Node, line: &str) -> Said {
    node.shell(&format!("{SERVICE}; {line}"))
}

fn ok(node: &Node, line: &str) -> String {
    let said = shell(node, line);
    assert_eq!(said.code, Some(0), "{line}: {}", said.err);
    said.out
}

fn fails(node: &Node, line: &str, code: i32, expected: &str) {
    let said = shell(node, line);
    assert!(said.code == Some(code) && said.err.contains(expected), "{line}: {said:?}");
}

#[test]
fn a_worker_without_a_home_does_the_jobs_of_a_sender_that_has_exited() {
    let node = with_service();
    ok(&node, "printf 'one\\ntwo\\n' | u pub jobs.in --lines");

    ok(&node, "svc consumer put jobs.in w --from earliest");
    assert_eq!(ok(&node, "svc consume jobs.in w --until-empty -- cat"), "one\ntwo\n");

    ok(&node, "echo three | svc pub jobs.in");
    assert_eq!(node.ok("sub jobs.in --from earliest --until-end --raw"), "one\ntwo\nthree\n");
    assert_eq!(fs::read_dir(node.path().join("empty")).unwrap().count(), 0);
}

#[test]
fn two_replicas_of_one_identity_both_read_and_write() {
    let node = with_service();

    ok(&node, "seq 1 20 | svc pub jobs.in --lines & first=$!; seq 21 40 | svc pub jobs.in --lines && wait $first");

    let read = "svc sub jobs.in --from earliest --until-end --raw";
    ok(&node, &format!("{read} > a & first=$!; {read} > b && wait $first"));
    ok(&node, "cmp a b && sort -n a | cmp - <(seq 40)");
}

#[test]
fn a_named_profile_wins_over_the_environment_and_the_default_profile_loses() {
    let node = with_service();
    let user = |line: &str| serde_json::from_str::<Value>(&ok(&node, line)).unwrap()["user"].clone();
    let file = "UNIBUS_CREDENTIALS_FILE=billing.credentials";

    assert_eq!(user(&format!("{file} u whoami --json")), "billing");
    assert_eq!(user("UNIBUS_CREDENTIALS_COMMAND='cat billing.credentials' u whoami --json"), "billing");
    assert_eq!(user(&format!("{file} u --profile dev whoami --json")), "alice");
    assert_eq!(user(&format!("{file} UNIBUS_PROFILE=dev u whoami --json")), "alice");
    assert!(ok(&node, "svc profile show").contains("billing"));
    fails(&node, "UNIBUS_CREDENTIALS= u whoami", 4, "UNIBUS_CREDENTIALS is set, but empty");
}

#[test]
fn a_service_without_a_disk_is_told_about_forward_secret_rooms() {
    let node = with_service();
    node.ok("room create team.letters --forward-secret && u room create rpc.echo --ephemeral");
    fails(&node, "u service new billing --room team.letters --room rpc.echo", 0, "team.letters is forward-secret");

    let switch = "u request rpc.echo one && u room update rpc.echo --forward-secret --yes";
    let script = format!("svc reply rpc.echo -- cat & {switch} && ! u request rpc.echo two --timeout 3s && wait $!");
    fails(&node, &script, 1, "UNIBUS_KEY_STORE");
}

#[test]
fn a_shared_consumer_gives_each_job_to_one_of_its_users_and_admins_repair_any() {
    let node = with_service();
    ok(&node, "u consumer put jobs.in w && svc consumer put jobs.in own && seq 3 | u pub jobs.in --lines");
    fails(&node, "svc consumer put jobs.in w", 4, "`unibusctl consumer put jobs.in w --share billing`");
    fails(&node, "svc consume jobs.in w", 4, "`unibusctl consumer remove jobs.in w`");

    node.ok("consumer put jobs.in w --share billing");
    assert_eq!(ok(&node, "svc consumer put jobs.in w --ack-wait 1m"), "w\tchanged\tnext sequence 0\n");
    assert_eq!(ok(&node, "svc consume jobs.in w --count 1 -- cat"), "1\n");
    assert_eq!(ok(&node, "svc consume jobs.in w --owner alice --count 1 -- cat"), "2\n");
    assert_eq!(node.ok("consume jobs.in w --until-empty --raw"), "3\n");
    fails(&node, "svc consumer pause jobs.in w", 4, "only alice and the admins");

    node.ok("consumer put jobs.in own --rate 10/s");
    assert_eq!(node.ok("consumer list jobs.in | cut -f1,12,15"), "w\t-\talice\nown\t10/s\tbilling\n");
    assert!(node.ok("consumer list jobs.in --all").contains("billing\town\t"));
    node.ok("consumer remove jobs.in own");
    assert_eq!(ok(&node, "svc consumer list jobs.in | cut -f1"), "w\n");
}

#[test]
fn a_rewritten_worker_takes_a_filter_over_and_outlasts_the_first_one() {
    let node = with_service();
    node.ok("service new rewrite --room jobs.in && seq 2 | u pub jobs.in --lines");
    assert_eq!(ok(&node, "svc consumer put 'jobs.>' w >&2 && svc consume 'jobs.>' w --count 1 -- cat"), "1\n");
    fails(&node, "WHO=rewrite svc consumer put 'jobs.>' w", 4, "`unibusctl consumer put 'jobs.>' w --share rewrite`");

    node.ok("consumer put 'jobs.>' w --share rewrite --deliveries-max 7");
    assert_eq!(ok(&node, "WHO=rewrite svc consume 'jobs.>' w --count 1 -- cat"), "2\n");
    node.ok("room create jobs.both && u room member add jobs.both billing && u room member add jobs.both rewrite");
    node.ok("user revoke billing --yes && u room create jobs.late && u room member add jobs.late rewrite");
    node.ok("pub jobs.in in && u pub jobs.both both && u pub jobs.late late");

    assert_eq!(ok(&node, "WHO=rewrite svc consume 'jobs.>' w --until-empty --lines | sort"), "both\nin\nlate\n");
    let listed: Value = serde_json::from_str(&node.ok("consumer list 'jobs.>' --json")).unwrap();
    let limits: Vec<_> = listed["consumers"].as_array().unwrap().iter().map(|it| &it["deliveries_max"]).collect();
    assert_eq!(limits, [7, 7, 7]);

    node.ok("consumer remove 'jobs.>' w && u room create jobs.last && u room member add jobs.last rewrite");
    assert_eq!(node.ok("consumer list 'jobs.>'"), "");
}

#[test]
fn a_filter_uses_the_consumer_that_an_admin_has_prepared_in_one_room() {
    let node = with_service();
    node.ok("consumer put jobs.in w --key host --share billing && u pub jobs.in job");

    assert_eq!(ok(&node, "svc consume 'jobs.>' w --until-empty -- cat"), "job");

    assert_eq!(node.ok("consumer list jobs.in | cut -f1,8,11"), "w\t0\thost\n");
}

#[test]
fn jobs_from_before_a_membership_are_skipped_without_repeating_later_ones() {
    let node = Node::start();
    node.ok("room create jobs.in && seq 2 | u pub jobs.in --lines && u service new billing --room jobs.in");
    ok(&node, "u pub jobs.in after && svc consumer put jobs.in w --from earliest");
    assert_eq!(shell(&node, "svc consume jobs.in w --until-empty -- cat").out, "after");
    assert!(shell(&node, "svc explain jobs.in 1").out.contains("--all-history"));
    assert!(node.ok("status --json").contains("consumer skip jobs.in w --before 3"));

    ok(&node, "svc consumer skip jobs.in w --before 3");
    ok(&node, "svc check consumer jobs.in w");
    assert_eq!(ok(&node, "svc consume jobs.in w --until-empty -- cat"), "");
}

#[test]
fn a_late_worker_gets_the_jobs_of_a_work_queue_and_of_a_room_for_services() {
    let node = Node::start();
    node.ok("room create jobs.queue --retain work && u service new api --new-room jobs.log");
    node.ok("pub jobs.queue one && u pub jobs.log two");

    let said = node.shell("u service new billing --room jobs.queue --room jobs.log");

    assert!(said.code == Some(0) && !said.err.contains("cannot read"), "{said:?}");
    ok(&node, "svc consumer put jobs.queue w && svc consumer put jobs.log w");
    assert_eq!(ok(&node, "svc consume jobs.queue w --until-empty -- cat"), "one");
    assert_eq!(ok(&node, "svc consume jobs.log w --until-empty -- cat"), "two");
}

#[test]
fn jobs_that_a_late_worker_sets_aside_need_attention_until_their_keys_are_given() {
    let node = Node::start();
    node.ok("room create jobs.in && seq 2000 | u pub jobs.in --lines -H host:a");
    let remedy = "room member share jobs.in billing --all-history";
    let said = node.shell("u service new billing --room jobs.in && u pub jobs.in after -H host:a");
    assert!(said.err.contains("cannot read 2,000 earlier messages") && said.err.contains(remedy), "{said:?}");
    ok(&node, "svc consumer put jobs.in w --key host");

    let said = shell(&node, "svc consume jobs.in w --until-empty -- cat");

    assert_eq!((said.code, &*said.out), (Some(3), "after"), "{}", said.err);
    assert!(said.err.contains("2,000 messages from outside the membership set aside"), "{}", said.err);
    assert_eq!(said.err.matches("warning: ").count(), 1, "{}", said.err);
    assert!(ok(&node, "svc consumer list jobs.in --json").contains("\"set_aside\":2000"));
    let checked = shell(&node, "svc check consumer jobs.in w");
    assert!(checked.code == Some(1) && checked.out.contains("'set aside'=2000"), "{checked:?}");
    assert!(node.ok("status --json").contains(remedy));
    assert!(ok(&node, "svc explain jobs.in 1500 --consumer w").starts_with("set_aside: "));

    node.ok(remedy);
    assert_eq!(ok(&node, "svc consume jobs.in w --until-empty --lines"), ok(&node, "seq 2000"));
    ok(&node, "svc check consumer jobs.in w");
}

#[test]
fn dead_letters_need_attention() {
    let node = with_service();
    ok(&node, "svc consumer put jobs.in w --deliveries-max 1 && u pub jobs.in job");
    shell(&node, "svc consume jobs.in w --until-empty -- false");

    assert!(node.ok("status --json").contains("consumer w of billing in jobs.in has 1 dead letter"));
    assert_eq!(node.shell("u check consumer jobs.in w").code, Some(1));
    node.ok("check consumer jobs.in w --dead 1");
}

#[test]
fn service_new_changes_nothing_on_bad_input() {
    let node = Node::start();
    node.ok("room create jobs.in");
    ok(&node, "echo mine > taken");

    fails(&node, "u service new billing --room jobs.in --room no.room", 1, "no.room");
    fails(&node, "u service new billing --room jobs.in:owner", 2, "expected reader, member or admin");
    fails(&node, "u service new billing --room jobs.in --room jobs.in:reader", 2, "twice");
    fails(&node, "u service new billing --out taken", 1, "was not overwritten");
    fails(&node, "u service new alice", 1, "user alice exists already");

    assert!(!node.ok("user list").contains("billing"));
    assert_eq!(ok(&node, "cat taken; find . -name '*.credentials'"), "mine\n./dev/recovery.credentials\n");
}

#[test]
fn a_second_run_of_service_new_keeps_the_bundle_and_adds_rooms() {
    let node = with_service();
    let path = node.path().join("billing.credentials");
    let first = fs::read_to_string(&path).unwrap();
    assert_eq!(first.lines().count(), 1);
    assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, 0o600);
    node.ok("room create jobs.done");

    fails(&node, "u service new billing --room jobs.in --room jobs.done:reader", 0, "billing exists already");

    assert_eq!(fs::read_to_string(&path).unwrap(), first);
    assert!(node.ok("room member list jobs.done").contains("billing\treader"));
    fails(&node, "u service new billing --out -", 1, "cannot be recovered");
}

#[test]
fn refused_credentials_name_their_source_and_a_remedy_that_works() {
    let node = with_service();
    node.ok("user revoke billing --yes");
    fails(&node, "svc whoami", 4, "the credentials from UNIBUS_CREDENTIALS");
    fails(&node, "svc whoami", 4, "unibusctl user reinstate billing");
    node.ok("user reinstate billing");
    ok(&node, "svc whoami");

    let other = Node::start();
    let profile: Value = serde_json::from_str(&other.ok("profile show --json")).unwrap();
    let line = format!("UNIBUS_NODES={} svc whoami --timeout 2s", profile["nodes"][0]);
    fails(&node, &line, 5, "credentials that were made for the cluster");
    fails(&node, &line, 5, "`unibusctl service refresh FILE` or name the new client-ca.crt in UNIBUS_CA_FILE");
}

#[test]
fn the_sdk_signs_in_with_a_printed_bundle() {
    let node = Node::start();
    node.ok("room create jobs.in");
    let credentials = Credentials::from_bundle(&node.ok("service new billing --room jobs.in --out -")).unwrap();
    node.ok("pub jobs.in hello");
    let runtime = tokio::runtime::Runtime::new().unwrap();

    let message = runtime.block_on(async {
        let bus = Unibus::from_credentials(&credentials).await.unwrap();
        bus.subscribe("jobs.in").from_earliest().await.unwrap().next().await.unwrap().unwrap()
    });
    assert_eq!(message.body, "hello");

    node.ok("user revoke billing --yes");
    let error = runtime.block_on(Unibus::from_credentials(&credentials)).err().unwrap();
    assert!(error.code == ErrorCode::Forbidden && error.message.contains("credential bundle"), "{error}");
}

/// Released clients tell a revocation from a missing right by these phrases.
#[test]
fn nodes_keep_their_phrases_for_a_revoked_user() {
    let node = Node::start();
    node.ok("room create jobs.in");
    let credentials = Credentials::from_bundle(&node.ok("service new bob --room jobs.in --out -")).unwrap();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let bus = runtime.block_on(Unibus::from_credentials(&credentials)).unwrap();

    node.ok("user revoke bob --yes");

    let call = runtime.block_on(bus.room("jobs.in")).unwrap_err();
    let sign_in = runtime.block_on(Unibus::from_credentials(&credentials)).err().unwrap();
    for (error, phrase) in [(call, "user bob is revoked"), (sign_in, "sign-in: user bob is revoked")] {
        assert!(error.code == ErrorCode::Forbidden && error.message.contains(phrase), "{error}");
    }
}

#[test]
fn jobs_that_a_later_member_defers_go_to_an_earlier_one_at_once() {
    let node = Node::start();
    node.ok("room create jobs.in && seq 5 | u pub jobs.in --lines && u service new billing --room jobs.in");
    node.ok("consumer put jobs.in w --from earliest --share billing");

    let said = shell(&node, "svc consume jobs.in w --owner alice --until-empty -- cat");

    assert_eq!((said.code, &*said.out), (Some(3), ""), "{}", said.err);
    assert_eq!(node.ok("consume jobs.in w --until-empty -- cat"), "1\n2\n3\n4\n5\n");
}
