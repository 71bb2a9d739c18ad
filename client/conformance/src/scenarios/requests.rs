//! Requests and services.

use std::time::{Duration, Instant};

use futures::future::try_join_all;
use serde_json::json;

use crate::check::{Checked, eventually, require, same};
use crate::driver::Driver;
use crate::ops::{self, Kind, numbered, text, texts, with};
use crate::suite::{Sdk, Trial};

/// More requests at a time than a service has handlers.
const CONCURRENT: usize = 6;

pub async fn requests(trial: &Trial<'_>) -> Checked {
    let callers: Vec<_> = trial.sdks.iter().map(|sdk| sdk.person).collect();
    let serve = async |sdk: &Sdk| {
        let driver = sdk.connect(sdk.service).await?;
        let room = sdk.room(&driver, Kind::Ephemeral, &callers).await?;
        let service = driver.serve(&room).await?;
        let answer = sdk.cluster.ctl(sdk.person, &format!("request {room} hello")).await?;
        same("the answer to unibusctl", answer.trim(), "HELLO")?;
        Ok((driver, room, service))
    };
    let services = trial.each(serve).await;

    let call = async |sdk: &Sdk| {
        let driver = sdk.connect(sdk.person).await?;
        for (_, (_, room, _)) in &services {
            let reply = driver.call(ops::request(room, "raise door-code-4711")).await?;
            same(&format!("an error, after the handler in {room} has raised"), &reply["service_error"], true)?;
            let reason = reply["reason"].as_str().ok_or("the service's error has no reason")?;
            let complaint = format!("found the reason {reason:?} in {room}, expected the error's text");
            require(reason.contains("door-code-4711"), complaint)?;
            let questions = numbered(sdk.language, CONCURRENT);
            try_join_all(questions.iter().map(|question| ask(&driver, room, question))).await?;
        }
        Ok(())
    };
    trial.each(call).await;

    for (sdk, (driver, _, service)) in services {
        if let Err(failure) = driver.cancel(service).await.and_then(|ending| ending.ok()) {
            sdk.fail(failure);
        }
    }
    Ok(())
}

pub async fn default_timeout(sdk: &Sdk<'_>) -> Checked {
    let driver = sdk.connect(sdk.service).await?;
    let room = sdk.room(&driver, Kind::Ephemeral, &[]).await?;

    let begun = Instant::now();
    driver.refuses(json!({ "op": "request", "room": room, "body": "" }), &["NO_REPLIER"]).await?;

    let taken = begun.elapsed();
    require((9..25).contains(&taken.as_secs()), format!("the request took {taken:?}, expected 10 s"))
}

pub async fn no_replier(sdk: &Sdk<'_>) -> Checked {
    let driver = sdk.connect(sdk.service).await?;
    for kind in [Kind::Ephemeral, Kind::Encrypted] {
        let room = sdk.room(&driver, kind, &[]).await?;
        let hurried = with(ops::request(&room, "hurry"), json!({ "fail_fast": true, "timeout_ms": ops::NEVER_MS }));
        let error = driver.refuses(hurried.clone(), &["NO_REPLIER"]).await?;
        same("happened, without a service", &error["happened"], "none")?;
        same("retry, without a service", &error["retry"], "safe")?;

        let mut patient = driver.begin(ops::request(&room, "wait"));
        patient.stays_silent(Duration::from_secs(1)).await?;
        let service = driver.serve(&room).await?;
        same("the answer of a service that has started late", text(&patient.end().await?.ok()?), "WAIT")?;
        same("the answer to a request that fails fast", text(&driver.call(hurried.clone()).await?), "HURRY")?;

        driver.cancel(service).await?.ok()?;
        driver.refuses(hurried, &["NO_REPLIER"]).await?;
    }
    Ok(())
}

