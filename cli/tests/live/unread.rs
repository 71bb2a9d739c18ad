//! Subscriptions that a program does not read share their connection with its other work.

use tokio::time::timeout;
use unibus_client::proto::files::{Identity, Profile};
use unibus_client::proto::subject::Subject;
use unibus_client::{Client, ClientConfig, Item, Start, SubscribeOptions, TokioPlatform};

use crate::node::{Node, PATIENCE};

/// Together more than a subscription receives ahead of its reader.
const MESSAGES: usize = 12;
const BODY_BYTES: usize = 500_000;

#[test]
fn unread_subscriptions_do_not_hold_up_another_one() {
    let node = Node::start();
    node.ok("room create logs --plaintext");
    let profile = Profile::load(&node.path().join("config/unibus/profiles/dev.json")).unwrap();
    // A new connection after a timeout would hide the stall.
    let mut config = ClientConfig::new([&profile.nodes[0]]);
    config.answer_timeout = 2 * PATIENCE;
    config.attempt_timeout = 2 * PATIENCE;
    config.silence_timeout = 2 * PATIENCE;

    let test = async {
        let platform = TokioPlatform::from_ca_file(&profile.ca).unwrap();
        let client = Client::unconnected(platform, config, Identity::load(&profile.identity).unwrap());
        let room: Subject = "logs".parse().unwrap();
        let publisher = client.publisher(&room).open().await.unwrap();
        for _ in 0..MESSAGES {
            publisher.send(vec![7; BODY_BYTES]).await.unwrap();
        }
        let filter = "logs".parse().unwrap();
        let mut subscriptions = Vec::new();
        for _ in 0..8 {
            subscriptions.push(client.subscribe(&filter, Start::Earliest, SubscribeOptions::default()).await.unwrap());
        }
        while let Some(mut subscription) = subscriptions.pop() {
            for _ in 0..MESSAGES {
                while !matches!(subscription.next().await.unwrap().unwrap(), Item::Message(_)) {}
            }
        }
    };
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(async { timeout(PATIENCE, Box::pin(test)).await }).expect("each subscription gets all messages");
}
