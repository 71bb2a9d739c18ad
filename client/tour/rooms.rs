use unibus_client::proto::v1::RoomRole;
use unibus_client::{Error, Unibus};

pub async fn open_room(bus: &Unibus, colleague: &str) -> Result<usize, Error> {
    bus.create_room("shop.orders").await?;
    bus.add_member("shop.orders", colleague, RoomRole::Member).await?.history?;
    Ok(bus.members("shop.orders").await?.len())
}
