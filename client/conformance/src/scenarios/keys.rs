//! Keys and their values.

use serde_json::{Value, json};
use unibus_client::proto::limits::{STATE_NAME_BYTES_MAX, STATE_VALUE_BYTES_MAX};

use crate::check::{Checked, eventually, require, same, same_list};
use crate::cluster::User;
use crate::driver::Driver;
use crate::ops::{self, Kind, NEVER_MS, encode, noise, with};
use crate::suite::{Sdk, Trial};

/// Values of the largest size that exceed both a page of a listing and the credit of a call.
const LARGE_VALUES: usize = 36;

/// Returns an entry without a time to live, as a driver describes it.
fn entry(name: &str, revision: u64, user: &str, value: impl AsRef<[u8]>) -> Value {
    json!({ "name": name, "revision": revision, "user": user, "due_ms": null, "value": encode(value) })
}

fn delete(room: &str, key: &str) -> Value {
    json!({ "op": "kv_delete", "room": room, "key": key })
}

pub async fn values(trial: &Trial<'_>) -> Checked {
    let readers: Vec<_> = trial.sdks.iter().map(|sdk| sdk.person).collect();
    let samples = [
        ("DB_PASSWORD", b"hunter2".to_vec()),
        ("bytes/all", (0..=u8::MAX).collect()),
        ("bytes/largest", noise(STATE_VALUE_BYTES_MAX)),
        ("bytes/none", Vec::new()),
        ("grüß dich 🚌", b"hello".to_vec()),
    ];
    let check = async |driver: &Driver, room: &str, entries: &[Value]| {
        same_list(&format!("the keys of {room}"), &driver.entries("kv_list", room, "").await?, entries)?;
        same_list("the keys with a prefix", &driver.entries("kv_list", room, "bytes/").await?, &entries[1..4])?;
        same(&format!("a key of {room}"), &driver.get(room, "grüß dich 🚌").await?, &entries[4])?;
        same("an empty value", &driver.get(room, "bytes/none").await?, &entries[3])?;
        same("an absent key", driver.get(room, "bytes").await?, Value::Null)
    };

    let write = async |sdk: &Sdk| {
        let driver = sdk.connect(sdk.service).await?;
        let mut rooms = Vec::new();
        for kind in [Kind::Plaintext, Kind::Signed, Kind::Encrypted] {
            let room = sdk.room(&driver, kind, &readers).await?;
            let mut entries = Vec::new();
            for (key, value) in &samples {
                entries.push(entry(key, driver.revision(ops::put(&room, key, value)).await?, &sdk.service.name, value));
            }
            check(&driver, &room, &entries).await?;
            same("messages in a room that has only keys", driver.read(&room).await?.len(), 0)?;
            rooms.push((room, entries));
        }
        Ok(rooms)
    };
    let written = trial.each(write).await;

    let read = async |sdk: &Sdk| {
        let driver = sdk.connect(sdk.person).await?;
        for (room, entries) in written.iter().flat_map(|(_, rooms)| rooms) {
            check(&driver, room, entries).await?;
        }
        Ok(())
    };
    trial.each(read).await;
    Ok(())
}

pub async fn conditions(sdk: &Sdk<'_>) -> Checked {
    let first = sdk.connect(sdk.service).await?;
    let second = sdk.connect(sdk.person).await?;
    let room = sdk.room(&first, Kind::Encrypted, &[sdk.person]).await?;
    let only_if = |request: Value, revision: u64| with(request, json!({ "if_revision": revision }));
    let put = |value: &str, revision: u64| only_if(ops::put(&room, "limit", value), revision);
    let conflicts = async |request: Value, current: u64| {
        let error = first.refuses(request, &["CONDITION_FAILED"]).await?;
        same("the revision in the error", &error["revision"], current)?;
        same("happened, after a failed condition", &error["happened"], "none")
    };

    conflicts(put("0", 7), 0).await?;
    let created = first.revision(put("1", 0)).await?;
    conflicts(put("2", 0), created).await?;
    let changed = second.revision(put("3", created)).await?;
    require(changed > created, format!("the revision {changed} follows {created}"))?;
    conflicts(put("4", created), changed).await?;
    conflicts(only_if(delete(&room, "limit"), created), changed).await?;
    same("the key", first.get(&room, "limit").await?, entry("limit", changed, &sdk.person.name, "3"))?;

    let deleted = first.revision(only_if(delete(&room, "limit"), changed)).await?;
    require(deleted > changed, format!("the revision {deleted} follows {changed}"))?;
    same("the revision of deleting an absent key", second.revision(delete(&room, "limit")).await?, 0)?;

    first.call(with(ops::put(&room, "lasting", "on"), json!({ "ttl_ms": NEVER_MS }))).await?;
    first.call(with(ops::put(&room, "brief", "on"), json!({ "ttl_ms": 300 }))).await?;
    eventually("the key has expired", async || Ok(second.get(&room, "brief").await?.is_null())).await?;
    let left_ms = second.get(&room, "lasting").await?["due_ms"].as_u64().unwrap_or(0).saturating_sub(ops::now_ms());
    require(left_ms.abs_diff(NEVER_MS) < NEVER_MS / 10, format!("a key for an hour expires in {left_ms} ms"))
}

