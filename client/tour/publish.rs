use unibus_client::{Ack, Error, Unibus};

pub async fn place_orders(bus: &Unibus) -> Result<Ack, Error> {
    let publisher = bus.publisher("shop.orders").await?;
    publisher.send("tea").await?;
    publisher.send_with_id("order-17", "coffee").await?;
    // The answer is that of the first attempt, with `duplicate` set.
    publisher.send_with_id("order-17", "coffee").await
}
