//! Stores `report.pdf` and fetches it as `fetched.pdf`: `cargo run -p unibus-client --example files`.
//!
//! It needs the profile `dev` and the room `team.chat`.

use tokio::fs::File;
use tokio::io::AsyncWriteExt;
use unibus_client::Unibus;

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let bus = Unibus::connect("dev").await?;
    let stored = bus.put_file("team.chat", "report.pdf", File::open("report.pdf").await?).await?;

    let mut file = bus.get_file("team.chat", stored.sequence.0).await?;
    let mut copy = File::create_new("fetched.pdf").await?;
    while let Some(piece) = file.next().await? {
        copy.write_all(&piece).await?;
    }
    Ok(copy.flush().await?)
}
