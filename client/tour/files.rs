use unibus_client::{Error, Unibus};

pub async fn copy_invoice(bus: &Unibus) -> Result<Vec<u8>, Error> {
    let stored = bus.put_file("shop.orders", "invoice.txt", &b"2 drinks"[..]).await?;

    let mut file = bus.get_file("shop.orders", stored.sequence.0).await?;
    let mut content = Vec::new();
    while let Some(piece) = file.next().await? {
        content.extend_from_slice(&piece);
    }
    Ok(content)
}
