//! `service rotate` and `service refresh` against real nodes.

use std::fs;

use serde_json::Value;
use unibus_client::keeper_identity;
use unibus_host::files::CredentialBundle;

use crate::dev::Dev;

/// A command of the service that has a bundle.
fn with(bundle: &str, line: &str) -> String {
    format!("UNIBUS_CREDENTIALS_FILE={bundle}.credentials unibusctl {line}")
}

fn bundle(dev: &Dev, name: &str) -> CredentialBundle {
    CredentialBundle::load(&dev.path().join(format!("{name}.credentials"))).unwrap()
}

/// Makes a bundle or a keeper pin the admin's rooms, as those of 0.4.0 do.
pub fn pin_rooms_in(dev: &Dev, file: &str) {
    dev.ok("rm -f pinning.* && unibusctl device add --out pinning.identity");
    let mut trust: Value = serde_json::from_slice(&fs::read(dev.path().join("pinning.trust")).unwrap()).unwrap();
    trust.as_object_mut().unwrap().remove("users");

    let path = dev.path().join(file);
    let mut bundle = CredentialBundle::load(&path).unwrap();
    bundle.trust = Some(trust.to_string());
    bundle.replace(&path).unwrap();
}

fn pinned_subjects(dev: &Dev, file: &str) -> Vec<String> {
    let trust = CredentialBundle::load(&dev.path().join(file)).unwrap().trust.unwrap();
    let trust: Value = serde_json::from_str(&trust).unwrap();
    trust["rooms"].as_array().unwrap().iter().map(|room| room["subject"].as_str().unwrap().into()).collect()
}

/// Has the service `maker` create a room, and make the admin an admin of it.
fn create_as_maker(dev: &Dev, room: &str) {
    dev.ok(&with("maker", &format!("room create {room}")));
    dev.ok(&with("maker", &format!("room member add {room} admin --role admin")));
}

/// Gives `billing` a finished job, a waiting job, a message id, a value and a schedule, and copies its bundle to `old`.
fn begin_work(dev: &Dev) {
    dev.ok("cp billing.credentials old.credentials");
    dev.ok(&with("old", "consumer put jobs charge --from earliest"));
    dev.ok(&with("old", "pub jobs finished --id first"));
    assert_eq!(work(dev, "old"), "finished");
    dev.ok(&with("old", "pub jobs waiting"));
    dev.ok(&with("old", "kv put jobs limit 10"));
    dev.ok(&with("old", "schedule put jobs report yearly --every 8760h"));
}

fn work(dev: &Dev, bundle: &str) -> String {
    dev.ok(&format!(
        ": > done; {} >&2 && cat done",
        with(bundle, "consume jobs charge --until-empty -- sh -c 'cat >> done'")
    ))
}

fn is_suspended(dev: &Dev) -> bool {
    let listed = dev.ok(&with("billing", "schedule list jobs"));
    assert!(listed.contains("report"), "{listed}");
    listed.contains("suspended")
}

#[track_caller]
fn assert_work_goes_on(dev: &Dev) {
    // A replaced user key is invalid, and an ended device is denied.
    dev.fails(&with("old", "whoami"), &[1, 4]);
    assert!(bundle(dev, "billing").identity.user_signer().is_none());
    dev.ok(&with("billing", "pub jobs finished --id first"));
    assert_eq!(work(dev, "billing"), "waiting");
    assert_eq!(dev.ok(&with("billing", "kv get jobs limit")), "10");
    assert!(!is_suspended(dev));
}

#[test]
fn both_bundles_work_until_the_rotation_is_finished() {
    let dev = Dev::single();
    dev.ok("unibusctl room create jobs");
    dev.ok("for run in 1 2; do unibusctl service new billing --room jobs --keeper billing.keeper || exit; done");
    begin_work(&dev);

    dev.ok("unibusctl service rotate billing && unibusctl service rotate billing --out again.credentials");
    assert_eq!(bundle(&dev, "billing").identity.device_id(), bundle(&dev, "again").identity.device_id());
    assert_eq!(dev.ok(&with("old", "kv get jobs limit")), "10");
    dev.ok("unibusctl service rotate billing --finish && unibusctl service rotate billing --finish");
    assert_work_goes_on(&dev);
}

