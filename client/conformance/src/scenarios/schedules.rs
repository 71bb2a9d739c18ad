//! Messages that the cluster publishes later.

use serde_json::{Value, json};
use unibus_client::state::When;

use crate::check::{Checked, require, same, same_list};
use crate::ops::{self, Kind, NEVER_MS, encode, now_ms, texts, with};
use crate::suite::{Sdk, Trial};

const DAY_MS: u64 = 24 * 3_600_000;

/// Cron expressions with their zones, one for each feature of the syntax.
const CALENDARS: [(&str, &str); 16] = [
    ("*/7 * * * *", "UTC"),
    ("0/15 * * * *", "Etc/UTC"),
    ("5/15 2/6 3/9 FEB/2 *", "UTC"),
    ("5-50/15 3,15 * * *", "Asia/Kathmandu"),
    ("30 2 * * MON-FRI", "Europe/Berlin"),
    ("0 9 * * sat,sun", "America/St_Johns"),
    ("0 0 * * 0", "Pacific/Kiritimati"),
    ("0 0 * * 7", "Pacific/Pago_Pago"),
    ("0 12 13 * 5", "America/New_York"),
    ("0 12 1 JAN *", "Australia/Lord_Howe"),
    ("0 12 1 JUL *", "Australia/Lord_Howe"),
    // One of these days has the hour that the clocks skip, and one the hour that they repeat.
    ("30 2 25-31 3 *", "Europe/Berlin"),
    ("30 2 25-31 10 *", "Europe/Berlin"),
    ("0 0 29 2 *", "UTC"),
    ("@weekly", "Europe/London"),
    ("@monthly", "Asia/Tokyo"),
];

fn header(message: &Value, name: &str) -> Option<u64> {
    message["headers"][name].as_str()?.parse().ok()
}

/// Returns the parts of messages that come from their schedules.
fn contents(messages: &[Value]) -> Vec<[Value; 3]> {
    messages.iter().map(|message| ["user", "headers", "body"].map(|field| message[field].clone())).collect()
}

pub async fn schedules(trial: &Trial<'_>) -> Checked {
    let readers: Vec<_> = trial.sdks.iter().map(|sdk| sdk.person).collect();
    let write = async |sdk: &Sdk| {
        let driver = sdk.connect(sdk.service).await?;
        let mut rooms = Vec::new();
        for kind in [Kind::Plaintext, Kind::Signed, Kind::Encrypted] {
            let room = sdk.room(&driver, kind, &readers).await?;
            let mut live = driver.follow(&room, "earliest").await?;
            let overdue = ops::schedule(&room, "overdue", "at once", json!({ "at_ms": now_ms() - DAY_MS }));
            driver.call(overdue).await?;
            let first = live.item("message").await?;
            let delayed = ops::schedule(&room, "delayed", "a moment later", json!({ "after_ms": 100 }));
            driver.call(with(delayed, json!({ "headers": { "trace-id": "7f3a" } }))).await?;

            let messages = [first, live.item("message").await?];
            same("the scheduled messages", texts(&messages), ["at once", "a moment later"])?;
            let due_ms = header(&messages[1], "unibus-due").unwrap_or(0).to_string();
            let headers = json!({ "trace-id": "7f3a", "unibus-schedule": "delayed", "unibus-due": due_ms });
            same("the headers of a scheduled message", &messages[1]["headers"], &headers)?;
            same("the user of a scheduled message", &messages[1]["user"], &sdk.service.name)?;
            let messages = contents(&messages);
            same_list(&format!("{room} as unibusctl reads it"), &contents(&sdk.stored(&room).await?), &messages)?;

            driver.call(ops::schedule(&room, "pending", "not yet", json!({ "after_ms": NEVER_MS }))).await?;
            let pending = driver.entries("schedules", &room, "").await?;
            let values: Vec<_> = pending.iter().map(|entry| &entry["value"]).collect();
            same("the schedules that have not fired", values, [&encode("not yet")])?;
            rooms.push((room, messages, pending));
        }
        Ok(rooms)
    };
    let written = trial.each(write).await;

    let read = async |sdk: &Sdk| {
        let driver = sdk.connect(sdk.person).await?;
        for (room, messages, pending) in written.iter().flat_map(|(_, rooms)| rooms) {
            same_list(&format!("the messages of {room}"), &contents(&driver.read(room).await?), messages)?;
            same_list(&format!("the schedules of {room}"), &driver.entries("schedules", room, "").await?, pending)?;
        }
        Ok(())
    };
    trial.each(read).await;
    Ok(())
}

