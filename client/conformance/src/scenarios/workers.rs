//! Workers and their handlers.

use std::time::Duration;

use serde_json::{Value, json};

use super::jobs::{consumer_has, jobs_of, until_empty};
use crate::check::{Checked, require, same, same_list};
use crate::ops::{self, Kind, NEVER_MS, numbered, text, texts, with};
use crate::suite::Sdk;

/// An ack wait that soon runs out, but in which a worker on a busy machine can still extend it.
const SHORT_ACK_WAIT_MS: u64 = 4_000;

fn sorted(mut texts: Vec<String>) -> Vec<String> {
    texts.sort();
    texts
}

pub async fn workers(sdk: &Sdk<'_>) -> Checked {
    let first = sdk.connect(sdk.service).await?;
    let second = sdk.connect(sdk.service).await?;
    let encrypted = sdk.room(&first, Kind::Encrypted, &[]).await?;
    first.call(ops::publish_many(&encrypted, "early", 20)).await?;

    let work = with(ops::work(&sdk.subject(">"), 4), json!({ "delay_ms": 20 }));
    let calls = [&first, &second].map(|driver| (driver, driver.begin(work.clone())));
    sdk.drained(&encrypted, 0).await?;
    let plaintext = sdk.room(&first, Kind::Plaintext, &[]).await?;
    first.call(ops::publish_many(&plaintext, "late", 20)).await?;
    sdk.drained(&plaintext, 0).await?;

    let mut jobs = Vec::new();
    for (driver, call) in calls {
        let ending = driver.cancel(call).await?;
        ending.ok()?;
        jobs.extend(ending.items("job"));
    }
    jobs.sort_by_key(|job| (job["subject"].to_string(), job["sequence"].as_u64()));
    let mut expected = Vec::new();
    for (room, prefix) in [(&encrypted, "early"), (&plaintext, "late")] {
        for (body, sequence) in numbered(prefix, 20).iter().zip(1..) {
            expected.push(json!({ "subject": room, "sequence": sequence, "deliveries": 1, "body": ops::encode(body) }));
        }
    }
    same_list("the jobs of both workers", &jobs, &expected)
}

pub async fn failing_jobs(sdk: &Sdk<'_>) -> Checked {
    let driver = sdk.connect(sdk.service).await?;
    let room = sdk.room(&driver, Kind::Encrypted, &[]).await?;
    let bodies = ["raise door-code-4711", "dead", "hang", "fine"];
    for body in bodies {
        driver.publish(&room, body).await?;
    }

    // With one handler, the last job runs only if the hanging one gives up its place.
    let call = driver.begin(with(ops::work(&room, 1), json!({ "timeout_ms": 2_000, "deliveries_max": 2 })));
    sdk.drained(&room, 3).await?;
    let ending = driver.cancel(call).await?;
    ending.ok()?;

    let jobs = ending.items("job");
    let deliveries_of = |body: &str| -> Value {
        jobs.iter().filter(|job| text(job) == body).map(|job| job["deliveries"].clone()).collect()
    };
    same(&format!("deliveries of {bodies:?}"), json!(bodies.map(deliveries_of)), json!([[1, 2], [1], [1, 2], [1]]))?;
    let dead = &sdk.ctl(&format!("consumer dead list {room} workers")).await?["messages"];
    same("the dead letters", [0, 1, 2].map(|index| &dead[index]["sequence"]), [&1, &2, &3])?;
    let reason = dead[0]["reason"].as_str().unwrap_or_default();
    require(reason.contains("door-code-4711"), format!("found the reason {reason:?}, expected the error's text"))?;
    let letters = driver.call(json!({ "op": "dead_letters", "filter": room, "consumer": "workers" })).await?;
    same("the reason that the SDK lists", &letters["letters"][0]["reason"], reason)
}

pub async fn slow_job(sdk: &Sdk<'_>) -> Checked {
    let driver = sdk.connect(sdk.service).await?;
    let room = sdk.room(&driver, Kind::Encrypted, &[]).await?;
    driver.publish(&room, "slow").await?;

    // The free handler would get the job again if its ack wait ran out.
    let slow = json!({ "ack_wait_ms": SHORT_ACK_WAIT_MS, "delay_ms": SHORT_ACK_WAIT_MS * 7 / 4 });
    let mut call = driver.begin(with(ops::work(&room, 2), slow));
    call.item("job").await?;
    call.stays_silent(Duration::from_millis(SHORT_ACK_WAIT_MS * 3 / 2)).await?;
    sdk.drained(&room, 0).await?;

    let ending = driver.cancel(call).await?;
    ending.ok()?;
    same("further deliveries", ending.items("job").len(), 0)
}

