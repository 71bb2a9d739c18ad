//! The decision on access, compared with a second implementation that takes each rule by itself.

use proptest::prelude::*;
use unibus_machine::{AccessTarget, Rule, Standing, decide};
use unibus_proto::row::AccessRow;
use unibus_proto::v1::{Grant, Right, RoomRole, UserRole, UserStatus};

const SUBJECTS: [&str; 4] = ["a", "a.b", "a.b.c", "b.b"];
const FILTERS: [&str; 6] = ["a", "a.*", "a.>", ">", "*.b", "b.b"];
const RIGHTS: [Right; 4] = [Right::Publish, Right::Subscribe, Right::Create, Right::Manage];

/// The subjects that a filter selects, written out by hand.
fn selects(filter: &str) -> &'static [&'static str] {
    match filter {
        "a" => &["a"],
        "a.*" => &["a.b"],
        "a.>" => &["a.b", "a.b.c"],
        ">" => &SUBJECTS,
        "*.b" => &["a.b", "b.b"],
        _ => &["b.b"],
    }
}

/// Denies, unless an allowing rule holds and no forbidding one does.
fn reference(right: Right, target: &AccessTarget, standing: &Standing) -> bool {
    let by_role: &[Right] = match target.member {
        Some(RoomRole::Reader) => &[Right::Subscribe],
        Some(RoomRole::Member) => &[Right::Subscribe, Right::Publish],
        Some(RoomRole::Admin) => &[Right::Subscribe, Right::Publish, Right::Manage],
        Some(RoomRole::Unspecified) | None => &[],
    };
    let grants = standing.own.grants.iter().chain(&standing.of_role);
    let granted = grants.filter(|grant| selects(&grant.filter).contains(&target.subject.as_str()));
    let by_grant = granted.flat_map(|grant| &grant.rights).any(|held| *held == right as i32);
    let opens = !target.encrypted || right == Right::Create;
    standing.own.status() != UserStatus::Revoked && (by_role.contains(&right) || (by_grant && opens))
}

fn grants() -> impl Strategy<Value = Vec<Grant>> {
    let grant = (prop::sample::select(&FILTERS[..]), prop::sample::subsequence(&RIGHTS[..], 1..=4));
    let grant = grant.prop_map(|(filter, rights)| Grant {
        filter: filter.into(),
        rights: rights.into_iter().map(Into::into).collect(),
    });
    prop::collection::vec(grant, 0..4)
}

fn standing() -> impl Strategy<Value = Standing> {
    let statuses = [UserStatus::Unspecified, UserStatus::Active, UserStatus::Active, UserStatus::Revoked];
    let roles = [UserRole::Unspecified, UserRole::Member, UserRole::Admin];
    (prop::sample::select(statuses.to_vec()), prop::sample::select(roles.to_vec()), grants(), grants()).prop_map(
        |(status, role, grants, of_role)| Standing {
            user: "alice".into(),
            own: AccessRow { status: status.into(), role: role.into(), grants, ..AccessRow::default() },
            of_role,
        },
    )
}

fn target() -> impl Strategy<Value = AccessTarget> {
    let members = [None, Some(RoomRole::Reader), Some(RoomRole::Member), Some(RoomRole::Admin)];
    let member = prop::sample::select(members.to_vec());
    (prop::sample::select(&SUBJECTS[..]), any::<bool>(), member).prop_map(|(subject, encrypted, member)| AccessTarget {
        subject: subject.parse().unwrap(),
        encrypted,
        signed: false,
        member,
    })
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 4_000, ..ProptestConfig::default() })]
    #[test]
    fn the_decision_is_that_of_the_reference(target in target(), standing in standing()) {
        for right in RIGHTS {
            let rule = decide(right, &target, &standing);
            prop_assert_eq!(rule.allows(), reference(right, &target, &standing), "{:?}: {}", right, rule);
        }
    }
}

/// The cluster's admin role alone does not allow reading.
#[test]
fn an_admin_of_the_cluster_reads_nothing_by_that() {
    let target = AccessTarget { subject: "a.b".parse().unwrap(), encrypted: false, signed: false, member: None };
    let own = AccessRow { role: UserRole::Admin.into(), ..AccessRow::default() };
    let admin = Standing { user: "root".into(), own, of_role: Vec::new() };
    assert!(RIGHTS.iter().all(|&right| decide(right, &target, &admin) == Rule::Nothing));
}
