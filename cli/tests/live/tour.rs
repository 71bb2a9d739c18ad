//! Runs the examples on the front page of the Rust SDK's documentation.

#[path = "../../../client/tour/admin.rs"]
mod admin;
#[path = "../../../client/tour/answer.rs"]
mod answer;
#[path = "../../../client/tour/files.rs"]
mod files;
#[path = "../../../client/tour/publish.rs"]
mod publish;
#[path = "../../../client/tour/request.rs"]
mod request;
#[path = "../../../client/tour/rooms.rs"]
mod rooms;
#[path = "../../../client/tour/state.rs"]
mod state;
#[path = "../../../client/tour/subscribe.rs"]
mod subscribe;
#[path = "../../../client/tour/work.rs"]
mod work;

use unibus_client::proto::files::Identity;
use unibus_client::proto::v1::DeviceKind;
use unibus_client::{Platform, TokioPlatform};

use super::bus::connect;
use crate::node::Node;

#[test]
fn the_examples_of_the_front_page_run() {
    let node = Node::start();
    tokio::runtime::Runtime::new().unwrap().block_on(Box::pin(take_tour(&node)));
}

async fn take_tour(node: &Node) {
    let bus = connect(node).await;
    let fill = |bytes: &mut [u8]| TokioPlatform::without_tls().fill_random(bytes);
    let carol = Identity::generate("carol".parse().unwrap(), DeviceKind::Service, 1, fill);
    assert!(admin::hire(&bus, &carol.public_card()).await.unwrap().contains(&"carol".to_owned()));
    assert_eq!(rooms::open_room(&bus, "carol").await.unwrap(), 3);

    assert!(publish::place_orders(&bus).await.unwrap().duplicate);
    assert_eq!(subscribe::read_orders(&bus).await.unwrap(), ["tea", "coffee"]);
    work::bill_orders(&bus).await.unwrap();
    let backlog = bus.backlog("shop.orders", "billing").await.unwrap();
    assert_eq!((backlog.undelivered, backlog.running, backlog.waiting, backlog.dead), (0, 0, 0, 0));

    bus.create_room("shop.invoices").await.unwrap();
    let mut job = unibus_client::testing::job("tea");
    for delivery in [1, 2] {
        job.deliveries = delivery;
        answer::invoice(bus.clone(), job.clone()).await.unwrap();
    }
    let invoices = bus.read("shop.invoices", unibus_client::Start::Earliest, 10).await.unwrap().messages;
    assert_eq!(invoices.iter().map(|opened| &opened.message.body).collect::<Vec<_>>(), ["tea, billed in attempt 1"]);

    assert_eq!(request::shout(&bus).await.unwrap(), "HELLO");
    assert_eq!(files::copy_invoice(&bus).await.unwrap(), b"2 drinks");

    state::change_price(&bus).await.unwrap();
    let price = bus.state("shop.orders").await.unwrap().get("price.tea").await.unwrap().unwrap();
    assert_eq!(price.value().unwrap(), "350");
}
