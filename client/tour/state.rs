use std::time::Duration;

use unibus_client::state::When;
use unibus_client::{BoxError, Unibus};

pub async fn change_price(bus: &Unibus) -> Result<(), BoxError> {
    let state = bus.state("shop.orders").await?;
    let lock = state.lock("prices").await?;
    state.put("price.tea", "350").fence(lock.fence()).await?;
    lock.release().await?;

    state.schedule("stocktaking", When::every(Duration::from_secs(86_400)), "count").await?;
    Ok(())
}
