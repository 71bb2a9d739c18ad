//! Jobs that cannot be read, that have to wait, or that do not fit into their room.

use std::fs;
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use crate::check::{Checked, eventually, require, same, same_list};
use crate::driver::Driver;
use crate::ops::{self, Kind, NEVER_MS, numbered, texts, with};
use crate::suite::Sdk;

/// More messages than the 1,024 that a consumer's own row can list as waiting.
const EARLIER_MESSAGES: usize = 1_500;
/// Allowance in lower bounds of time, because the nodes count in log time and round it.
const CLOCK_TOLERANCE: Duration = Duration::from_millis(200);

/// Returns the request for a worker that ends when no job is left. Its settings are the defaults, apart from `fields`.
pub fn until_empty(filter: &str, fields: Value) -> Value {
    with(with(ops::work(filter, 1), json!({ "until_empty": true, "retry_ms": 1_000 })), fields)
}

/// Returns the jobs of a worker that must end by itself without an error.
pub async fn jobs_of(driver: &Driver, work: Value) -> Checked<Vec<Value>> {
    let ending = driver.begin(work).end().await?;
    ending.ok()?;
    Ok(ending.items("job"))
}

/// Checks that the drivers have logged exactly one line with all of these words.
fn warned_once(sdk: &Sdk, words: &[&str]) -> Checked {
    let log = fs::read_to_string(sdk.log())?;
    // Go's AddMember has no result for the messages that stay closed, so the room's owner logs their number.
    let of_workers = log.lines().filter(|line| !line.contains("KEYS_NOT_SHARED"));
    let count = of_workers.filter(|line| words.iter().all(|word| line.contains(word))).count();
    same(&format!("warnings with {words:?}"), count, 1)
}

/// Checks some fields of the service's consumer.
pub async fn consumer_has(sdk: &Sdk<'_>, room: &str, fields: Value) -> Checked {
    let consumer = sdk.consumer(sdk.service, room).await?;
    for (name, expected) in fields.as_object().into_iter().flatten() {
        same(&format!("`{name}` of the consumer of {room}"), &consumer[name], expected)?;
    }
    Ok(())
}

fn took_at_least(what: &str, begun: Instant, minimum: Duration) -> Checked {
    let taken = begun.elapsed();
    require(taken + CLOCK_TOLERANCE >= minimum, format!("{what} took {taken:?}, expected at least {minimum:?}"))
}

pub async fn late_worker(sdk: &Sdk<'_>) -> Checked {
    let owner = sdk.connect(sdk.person).await?;
    let room = sdk.room(&owner, Kind::Encrypted, &[]).await?;
    owner.call(ops::publish_many(&room, "before", EARLIER_MESSAGES)).await?;
    owner.call(ops::add_member(&room, &sdk.service.name, "member")).await?;
    owner.publish(&room, "after").await?;

    let joiner = sdk.connect(sdk.service).await?;
    let jobs = jobs_of(&joiner, until_empty(&room, json!({}))).await?;

    same("the jobs", texts(&jobs), ["after"])?;
    warned_once(sdk, &[&room])?;
    warned_once(sdk, &["set aside"])?;
    consumer_has(sdk, &room, json!({ "set_aside": EARLIER_MESSAGES, "waiting": 0, "dead": 0 })).await?;
    let backlog = joiner.call(json!({ "op": "backlog", "filter": room, "consumer": "workers" })).await?;
    same("the backlog's jobs that are set aside", &backlog["set_aside"], EARLIER_MESSAGES)
}

pub async fn late_queue_worker(sdk: &Sdk<'_>) -> Checked {
    let owner = sdk.connect(sdk.person).await?;
    let room = sdk.subject("queue");
    sdk.cluster.ctl(sdk.person, &format!("room create {room} --retain work")).await?;
    owner.publish(&room, "before").await?;
    owner.call(ops::add_member(&room, &sdk.service.name, "member")).await?;

    let jobs = jobs_of(&sdk.connect(sdk.service).await?, until_empty(&room, json!({}))).await?;

    same("the jobs", texts(&jobs), ["before"])
}

