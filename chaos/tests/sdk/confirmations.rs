//! A loss of access names the nodes that have not confirmed it, also when it is repeated.

use unibus_client::{Keeper, keeper_identity};
use unibus_host::files::Root;
use unibus_proto::id::NodeId;
use unibus_proto::v1::{DeviceEnd, DeviceKind, UserRole};
use unibus_sim_node::sim::grpc::Listeners;

use crate::cluster::{CLUSTER, Cluster, eventually, unique};
use crate::founding::{ADDRESS, add_user, found, program, recovery, rooted};
use crate::serve;
use crate::simulation::{now_ms, simulate};

fn fill(bytes: &mut [u8]) {
    bytes.copy_from_slice(&unique(bytes.len()));
}

/// Cuts the third node off, and waits until the others lead all groups.
async fn cut_off_n3(cluster: &Cluster) {
    let service = cluster.service(1);
    cluster.firewall.cut(NodeId(3));
    let has_leader = |group| service.shards().group(group).unwrap().leader().is_some_and(|leader| leader != NodeId(3));
    eventually("the others lead everything", || service.shards().ids().all(has_leader)).await;
}

fn assert_names_n3(missing: &[String], what: &str) {
    assert!(matches!(missing, [only] if only.starts_with("n3 has not confirmed")), "{what}: {missing:?}");
}

#[test]
fn a_repeated_loss_of_access_still_names_the_silent_node() {
    simulate(async {
        let cluster = Cluster::start(3).await;
        let platform = serve(&cluster.hosts, &cluster.nodes[0], ADDRESS, &Listeners::default());
        let admin = found(&cluster.nodes[0], &platform).await;

        let bob = program(&platform, add_user(&admin, "bob", UserRole::Member).await);
        let phone = bob.identity().add_device(CLUSTER, now_ms(), fill, |_| {}).unwrap();
        bob.client().add_device(&phone).await.unwrap();

        let service = keeper_identity("billing".parse().unwrap(), DeviceKind::Service, now_ms(), fill);
        admin.client().add_user(&service.public_card(), UserRole::Member).await.unwrap();
        let keeper = Keeper::new(program(&platform, service.with_root(Some(Root::of(&recovery()))))).unwrap();
        keeper.current().await.unwrap();

        add_user(&admin, "carol", UserRole::Member).await;
        let mut new_key = rooted("carol-new").public_card();
        new_key.handle = "carol".parse().unwrap();

        cut_off_n3(&cluster).await;
        for _ in 0..2 {
            let ended = bob.client().end_device(phone.device_id(), DeviceEnd::Revoked).await.unwrap();
            assert_names_n3(&ended.missing, "a device");
            assert_names_n3(&keeper.revoke().await.unwrap().missing, "a service's secrets");
            assert_names_n3(&admin.rekey_user(&new_key).await.unwrap().missing, "a user's key");
        }
    });
}
