//! A room that is full of message ids refuses new ones at once, and a shorter id window makes space. A longer one
//! brings no id back.

use std::time::Duration;

use futures::future::join3;
use unibus_client::{ErrorCode, Message, Reason};
use unibus_proto::id::{NodeId, RoomId};
use unibus_proto::v1::RetentionSettings;
use unibus_proto::v1::preview_deletion_request::Change;
use unibus_raft_store::env::sleep;
use unibus_sim_node::sim::env::SimEnv;
use unibus_sim_node::sim::grpc::Listeners;

use crate::cluster::{Cluster, eventually, node_config, plan};
use crate::founding::{ADDRESS, found};
use crate::serve;
use crate::simulation::{Hosts, now_ms, simulate};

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
        let platform = serve(&hosts, &node, ADDRESS, &Listeners::default());
        let bus = found(&node, &platform).await;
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

#[test]
fn a_repeat_is_safe_in_a_longer_window_only_if_the_shorter_one_had_covered_it() {
    simulate(async {
        let cluster = Cluster::start(1).await;
        let platform = serve(&cluster.hosts, &cluster.nodes[0], ADDRESS, &Listeners::default());
        let bus = found(&cluster.nodes[0], &platform).await;
        bus.create_room(ROOM).await.unwrap();
        let room = RoomId::from_bytes(&bus.room(ROOM).await.unwrap().room_id).unwrap();
        let choose = async |window| bus.client().update_room_with(room, |it| it.id_window(window)).await.unwrap();
        choose(WINDOW).await;
        let early_ms = now_ms();
        bus.outbox(ROOM).unwrap().send(Message::new("paid").with_id("early")).await.unwrap();
        sleep::<SimEnv>(2 * WINDOW).await;
        let late_ms = now_ms();

        choose(30 * WINDOW).await;
        let publisher = bus.publisher(ROOM).await.unwrap();
        assert!(!publisher.recognises_repeat("early".into(), early_ms).await.unwrap());
        assert!(publisher.recognises_repeat("never sent".into(), late_ms).await.unwrap());
    });
}