pub async fn missing_key(sdk: &Sdk<'_>) -> Checked {
    // A member who is added while the room shares nothing may have its history later, but is not given it.
    let owner = sdk.connect(sdk.person).await?;
    let room = sdk.room(&owner, Kind::SharedHistory, &[]).await?;
    let share = |shares: bool| format!("room update {room} --share-history {shares} --yes");
    let add = ops::add_member(&room, &sdk.service.name, "member");
    owner.publish(&room, "before").await?;
    sdk.cluster.ctl(sdk.person, &share(false)).await?;
    owner.call(add.clone()).await?;
    sdk.cluster.ctl(sdk.person, &share(true)).await?;
    owner.publish(&room, "after").await?;

    let joiner = sdk.connect(sdk.service).await?;
    let work = until_empty(&room, json!({ "deliveries_max": 1 }));
    let ending = joiner.begin(work.clone()).end().await?;
    ending.error(&["FORBIDDEN"])?;
    same("the jobs without the key", texts(&ending.items("job")), ["after"])?;
    warned_once(sdk, &[&room, "key"])?;
    consumer_has(sdk, &room, json!({ "set_aside": 0, "waiting": 1, "dead": 0 })).await?;

    owner.call(add).await?;
    sdk.ctl(&format!("consumer retry {room} workers --waiting")).await?;
    let jobs = jobs_of(&sdk.connect(sdk.service).await?, work).await?;
    same("the jobs with the key", texts(&jobs), ["before"])?;
    same("deliveries of the deferred job", &jobs[0]["deliveries"], 1)
}

pub async fn forged_job(sdk: &Sdk<'_>) -> Checked {
    let driver = sdk.connect(sdk.service).await?;
    let room = sdk.room(&driver, Kind::Encrypted, &[]).await?;
    sdk.ctl(&format!("consumer put {room} workers --key customer")).await?;
    // The first job claims to come from a schedule.
    sdk.ctl(&format!("pub {room} bad -H customer:7 -H unibus-schedule-proof:x")).await?;
    sdk.ctl(&format!("pub {room} good -H customer:7")).await?;

    let jobs = jobs_of(&driver, until_empty(&room, json!({}))).await?;

    same("the jobs", texts(&jobs), ["good"])?;
    warned_once(sdk, &[&room, "dead letter"])?;
    sdk.drained(&room, 1).await?;
    let dead = sdk.ctl(&format!("consumer dead list {room} workers")).await?["messages"][0].take();
    let is_explained = dead["reason"].as_str().is_some_and(|reason| reason.starts_with("FORGED: "));
    require(is_explained, format!("expected the refusal as the reason of {dead}"))
}

pub async fn refused_room(sdk: &Sdk<'_>) -> Checked {
    let user = sdk.cluster.add_service(&format!("{}-wary", sdk.language)).await?;
    let filter = sdk.subject(">");
    let trust = json!({ "format": "unibus.trust.v1", "encrypted": [{ "filter": filter }] }).to_string();
    let owner = sdk.connect(sdk.person).await?;
    let refused = sdk.room(&owner, Kind::Plaintext, &[&user]).await?;
    let trusted = sdk.room(&owner, Kind::Encrypted, &[&user]).await?;
    owner.call(ops::publish_many(&refused, "refused", 50)).await?;
    owner.call(ops::publish_many(&trusted, "job", 5)).await?;

    let bundle = user.bundle.as_deref().unwrap_or_default();
    let driver = sdk.spawn(&[("UNIBUS_CREDENTIALS", bundle), ("UNIBUS_TRUST", &trust)])?;
    driver.call(json!({ "op": "connect" })).await?;
    // With a rate, the parked room counts as throttled, and the worker must not wait for that.
    let ending = driver.begin(until_empty(&filter, json!({ "deliveries_max": 1, "rate": "10/1s" }))).end().await?;

    ending.error(&["CORRUPT"])?;
    same("the jobs", texts(&ending.items("job")), numbered("job", 5))?;
    warned_once(sdk, &[&refused, "trust file"])?;
    let consumer = sdk.consumer(&user, &refused).await?;
    same("waiting jobs and dead letters of the refused room", [&consumer["waiting"], &consumer["dead"]], [&1, &0])
}

pub async fn retry_in(sdk: &Sdk<'_>) -> Checked {
    let driver = sdk.connect(sdk.service).await?;
    let room = sdk.room(&driver, Kind::Plaintext, &[]).await?;
    driver.publish(&room, "retry 1500").await?;
    driver.publish(&room, "retry 0").await?;

    let begun = Instant::now();
    let jobs = jobs_of(&driver, until_empty(&room, json!({ "retry_ms": NEVER_MS }))).await?;
    took_at_least("the retry", begun, Duration::from_millis(1_500))?;
    let retries = jobs.iter().filter(|job| job["deliveries"] == 2).count();
    same("deliveries, and the retries among them", [jobs.len(), retries], [4, 2])?;

    driver.publish(&room, "retry 100").await?;
    jobs_of(&driver, until_empty(&room, json!({ "deliveries_max": 1 }))).await?;
    let dead = sdk.ctl(&format!("consumer dead list {room} workers")).await?;
    same("the reason after the last delivery", &dead["messages"][0]["reason"], "busy")?;

    // Eight days are more than the longest delay, and do not become the consumer's own 100 ms.
    driver.publish(&room, "retry 691200000").await?;
    let mut worker = driver.begin(ops::work(&room, 1));
    worker.item("job").await?;
    worker.stays_silent(Duration::from_secs(1)).await?;
    driver.cancel(worker).await?.ok()?;
    consumer_has(sdk, &room, json!({ "waiting": 1 })).await
}