#[test]
fn a_leaked_bundle_ends_at_once_and_its_schedules_need_confirmation() {
    let dev = Dev::single();
    dev.ok("unibusctl room create jobs");
    dev.ok("unibusctl service new billing --room jobs:admin --keeper billing.keeper && unibusctl service new spy");
    begin_work(&dev);
    dev.ok(&with("old", "room member add jobs spy"));

    let said = dev.fails("unibusctl service rotate billing --leaked", &[3]);
    assert!(said.contains("billing added spy") && said.contains("schedule resume jobs"), "{said}");
    assert!(is_suspended(&dev));
    assert!(dev.fails("unibusctl service rotate billing --leaked --yes", &[3]).contains("schedule resume jobs"));
    assert!(is_suspended(&dev), "--yes has vouched for a schedule of the leaked bundle");
    dev.ok(&with("billing", "schedule resume jobs report"));
    assert_work_goes_on(&dev);
    assert!(bundle(&dev, "billing").identity.root().is_some());
}

#[test]
fn a_service_without_a_keeper_gets_one() {
    let dev = Dev::single();
    dev.ok("unibusctl room create jobs && unibusctl service new billing --room jobs && echo mine > notes");
    begin_work(&dev);

    assert!(dev.fails("unibusctl service rotate billing", &[2]).contains("--yes"));
    assert!(dev.fails("unibusctl service rotate billing --keeper old.credentials", &[1]).contains("found a bundle"));
    assert!(dev.fails("unibusctl service rotate billing --out notes --yes", &[1]).contains("not a bundle of billing"));
    assert!(dev.fails("unibusctl service rotate admin --yes", &[1]).contains("user rekey"));
    dev.ok(&format!("! ls *.keeper && {}", with("old", "whoami")));

    dev.ok("unibusctl service rotate billing --yes && unibusctl service rotate billing --keeper next.keeper --yes");
    assert_work_goes_on(&dev);
    assert!(dev.fails("unibusctl service rotate billing --yes", &[1]).contains("was replaced"));
}

#[test]
fn a_rotation_that_was_interrupted_after_the_new_key_is_completed() {
    let dev = Dev::single();
    dev.ok("unibusctl room create jobs && unibusctl service new billing --room jobs");
    begin_work(&dev);

    let mut keeper = bundle(&dev, "billing");
    keeper.identity = keeper_identity(keeper.identity.handle.clone(), keeper.identity.kind, 1, |bytes| bytes.fill(7));
    keeper.trust = None;
    keeper.save(&dev.path().join("billing.keeper")).unwrap();
    keeper.identity.public_card().save(&dev.path().join("billing.pub")).unwrap();
    dev.ok("unibusctl user rekey billing --key billing.pub --yes && unibusctl user revoke billing");

    dev.ok("unibusctl service rotate billing --yes");
    assert_work_goes_on(&dev);
}

#[test]
fn a_room_whose_only_admin_is_the_service_survives_a_new_key() {
    let dev = Dev::single();
    dev.ok("unibusctl service new billing");
    dev.ok(&with("billing", "room create jobs --private"));
    dev.ok(&with("billing", "room create with-spare-admin"));
    dev.ok(&with("billing", "kv put with-spare-admin limit 20"));
    begin_work(&dev);

    assert!(dev.fails("rm billing.credentials; unibusctl service rotate billing --yes", &[1]).contains("only admin"));
    dev.ok("cp old.credentials billing.credentials && unibusctl service rotate billing --yes");
    assert_work_goes_on(&dev);
    assert_eq!(dev.ok(&with("billing", "kv get with-spare-admin limit")), "20");
}

#[test]
fn an_agent_keeps_its_profile_and_its_tasks() {
    let dev = Dev::single();
    dev.ok("unibusctl agent new scout && unibusctl pub agent.scout.in task");
    dev.ok("cp scout.identity before && unibusctl service rotate scout --yes && ! cmp before scout.identity");
    dev.ok("unibusctl service rotate scout && unibusctl service rotate scout --finish && unibusctl agent new scout");

    assert_eq!(dev.ok("unibusctl --profile scout sub agent.scout.in --from earliest --until-end --lines"), "task\n");
    assert!(dev.ok("unibusctl device list scout").contains("agent of admin"));
}

#[test]
fn a_refresh_renews_everything_but_the_secret() {
    let dev = Dev::single();
    dev.ok("unibusctl service new web && unibusctl service new api");
    let before = bundle(&dev, "web");
    let mut outdated = before.clone();
    outdated.identity = outdated.identity.with_root(None);
    outdated.nodes = vec!["gone.invalid:7400".into()];
    outdated.ca = include_str!("ca.pem").into();
    outdated.replace(&dev.path().join("web.credentials")).unwrap();
    dev.ok("unibusctl room create later && unibusctl room member add later web");

    dev.fails("unibusctl service refresh web.credentials missing.credentials", &[1]);
    assert_eq!(bundle(&dev, "web").nodes, outdated.nodes);
    dev.ok("unibusctl service refresh web.credentials api.credentials");
    let after = bundle(&dev, "web");
    assert_eq!(after.identity.device_id(), before.identity.device_id());
    assert_eq!(after.identity.root(), before.identity.root());
    assert_eq!((after.nodes, after.ca, after.trust), (before.nodes, before.ca, before.trust));
    dev.ok(&with("web", "pub later hello"));
}