pub async fn kept_expiry(sdk: &Sdk<'_>) -> Checked {
    let first = sdk.connect(sdk.service).await?;
    let second = sdk.connect(sdk.person).await?;
    for kind in [Kind::Plaintext, Kind::Signed, Kind::Encrypted] {
        let room = sdk.room(&first, kind, &[sdk.person]).await?;
        let keep = |value: &str| with(ops::put(&room, "ban", value), json!({ "keep_expiry": true }));
        let read = async || -> Checked<Value> {
            let found = first.get(&room, "ban").await?;
            Ok(json!([found["value"], found["due_ms"]]))
        };

        first.refuses(keep("absent"), &["CONDITION_FAILED"]).await?;
        first.call(with(ops::put(&room, "ban", "first"), json!({ "ttl_ms": NEVER_MS }))).await?;
        let due_ms = first.get(&room, "ban").await?["due_ms"].as_u64().ok_or("the key has no expiry")?;
        for (writer, value) in [(&first, "second"), (&second, "third")] {
            writer.call(keep(value)).await?;
            first.refuses(with(keep("both"), json!({ "ttl_ms": NEVER_MS })), &["INVALID"]).await?;
            same(&format!("the key of {room} and its expiry"), read().await?, json!([encode(value), due_ms]))?;
        }

        first.call(ops::put(&room, "ban", "plain")).await?;
        second.call(keep("permanent")).await?;
        same(&format!("the permanent key of {room}"), read().await?, json!([encode("permanent"), null]))?;
    }
    Ok(())
}

pub async fn watches(sdk: &Sdk<'_>) -> Checked {
    let writer = sdk.connect(sdk.service).await?;
    let reader = sdk.connect(sdk.person).await?;
    let room = sdk.room(&writer, Kind::Encrypted, &[sdk.person]).await?;
    let user = &sdk.service.name;
    let put = async |key: &str, value: &str| -> Checked<Value> {
        Ok(entry(key, writer.revision(ops::put(&room, key, value)).await?, user, value))
    };
    let watch = json!({ "op": "kv_watch", "room": room, "prefix": "ban/" });

    let before = put("ban/a", "spam").await?;
    put("other", "unseen").await?;
    let mut live = reader.begin(watch.clone());
    same("the snapshot", &live.item("snapshot").await?["entries"], &json!([before]))?;
    put("other", "still unseen").await?;
    let added = put("ban/b", "flood").await?;
    same("a put", &live.item("put").await?, &added)?;
    let revision = writer.revision(delete(&room, "ban/a")).await?;
    let removed = json!({ "name": "ban/a", "revision": revision, "user": user });
    same("a deletion", &live.item("removed").await?, &removed)?;

    writer.call(with(ops::put(&room, "ban/c", "briefly"), json!({ "ttl_ms": 300 }))).await?;
    let brief = live.item("put").await?;
    let expired = live.item("removed").await?;
    same("an expiry", [&expired["name"], &expired["user"]], [&brief["name"], &Value::Null])?;
    reader.cancel(live).await?.error(&["CANCELLED"])?;

    let missed = put("ban/d", "while nobody watched").await?;
    let mut resumed = reader.begin(with(watch, json!({ "after": added["revision"] })));
    for (kind, change) in [("removed", removed), ("put", brief), ("removed", expired), ("put", missed)] {
        same("a change after resuming", resumed.item(kind).await?, change)?;
    }
    Ok(())
}

pub async fn large_snapshot(sdk: &Sdk<'_>) -> Checked {
    let driver = sdk.connect(sdk.service).await?;
    let room = sdk.room(&driver, Kind::Plaintext, &[]).await?;
    let value = noise(STATE_VALUE_BYTES_MAX);
    let mut entries = Vec::new();
    for key in (0..LARGE_VALUES).map(|number| format!("{number:02}")) {
        entries.push(entry(&key, driver.revision(ops::put(&room, &key, &value)).await?, &sdk.service.name, &value));
    }

    same_list("the listed keys", &driver.entries("kv_list", &room, "").await?, &entries)?;
    let snapshot = driver.begin(json!({ "op": "kv_watch", "room": room, "prefix": "" })).item("snapshot").await?;
    same("the snapshot of a watch", &snapshot["entries"], &Value::from(entries))
}

pub async fn later_member(sdk: &Sdk<'_>) -> Checked {
    let owner = sdk.connect(sdk.person).await?;
    let room = sdk.room(&owner, Kind::Encrypted, &[]).await?;
    let revision = owner.revision(ops::put(&room, "token", "secret")).await?;
    owner.publish(&room, "before").await?;
    owner.call(ops::add_member(&room, &sdk.service.name, "reader")).await?;
    owner.exit().await?;

    let joiner = sdk.connect(sdk.service).await?;
    same("an earlier value", joiner.get(&room, "token").await?, entry("token", revision, &sdk.person.name, "secret"))?;
    same("an earlier message", ops::texts(&joiner.read(&room).await?), ["unreadable: FORBIDDEN"])?;
    joiner.refuses(ops::put(&room, "token", "of a reader"), &["FORBIDDEN"]).await.map(drop)
}

