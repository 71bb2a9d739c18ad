//! The SDK and the access log: changes as entries, concurrent admins, nodes that show another log, and new roots.

use std::time::Duration;

use futures::future::{join, join_all};
use unibus_client::e2e::InvitationTerms;
use unibus_client::{ErrorCode, Reason, Use};
use unibus_host::files::{Identity, InvitationToken, Root};
use unibus_proto::id::Handle;
use unibus_proto::principal::Principal;
use unibus_proto::signed::sha256;
use unibus_proto::v1::{self, DeviceEnd, DeviceKind, Right, RoomRole, UserRole, UserStatus};

use crate::cluster::{CLUSTER, identity};
use crate::founding::{add_user, recovery};
use crate::root::{Bus, ENCRYPTED, PLAINTEXT, Team, assert_uncertified, members, new_key, publish, room_with, subject};
use crate::simulation::{now_ms, simulate};

fn handle(name: &str) -> Handle {
    name.parse().unwrap()
}

async fn height(bus: &Bus) -> u64 {
    bus.client().access_log().await.unwrap().head().height
}

async fn admin(team: &Team, name: &str) -> Bus {
    team.program(add_user(&team.admin, name, UserRole::Admin).await)
}

/// Makes the node show its log as if it ended at `height`.
async fn cut_log(team: &Team, height: u64) {
    let hash = team.admin.client().access_log().await.unwrap().hash_at(height).unwrap();
    team.liar.tell("ReadAccess", move |page: &mut v1::ReadAccessResponse| {
        page.records.truncate(page.records.len().saturating_sub((page.height - height) as usize));
        page.height = height;
        page.hash = hash.to_vec().into();
    });
}

#[test]
fn concurrent_admins_and_tasks_all_get_their_turn() {
    simulate(async {
        let team = Team::start().await;
        let admins = join_all(["ann", "bea", "cai", "dee"].map(|name| admin(&team, name))).await;
        let before = height(&team.admin).await;

        let names: Vec<String> = (0..40).map(|number| format!("user{number}")).collect();
        join_all(names.iter().zip(admins.iter().cycle()).map(|(name, by)| add_user(by, name, UserRole::Member))).await;

        assert_eq!(height(&team.admin).await, before + 40);
        assert_eq!(team.admin.client().list_unsigned_users().await.unwrap(), []);
    });
}

#[test]
fn concurrent_changes_of_one_user_both_hold() {
    simulate(async {
        let team = Team::start().await;
        let ann = admin(&team, "ann").await;
        admin(&team, "bob").await;
        let bob = handle("bob");

        let (revoked, demoted) =
            join(ann.client().revoke_user(&bob), team.admin.client().set_user_role(&bob, UserRole::Member)).await;

        revoked.and(demoted).unwrap();
        let user = ann.client().user(&bob).await.unwrap();
        assert_eq!((user.status(), user.role()), (UserStatus::Revoked, UserRole::Member));
    });
}

#[test]
fn a_repeated_change_adds_no_entry() {
    simulate(async {
        let team = Team::start().await;
        let admin = team.admin.client();
        let bob = handle("bob");
        let holder = Principal::User(bob.clone());
        let filter = "a.>".parse().unwrap();
        let change = async |step: usize| match step {
            0 => admin.add_user(&identity("bob").public_card(), UserRole::Member).await.map(drop),
            1 => admin.add_grant(&holder, &filter, &[Right::Create, Right::Publish]).await.map(drop),
            2 => admin.remove_grant(&holder, &filter, &[Right::Create]).await.map(drop),
            3 => admin.set_user_role(&bob, UserRole::Admin).await.map(drop),
            4 => admin.revoke_user(&bob).await.map(drop),
            5 => admin.reinstate_user(&bob).await.map(drop),
            _ => admin.rekey_user(&new_key("bob").public_card()).await.map(drop),
        };

        for step in 0..7 {
            let before = height(&team.admin).await;
            change(step).await.unwrap();
            change(step).await.unwrap();
            assert_eq!(height(&team.admin).await, before + 1, "step {step}");
        }
        let card = new_key("bob").public_card();
        assert!(admin.certified(&bob, sha256(&card.user_key)).await.unwrap().unwrap().is_admin);
        assert_eq!(admin.rekey_user(&identity("bob").public_card()).await.unwrap_err().code, ErrorCode::AlreadyExists);
    });
}

