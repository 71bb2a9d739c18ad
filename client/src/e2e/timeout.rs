//! The time limit of steps that reading and publishing can do without, such as a key request or an upload to the key
//! backup.

use std::time::Duration;

use futures::future::{Either, select};

use crate::{Client, Error, ErrorCode};

/// The time limit of a step, before network round trips are added. It is short, because messages wait meanwhile.
const SHORT_TIMEOUT: Duration = Duration::from_secs(2);
/// The number of round trips that are added to [`SHORT_TIMEOUT`]: one for each call that a key request or its answer
/// may need.
const ROUND_TRIPS: u32 = 5;

/// Runs `step` with a time limit far below the client's. Fails with `OVERLOADED` when the time is up.
pub(crate) async fn with_short_timeout<T>(
    client: &Client,
    step: impl Future<Output = Result<T, Error>>,
) -> Result<T, Error> {
    let patience = SHORT_TIMEOUT + ROUND_TRIPS * client.core.nodes().round_trip();
    match select(Box::pin(step), client.core.platform.sleep(patience)).await {
        Either::Left((result, _)) => result,
        Either::Right(_) => Err(Error::new(ErrorCode::Overloaded, "the letter was not stored in time")),
    }
}
