//! A user whose machine was stolen gets a new key: the old one no longer gives access on any node.

use openraft_rt::AsyncRuntime;
use unibus_host::files::Identity;
use unibus_proto::code::ErrorCode;
use unibus_proto::v1::*;
use unibus_sim_node::sim::runtime::SimRuntime;

use crate::access::{admin, append, cluster_with_log, entry, local_admin, member, revocation};
use crate::cluster::{User, by_subject, latest, unique};
use crate::simulation::simulate;

/// The same user with a new identity.
pub fn reborn(before: &Identity) -> Identity {
    Identity::generate(before.handle.clone(), before.kind, before.created_ms, |bytes| {
        bytes.copy_from_slice(&unique(bytes.len()));
    })
}

/// Replaces the key of a member whom the log has, and signs them in with the new one.
pub async fn with_new_key(admin: &User, user: &User) -> User {
    let new = reborn(&user.identity);
    assert_eq!(append(admin, vec![member(&new).into()]).await.unwrap(), Vec::<String>::new());
    User::sign_in(user.service.clone(), new).await.unwrap()
}

#[test]
fn p6_a_replaced_key_opens_nothing_any_more_on_any_node() {
    simulate(async {
        let (cluster, alice, stolen) = cluster_with_log(3).await;
        let policy = RoomPolicy { encrypt: true, persist: true, ..RoomPolicy::default() };
        let (plain, sealed) = (alice.create("ops.plain").await, alice.create_with("ops.sealed", policy).await);
        for room in [&plain, &sealed] {
            alice.change(room, &stolen.identity, Some(RoomRole::Member)).await;
        }
        let mut readers = Vec::new();
        for node in 1..=3 {
            readers.push(stolen.at(cluster.service(node)).await.subscribe("ops.plain", latest()).await.unwrap());
        }
        for reader in &mut readers {
            reader.until_caught_up().await;
        }
        let ended = SimRuntime::spawn(async move {
            let mut ended = Vec::new();
            for mut reader in readers {
                ended.push(reader.drain().await);
            }
            ended
        });

        let new = reborn(&stolen.identity);
        let asked = entry(&alice.service, &alice.identity, vec![member(&new).into()]).await;
        let answer = alice.service.append_access(&alice.caller, asked.clone()).await.unwrap();
        assert_eq!(answer.missing, Vec::<String>::new());
        let user = alice.service.get_user(&alice.caller, GetUserRequest { handle: "bob".into() }).await.unwrap();
        let user = user.user.unwrap();
        assert_eq!((user.status(), &user.user_key[..]), (UserStatus::Active, &new.user_key.as_bytes()[..]));

        for (node, (delivered, ended)) in (1..=3).zip(ended.await.unwrap()) {
            assert_eq!(delivered, Vec::<u64>::new());
            let code = ended.expect("an open stream ends").code;
            assert!([ErrorCode::Unauthenticated, ErrorCode::Forbidden].contains(&code), "{code}");
            let service = cluster.service(node);
            assert!(service.authenticate(&stolen.token).await.is_err(), "its token, at node {node}");
            let refused = User::sign_in(service.clone(), stolen.identity.clone()).await.err().expect("it was replaced");
            assert!(refused.message.contains("made with another key than the user has"), "{}", refused.message);
            let bob = User::sign_in(service, new.clone()).await.unwrap();
            assert_eq!(bob.get(&plain).await.unwrap().own_role(), RoomRole::Member, "the rights are the user's");
        }
        let roster = ReadRosterRequest { room: Some(by_subject("ops.sealed")), ..ReadRosterRequest::default() };
        let epochs = alice.service.read_roster(&alice.caller, roster).await.unwrap().bumps.len();
        assert_eq!(epochs, 1, "a new epoch leaves the stolen machine out");

        // Repeated, as after a lost answer, and after a revocation: the old key stays invalid.
        alice.service.append_access(&alice.caller, asked).await.unwrap();
        append(&alice, vec![revocation(&new)]).await.unwrap();
        append(&alice, vec![member(&stolen.identity).into()]).await.expect_err("an ended key never returns");
        append(&alice, vec![member(&new).into()]).await.unwrap();
        assert!(User::sign_in(cluster.service(3), stolen.identity).await.is_err());
        User::sign_in(cluster.service(3), new).await.unwrap();
    });
}

/// The runbook for a cluster whose admins and root are all lost.
#[test]
fn the_local_socket_gives_a_cluster_back_whose_only_admin_was_robbed() {
    simulate(async {
        let (cluster, stolen, _) = cluster_with_log(1).await;
        let rescue = local_admin(&cluster, "rescue", 1).await;
        let new = reborn(&stolen.identity);
        append(&rescue, vec![admin(&new)]).await.expect_err("the log does not know this admin");

        let root = AccessRoot { user: "rescue".into(), is_spare_admin: false };
        append(&rescue, vec![admin(&rescue.identity), root.into()]).await.unwrap();
        append(&rescue, vec![admin(&new)]).await.unwrap();
        assert!(cluster.service(1).authenticate(&stolen.token).await.is_err());
        let owner = User::sign_in(cluster.service(1), new).await.unwrap();
        assert_eq!(owner.service.who_am_i(&owner.caller).unwrap().role, "admin");
    });
}
