//! Locks and elections.

use std::cell::Cell;
use std::time::Duration;

use serde_json::{Value, json};
use unibus_client::proto::limits::{LOCK_TTL_MAX, LOCK_TTL_MIN};

use crate::check::{Checked, require, same};
use crate::driver::{Call, Driver};
use crate::ops::{self, Kind, encode, with};
use crate::suite::{Sdk, Trial};

/// The number of times that each language takes the shared lock.
const ROUNDS: usize = 3;

/// Returns the request `lock`. The longest time to live outlasts every wait, so that expiry cannot pass for a release.
fn lock(room: &str, name: &str, ttl: Duration) -> Value {
    with(ops::lock(room, name), json!({ "ttl_ms": ttl.as_millis() as u64 }))
}

fn fenced(request: Value, lock: &str, token: u64) -> Value {
    with(request, json!({ "fence": { "lock": lock, "token": token } }))
}

async fn token(call: &mut Call) -> Checked<u64> {
    Ok(call.item("held").await?["token"].as_u64().ok_or("lock: found no token")?)
}

async fn holder(driver: &Driver, room: &str, name: &str) -> Checked<Value> {
    Ok(driver.call(json!({ "op": "holder", "room": room, "name": name })).await?["entry"].take())
}

pub async fn locks(trial: &Trial<'_>) -> Checked {
    let room = "locks.shared";
    let admin = &trial.cluster.admin;
    trial.cluster.ctl(admin, &format!("room create {room}")).await?;
    for sdk in &trial.sdks {
        trial.cluster.ctl(admin, &format!("room member add {room} {} --role member", sdk.service.name)).await?;
    }

    let is_held = Cell::new(false);
    let last_token = Cell::new(0);
    let take_turns = async |sdk: &Sdk| {
        let driver = sdk.connect(sdk.service).await?;
        for _ in 0..ROUNDS {
            let mut call =
                driver.begin(with(lock(room, "turn", LOCK_TTL_MAX), json!({ "value": encode(sdk.language) })));
            let token = token(&mut call).await?;
            require(!is_held.replace(true), "two drivers hold the lock")?;
            let earlier = last_token.replace(token);
            require(token > earlier, format!("the token {token} follows {earlier}"))?;

            let put = ops::put(room, "owner", sdk.language);
            driver.call(fenced(put.clone(), "turn", token)).await?;
            driver.refuses(fenced(ops::put(room, "owner", "stale"), "turn", earlier.max(1)), &["LOCK_LOST"]).await?;
            same("the fenced key", &driver.get(room, "owner").await?["value"], &encode(sdk.language))?;
            is_held.set(false);
            driver.cancel(call).await?.ok()?;
            driver.refuses(fenced(put, "turn", token), &["LOCK_LOST"]).await?;
        }
        Ok(())
    };
    trial.each(take_turns).await;
    Ok(())
}

pub async fn election(sdk: &Sdk<'_>) -> Checked {
    let leader = sdk.connect(sdk.service).await?;
    let follower = sdk.connect(sdk.person).await?;
    let room = sdk.room(&leader, Kind::Encrypted, &[sdk.person]).await?;
    let campaign = |address: &str| with(lock(&room, "leader", LOCK_TTL_MAX), json!({ "value": encode(address) }));
    let mut results = follower.begin(json!({ "op": "watch_locks", "room": room, "prefix": "leader" }));
    same("the locks of a new room", &results.item("snapshot").await?["entries"], &json!([]))?;

    let mut term = leader.begin(campaign("first:80"));
    let first = token(&mut term).await?;
    let expected = [json!(first), json!(sdk.service.name), json!(encode("first:80"))];
    for entry in [results.item("put").await?, holder(&follower, &room, "leader").await?] {
        same("the leader", ["revision", "user", "value"].map(|field| entry[field].clone()), expected.clone())?;
    }
    for wait_ms in [0, 200] {
        follower.refuses(with(campaign("second:80"), json!({ "wait_ms": wait_ms })), &["LOCK_HELD"]).await?;
    }

    let mut withdrawn = follower.begin(campaign("withdrawn:80"));
    let mut next_term = follower.begin(campaign("second:80"));
    withdrawn.stays_silent(Duration::from_millis(500)).await?;
    follower.cancel(withdrawn).await?.error(&["CANCELLED"])?;
    leader.call(json!({ "op": "close", "timeout_ms": 60_000 })).await?;
    let second = token(&mut next_term).await?;
    require(second > first, format!("the token {second} follows {first}"))?;
    results.item("removed").await?;
    same("the next leader", &results.item("put").await?["value"], &encode("second:80"))?;

    follower.cancel(next_term).await?.ok()?;
    results.item("removed").await?;
    // A cancelled candidate that still waited would win now.
    results.stays_silent(Duration::from_millis(500)).await?;
    same("the holder of a released lock", holder(&follower, &room, "leader").await?, Value::Null)
}

pub async fn forgotten_lock(sdk: &Sdk<'_>) -> Checked {
    let rival = sdk.connect(sdk.service).await?;
    for kind in [Kind::Plaintext, Kind::Encrypted] {
        let leader = sdk.connect(sdk.service).await?;
        let room = sdk.room(&leader, kind, &[]).await?;
        let campaign = |fields| with(lock(&room, "leader", LOCK_TTL_MAX), fields);

        leader.call(campaign(json!({ "forget": true }))).await?;
        rival.refuses(campaign(json!({ "wait_ms": 1_000 })), &["LOCK_HELD"]).await?;

        leader.call(json!({ "op": "close", "timeout_ms": 60_000 })).await?;
        same("the holder after its bus is closed", holder(&rival, &room, "leader").await?, Value::Null)?;
    }
    Ok(())
}

pub async fn broken_lock(sdk: &Sdk<'_>) -> Checked {
    let owner = sdk.connect(sdk.person).await?;
    let member = sdk.connect(sdk.service).await?;
    let room = sdk.room(&owner, Kind::Encrypted, &[sdk.service]).await?;
    let break_lock = json!({ "op": "break_lock", "room": room, "name": "job" });
    let mut held = member.begin(lock(&room, "job", LOCK_TTL_MIN));
    let stale = token(&mut held).await?;

    member.refuses(break_lock.clone(), &["FORBIDDEN"]).await?;
    owner.call(break_lock).await?;

    member.refuses(fenced(ops::put(&room, "result", "late"), "job", stale), &["LOCK_LOST"]).await?;
    held.end().await?.error(&["LOCK_LOST"])?;
    same("a key whose fence was stale", owner.get(&room, "result").await?, Value::Null)
}

pub async fn dead_holder(sdk: &Sdk<'_>) -> Checked {
    let first = sdk.connect(sdk.service).await?;
    let second = sdk.connect(sdk.service).await?;
    let room = sdk.room(&first, Kind::Encrypted, &[]).await?;
    let mut held = first.begin(lock(&room, "job", LOCK_TTL_MIN));
    token(&mut held).await?;

    let mut waiting = second.begin(lock(&room, "job", LOCK_TTL_MIN));
    waiting.stays_silent(LOCK_TTL_MIN * 3 / 2).await?;
    first.exit().await?;
    token(&mut waiting).await.map(drop)
}