#[test]
fn rooms_outlast_each_loss_of_their_creator() {
    for loss in ["revoke", "rekey", "demote", "grant", "device"] {
        simulate(async move {
            let team = Team::start().await;
            let admin = team.admin.client();
            let role = if loss == "demote" { UserRole::Admin } else { UserRole::Member };
            let keeper = team.program(add_user(&team.admin, "bob", role).await);
            let device = keeper.identity().add_device(CLUSTER, now_ms(), |key| key.fill(7), |_| {}).unwrap();
            keeper.client().who_am_i().await.unwrap();
            keeper.client().add_device(&device).await.unwrap();
            if role == UserRole::Member {
                team.grant("bob", Right::Create, "a.>").await;
            }
            let service = team.user("billing").await;
            let bob = team.program(device.clone());
            room_with(&bob, "a.before", PLAINTEXT, "billing").await;

            let name = handle("bob");
            let filter = "a.>".parse().unwrap();
            match loss {
                "revoke" => admin.revoke_user(&name).await.map(drop),
                "rekey" => admin.rekey_user(&new_key("bob").public_card()).await.map(drop),
                "demote" => admin.set_user_role(&name, UserRole::Member).await.map(drop),
                "grant" => admin.remove_grant(&Principal::User(name), &filter, &[Right::Create]).await.map(drop),
                _ => keeper.client().end_device(device.device_id(), DeviceEnd::Revoked).await.map(drop),
            }
            .unwrap();

            publish(&service, "a.before").await.unwrap();
            match loss {
                "demote" | "grant" => {
                    room_with(&bob, "a.after", PLAINTEXT, "billing").await;
                    assert_uncertified(publish(&service, "a.after").await, "trust room a.after");
                }
                _ => assert!(bob.client().who_am_i().await.is_err(), "{loss}"),
            }
        });
    }
}

#[test]
fn a_device_revokes_itself() {
    simulate(async {
        let team = Team::start().await;
        let bob = team.user("bob").await;

        bob.client().end_device(bob.identity().device_id(), DeviceEnd::Revoked).await.unwrap();

        assert!(team.program(bob.identity().clone()).client().who_am_i().await.is_err());
    });
}

#[test]
fn the_end_of_a_key_lists_the_users_whom_it_has_added_or_promoted() {
    for is_rekey in [false, true] {
        simulate(async move {
            let team = Team::start().await;
            let bob = admin(&team, "bob").await;
            team.user("dave").await;
            team.user("erin").await;
            for name in ["carol", "gone"] {
                add_user(&bob, name, UserRole::Member).await;
            }
            bob.client().set_user_role(&handle("dave"), UserRole::Admin).await.unwrap();
            bob.client().revoke_user(&handle("gone")).await.unwrap();

            let report = match is_rekey {
                true => team.admin.rekey_user(&new_key("bob").public_card()).await,
                false => team.admin.revoke_user("bob").await,
            };

            let uses: Vec<Use> = report.unwrap().uses.uses.into_iter().map(|found| found.what).collect();
            let user = |name: &str, is_admin| Use::User { user: name.into(), is_admin };
            assert_eq!(uses, [user("carol", false), user("dave", true)]);
            let key = sha256(&identity("carol").public_card().user_key);
            assert!(team.admin.client().certified(&handle("carol"), key).await.unwrap().is_some());
        });
    }
}

#[test]
fn a_device_keeps_its_log_when_the_nodes_show_less_and_hands_in_the_rest() {
    simulate(async {
        let team = Team::start().await;
        let ann = admin(&team, "ann").await;
        let key = sha256(&team.user("bob").await.identity().public_card().user_key);
        // A brief page cannot be cut, and a person's device reads none.
        let mut person = add_user(&team.admin, "carol", UserRole::Member).await;
        person.kind = DeviceKind::Person;
        let before = height(&ann).await;
        ann.client().revoke_user(&handle("bob")).await.unwrap();
        let bundled = person.with_access_head(ann.keys().access_head().await.unwrap());

        cut_log(&team, before).await;
        team.liar.overhear("AppendAccess");

        assert!(ann.client().certified(&handle("bob"), key).await.unwrap().is_none());
        let handed_in = team.liar.overheard::<v1::AppendAccessRequest>("AppendAccess");
        assert_eq!((handed_in[0].from_height, handed_in[0].records.len()), (before + 1, 1));

        let with_only_a_head = team.program(bundled);
        assert!(with_only_a_head.client().certified(&handle("bob"), key).await.unwrap_err().is_transient());
        team.liar.be_honest();
        assert!(with_only_a_head.client().certified(&handle("bob"), key).await.unwrap().is_none());
    });
}