pub async fn fetch_ahead(sdk: &Sdk<'_>) -> Checked {
    let first = sdk.connect(sdk.service).await?;
    let second = sdk.connect(sdk.service).await?;
    let room = sdk.room(&first, Kind::Encrypted, &[]).await?;
    first.call(ops::publish_many(&room, "early", 40)).await?;
    first.publish(&room, "hang").await?;
    first.call(ops::publish_many(&room, "late", 40)).await?;

    // The ack wait never runs out, so the second worker gets only the jobs that the first has left or given back.
    let work = with(ops::work(&room, 1), json!({ "ack_wait_ms": NEVER_MS }));
    let mut hanging = first.begin(work.clone());
    let early = hanging.items("job", 41).await?;
    same("the last job of the first worker", text(&early[40]), "hang")?;

    let late = second.begin(work).items("job", 40).await?;
    same("the jobs of the second worker", sorted(texts(&late)), sorted(numbered("late", 40)))?;
    require(late.iter().all(|job| job["deliveries"] == 1), format!("waiting used up a delivery: {}", json!(late)))?;
    hanging.stays_silent(Duration::from_millis(100)).await?;
    first.kill().await
}

pub async fn stopped_worker(sdk: &Sdk<'_>) -> Checked {
    let driver = sdk.connect(sdk.service).await?;
    let room = sdk.room(&driver, Kind::Encrypted, &[]).await?;
    driver.call(ops::publish_many(&room, "job", 10)).await?;

    // The ack wait never runs out, so the next worker gets only the jobs that this one has left or given back.
    let work = with(ops::work(&room, 2), json!({ "ack_wait_ms": NEVER_MS }));
    let mut call = driver.begin(with(work.clone(), json!({ "delay_ms": 2_000 })));
    let mut done = call.items("job", 2).await?;
    let ending = driver.cancel(call).await?;
    ending.ok()?;
    done.extend(ending.items("job"));
    require(done.len() < 10, "the worker went on to the last job after it was stopped")?;
    driver.kill().await?;

    let next = sdk.connect(sdk.service).await?;
    let mut call = next.begin(work);
    done.extend(call.items("job", 10 - done.len()).await?);
    sdk.drained(&room, 0).await?;
    require(done.iter().all(|job| job["deliveries"] == 1), format!("the stop used up a delivery: {}", json!(done)))?;
    same("the jobs of both workers", sorted(texts(&done)), numbered("job", 10))
}

pub async fn closed_worker(sdk: &Sdk<'_>) -> Checked {
    for kind in [Kind::Plaintext, Kind::Encrypted] {
        let driver = sdk.connect(sdk.service).await?;
        let room = sdk.room(&driver, kind, &[]).await?;
        driver.publish(&room, "running").await?;
        let mut call = driver.begin(with(ops::work(&room, 1), json!({ "ack_wait_ms": NEVER_MS, "delay_ms": 1_500 })));
        call.item("job").await?;

        driver.call(json!({ "op": "close", "timeout_ms": 60_000 })).await?;
        driver.kill().await?;

        consumer_has(sdk, &room, json!({ "backlog": 0, "unacked": 0, "waiting": 0, "dead": 0 })).await?;
    }
    Ok(())
}

pub async fn in_order(sdk: &Sdk<'_>) -> Checked {
    let first = sdk.connect(sdk.service).await?;
    let second = sdk.connect(sdk.service).await?;
    let work = |room: &str| until_empty(room, json!({ "in_order": true }));
    for kind in [Kind::Plaintext, Kind::Encrypted] {
        let room = sdk.room(&first, kind, &[]).await?;
        for body in ["retry 700", "update", "dead", "delete"] {
            first.publish(&room, body).await?;
        }
        let expected = ["retry 700", "retry 700", "update", "dead", "delete"];
        same("the order of the jobs", texts(&jobs_of(&first, work(&room)).await?), expected)?;

        // The order outlasts the worker whose job has failed.
        first.publish(&room, "retry 3000").await?;
        first.publish(&room, "later").await?;
        let mut call = first.begin(work(&room));
        let mut jobs = vec![call.item("job").await?];
        jobs.extend(first.cancel(call).await?.items("job"));
        jobs.extend(jobs_of(&second, work(&room)).await?);
        same("the order across workers", texts(&jobs), ["retry 3000", "retry 3000", "later"])?;
    }
    Ok(())
}

pub async fn killed_worker(sdk: &Sdk<'_>) -> Checked {
    let driver = sdk.connect(sdk.service).await?;
    let room = sdk.room(&driver, Kind::Encrypted, &[]).await?;
    driver.call(ops::publish_many(&room, "job", 6)).await?;

    // No handler returns, so exactly as many jobs begin as may run in parallel.
    let work = with(ops::work(&room, 4), json!({ "ack_wait_ms": SHORT_ACK_WAIT_MS }));
    let mut call = driver.begin(with(work.clone(), json!({ "delay_ms": NEVER_MS })));
    let begun = texts(&call.items("job", 4).await?);
    call.stays_silent(Duration::from_secs(1)).await?;
    driver.kill().await?;

    let next = sdk.connect(sdk.service).await?;
    let jobs = next.begin(work).items("job", 6).await?;
    sdk.drained(&room, 0).await?;
    same("the jobs of the next worker", sorted(texts(&jobs)), numbered("job", 6))?;
    let is_counted = |job: &Value| !begun.contains(&text(job)) || job["deliveries"].as_u64() > Some(1);
    require(jobs.iter().all(is_counted), format!("a repeated job counts as a first delivery: {}", json!(jobs)))
}
