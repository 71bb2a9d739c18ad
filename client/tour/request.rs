use std::time::Duration;

use unibus_client::{BoxError, Unibus};

pub async fn shout(bus: &Unibus) -> Result<String, BoxError> {
    bus.create_room("rpc.upper").await?;
    let service = bus.serve("rpc.upper").await?;
    let serving = service.run(|request| async move { str::from_utf8(&request.message.body).map(str::to_uppercase) });

    let reply = tokio::select! {
        ended = serving => return Err(format!("the service has ended: {ended:?}").into()),
        reply = bus.request("rpc.upper", "hello", Duration::from_secs(30)) => reply?,
    };
    Ok(String::from_utf8(reply.message.body.into())?)
}
