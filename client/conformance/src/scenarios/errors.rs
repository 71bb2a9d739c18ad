//! Bad input, and calls that are cut short.

use std::time::Duration;

use serde_json::{Value, json};
use tokio::net::TcpListener;

use crate::check::{Checked, require, same, same_list};
use crate::cluster::NODES;
use crate::driver::Driver;
use crate::ops::{self, BODY_MAX, Kind, numbered, texts, with};
use crate::suite::{Sdk, Trial};

pub async fn credentials(sdk: &Sdk<'_>) -> Checked {
    let connect = json!({ "op": "connect" });
    let bundle = sdk.service.bundle.as_deref().unwrap_or_default();
    let codes = ["INVALID", "UNAUTHENTICATED"];

    let driver = sdk.spawn(&[])?;
    let error = driver.refuses(connect.clone(), &codes).await?;
    let has_advice = ["unibusctl ", "unibus-node ", "UNIBUS_"].iter().any(|advice| error.to_string().contains(advice));
    require(has_advice, format!("no credentials: expected a command or a variable in {error}"))?;
    driver.exit().await?;

    // A named profile never falls back on the environment, which may hold another user.
    let driver = sdk.spawn(&[("UNIBUS_CREDENTIALS", bundle)])?;
    let error = driver.refuses(json!({ "op": "connect", "profile": "misspelt" }), &codes).await?;
    require(error.to_string().contains("misspelt"), format!("expected the name of the profile in {error}"))?;

    let truncated = &bundle[..bundle.len() / 2];
    let error = sdk.spawn(&[("UNIBUS_CREDENTIALS", truncated)])?.refuses(connect.clone(), &codes).await?;
    let said = format!("{error}{}", std::fs::read_to_string(sdk.log())?);
    require(!said.contains(&truncated[truncated.len() - 24..]), "the error or the log quotes the secret bundle")?;

    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let address = listener.local_addr()?.to_string();
    let driver = sdk.spawn(&[("UNIBUS_CREDENTIALS", bundle), ("UNIBUS_NODES", &address)])?;
    let hang_up = async { while listener.accept().await.is_ok() {} };
    let error = tokio::select! {
        error = driver.refuses(with(connect.clone(), json!({ "timeout_ms": 1_000 })), &["UNREACHABLE"]) => error?,
        () = hang_up => return Err("the listener that stands for a dead node has failed".into()),
    };
    same("retry and happened without a node", [&error["retry"], &error["happened"]], ["safe", "none"])?;

    let driver = sdk.spawn_in(&sdk.person.home, &[])?;
    same("the user of the only profile", &driver.call(connect).await?["user"], &sdk.person.name)
}

pub async fn bad_input(sdk: &Sdk<'_>) -> Checked {
    let driver = sdk.connect(sdk.service).await?;
    for subject in ["", "two words", "a..b", "wild.*"] {
        driver.refuses(ops::ensure_room(subject, Kind::Encrypted), &["INVALID"]).await?;
    }
    driver.refuses(ops::subscribe("a.>.b", "earliest", true), &["INVALID"]).await?;

    let many_headers: Value = numbered("name", 65).into_iter().map(|name| (name, "value")).collect();
    for kind in [Kind::Plaintext, Kind::Encrypted] {
        let room = sdk.room(&driver, kind, &[]).await?;
        let bad = [
            ops::publish(&room, vec![b'x'; BODY_MAX + 1]),
            with(ops::publish(&room, "bad"), json!({ "headers": many_headers })),
            ops::publish_once(&room, &"x".repeat(1_025), "bad"),
        ];

        let load = driver.begin(with(ops::publish_many(&room, "good", 100), json!({ "in_flight": 8 })));
        for call in bad.map(|request| driver.begin(request)) {
            let error = call.end().await?.error(&["INVALID"])?;
            same("retry and happened of a bad message", [&error["retry"], &error["happened"]], ["never", "none"])?;
        }
        load.end().await?.ok()?;
        driver.publish(&room, "good-100").await?;
        same_list(&format!("the messages of {room}"), &texts(&sdk.stored(&room).await?), &numbered("good", 101))?;
    }
    Ok(())
}

