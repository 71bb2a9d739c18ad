//! A user whose machine was stolen gets a new key: the old one no longer gives access on any node.

use bytes::Bytes;
use openraft_rt::AsyncRuntime;
use unibus_broker_core::service::{Caller, Failure};
use unibus_host::files::Identity;
use unibus_proto::code::ErrorCode;
use unibus_proto::v1::*;
use unibus_sim_node::sim::runtime::SimRuntime;

use crate::cluster::{CLUSTER, Cluster, User, add_user, by_subject, fingerprint, identity, latest, unique};
use crate::simulation::simulate;

async fn admin(cluster: &Cluster, name: &str, node: usize) -> User {
    let identity = identity(name);
    cluster.service(node).add_user(&Caller::Local, add_user(&identity, UserRole::Admin)).await.unwrap();
    User::sign_in(cluster.service(node), identity).await.unwrap()
}

/// The same user with a new identity.
fn reborn(before: &Identity) -> Identity {
    Identity::generate(before.handle.clone(), before.kind, before.created_ms, |bytes| {
        bytes.copy_from_slice(&unique(bytes.len()));
    })
}

fn request(admin: &User, before: &Identity, after: &Identity) -> RekeyUserRequest {
    let change = KeyChange {
        user: before.handle.to_string(),
        previous_key_fingerprint: fingerprint(before),
        user_key: Bytes::copy_from_slice(after.user_key.as_bytes()),
        actor_user: admin.identity.handle.to_string(),
        actor_device: admin.identity.device_id().to_bytes(),
        created_ms: 1,
    };
    let change = Some(Signed::sign(CLUSTER, &change, &[&admin.identity.device_key]));
    let change = Some(KeyChangeProof { change, actor: Some(admin.identity.actor_proof(CLUSTER)) });
    RekeyUserRequest { request_id: unique(16), change }
}

async fn rekey(admin: &User, request: RekeyUserRequest) -> Result<Account, Failure> {
    let answer = admin.service.rekey_user(&admin.caller, request).await?;
    assert_eq!(answer.missing, Vec::<String>::new());
    Ok(answer.user.unwrap())
}

/// Replaces a user's key, and signs them in with the new one.
pub async fn with_new_key(admin: &User, user: &User) -> User {
    let new = reborn(&user.identity);
    rekey(admin, request(admin, &user.identity, &new)).await.unwrap();
    User::sign_in(user.service.clone(), new).await.unwrap()
}

type Account = unibus_proto::v1::User;

#[test]
fn p6_a_replaced_key_opens_nothing_any_more_on_any_node() {
    simulate(async {
        let cluster = Cluster::start(3).await;
        let (alice, stolen) = (admin(&cluster, "alice", 1).await, cluster.user("bob", 2).await);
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
        let asked = request(&alice, &stolen.identity, &new);
        let local = cluster.service(1).rekey_user(&Caller::Local, asked.clone()).await.expect_err("it has no key");
        assert_eq!(local.code, ErrorCode::Forbidden);
        assert!(local.message.contains("unibus-node admin add"), "{}", local.message);
        let user = rekey(&alice, asked.clone()).await.unwrap();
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
        assert_eq!(epochs, 2, "one epoch leaves the stolen machine out, and one follows the new device list");

        // Repeated, as after a lost answer, and after a revocation: the old key stays invalid.
        rekey(&alice, asked).await.unwrap();
        let handle = "bob".to_owned();
        let revoke = RevokeUserRequest { request_id: unique(16), handle: handle.clone() };
        alice.service.revoke_user(&alice.caller, revoke).await.unwrap();
        let reinstate = ReinstateUserRequest { request_id: unique(16), handle };
        alice.service.reinstate_user(&alice.caller, reinstate).await.unwrap();
        assert!(User::sign_in(cluster.service(3), stolen.identity).await.is_err());
        User::sign_in(cluster.service(3), new).await.unwrap();
    });
}

/// The runbook for an admin whose own machine was stolen.
#[test]
fn the_local_socket_gives_a_cluster_back_whose_only_admin_was_robbed() {
    simulate(async {
        let cluster = Cluster::start(1).await;
        let stolen = admin(&cluster, "alice", 1).await;
        let rescue = admin(&cluster, "rescue", 1).await;
        let new = reborn(&stolen.identity);
        let own =
            rekey(&stolen, request(&stolen, &stolen.identity, &new)).await.expect_err("nobody replaces the own key");
        assert_eq!(own.code, ErrorCode::Forbidden);
        let user = rekey(&rescue, request(&rescue, &stolen.identity, &new)).await.unwrap();
        assert_eq!((user.role(), user.status()), (UserRole::Admin, UserStatus::Active));
        let alice = User::sign_in(cluster.service(1), new).await.unwrap();
        let role =
            SetUserRoleRequest { request_id: unique(16), handle: "rescue".into(), role: UserRole::Member.into() };
        alice.service.set_user_role(&alice.caller, role).await.unwrap();
    });
}