pub async fn rate(sdk: &Sdk<'_>) -> Checked {
    let driver = sdk.connect(sdk.service).await?;
    let work = |filter: &str, rate: &str| until_empty(filter, json!({ "rate": rate, "parallel": 4 }));
    for (room, filter) in [("one", "one"), ("all.a", "all.>")] {
        let room = sdk.subject(room);
        let filter = sdk.subject(filter);
        driver.call(ops::ensure_room(&room, Kind::Plaintext)).await?;
        driver.call(ops::publish_many(&room, "job", 9)).await?;
        driver.refuses(work(&filter, "2000000/1s"), &["INVALID"]).await?;
        same("the consumer after a bad rate", sdk.consumer(sdk.service, &room).await?, Value::Null)?;

        // The second worker names no rate, and so keeps that of the first.
        let begun = Instant::now();
        let mut first = driver.begin(work(&filter, "4/1s"));
        let mut jobs = vec![first.item("job").await?];
        jobs.extend(jobs_of(&driver, until_empty(&filter, json!({}))).await?);
        took_at_least("the delivery of 9 jobs at 4 per second", begun, Duration::from_secs(2))?;
        let ending = first.end().await?;
        ending.ok()?;
        jobs.extend(ending.items("job"));
        jobs.sort_by_key(|job| job["sequence"].as_u64());
        same("the jobs of both workers", texts(&jobs), numbered("job", 9))?;

        jobs_of(&driver, work(&filter, "1/3600s")).await?;
        driver.call(ops::publish_many(&room, "free", 3)).await?;
        same("jobs after the rate is removed", jobs_of(&driver, work(&filter, "none")).await?.len(), 3)?;
    }
    Ok(())
}

pub async fn missed_jobs(sdk: &Sdk<'_>) -> Checked {
    let driver = sdk.connect(sdk.service).await?;
    let room = sdk.subject("short");
    sdk.ctl(&format!("room create {room} --plaintext --retain-messages 3")).await?;
    sdk.ctl(&format!("consumer put {room} workers")).await?;
    driver.call(ops::publish_many(&room, "job", 20)).await?;
    let is_deleted = async || Ok(sdk.consumer(sdk.service, &room).await?["missed"] == 17);
    eventually("retention has deleted 17 jobs", is_deleted).await?;

    let jobs = jobs_of(&driver, until_empty(&room, json!({}))).await?;

    same("the jobs", texts(&jobs), ["job-17", "job-18", "job-19"])?;
    warned_once(sdk, &[&room, "retention", " 17 "])
}

pub async fn bounded_queue(sdk: &Sdk<'_>) -> Checked {
    // The jobs fill the quota more than twice, and several requests are in flight when it is reached.
    const JOBS: usize = 48;
    let driver = sdk.connect(sdk.service).await?;
    let other = sdk.room(&driver, Kind::Encrypted, &[]).await?;
    let room = sdk.subject("queue");
    sdk.cluster.ctl(&sdk.cluster.admin, &format!("policy quota {room} --room-bytes 1MiB")).await?;
    sdk.ctl(&format!("room create {room} --retain work")).await?;

    let many = with(ops::publish_many(&room, "job", JOBS), json!({ "size": 64 << 10, "in_flight": 8 }));
    let mut publishing = driver.begin(many);
    let is_full = async || Ok(sdk.ctl(&format!("room info {room}")).await?["head"].as_u64() >= Some(16));
    eventually("the room is full", is_full).await?;
    driver.call(ops::publish_many(&other, "other", 20)).await?;
    publishing.stays_silent(Duration::from_secs(1)).await?;

    let impatient = sdk.spawn(&[("UNIBUS_CREDENTIALS", sdk.service.bundle.as_deref().unwrap_or_default())])?;
    impatient.call(json!({ "op": "connect", "timeout_ms": 4_000 })).await?;
    let refused = with(ops::publish_many(&room, "refused", 12), json!({ "size": 64 << 10 }));
    same("happened, after waiting in vain", &impatient.refuses(refused, &["DISK_FULL"]).await?["happened"], "none")?;
    impatient.kill().await?;
    let path = sdk.dir.join("upload");
    fs::write(&path, "no space")?;
    driver.refuses(json!({ "op": "put_file", "room": room, "name": "upload", "path": path }), &["DISK_FULL"]).await?;

    let mut worker = driver.begin(ops::work(&room, 1));
    publishing.end().await?.ok()?;
    let mut jobs = worker.items("job", JOBS).await?;
    sdk.drained(&room, 0).await?;
    jobs.extend(driver.cancel(worker).await?.items("job"));
    let names: Vec<_> = texts(&jobs).iter().map(|body| body.trim_end_matches('.').to_owned()).collect();
    same_list("the delivered jobs", &names, &numbered("job", JOBS))
}
