//! A room that is full of message ids refuses new ones at once, and a shorter id window makes space.

use std::time::Duration;

use futures::future::join3;
use unibus_broker_core::service::Caller;
use unibus_client::e2e::KeyStore;
use unibus_client::{Client, ClientConfig, ErrorCode, Message, Reason, Unibus};
use unibus_proto::id::{NodeId, RoomId};
use unibus_proto::v1::preview_deletion_request::Change;
use unibus_proto::v1::{RetentionSettings, UserRole};
use unibus_raft_store::env::sleep;
use unibus_sim_node::sim::env::SimEnv;
use unibus_sim_node::sim::grpc::Listeners;

use crate::cluster::{add_user, eventually, identity, node_config, plan};
use crate::serve;
use crate::simulation::{Hosts, now_ms, simulate};

const ADDRESS: &str = "client1:1";
const ROOM: &str = "shop.orders";
const WINDOW: Duration = Duration::from_secs(120);
const SECOND: Duration = Duration::from_secs(1);

#[test]
fn a_full_room_refuses_only_new_ids_until_its_window_is_shortened() {
    simulate(async {
        let mut hosts = Hosts::new();
        hosts.limits.room_ids = 2;
        let node = hosts.start(node_config(NodeId(1), plan(1))).await;
        eventually("the node is ready", || node.not_ready().is_empty()).await;
        // A new cluster needs a moment until it has all features.
        sleep::<SimEnv>(2 * SECOND).await;
        node.service().add_user(&Caller::Local, add_user(&identity("alice"), UserRole::Admin)).await.unwrap();
        let platform = serve(&hosts, &node, ADDRESS, &Listeners::default());
        let client = Client::unconnected(platform, ClientConfig::new([ADDRESS]), identity("alice"));
        let bus = Unibus::with_store(client, KeyStore::in_memory());
        bus.create_room(ROOM).await.unwrap();
        let room = RoomId::from_bytes(&bus.room(ROOM).await.unwrap().room_id).unwrap();
        let outbox = bus.outbox(ROOM).unwrap();
        let send = |id: &str| outbox.send(Message::new("paid").with_id(id));
        send("1").await.unwrap();
        send("2").await.unwrap();
        sleep::<SimEnv>(WINDOW + 10 * SECOND).await;

        let begun_ms = now_ms();
        let (new, known, without) = join3(send("3"), send("1"), outbox.send("no id")).await;
        let delayed = outbox.send(Message::new("paid").with_id("4").with_delay(WINDOW)).await;
        assert!(now_ms() - begun_ms < 1_000, "the refusals are not retried");
        assert_eq!([known.unwrap().duplicate, without.unwrap().duplicate], [true, false]);
        for refusal in [new.unwrap_err(), delayed.unwrap_err()] {
            assert!(refusal.code == ErrorCode::QuotaExceeded && refusal.has(Reason::TooManyIds), "{refusal}");
            assert!(refusal.message.contains("unibusctl room update shop.orders --id-window 2m"), "{refusal}");
        }

        let preview =
            bus.client().preview_deletion(room, Change::Settings(RetentionSettings::default())).await.unwrap();
        assert!((130_000..135_000).contains(&preview.oldest_id_age_ms), "{preview:?}");
        bus.client().update_room_with(room, |settings| settings.id_window(WINDOW)).await.unwrap();
        sleep::<SimEnv>(2 * SECOND).await;
        assert!(!send("3").await.unwrap().duplicate);
    });
}
