//! The settings, backlog, dead letters and batches of a consumer.

use serde_json::{Value, json};

use super::jobs::{consumer_has, jobs_of, until_empty};
use crate::check::{Checked, same};
use crate::driver::Driver;
use crate::ops::{self, Kind, NEVER_MS, encode, texts, with};
use crate::suite::Sdk;

/// Returns a request about the consumer `workers`.
fn on(op: &str, filter: &str, fields: Value) -> Value {
    with(json!({ "op": op, "filter": filter, "consumer": "workers" }), fields)
}

/// Returns the numbers of jobs that are undelivered, running, waiting and dead.
async fn backlog(driver: &Driver, filter: &str) -> Checked<[Value; 4]> {
    let counts = driver.call(on("backlog", filter, json!({}))).await?;
    Ok(["undelivered", "running", "waiting", "dead"].map(|name| counts[name].clone()))
}

async fn list(driver: &Driver, request: Value, field: &str) -> Checked<Vec<Value>> {
    Ok(serde_json::from_value(driver.call(request).await?[field].take())?)
}

pub async fn consumer_setup(sdk: &Sdk<'_>) -> Checked {
    let driver = sdk.connect(sdk.service).await?;
    let room = sdk.room(&driver, Kind::Encrypted, &[]).await?;
    driver.publish(&room, "old").await?;
    driver.refuses(on("backlog", &room, json!({})), &["CONSUMER_NOT_FOUND"]).await?;

    driver.refuses(on("backlog", &sdk.subject(">"), json!({})), &["CONSUMER_NOT_FOUND"]).await?;

    let setup = json!({ "start": "latest", "key": "order" });
    driver.call(on("ensure_consumer", &room, setup.clone())).await?;
    for body in ["retry 300", "second"] {
        driver.call(with(ops::publish(&room, body), json!({ "headers": { "order": "7" } }))).await?;
    }
    same("the backlog", backlog(&driver, &room).await?, [2, 0, 0, 0])?;

    // The start does not move a consumer that exists, and the second job waits for the retry of the first.
    let jobs = jobs_of(&driver, until_empty(&room, with(setup, json!({ "parallel": 4 })))).await?;
    same("the jobs of one key", texts(&jobs), ["retry 300", "retry 300", "second"])?;
    let late = until_empty(&sdk.subject(">"), json!({ "consumer": "late", "start": "latest" }));
    same("the jobs of a new consumer at the end of a filter", jobs_of(&driver, late).await?.len(), 0)
}

pub async fn shared_consumer(sdk: &Sdk<'_>) -> Checked {
    let owner = sdk.connect(sdk.service).await?;
    let room = sdk.room(&owner, Kind::Encrypted, &[sdk.person]).await?;
    sdk.ctl(&format!("consumer put {room} workers --share {}", sdk.person.name)).await?;
    let helper = sdk.connect(sdk.person).await?;
    for body in ["fine", "dead"] {
        owner.publish(&room, body).await?;
    }

    let shared = |op: &str| on(op, &room, json!({ "owner": sdk.service.name }));
    let work = with(shared("work"), json!({ "parallel": 1, "timeout_ms": NEVER_MS, "until_empty": true }));
    helper.refuses(with(work.clone(), json!({ "key": "order" })), &["INVALID"]).await?;
    same("the owner's backlog", &helper.call(shared("backlog")).await?["undelivered"], 2)?;
    same("the owner's jobs", texts(&jobs_of(&helper, work).await?), ["fine", "dead"])?;
    same("the owner's dead letters", texts(&list(&helper, shared("dead_letters"), "letters").await?), ["dead"])?;
    same("dropped dead letters", &helper.call(shared("drop_dead")).await?["count"], 1)?;

    // The name alone means the same queue, and a worker may state its settings.
    owner.publish(&room, "later").await?;
    same("the backlog under the name", &helper.call(on("backlog", &room, json!({}))).await?["undelivered"], 1)?;
    let by_name = until_empty(&room, json!({ "deliveries_max": 5 }));
    same("the jobs under the name", texts(&jobs_of(&helper, by_name.clone()).await?), ["later"])?;

    sdk.ctl(&format!("consumer put {room} workers --unshare")).await?;
    helper.refuses(by_name, &["FORBIDDEN"]).await?;
    sdk.drained(&room, 0).await
}

