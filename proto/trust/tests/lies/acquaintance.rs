//! What a device remembers about a user, over more steps than a row has.

use unibus_proto::v1::{GetDeviceListResponse, RestoreNotice};
use unibus_trust::{Acquaintance, VerifiedDevices};

use crate::people::{CLUSTER, Device, NOW_MS};

fn read(answer: &GetDeviceListResponse) -> VerifiedDevices {
    VerifiedDevices::read_or_none(CLUSTER, "bob".parse().unwrap(), answer, NOW_MS).expect("signed as it must be")
}

#[test]
fn a_list_alone_gives_the_same_pin_and_no_reader() {
    let bob = &Device::of("bob");
    let read_list =
        |answer: &GetDeviceListResponse| VerifiedDevices::read_list(CLUSTER, "bob".parse().unwrap(), answer);
    let pin = |devices: &VerifiedDevices| Acquaintance::check_and_update(None, devices, NOW_MS).expect("seen first");
    let answer = bob.list(2, &[bob], &[&bob.sibling("laptop")]);

    let list = read_list(&answer).expect("signed as it must be").expect("he has a list");

    assert_eq!(pin(&list), pin(&read(&answer)));
    assert!(list.readers(&answer.user_key).expect("no bundle is missing").is_empty());
    let eve = &Device::of("eve");
    let forged = GetDeviceListResponse { user_key: eve.list(2, &[eve], &[]).user_key, ..answer };
    assert!(read_list(&forged).is_err());
}

#[test]
fn p7_a_device_list_is_never_set_back() {
    let bob = &Device::of("bob");
    let list = |version| read(&bob.list(version, &[bob], &[]));
    let known = Acquaintance::check_and_update(None, &list(2), NOW_MS).expect("seen first");

    let known = Acquaintance::check_and_update(Some(known), &list(3), NOW_MS + 1).expect("a newer one");

    assert_eq!((known.since_ms, known.verified_ms), (NOW_MS, None));
    let older = known.check(&list(2)).expect_err("a device may have been revoked since").problem;
    assert!(older.contains("version 2 of this user's device list, although the newer version 3 was seen"), "{older}");
    let forked = read(&bob.list(3, &[bob], &[&bob.sibling("laptop")]));
    assert!(known.check(&forked).expect_err("a fork").problem.contains("two lists with version 3"));
    Acquaintance::check_and_update(Some(known), &list(3), NOW_MS).expect("the same again");
}

#[test]
fn p7_a_restore_sets_a_list_back_but_brings_no_revoked_device_back() {
    const HOUR: u64 = 3_600_000;
    let bob = &Device::of("bob");
    let list = |version| read(&bob.list(version, &[bob], &[]));
    let known = Acquaintance::check_and_update(None, &list(2), NOW_MS).expect("seen first");
    let revoking = read(&bob.list(3, &[], &[bob]));
    let known = Acquaintance::check_and_update(Some(known), &revoking, NOW_MS + 2 * HOUR).expect("a newer one");
    let restored_ms = NOW_MS + 3 * HOUR;
    let notice = RestoreNotice {
        history: restored_ms,
        lost_from_ms: NOW_MS + HOUR,
        lost_until_ms: restored_ms,
        access: None,
        signatures: vec![],
    };

    let known = known.roll_back_for_restores(&[notice]);

    assert!(known.check(&list(1)).is_err(), "version 2 is in the backup");
    let mut restored = list(2);
    let known = Acquaintance::check_and_update(Some(known), &restored, restored_ms).expect("the list of the backup");
    assert_eq!(restored.live.len(), 1);
    known.exclude_ended(&mut restored);
    assert_eq!(restored.live.len(), 0);
}

#[test]
fn p7_a_users_key_stays_unless_his_device_was_compared() {
    let bob = &Device::of("bob");
    let impostor = &bob.impostor();
    let real = read(&bob.list(1, &[bob], &[]));
    let known = Acquaintance::check_and_update(None, &read(&impostor.list(1, &[impostor], &[])), NOW_MS).unwrap();

    let refused = Acquaintance::check_and_update(Some(known.clone()), &real, NOW_MS).expect_err("another key");
    let compared = Acquaintance::update_as_verified(Some(known), &real, NOW_MS + 5).expect("bob read out the id");

    assert!(refused.problem.contains("differs from the one that was seen before"), "{refused}");
    assert_eq!((compared.fingerprint, compared.verified_ms), (real.fingerprint, Some(NOW_MS + 5)));
    assert!(compared.check(&read(&impostor.list(9, &[impostor], &[]))).is_err());
}
