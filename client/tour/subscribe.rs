use unibus_client::{Error, Unibus};

pub async fn read_orders(bus: &Unibus) -> Result<Vec<String>, Error> {
    let mut messages = bus.subscribe("shop.>").from_earliest().until_end().await?;
    let mut orders = Vec::new();
    while let Some(message) = messages.next().await {
        orders.push(String::from_utf8_lossy(&message?.body).into_owned());
    }
    Ok(orders)
}