pub async fn dead_letters(sdk: &Sdk<'_>) -> Checked {
    let driver = sdk.connect(sdk.service).await?;
    let room = sdk.room(&driver, Kind::Encrypted, &[]).await?;
    let other = sdk.room(&driver, Kind::Plaintext, &[]).await?;
    let all = sdk.subject(">");
    driver.call(ops::publish_many(&room, "dead", 3)).await?;
    driver.publish(&other, "dead elsewhere").await?;
    jobs_of(&driver, until_empty(&all, json!({}))).await?;
    let alive = driver.publish(&room, "alive").await?;

    same("the backlog of both rooms", backlog(&driver, &all).await?, [1, 0, 0, 4])?;
    let mut letters = list(&driver, on("dead_letters", &all, json!({})), "letters").await?;
    letters.sort_by_key(|letter| letter["subject"].to_string());
    same("the dead letters", texts(&letters), ["dead-0", "dead-1", "dead-2", "dead elsewhere"])?;
    let last = json!({ "subject": other, "sequence": 1, "deliveries": 1, "body": encode("dead elsewhere") });
    same("the last dead letter", &letters[3], &with(last, json!({ "reason": letters[0]["reason"] })))?;
    let stored = sdk.ctl(&format!("consumer dead list {other} workers")).await?;
    same("its reason", &letters[3]["reason"], &stored["messages"][0]["reason"])?;

    driver.refuses(on("drop_dead", &all, json!({ "sequences": [1] })), &["INVALID"]).await?;
    let steps = [
        ("drop_dead", json!([]), 0),
        ("drop_dead", json!([1, alive]), 1),
        ("retry_dead", json!([2]), 1),
        ("retry_dead", json!([1, 2]), 0),
    ];
    for (op, sequences, count) in steps {
        let done = driver.call(on(op, &room, json!({ "sequences": sequences }))).await?;
        same(&format!("the count of {op} {sequences}"), &done["count"], count)?;
    }
    let mut jobs = texts(&jobs_of(&driver, until_empty(&all, json!({}))).await?);
    jobs.sort();
    same("the jobs after a retry", jobs, ["alive", "dead-1"])?;
    same("the count of dropping all", &driver.call(on("drop_dead", &all, json!({}))).await?["count"], 3)?;
    sdk.drained(&room, 0).await
}

pub async fn batches(sdk: &Sdk<'_>) -> Checked {
    let driver = sdk.connect(sdk.service).await?;
    let room = sdk.room(&driver, Kind::Encrypted, &[]).await?;
    // From the earliest entry on, the room's creation could take a place in the first batch.
    let setup = json!({ "start": "latest", "retry_ms": NEVER_MS, "ack_wait_ms": NEVER_MS });
    driver.call(on("ensure_consumer", &room, setup)).await?;
    let fetch = |count: u32, wait_ms: u64| on("fetch", &room, json!({ "count": count, "wait_ms": wait_ms }));
    same("the jobs of an empty room", list(&driver, fetch(3, 100), "jobs").await?.len(), 0)?;
    for body in ["fine", "raise", "dead", "release"] {
        driver.publish(&room, body).await?;
    }

    same("a full batch", texts(&list(&driver, fetch(3, 60_000), "jobs").await?), ["fine", "raise", "dead"])?;
    same("the backlog", backlog(&driver, &room).await?, [1, 0, 1, 1])?;
    consumer_has(sdk, &room, json!({ "backlog": 1, "waiting": 1, "dead": 1 })).await?;

    // A batch does not wait until it is full, and a release uses up no delivery.
    for _ in 0..2 {
        let released = json!({ "subject": room, "sequence": 4, "deliveries": 1, "body": encode("release") });
        same("a short batch", list(&driver, fetch(3, 60_000), "jobs").await?, [released])?;
    }
    Ok(())
}

pub async fn left_batch(sdk: &Sdk<'_>) -> Checked {
    let driver = sdk.connect(sdk.service).await?;
    for kind in [Kind::Plaintext, Kind::Encrypted] {
        let room = sdk.room(&driver, kind, &[]).await?;
        driver.call(on("ensure_consumer", &room, json!({ "start": "latest", "retry_ms": 100 }))).await?;
        driver.call(ops::publish_many(&room, "job", 5)).await?;

        let fetch = on("fetch", &room, json!({ "count": 5, "wait_ms": 60_000, "stop_after": 2 }));
        same("the jobs before the break", texts(&list(&driver, fetch, "jobs").await?), ["job-0", "job-1"])?;

        let mut left = texts(&jobs_of(&driver, until_empty(&room, json!({}))).await?);
        left.sort();
        same("the jobs that the batch has left", left, ["job-2", "job-3", "job-4"])?;
    }
    Ok(())
}
