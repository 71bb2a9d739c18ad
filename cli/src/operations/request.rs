//! Sends a request to one of the programs that serve a room.

use unibus_client::{Error, Reason, Received, RequestOptions};
use unibus_proto::code::ErrorCode;
use unibus_proto::subject::Subject;

use crate::base::exit::{Failure, Happened, Result};
use crate::base::input::SizeLimit;
use crate::base::stop::interrupted;
use crate::operations::Context;
use crate::session::bus;

/// Sends `question` to a replier in `room`, and returns the reply. `show` is called with each part of the reply as it
/// arrives. A reply that reports a failure is an error. With `fail_fast`, it waits for no replier to start.
pub async fn request(
    cx: &Context,
    room: &Subject,
    question: Vec<u8>,
    fail_fast: bool,
    show: impl FnMut(&[u8]),
) -> Result<Received> {
    let step = format!("request to {room}");
    SizeLimit::MESSAGE.check(&question).map_err(|failure| failure.during(&step))?;
    let bus = bus(cx.client.clone())?;
    let options = RequestOptions::from(cx.global.timeout).fail_fast(fail_fast);
    let ask = Box::pin(bus.request_in_parts(room.as_str(), question, options, show));
    let reply = tokio::select! {
        reply = ask => reply,
        () = interrupted() => return Err(Failure::interrupted()),
    };
    let reply = reply.map_err(|error| with_request_remedy(request_failure(error, &step), room))?;
    Ok(reply.message)
}

/// Converts the error of a request, which was made during `step`.
pub fn request_failure(error: Error, step: &str) -> Failure {
    match error.code {
        // The service has answered, so the outcome is not in doubt, but its handler may have done a part of the work.
        ErrorCode::ServiceFailed => Failure { happened: Happened::Partly, ..Failure::of_error(error.clone()) },
        _ => Failure::from(error).during_once(step),
    }
}

fn with_request_remedy(failure: Failure, room: &Subject) -> Failure {
    match failure.code.parse() {
        Ok(ErrorCode::Invalid) if failure.reasons.has(Reason::RoomHasConsumers) => failure.remedy(
            "create an ephemeral room with `unibusctl room create SUBJECT --ephemeral`, and use it for `reply` and \
             `request`",
        ),
        Ok(ErrorCode::NoReplier | ErrorCode::Overloaded) => {
            failure.remedy(format!("start a replier with: unibusctl reply {room} -- COMMAND"))
        }
        _ => failure,
    }
}