pub async fn pending_key(trial: &Trial<'_>) -> Checked {
    // An admin who is not in the room reinstates its members, and so cannot pass on the keys.
    let Trial { cluster, sdks } = trial;
    let room = "pending-key.invited";
    cluster.ctl(&cluster.admin, &format!("room create {room}")).await?;
    let mut invited = Vec::new();
    for sdk in sdks {
        let user = User { name: format!("{}-invited", sdk.language), bundle: None, home: sdk.dir.clone() };
        let invitation = cluster.ctl(&cluster.admin, &format!("user invite {} --room {room}", user.name)).await?;
        std::fs::write(user.home.join("invitation"), invitation)?;
        cluster.ctl(&user, "join invitation").await?;
        cluster.revoke(&user.name).await?;
        invited.push((sdk, user));
    }
    cluster.ctl(&cluster.admin, &format!("kv put {room} token secret")).await?;
    let porter = cluster.add_service("porter").await?;
    cluster.ctl(&cluster.admin, "user role porter admin --yes").await?;
    for (_, user) in &invited {
        // The command may fail for the keys that it cannot give. A user who stays revoked cannot connect below.
        cluster.ctl(&porter, &format!("user reinstate {}", user.name)).await.ok();
    }

    let join = async |sdk: &Sdk, user: &User| {
        let driver = sdk.connect(user).await?;
        driver.refuses(json!({ "op": "kv_get", "room": room, "key": "token" }), &["KEY_PENDING"]).await?;
        let listed = driver.entries("kv_list", room, "").await?;
        let found: Vec<_> = listed.iter().map(|entry| [&entry["name"], &entry["unreadable"]]).collect();
        same("a listing with an unreadable key", json!(found), json!([["token", "KEY_PENDING"]]))?;
        Ok(driver)
    };
    let drivers = trial.then(&invited, join).await;

    cluster.ctl(&cluster.admin, &format!("kv share {room}")).await?;
    let read = async |_: &Sdk, driver: &Driver| {
        // A client looks for a missing keyring at most once a second.
        let is_readable = async || Ok(driver.entries("kv_list", room, "").await?[0].get("value").is_some());
        eventually("the value is readable", is_readable).await?;
        same("the value once it is shared", &driver.get(room, "token").await?["value"], &encode("secret"))
    };
    trial.then(&drivers, read).await;
    Ok(())
}

pub async fn bad_state(sdk: &Sdk<'_>) -> Checked {
    let driver = sdk.connect(sdk.service).await?;
    let room = sdk.room(&driver, Kind::Encrypted, &[]).await?;
    let ephemeral = sdk.room(&driver, Kind::Ephemeral, &[]).await?;
    let schedule = |times: Value| ops::schedule(&room, "report", "door-code", times);
    let cron = |expression: &str, zone: &str| schedule(json!({ "cron": expression, "zone": zone }));

    let cases = [
        (ops::put(&room, "", "door-code"), "name"),
        (ops::put(&room, &"k".repeat(STATE_NAME_BYTES_MAX + 1), "door-code"), "255"),
        (ops::put(&room, "two\nlines", "door-code"), "control"),
        (ops::put(&room, "large", noise(STATE_VALUE_BYTES_MAX + 1)), "64 KiB"),
        (ops::put(&ephemeral, "key", "door-code"), "ephemeral"),
        (with(ops::lock(&room, "brief"), json!({ "ttl_ms": 9_999 })), "time to live"),
        (with(ops::lock(&room, "long"), json!({ "ttl_ms": 300_001 })), "time to live"),
        (schedule(json!({ "every_ms": 999 })), "period"),
        (cron("61 * * * *", "UTC"), "61 * * * *"),
        (cron("0 0 0 * * *", "UTC"), "0 0 0 * * *"),
        (cron("0 0 30 2 *", "UTC"), "never"),
        (cron("0 0 * * *", "Europe/Atlantis"), "Europe/Atlantis"),
        (with(cron("0 0 * * *", "UTC"), json!({ "headers": { "unibus-due": "1" } })), "unibus-due"),
    ];
    for (request, cause) in cases {
        let error = driver.refuses(request, &["INVALID"]).await?;
        let message = error["message"].as_str().unwrap_or_default();
        require(message.contains(cause), format!("expected the cause {cause:?} in {error}"))?;
        require(!message.contains("door-code"), format!("the error quotes the value: {error}"))?;
        same("happened, after bad input", &error["happened"], "none")?;
    }
    driver.refuses(ops::put(&sdk.subject("absent"), "key", "value"), &["ROOM_NOT_FOUND"]).await?;

    same("keys after bad input", driver.entries("kv_list", &room, "").await?.len(), 0)?;
    same("schedules after bad input", driver.entries("schedules", &room, "").await?.len(), 0)?;
    driver.call(ops::put(&room, &"k".repeat(STATE_NAME_BYTES_MAX), "fits")).await.map(drop)
}
