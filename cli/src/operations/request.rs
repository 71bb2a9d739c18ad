//! Sends a request to one of the programs that serve a room.

use unibus_client::{Reason, Received};
use unibus_proto::code::ErrorCode;
use unibus_proto::subject::Subject;

use crate::base::exit::{Failure, Result};
use crate::base::input::SizeLimit;
use crate::base::stop::interrupted;
use crate::operations::Context;
use crate::session::{During, bus};

/// Sends `question` to a replier in `room`, and returns the reply. `show` is called with each part of the reply as it
/// arrives. A reply that reports a failure is an error.
pub async fn request(cx: &Context, room: &Subject, question: Vec<u8>, show: impl FnMut(&[u8])) -> Result<Received> {
    let step = format!("request to {room}");
    SizeLimit::MESSAGE.check(&question).map_err(|failure| failure.during(&step))?;
    let bus = bus(cx.client.clone())?;
    let ask = Box::pin(bus.request_in_parts(room.as_str(), question, cx.global.timeout, show));
    let reply = tokio::select! {
        reply = ask => reply,
        () = interrupted() => return Err(Failure::interrupted()),
    };
    match reply {
        // Its message names the step already.
        Err(error) if error.code == ErrorCode::ServiceFailed => Err(error.into()),
        reply => Ok(reply.during(&step).map_err(|failure| with_request_remedy(failure, room))?.message),
    }
}

fn with_request_remedy(failure: Failure, room: &Subject) -> Failure {
    match failure.code.parse() {
        Ok(ErrorCode::Invalid) if Reason::RoomHasConsumers.is_in(&failure.message) => failure.remedy(
            "create an ephemeral room with `unibusctl room create SUBJECT --ephemeral`, and use it for `reply` and \
             `request`",
        ),
        Ok(ErrorCode::Overloaded) => failure.remedy(format!("start a replier with: unibusctl reply {room} -- COMMAND")),
        _ => failure,
    }
}