#[test]
fn another_branch_is_refused_until_a_person_follows_it_and_own_losses_are_repeated() {
    simulate(async {
        let team = Team::start().await;
        let ann = admin(&team, "ann").await;
        team.user("bob").await;
        // The node confirms this entry to ann, and stores another one at its height.
        team.liar.forge("AppendAccess", &v1::AppendAccessResponse::default());
        ann.client().revoke_user(&handle("bob")).await.unwrap();
        team.liar.be_honest();
        team.user("carol").await;

        assert!(ann.client().access_log().await.unwrap_err().has(Reason::NodeLies));

        assert!(ann.client().follow_nodes_log().await.unwrap());
        assert_eq!(team.admin.client().user(&handle("bob")).await.unwrap().status(), UserStatus::Revoked);
        assert!(ann.client().access_log().await.unwrap().user("carol").is_some());
        assert!(!ann.client().follow_nodes_log().await.unwrap());
    });
}

#[test]
fn only_a_program_takes_a_brief_log_and_steady_use_reads_none() {
    simulate(async {
        let team = Team::start().await;
        let service = team.user("billing").await;
        let mut person = add_user(&team.admin, "ann", UserRole::Member).await;
        person.kind = DeviceKind::Person;
        room_with(&team.admin, "vault", ENCRYPTED, "billing").await;
        let reads = || team.liar.overheard::<v1::ReadAccessRequest>("ReadAccess");

        team.liar.overhear("ReadAccess");
        for _ in 0..3 {
            publish(&service, "vault").await.unwrap();
        }
        height(&team.program(person)).await;

        assert_eq!(reads().iter().map(|read| read.is_brief).collect::<Vec<_>>(), [true, false]);
    });
}

#[test]
fn people_join_at_the_same_moment_and_a_used_token_is_spent() {
    simulate(async {
        let team = Team::start().await;
        team.admin.ensure_room("vault", ENCRYPTED).await.unwrap();
        let terms = InvitationTerms::new(vec![(subject("vault"), RoomRole::Member)], Duration::from_secs(600));
        let token = |number: u8| {
            InvitationToken::generate(handle(&format!("u{number}")), CLUSTER, String::new(), vec![], |key| {
                key.fill(number)
            })
        };
        let tokens: Vec<_> = (1..=5).map(token).collect();
        for token in &tokens {
            team.admin.keys().invite(token, &terms).await.unwrap();
        }

        let accept = async |token: &InvitationToken| {
            let invitee = team.program(identity(token.user.as_str()));
            invitee.client().accept_invitation(token).await.unwrap();
            invitee.client().accept_invitation(token).await.unwrap();
            invitee.keys().join_rooms(token).await.unwrap();
        };
        join_all(tokens.iter().map(accept)).await;

        assert_eq!(members(&team.admin, "vault").await.len(), 2 + tokens.len());
        assert!(team.program(new_key("u1")).client().accept_invitation(&tokens[0]).await.is_err());
    });
}

fn second_root() -> Identity {
    identity("recovery-2")
}

#[test]
fn programs_with_the_old_root_follow_its_replacement_and_add_no_spare_admin() {
    simulate(async {
        let team = Team::start().await;
        let service = team.user("billing").await;
        let first = Root::of(&recovery());
        room_with(&team.program(recovery().with_root(Some(first))), "roots", PLAINTEXT, "billing").await;

        for _ in 0..2 {
            team.admin.client().create_root(&second_root(), true, Some(first)).await.unwrap();
        }

        assert_eq!(team.admin.client().user(&recovery().handle).await.unwrap().status(), UserStatus::Revoked);
        assert!(team.admin.client().is_former_root(first.0).await.unwrap());
        room_with(&team.admin, "later", ENCRYPTED, "billing").await;
        assert_eq!(members(&team.admin, "later").await, ["alice", "billing"]);
        let refreshed = team.program(service.identity().clone().with_root(Some(Root::of(&second_root()))));
        for room in ["roots", "later"] {
            publish(&service, room).await.unwrap();
            publish(&refreshed, room).await.unwrap();
        }
    });
}

#[test]
fn programs_with_the_old_root_stop_before_a_takeover() {
    simulate(async {
        let team = Team::start().await;
        let service = team.user("billing").await;
        room_with(&team.admin, "before", PLAINTEXT, "billing").await;
        let zoe = team.add_unsigned_admin("zoe").await;

        zoe.client().create_root(&second_root(), true, Some(Root::of(&recovery()))).await.unwrap();

        let with_new_root =
            |identity: &Identity| team.program(identity.clone().with_root(Some(Root::of(&second_root()))));
        let zoe = with_new_root(zoe.identity());
        room_with(&zoe, "after", PLAINTEXT, "billing").await;
        assert!(!zoe.client().is_former_root(Root::of(zoe.identity()).0).await.unwrap());
        publish(&service, "before").await.unwrap();
        assert_uncertified(publish(&service, "after").await, "another root");
        assert_uncertified(team.admin.client().revoke_user(&handle("zoe")).await, "another root");
        for room in ["before", "after"] {
            publish(&with_new_root(service.identity()), room).await.unwrap();
        }
    });
}
