//! Serves requests and sends one to itself: `cargo run -p unibus-client --example upper`.
//!
//! It needs the profile `dev` and the room `rpc.upper`.

#![allow(clippy::disallowed_methods, reason = "an application runs on Tokio directly")]

use unibus_client::Unibus;

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let bus = Unibus::connect("dev").await?;
    let service = bus.serve("rpc.upper").await?.parallel(8);
    tokio::spawn(service.run(|request| async move { str::from_utf8(&request.message.body).map(str::to_uppercase) }));

    let reply = bus.request("rpc.upper", "hello", None).await?;
    println!("{}", String::from_utf8_lossy(&reply.message.body));
    Ok(())
}