fn reminder(room: &str, id: &str, body: &str, after_ms: u64) -> Value {
    with(ops::publish_once(room, id, body), json!({ "after_ms": after_ms, "headers": { "order": "17" } }))
}

pub async fn delays(sdk: &Sdk<'_>) -> Checked {
    let driver = sdk.connect(sdk.service).await?;
    for kind in [Kind::Plaintext, Kind::Signed, Kind::Encrypted] {
        let room = sdk.room(&driver, kind, &[]).await?;
        let mut live = driver.follow(&room, "earliest").await?;
        let first = driver.call(reminder(&room, "remind-17", "pay", 100)).await?;
        same("the acknowledgement", json!([first["sequence"], first["duplicate"]]), json!([0, false]))?;
        let message = live.item("message").await?;
        let due = first["due_ms"].to_string();
        let headers = json!({ "order": "17", "unibus-schedule": first["schedule"], "unibus-due": due });
        same("the headers of a delayed message", &message["headers"], &headers)?;

        // A repeat has no effect, although its first message has been published.
        let repeated = json!([true, first["schedule"], first["due_ms"]]);
        let describe = |ack: Value| json!([ack["duplicate"], ack["schedule"], ack["due_ms"]]);
        same("a repeat", &describe(driver.call(reminder(&room, "remind-17", "pay", 1)).await?), &repeated)?;
        let other = reminder(&room, "remind-17", "other", 1);
        driver.refuses(other.clone(), &["ID_REUSED"]).await?;
        let kept = driver.call(with(other, json!({ "keep_first": true }))).await?;
        same("a repeat that keeps the first", &describe(kept), &repeated)?;

        let waiting = driver.call(reminder(&room, "remind-18", "never", NEVER_MS)).await?;
        let cancel = json!({ "op": "unschedule", "room": room, "name": waiting["schedule"] });
        require(driver.revision(cancel).await? > 0, "unschedule has not found the delayed message")?;
        driver.call(reminder(&room, "remind-18", "never", 1)).await?;

        // A worker may pass on the headers that it has received.
        let overdue = json!({ "at_ms": now_ms() - DAY_MS, "headers": headers });
        driver.call(with(ops::publish(&room, "at once"), overdue)).await?;
        live.item("message").await?;
        driver.refuses(with(reminder(&room, "brief", "x", 1), json!({ "ttl_ms": NEVER_MS })), &["INVALID"]).await?;
        driver.refuses(reminder(&room, "large", &"x".repeat(65_537), 1), &["INVALID"]).await?;
        same("the remaining schedules", driver.entries("schedules", &room, "").await?.len(), 0)?;
        same(&format!("the messages of {room}"), texts(&sdk.stored(&room).await?), ["pay", "at once"])?;
    }
    Ok(())
}

pub async fn delay_ids(trial: &Trial<'_>) -> Checked {
    let write = async |sdk: &Sdk| {
        let driver = sdk.connect(sdk.service).await?;
        let mut rooms = Vec::new();
        for kind in [Kind::Plaintext, Kind::Encrypted] {
            let room = sdk.room(&driver, kind, &[]).await?;
            let first = driver.call(reminder(&room, "a", "pay", NEVER_MS)).await?;

            // Under this name, a message waits whose id the room does not know.
            let elsewhere = sdk.room(&driver, kind, &[]).await?;
            let name = first["schedule"].as_str().unwrap_or_default();
            let put = ops::schedule(&elsewhere, name, "pay", json!({ "after_ms": NEVER_MS }));
            driver.call(with(put, json!({ "headers": { "order": "17" } }))).await?;
            rooms.extend([room, elsewhere].map(|room| (room, first["schedule"].clone())));
        }
        Ok(rooms)
    };
    let written = trial.each(write).await;

    let repeat = async |sdk: &Sdk| {
        for (writer, rooms) in &written {
            let driver = sdk.connect(writer.service).await?;
            for (room, name) in rooms {
                let ack = driver.call(reminder(room, "a", "pay", 1)).await?;
                same(&format!("a repeat in {room}"), json!([ack["duplicate"], ack["schedule"]]), json!([true, name]))?;
                driver.refuses(reminder(room, "a", "other", 1), &["ID_REUSED"]).await?;
            }
        }
        Ok(())
    };
    trial.each(repeat).await;
    Ok(())
}

