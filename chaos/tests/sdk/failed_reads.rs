//! A message whose decryption has failed does not count as read.

use unibus_client::{Item, Start, SubscribeOptions};
use unibus_proto::v1::{ReadRosterResponse, RoomRole, RosterEntry, UserRole};
use unibus_sim::liar::Liar;
use unibus_sim_node::sim::grpc::Listeners;

use crate::cluster::{CLUSTER, Cluster};
use crate::founding::{ADDRESS, add_user, found, program};
use crate::serve;
use crate::simulation::{now_ms, simulate};

#[test]
fn the_message_after_a_failed_one_is_no_fork() {
    simulate(async {
        let cluster = Cluster::start(1).await;
        let liar = Liar::new(serve(&cluster.hosts, &cluster.nodes[0], ADDRESS, &Listeners::default()));
        let alice = found(&cluster.nodes[0], &liar.platform()).await;
        let bob = program(&liar.platform(), add_user(&alice, "bob", UserRole::Member).await);
        alice.create_room("jobs").await.unwrap();
        alice.add_member("jobs", "bob", RoomRole::Member).await.unwrap().history.unwrap();
        let mut items = bob
            .client()
            .subscribe(&"jobs".parse().unwrap(), Start::Earliest, SubscribeOptions::default())
            .await
            .unwrap();
        let mut next_message = async || loop {
            if let Item::Message(message) = items.next().await.unwrap().unwrap() {
                return message;
            }
        };
        let reader = bob.keys();
        let publisher = alice.publisher("jobs").await.unwrap();
        publisher.send("first").await.unwrap();
        assert_eq!(reader.open(next_message().await).await.unwrap().message.body, "first");

        // A new device begins an epoch without an entry, so the reader must fetch the roster for the next message.
        let phone = alice.identity().add_device(CLUSTER, now_ms(), |bytes| bytes.fill(9), |_| {}).unwrap();
        alice.client().add_device(&phone).await.unwrap();
        publisher.send("second").await.unwrap();
        publisher.send("third").await.unwrap();
        liar.tell("ReadRoster", |page: &mut ReadRosterResponse| page.entries.push(RosterEntry::default()));
        assert!(reader.open(next_message().await).await.is_err());

        liar.be_honest();
        let third = reader.open(next_message().await).await.unwrap();
        assert_eq!(third.refusal, None);
        assert_eq!(third.message.body, "third");
    });
}