pub async fn streamed_replies(trial: &Trial<'_>) -> Checked {
    let callers: Vec<_> = trial.sdks.iter().map(|sdk| sdk.person).collect();
    let serve = async |sdk: &Sdk| {
        let driver = sdk.connect(sdk.service).await?;
        let room = sdk.room(&driver, Kind::Ephemeral, &callers).await?;
        let mut service = driver.begin(json!({ "op": "serve", "room": room, "parallel": 4, "in_parts": true }));
        service.item("ready").await?;
        Ok((driver, room, service))
    };
    let services = trial.each(serve).await;

    let call = async |sdk: &Sdk| {
        let driver = sdk.connect(sdk.person).await?;
        for (_, (_, room, _)) in &services {
            let stream = |question| driver.begin(with(ops::request(room, question), json!({ "in_parts": true }))).end();
            let whole = stream("one two three").await?;
            same(&format!("the reply in {room}"), text(&whole.ok()?), "ONETWOTHREE")?;
            same(&format!("the parts in {room}"), texts(&whole.items("part")).concat(), "ONETWOTHREE")?;
            same(&format!("a plain request in {room}"), text(&driver.call(ops::request(room, "a b")).await?), "AB")?;

            // A failure carries no answer, so this part has come on its own. On a busy machine it may be overtaken.
            let shows_part = async || {
                let failed = stream("one raise").await?;
                same(&format!("an error, after a part in {room}"), &failed.ok()?["service_error"], true)?;
                Ok(texts(&failed.items("part")) == ["ONE"])
            };
            eventually(&format!("a part in {room} arrives before its handler ends"), shows_part).await?;
        }
        Ok(())
    };
    trial.each(call).await;
    Ok(())
}

pub async fn direct_requests(trial: &Trial<'_>) -> Checked {
    let callers: Vec<_> = trial.sdks.iter().map(|sdk| sdk.person).collect();
    let serve = async |sdk: &Sdk| {
        let driver = sdk.connect(sdk.service).await?;
        let room = sdk.room(&driver, Kind::Ephemeral, &callers).await?;
        let service = driver.serve(&room).await?;
        Ok((driver, room, service))
    };
    let services = trial.each(serve).await;

    let call = async |sdk: &Sdk| {
        let driver = sdk.connect(sdk.person).await?;
        for (_, (_, room, _)) in &services {
            // On a busy machine, an invitation may expire before the next request.
            let what = format!("a request to {room} takes two messages");
            eventually(&what, async || skips_search(&driver, room).await).await?;
        }
        Ok(())
    };
    trial.each(call).await;
    Ok(())
}

/// Makes two requests, and returns whether a subscriber sees only a question and a reply for the second.
async fn skips_search(driver: &Driver, room: &str) -> Checked<bool> {
    let mut subscriber = driver.follow(room, "latest").await?;
    ask(driver, room, "first").await?;
    let reply = driver.call(with(ops::request(room, "second"), json!({ "details": true }))).await?;
    same(&format!("the answer in {room}"), text(&reply), "SECOND")?;
    let id = reply["headers"]["unibus-reply"].as_str().ok_or("the reply has no request id")?;

    let mut steps = Vec::new();
    while !steps.contains(&"reply") || !steps.contains(&"request") {
        let message = subscriber.item("message").await?;
        require(message["unreadable"].is_null(), format!("a subscriber of {room} cannot read {message}"))?;
        for step in ["ask", "offer", "request", "direct", "reply"] {
            if message["headers"][format!("unibus-{step}")] == id {
                steps.push(step);
            }
        }
    }
    driver.cancel(subscriber).await?;
    steps.sort_unstable();
    Ok(steps == ["direct", "reply", "request"])
}

/// Sends a request to a driver's service, and checks the answer.
pub async fn ask(driver: &Driver, room: &str, question: &str) -> Checked {
    let reply = driver.call(ops::request(room, question)).await?;
    same(&format!("the answer in {room}"), text(&reply), question.to_uppercase())
}