#[test]
fn a_bundle_does_not_grow_with_its_rooms() {
    let dev = Dev::single();
    let size = |file: &str| fs::metadata(dev.path().join(file)).unwrap().len();
    dev.ok("unibusctl service new aaa --keeper aaa.keeper");
    dev.ok("unibusctl service new bbb --keeper bbb.keeper --new-room one --new-room two --new-room three");
    assert_eq!([size("bbb.credentials"), size("bbb.keeper")], [size("aaa.credentials"), size("aaa.keeper")]);

    for command in ["refresh bbb.credentials bbb.keeper", "rotate bbb"] {
        dev.ok(&format!("unibusctl service {command}"));
        assert_eq!([size("bbb.credentials"), size("bbb.keeper")], [size("aaa.credentials"), size("aaa.keeper")]);
    }
    dev.ok(&with("bbb", "pub three hello"));
}

#[test]
fn a_room_without_an_entitled_creator_is_certified_only_on_request() {
    let dev = Dev::single();
    dev.ok("unibusctl service new maker --creates 'shop.>'");
    create_as_maker(&dev, "shop.orders");
    create_as_maker(&dev, "cards");
    dev.ok("unibusctl service new web --new-room shop.orders");

    let said = dev.fails("unibusctl service new billing --new-room cards --yes", &[4]);
    assert!(said.contains("its creator maker") && said.contains("unibusctl trust room cards"), "{said}");
    assert!(dev.fails("unibusctl service new billing --room cards", &[2]).contains("maker (admin)"));
    dev.fails("unibusctl user info billing", &[1]);

    dev.ok("unibusctl service new billing --room cards --yes && unibusctl service new web --new-room cards");
    for service in ["billing", "web"] {
        dev.ok(&with(service, "pub cards hello"));
    }
}

#[test]
fn an_earlier_bundle_keeps_the_room_that_only_its_pin_allows() {
    let dev = Dev::single();
    dev.ok("unibusctl service new maker && unibusctl service new billing --new-room jobs --keeper billing.keeper");
    create_as_maker(&dev, "cards");
    dev.ok("unibusctl room member add cards billing");
    dev.fails(&with("billing", "kv put cards limit 10"), &[4]);
    pin_rooms_in(&dev, "billing.credentials");
    dev.ok(&with("billing", "kv put cards limit 10"));
    dev.ok("unibusctl service new billing --room cards --keeper billing.keeper");

    for command in ["refresh billing.credentials", "rotate billing"] {
        let said = dev.fails(&format!("unibusctl service {command}"), &[0]);
        assert!(said.contains("unibusctl trust room cards"), "{said}");
        assert_eq!(pinned_subjects(&dev, "billing.credentials"), ["cards"]);
        assert_eq!(dev.ok(&with("billing", "kv get cards limit")), "10");
    }

    dev.ok("unibusctl service rotate billing --yes");
    for file in ["billing.credentials", "billing.keeper"] {
        assert!(pinned_subjects(&dev, file).is_empty(), "{file}");
    }
    assert_eq!(dev.ok(&with("billing", "kv get cards limit")), "10");
}

#[test]
fn a_refresh_certifies_no_later_room_of_a_pinned_subject() {
    let dev = Dev::single();
    dev.ok("unibusctl service new maker && unibusctl service new billing && unibusctl service new other");
    create_as_maker(&dev, "cards");
    pin_rooms_in(&dev, "billing.credentials");
    dev.ok(&with("maker", "room remove cards --yes"));
    create_as_maker(&dev, "cards");
    for service in ["billing", "other"] {
        dev.ok(&with("maker", &format!("room member add cards {service}")));
    }

    dev.ok("unibusctl service refresh billing.credentials --yes");

    dev.ok(&with("billing", "pub cards hello"));
    dev.fails(&with("other", "pub cards hello"), &[4]);
}