pub async fn timeouts(trial: &Trial<'_>) -> Checked {
    // Far below the time for which the drivers retry other calls.
    const LIMIT: Duration = Duration::from_secs(30);

    let prepare = async |sdk: &Sdk| {
        let driver = sdk.connect(sdk.service).await?;
        let room = sdk.room(&driver, Kind::Plaintext, &[]).await?;
        driver.call(ops::put(&room, "key", "opens the state")).await?;
        Ok((driver, room))
    };
    let prepared = trial.each(prepare).await;

    for node in 0..NODES {
        trial.cluster.kill(node).await?;
    }
    let call = async |_: &Sdk, (driver, room): &(Driver, String)| {
        let request = driver.begin(with(ops::request(room, "anybody?"), json!({ "timeout_ms": 1_000 })));
        let lock = driver.begin(with(ops::lock(room, "lock"), json!({ "wait_ms": 1_000 })));

        let error = request.within(LIMIT).end().await?.error(&["UNREACHABLE", "OVERLOADED"])?;
        same("retry and happened of an unsent request", [&error["retry"], &error["happened"]], ["safe", "none"])?;
        lock.within(LIMIT).end().await?.error(&["UNREACHABLE", "OUTCOME_UNKNOWN"]).map(drop)
    };
    trial.then(&prepared, call).await;
    trial.cluster.heal().await
}

pub async fn endings(sdk: &Sdk<'_>) -> Checked {
    cancel_calls(sdk).await?;
    close_with_messages_in_flight(sdk).await?;
    exit_with_calls_running(sdk).await
}

async fn cancel_calls(sdk: &Sdk<'_>) -> Checked {
    let driver = sdk.connect(sdk.service).await?;
    let room = sdk.room(&driver, Kind::SharedHistory, &[]).await?;
    let unanswered = driver.begin(ops::request(&sdk.room(&driver, Kind::Ephemeral, &[]).await?, "anybody?"));
    let idle = driver.follow(&room, "latest").await?;
    driver.cancel(idle).await?.error(&["CANCELLED"])?;
    driver.cancel(unanswered).await?.error(&["CANCELLED"])?;

    // The cancellation races with the answer, and the id makes the repetition safe either way.
    let once = ops::publish_once(&room, "id", "once");
    let ending = driver.cancel(driver.begin(once.clone())).await?;
    if ending.result.is_err() {
        ending.error(&["CANCELLED", "OUTCOME_UNKNOWN"])?;
    }
    driver.call(once).await?;
    same("messages after a cancelled publish", texts(&driver.read(&room).await?), ["once"])
}

async fn close_with_messages_in_flight(sdk: &Sdk<'_>) -> Checked {
    let driver = sdk.connect(sdk.service).await?;
    let room = sdk.room(&driver, Kind::Signed, &[]).await?;
    let bodies = numbered("closing", 30);
    let mut calls: Vec<_> = bodies.iter().map(|body| driver.begin(ops::publish(&room, body))).collect();
    calls.remove(0).end().await?.ok()?;
    driver.call(json!({ "op": "close", "timeout_ms": 60_000 })).await?;

    // A publish either began before `close`, which then waited for it, or it was refused.
    let mut acknowledged = vec![bodies[0].clone()];
    for (call, body) in calls.into_iter().zip(&bodies[1..]) {
        let ending = call.end().await?;
        if ending.result.is_ok() {
            acknowledged.push(body.clone());
        } else {
            ending.error(&["INVALID"])?;
        }
    }
    for request in [ops::publish(&room, "late"), ops::on_room("room", &room), ops::subscribe(&room, "latest", false)] {
        driver.refuses(request, &["INVALID"]).await?;
    }
    driver.exit().await?;

    let mut stored = texts(&sdk.stored(&room).await?);
    stored.sort();
    acknowledged.sort();
    same("the messages that are stored after close", stored, acknowledged)
}

async fn exit_with_calls_running(sdk: &Sdk<'_>) -> Checked {
    let driver = sdk.connect(sdk.service).await?;
    let room = sdk.room(&driver, Kind::Encrypted, &[]).await?;
    let hanging = driver.publish(&room, "hang").await?;
    driver.begin(ops::work(&room, 1)).item("job").await?;
    let mut live = driver.follow(&room, "latest").await?;
    driver.begin(with(ops::publish_many(&room, "n", 1_000_000), json!({ "in_flight": 16 })));
    live.item("message").await?;

    driver.exit().await?;

    let stored = texts(&sdk.stored(&room).await?).split_off(1);
    same_list("the messages that are stored after the exit", &stored, &numbered("n", stored.len()))?;
    let consumer = sdk.consumer(sdk.service, &room).await?;
    let is_open = consumer["acked_to"].as_u64().is_some_and(|first_open| first_open <= hanging);
    require(is_open && consumer["dead"] == 0, format!("the unfinished job was settled: {consumer}"))
}
