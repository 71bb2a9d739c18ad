//! The losses of a branch that a restore has lost, and their repetition.

use bytes::Bytes;
use unibus_proto::v1::{AccessChange, Right};
use unibus_trust::access::{AccessLog, Seals};

use super::pages::empty_log;
use crate::log::*;
use crate::people::*;

fn cast() -> [Device; 5] {
    ["recovery", "alice", "bob", "carol", "eve"].map(Device::of)
}

/// Returns the log of the backup: bob is an admin, and carol is invited.
fn backup() -> Log {
    let [_, alice, bob, ..] = &cast();
    Log::with_alice().by(alice, [admin(bob), invite("carol", &key("token"))])
}

fn read(log: &Log) -> AccessLog {
    let mut read = empty_log("recovery");
    read.take(log.records.clone(), Seals::All).unwrap();
    read
}

/// Returns the changes that repeat the losses of `lost`, and checks that the root can seal them and none is left then.
fn repeat(lost: &Log, restored: &Log) -> Vec<AccessChange> {
    let losses = read(lost).losses(&read(restored));
    let changes = read(restored).repeat(&losses);
    if !changes.is_empty() {
        let repaired = read(&restored.by(&Device::of("recovery"), changes.clone()));
        let left = losses.iter().filter(|loss| repaired.lacks(loss) && !loss.to_string().contains(" on "));
        assert_eq!(left.count(), 0, "{losses:?}");
    }
    changes
}

#[test]
fn each_loss_is_repeated_with_its_rooms_and_no_gain_is() {
    let [_, alice, bob, carol, eve] = &cast();
    let kept = |change| keeping(change, vec![Bytes::from_static(&[1; 16])]);
    let renewed = &Device { user: "bob", ..Device::of("renewed") };
    let losses =
        [kept(revoke(bob)), kept(member(bob)), kept(end_device(bob)), kept(ungrant("bob", ">")), withdraw("carol")];

    for loss in losses {
        let lost = backup().by(alice, [admin(eve), grant("eve", ">"), loss.clone()]);
        assert_eq!(repeat(&lost, &backup()), [loss]);
    }
    let rekeyed = backup().by(alice, [kept(admin(renewed))]);
    assert_eq!(repeat(&rekeyed, &backup()), [kept(revoke(bob)), ended(&[bob.key_id()])]);
    assert_eq!(repeat(&backup().accepted(carol, &key("token")), &backup()), [withdraw("carol")]);
    let of_new_user = backup().by(alice, [member(eve), end_device(eve), ungrant("eve", ">")]);
    assert_eq!(repeat(&of_new_user, &backup()), [ended(&[eve.device_key_id()])]);
}

#[test]
fn a_repeated_loss_only_reduces_the_current_state() {
    let [recovery, alice, bob, ..] = &cast();
    let demoted = backup().by(alice, [member(bob)]);
    let revoked = backup().by(recovery, [revoke(bob)]);

    assert_eq!(repeat(&demoted, &revoked), [user(bob, false, true)]);
    assert_eq!(repeat(&revoked, &demoted), [user(bob, false, true)]);
    assert_eq!(repeat(&demoted.by(alice, [user(bob, false, true)]), &backup()), [member(bob), user(bob, false, true)]);
    assert_eq!(repeat(&backup().by(alice, [revoke(bob)]), &revoked), []);
}

#[test]
fn a_loss_that_was_undone_is_not_repeated() {
    let [recovery, alice, bob, ..] = &cast();
    let revoked = backup().by(alice, [revoke(bob)]);
    assert_eq!(repeat(&revoked.by(alice, [admin(bob)]), &backup()), []);
    assert_eq!(repeat(&revoked, &backup().by(recovery, [revoke(bob)]).by(recovery, [admin(bob)])), []);

    let by_the_thief = backup().by(recovery, [member(alice)]).by(bob, [revoke(bob), admin(bob)]);
    assert_eq!(repeat(&revoked, &by_the_thief), [revoke(bob)]);

    let both = change_grant("bob", ">", &[Right::Publish, Right::Create], true);
    let partly = backup().by(alice, [both]).by(alice, [grant("bob", ">")]);
    assert_eq!(repeat(&partly, &backup()), [change_grant("bob", ">", &[Right::Publish], true)]);
}

#[test]
fn a_loss_of_the_restored_root_is_named_and_left_out() {
    let [recovery, alice, ..] = &cast();
    let restored = read(&backup());
    let losses = read(&backup().by(alice, [root(alice), revoke(recovery)])).losses(&restored);

    assert_eq!(losses.iter().map(ToString::to_string).collect::<Vec<_>>(), ["revoke user recovery"]);
    assert!(restored.hits_root(&losses[0]) && restored.lacks(&losses[0]));
    assert_eq!(restored.repeat(&losses), []);
}

#[test]
fn a_takeover_proves_no_loss() {
    let [_, alice, bob, _, eve] = &cast();
    let mut hostile = AccessLog::new(CLUSTER, None, Default::default());
    let records = backup().by(alice, [member(bob)]).by(eve, [admin(eve), root(eve), revoke(alice)]).records;
    hostile.take(records, Seals::All).unwrap();

    let losses = hostile.losses(&read(&backup()));
    assert_eq!(losses.iter().map(ToString::to_string).collect::<Vec<_>>(), ["take the admin role from bob"]);
}

#[test]
fn a_departure_doubts_whom_the_own_branch_has_ended() {
    let [_, alice, bob, _, eve] = &cast();
    let own = read(&backup().by(alice, [member(bob), member(eve)]));
    let other = read(&backup().by(bob, [admin(eve)]));
    assert_eq!(own.common_height(&other), 2);
    assert!(own.contains(backup().head()) && !own.contains(other.head()));

    let departure = own.departure(2);
    assert_eq!(departure.doubted.iter().collect::<Vec<_>>(), [(&bob.key_id(), &2)]);
    assert_eq!(serde_json::from_str(&serde_json::to_string(&departure).unwrap()).ok(), Some(departure));
}