pub async fn periods(sdk: &Sdk<'_>) -> Checked {
    let driver = sdk.connect(sdk.service).await?;
    let room = sdk.room(&driver, Kind::Encrypted, &[]).await?;
    let mut live = driver.follow(&room, "earliest").await?;
    driver.call(ops::schedule(&room, "tick", "again", json!({ "every_ms": 1_000 }))).await?;

    let messages = live.items("message", 2).await?;
    same("the repeated messages", texts(&messages), ["again"; 2])?;
    let first = header(&messages[0], "unibus-due").ok_or("found no header unibus-due")?;
    let missed = header(&messages[1], "unibus-missed").unwrap_or(0);
    same("the milliseconds of a due time", first % 1_000, 0)?;
    same("the next due time", header(&messages[1], "unibus-due"), Some(first + (1 + missed) * 1_000))?;

    let unschedule = json!({ "op": "unschedule", "room": room, "name": "tick" });
    require(driver.revision(unschedule.clone()).await? > 0, "unschedule has found no schedule")?;
    same("the revision of removing an absent schedule", driver.revision(unschedule).await?, 0)?;
    same("the remaining schedules", driver.entries("schedules", &room, "").await?.len(), 0)
}

pub async fn calendars(sdk: &Sdk<'_>) -> Checked {
    let driver = sdk.connect(sdk.service).await?;
    let room = sdk.room(&driver, Kind::Plaintext, &[]).await?;
    let first_due_ms = async |cron: &str, zone: &str| -> Checked<Option<u64>> {
        let request = ops::schedule(&room, &format!("{cron} {zone}"), "", json!({ "cron": cron, "zone": zone }));
        Ok(driver.call(request).await?["due_ms"].as_u64())
    };

    let midnight = first_due_ms("30 5 * * *", "Asia/Kolkata").await?;
    same("5:30 in India as a time of day in UTC", midnight.map(|due_ms| due_ms % DAY_MS), Some(0))?;
    for (cron, zone) in CALENDARS {
        let before_ms = now_ms();
        let found = first_due_ms(cron, zone).await?;
        let when = When::cron(cron, zone, before_ms)?;
        // An occurrence may pass during the call, and the clocks of the nodes agree only within moments.
        let expected = [before_ms - 5_000, before_ms, now_ms() + 5_000].map(|ms| when.timetable().next_after(ms));
        require(expected.contains(&found), format!("{cron} in {zone}: found {found:?}, expected one of {expected:?}"))?;
    }
    Ok(())
}

pub async fn state_upkeep(sdk: &Sdk<'_>) -> Checked {
    let driver = sdk.connect(sdk.service).await?;
    let leaver = sdk.connect(sdk.person).await?;
    let room = sdk.room(&driver, Kind::Encrypted, &[sdk.person]).await?;
    driver.call(ops::put(&room, "limit", "10")).await?;
    let put = leaver.call(ops::schedule(&room, "reminder", "call", json!({ "after_ms": NEVER_MS }))).await?;
    driver.call(ops::remove_member(&room, &sdk.person.name)).await?;

    let resume = |name: &str| json!({ "op": "resume", "room": room, "name": name });
    same("the revision of resuming an absent schedule", driver.revision(resume("absent")).await?, 0)?;
    let revision = driver.revision(resume("reminder")).await?;
    let kept = json!({ "name": "reminder", "due_ms": put["due_ms"], "value": encode("call") });
    let resumed = with(kept, json!({ "revision": revision, "user": sdk.service.name }));
    same("the schedules", driver.entries("schedules", &room, "").await?, [resumed])?;

    for count in [1, 0] {
        same("resealed keys", &driver.call(ops::on_room("reseal", &room)).await?["keys"], count)?;
    }
    driver.call(ops::on_room("accept_older", &room)).await?;
    same("the resealed value", &driver.get(&room, "limit").await?["value"], &encode("10"))?;

    driver.begin(ops::lock(&room, "leader")).item("held").await?;
    let locks = driver.entries("locks", &room, "").await?;
    same("the held locks", locks.iter().map(|lock| lock["name"].clone()).collect::<Vec<_>>(), ["leader"])
}
