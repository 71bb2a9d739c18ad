//! Clients that are far from the nodes, or on a slow line.

use std::time::Duration;

use serde_json::json;

use super::files;
use super::requests::ask;
use crate::check::{Checked, require, same, same_list};
use crate::line::Line;
use crate::ops::{self, BODY_MAX, Kind, encode, noise, numbered, texts, with};
use crate::suite::{Sdk, Trial};

const ROUND_TRIP: Duration = Duration::from_millis(150);
/// With a round trip for each, this many messages would take a minute.
const MESSAGES: usize = 400;

pub async fn distance(trial: &Trial<'_>) -> Checked {
    trial.cluster.put_behind(&Line::new(ROUND_TRIP, 100_000_000)).await?;
    trial.each(async |sdk| from_afar(sdk).await).await;
    Ok(())
}

async fn from_afar(sdk: &Sdk<'_>) -> Checked {
    let writer = sdk.connect(sdk.service).await?;
    let reader = sdk.connect(sdk.person).await?;
    for kind in [Kind::Plaintext, Kind::Encrypted] {
        let room = sdk.room(&writer, kind, &[sdk.person]).await?;
        let mut live = reader.follow(&room, "latest").await?;
        let result = writer.call(ops::publish_many(&room, "far", MESSAGES)).await?;
        let seconds = result["seconds"].as_f64().ok_or("publish_many: found no seconds")?;
        let complaint = format!("{MESSAGES} messages to {room} took {seconds:.1} s, so they waited for each other");
        require(seconds < ROUND_TRIP.as_secs_f64() * MESSAGES as f64 / 2.0, complaint)?;
        same_list("the messages", &texts(&live.items("message", MESSAGES).await?), &numbered("far", MESSAGES))?;

        let worker = writer.begin(ops::work(&room, 32));
        sdk.drained(&room, 0).await?;
        same("the number of deliveries", writer.cancel(worker).await?.items("job").len(), MESSAGES)?;
        files::get(sdk, &reader, &files::put(sdk, &writer, &room, BODY_MAX).await?).await?;
    }
    let room = sdk.room(&writer, Kind::Ephemeral, &[sdk.person]).await?;
    writer.serve(&room).await?;
    ask(&reader, &room, "hello").await
}

pub async fn slow_line(trial: &Trial<'_>) -> Checked {
    // The largest message takes 8 s, which is longer than every timeout of an attempt.
    let line = Line::new(ROUND_TRIP, 1_000_000);
    trial.cluster.put_behind(&line).await?;

    // The languages take turns, because the line counts the bytes of all its connections.
    for sdk in &trial.sdks {
        if let Err(failure) = Box::pin(cross_slowly(sdk, &line)).await {
            sdk.fail(failure);
        }
    }
    Ok(())
}

async fn cross_slowly(sdk: &Sdk<'_>, line: &Line) -> Checked {
    let driver = sdk.connect(sdk.service).await?;
    let room = sdk.room(&driver, Kind::Encrypted, &[]).await?;
    let body = noise(BODY_MAX);

    crosses_once(line, "a published message", driver.publish(&room, &body)).await?;
    let messages = crosses_once(line, "a received message", driver.read(&room)).await?;
    require(messages.len() == 1 && messages[0]["body"] == encode(&body), "the message has changed on the way")?;

    // The download outlasts the ack wait, and the only delivery must survive that.
    let mut worker = driver.begin(with(ops::work(&room, 1), json!({ "ack_wait_ms": 4_000, "deliveries_max": 1 })));
    crosses_once(line, "a job", worker.item("job")).await?;
    sdk.drained(&room, 0).await?;
    driver.cancel(worker).await?.ok()?;

    let file = crosses_once(line, "a stored file", files::put(sdk, &driver, &room, BODY_MAX)).await?;
    crosses_once(line, "a fetched file", files::get(sdk, &driver, &file)).await
}

/// Awaits the transfer of [`BODY_MAX`] bytes, and checks that it went over the line without being repeated.
async fn crosses_once<T>(line: &Line, what: &str, transfer: impl Future<Output = Checked<T>>) -> Checked<T> {
    let before = line.carried();
    let result = transfer.await?;
    let carried = line.carried() - before;
    let complaint = format!("{what} of {BODY_MAX} bytes put {carried} bytes on the line");
    require((BODY_MAX..BODY_MAX * 5 / 4).contains(&carried), complaint)?;
    Ok(result)
}
