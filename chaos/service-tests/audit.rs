//! The audit log: every change of the cluster by an admin is recorded, with its result.

use unibus_broker_core::service::Caller;
use unibus_proto::audit::check_chain;
use unibus_proto::id::{GroupId, NodeId};
use unibus_proto::v1::*;

use crate::cluster::{Cluster, unique};
use crate::simulation::simulate;

#[test]
fn what_admins_do_is_chained_with_who_what_whom_result_and_origin() {
    simulate(async {
        let cluster = Cluster::start(3).await;
        let (alice, bob) = (cluster.user("alice", 1).await, cluster.user("bob", 2).await);
        let role = |request_id, handle: &str, role: UserRole| SetUserRoleRequest {
            request_id,
            handle: handle.into(),
            role: role.into(),
        };
        alice.service.set_user_role(&Caller::Local, role(unique(16), "alice", UserRole::Admin)).await.unwrap();
        let alice = alice.at(cluster.service(3)).await;
        let request = role(unique(16), "alice", UserRole::Member);
        alice.service.set_user_role(&alice.caller, request.clone()).await.expect_err("the last admin");
        // A retry through another node is the same request.
        let again = alice.at(cluster.service(1)).await;
        again.service.set_user_role(&again.caller, request).await.expect_err("the same answer");
        let revoke = RevokeUserRequest { request_id: unique(16), handle: "bob".into() };
        alice.service.revoke_user(&alice.caller, revoke).await.unwrap();

        let read = |from_sequence| ReadAuditRequest { from_sequence, page_size: 1_000 };
        let log = cluster.service(2).read_audit(&Caller::Local, read(0)).await.unwrap();
        assert_eq!(check_chain(&log.entries, (log.head_sequence, &log.head_hash)), Ok(()));
        let said = |entry: &AuditEntry| format!("{} {} {}: {}", entry.actor, entry.verb, entry.object, entry.result);
        let newest: Vec<_> = log.entries.iter().rev().take(3).map(said).collect();
        assert_eq!(
            newest,
            [
                "alice user.change bob revoked: OK",
                "alice user.change alice member: FORBIDDEN",
                "local user.change alice admin: OK"
            ]
        );
        let device = alice.identity.device_id().to_string();
        assert_eq!(log.entries.last().unwrap().origin, format!("device {device} through n3"));
        assert!(bob.service.read_audit(&bob.caller, read(0)).await.is_err(), "it is for admins");
    });
}

#[test]
fn who_was_made_an_admin_is_one_at_once_also_where_nobody_knows_it_yet() {
    simulate(async {
        let cluster = Cluster::start(3).await;
        let (alice, _bob) = (cluster.user("alice", 1).await, cluster.user("bob", 2).await);
        let leader = alice.service.shards().meta().leader();
        let at = (1..=3).find(|node| Some(NodeId(*node as u64)) != leader).expect("one of three leads");
        let (behind, other) = (NodeId(at as u64), cluster.service(at % 3 + 1));
        let there = alice.at(cluster.service(at)).await;
        cluster.firewall.hold(behind, GroupId::META);
        let promote =
            SetUserRoleRequest { request_id: unique(16), handle: "alice".into(), role: UserRole::Admin.into() };
        other.set_user_role(&Caller::Local, promote).await.unwrap();
        let revoke = RevokeUserRequest { request_id: unique(16), handle: "bob".into() };
        let hears = async { cluster.firewall.release(behind, GroupId::META) };
        let (revoked, ()) = tokio::join!(there.service.revoke_user(&there.caller, revoke), hears);
        revoked.expect("she is an admin, though her node had not heard of it");
    });
}
