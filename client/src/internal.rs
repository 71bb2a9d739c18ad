//! What the C library, `unibusctl` and the tests of this repository need beyond the public API. It promises nothing:
//! any release may change or remove these items.

use std::time::Duration;

use unibus_proto::v1::Room;

pub use crate::error::doubt::allows_unknown_outcome;
use crate::transport::retries;
use crate::{Error, ErrorCode, Message, Platform, Reply, Unibus};

/// Returns the error of a call that has failed with `error` after its first steps may have taken effect.
pub fn after_partial_effect(error: Error) -> Error {
    error.after_partial_effect()
}

/// Returns the code of the last failure of a call, also if the call's own code is `OUTCOME_UNKNOWN`.
pub fn last_code(error: &Error) -> ErrorCode {
    error.last_code()
}

/// Like [`Unibus::request`], but sends nothing to a room that `check` refuses. That takes no lookup: `check` gets the
/// room as it was when the first request opened it. Its last call is for the room of the reply.
pub async fn request_if<P: Platform>(
    bus: &Unibus<P>,
    room: &str,
    check: impl Fn(&Room) -> Result<(), Error>,
    question: Message,
    patience: Duration,
) -> Result<Reply, Error> {
    bus.request_if(room, check, question, patience, |_| {}).await
}

/// Retries the calls of a future no longer than those of a fetch, or of a request for a lock, with this `wait`.
pub fn within_wait<P: Platform, F: Future>(
    bus: &Unibus<P>,
    wait: Duration,
    calls: F,
) -> impl Future<Output = F::Output> {
    retries::until(retries::end_of_wait(&bus.client.core.platform, wait), calls)
}