#[test]
fn a_refresh_keeps_the_rules_of_a_bundle() {
    let dev = Dev::single();
    dev.ok("unibusctl room create team.open --plaintext && unibusctl service new notes --room team.open");
    let mut strict = bundle(&dev, "notes");
    strict.trust = Some(r#"{"format": "unibus.trust.v1", "encrypted": [{"filter": "team.>"}]}"#.into());
    strict.replace(&dev.path().join("notes.credentials")).unwrap();

    let said = dev.fails("unibusctl service refresh notes.credentials", &[0]);

    assert!(said.contains("notes will refuse room team.open"), "{said}");
    assert!(dev.fails(&with("notes", "pub team.open secret"), &[1]).contains("requires encryption"));
}

#[test]
fn a_new_key_uses_the_rooms_that_the_earlier_one_created_and_a_leak_names_their_members() {
    let dev = Dev::single();
    for name in ["billing", "robbed"] {
        dev.ok(&format!("unibusctl service new {name}"));
        dev.ok(&with(name, &format!("room create {name}.own")));
        dev.ok(&with(name, &format!("room member add {name}.own admin --role admin")));
        dev.ok(&with(name, &format!("kv put {name}.own limit 10")));
        dev.ok(&with(name, &format!("room create {name}.plain --plaintext --private")));
    }
    dev.ok(&format!("unibusctl service new mole && {}", with("robbed", "room member add robbed.own mole")));

    for _ in 0..2 {
        dev.ok("unibusctl service rotate billing --yes");
        assert_eq!(dev.ok(&with("billing", "kv get billing.own limit")), "10");
        dev.ok(&with("billing", "pub billing.plain hello"));
    }
    let said = dev.fails("unibusctl service rotate robbed --leaked --yes", &[0]);
    assert!(said.contains("unibusctl room member remove robbed.own mole"), "{said}");
    assert_eq!(dev.ok(&with("robbed", "kv get robbed.own limit")), "10");
}

#[test]
fn a_rotation_is_not_finished_before_its_secret_is_saved() {
    let dev = Dev::single();
    dev.ok("unibusctl service new billing --keeper billing.keeper && unibusctl service rotate billing --out -");

    assert!(dev.fails("unibusctl service rotate billing --finish --yes", &[1]).contains("nothing was retired"));
    dev.ok(&with("billing", "whoami"));

    dev.ok("unibusctl service rotate billing --finish --out -");
    let said = dev.fails(&with("billing", "whoami"), &[4]);
    assert!(said.contains("service rotate billing") && !said.contains("reinstate"), "{said}");
    assert!(dev.fails("unibusctl service rotate billing", &[0]).contains("had stopped working"));
}

/// Creates the service `billing`, which inherits a job from before its membership.
fn inherit_job(dev: &Dev) {
    dev.ok("unibusctl room create jobs && unibusctl service new first --room jobs");
    dev.ok(&with("first", "consumer put jobs charge"));
    dev.ok("unibusctl pub jobs old && unibusctl service new billing && unibusctl user hand-over first --to billing");
}

#[test]
fn a_new_key_reads_what_the_old_bundle_could() {
    let dev = Dev::single();
    inherit_job(&dev);
    dev.ok("unibusctl room create events && unibusctl pub events shared && unibusctl room create closed");
    dev.ok(
        "unibusctl pub closed secret && for room in events closed; do unibusctl room member add $room billing; done",
    );
    dev.ok("unibusctl room member share events billing --all-history");

    dev.ok("mv billing.credentials deployed");
    assert!(dev.fails("unibusctl service rotate billing --yes", &[1]).contains("earlier messages of events"));
    dev.ok("mv deployed billing.credentials && unibusctl service rotate billing --yes");

    assert_eq!(work(&dev, "billing"), "old");
    assert_eq!(dev.ok(&with("billing", "sub events --from earliest --until-end --raw")).trim(), "shared");
    let said = dev.fails(&with("billing", "sub closed --from earliest --until-end --raw"), &[0, 3]);
    assert!(said.contains("[NOT_SHARED]"), "{said}");
}

#[test]
fn a_new_key_is_told_how_to_get_its_inherited_jobs() {
    let dev = Dev::single();
    inherit_job(&dev);
    dev.ok("rm billing.credentials");

    let remedy = "room member share jobs billing --all-history";
    assert!(dev.fails("unibusctl service rotate billing --yes", &[3]).contains(remedy));
    assert!(dev.fails(&with("first", remedy), &[4]).contains("only an admin"));
    assert_eq!(dev.ok(&format!("unibusctl {remedy}")), "billing\tall\n");
    assert_eq!(work(&dev, "billing"), "old");
}

#[test]
fn the_ids_of_a_guest_outlive_its_rotations() {
    let dev = Dev::single();
    dev.ok("unibusctl room create inbox --guests && unibusctl service new billing");
    dev.ok("unibusctl grant add billing publish inbox");
    let publish = with("billing", "pub inbox once --id first");
    dev.ok(&publish);

    // The first rotation makes a keeper and a user key, and the second one only a device.
    for options in ["--yes", "--leaked --yes"] {
        dev.ok(&format!("unibusctl service rotate billing {options} && {publish}"));
    }

    assert_eq!(dev.ok("unibusctl sub inbox --from earliest --until-end --raw"), "once");
}
