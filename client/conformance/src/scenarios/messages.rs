//! Publishing and subscribing.

use serde_json::{Value, json};

use crate::check::{Checked, eventually, same, same_list};
use crate::driver::Driver;
use crate::ops::{self, BODY_MAX, Kind, NEVER_MS, encode, noise, numbered, text, texts, with};
use crate::suite::{Sdk, Trial};

/// More messages than one publish request holds.
const IN_ORDER: usize = 300;

pub async fn messages(trial: &Trial<'_>) -> Checked {
    let readers: Vec<_> = trial.sdks.iter().map(|sdk| sdk.person).collect();
    let write = async |sdk: &Sdk| {
        let driver = sdk.connect(sdk.service).await?;
        let mut rooms = Vec::new();
        for kind in [Kind::Plaintext, Kind::Signed, Kind::Encrypted] {
            let room = sdk.room(&driver, kind, &readers).await?;
            let messages = publish_samples(sdk, &driver, &room).await?;
            same_list(&format!("{room} as unibusctl reads it"), &sdk.stored(&room).await?, &messages)?;
            rooms.push((room, messages));
        }
        Ok(rooms)
    };
    let written = trial.each(write).await;

    let read = async |sdk: &Sdk| {
        let driver = sdk.connect(sdk.person).await?;
        for (room, messages) in written.iter().flat_map(|(_, rooms)| rooms) {
            let mut found = driver.read(room).await?;
            for message in found.iter_mut().filter_map(Value::as_object_mut) {
                message.remove("position").ok_or("a message has no position")?;
                // A driver may leave a missing id out, or write null.
                message.retain(|field, value| !(field == "id" && value.is_null()));
            }
            same_list(&format!("the messages of {room}"), &found, messages)?;
        }
        Ok(())
    };
    trial.each(read).await;
    Ok(())
}

/// Publishes messages of every shape, and returns them as a reader must see them.
async fn publish_samples(sdk: &Sdk<'_>, driver: &Driver, room: &str) -> Checked<Vec<Value>> {
    let message = |sequence: u64, headers: &Value, body: &[u8]| {
        let user = &sdk.service.name;
        json!({ "subject": room, "sequence": sequence, "user": user, "headers": headers, "body": encode(body) })
    };
    let samples = [
        (json!({ "trace-id": "7f3a", "Greeting": "grüß dich 🚌", "empty": "" }), b"hello".to_vec()),
        (json!({}), Vec::new()),
        (json!({}), (0..=u8::MAX).collect()),
        (json!({ "size": "largest" }), noise(BODY_MAX)),
    ];
    let mut messages = Vec::new();
    let mut last = 0;
    for (headers, body) in samples {
        let ack = driver.call(with(ops::publish(room, &body), json!({ "headers": headers }))).await?;
        same("duplicate", &ack["duplicate"], false)?;
        last = ack["sequence"].as_u64().ok_or("publish: found no sequence")?;
        messages.push(message(last, &headers, &body));
    }

    driver.call(with(ops::publish_many(room, "n", IN_ORDER), json!({ "size": 8, "in_flight": IN_ORDER }))).await?;
    for (body, sequence) in numbered("n", IN_ORDER).iter().zip(last + 1..) {
        messages.push(message(sequence, &json!({}), format!("{body:.<8}").as_bytes()));
    }
    Ok(messages)
}

pub async fn times_to_live(sdk: &Sdk<'_>) -> Checked {
    let driver = sdk.connect(sdk.service).await?;
    for kind in [Kind::Plaintext, Kind::Encrypted] {
        let room = sdk.room(&driver, kind, &[]).await?;
        let many =
            |prefix, count, ttls_ms| with(ops::publish_many(&room, prefix, count), json!({ "ttls_ms": ttls_ms }));
        driver.call(many("n", 60, [0, NEVER_MS, NEVER_MS + 1])).await?;
        same_list(&format!("the order in {room}"), &texts(&sdk.stored(&room).await?), &numbered("n", 60))?;

        // Each message expires by its own time.
        driver.call(many("short", 3, [0, 1_000, NEVER_MS])).await?;
        let has_expired = async || Ok(texts(&sdk.stored(&room).await?)[60..] == ["short-0", "short-2"]);
        eventually(&format!("only the brief message of {room} has expired"), has_expired).await?;
    }
    Ok(())
}

pub async fn subscriptions(sdk: &Sdk<'_>) -> Checked {
    let writer = sdk.connect(sdk.service).await?;
    let reader = sdk.connect(sdk.person).await?;
    let room = sdk.room(&writer, Kind::Encrypted, &[sdk.person]).await?;
    same("messages of an empty room", reader.read(&room).await?.len(), 0)?;
    writer.publish(&room, "first").await?;
    let second = writer.publish(&room, "second").await?;

    let resumed = reader.begin(with(ops::subscribe(&room, second, true), json!({ "delay_ms": 50 }))).end().await?;
    same("the count", &resumed.ok()?["count"], 1)?;
    same("messages from a sequence", texts(&resumed.items("message")), ["second"])?;

    let mut live = reader.follow(&sdk.subject(">"), "latest").await?;
    writer.publish(&room, "third").await?;
    same("the first message after `latest`", text(&live.item("message").await?), "third")?;
    let later = sdk.room(&writer, Kind::Signed, &[sdk.person]).await?;
    writer.publish(&later, "in a later room").await?;
    let message = live.item("message").await?;
    same("a message of a later room", [&message["subject"], &text(&message).into()], [&later, "in a later room"])?;

    let ephemeral = sdk.room(&writer, Kind::Ephemeral, &[sdk.person]).await?;
    let mut live = reader.follow(&ephemeral, "latest").await?;
    writer.call(ops::publish(&ephemeral, "passing")).await?;
    same("a message of an ephemeral room", text(&live.item("message").await?), "passing")
}

pub async fn ids(sdk: &Sdk<'_>) -> Checked {
    let first = sdk.connect(sdk.service).await?;
    let replica = sdk.connect(sdk.service).await?;
    for kind in [Kind::Plaintext, Kind::Signed, Kind::Encrypted] {
        let room = sdk.room(&first, kind, &[]).await?;
        let order = ops::publish_once(&room, "order-7", "paid");
        let ack = first.call(order.clone()).await?;
        same("duplicate, the first time", &ack["duplicate"], false)?;
        for driver in [&first, &replica] {
            let again = driver.call(order.clone()).await?;
            same("a repeated message", [&again["sequence"], &again["duplicate"]], [&ack["sequence"], &true.into()])?;
        }

        // An id means the same in every client.
        sdk.ctl(&format!("pub {room} shipped --id order-8")).await?;
        let again = first.call(ops::publish_once(&room, "order-8", "shipped")).await?;
        same("duplicate, after unibusctl has used the id", &again["duplicate"], true)?;

        replica.refuses(ops::publish_once(&room, "order-7", "cancelled"), &["ID_REUSED"]).await?;
        first.call(ops::publish_once(&room, "order-9", "paid")).await?;
        same(&format!("the messages of {room}"), texts(&sdk.stored(&room).await?), ["paid", "shipped", "paid"])?;

        first.publish(&room, "no id").await?;
        let ids: Value = replica.read(&room).await?.iter().map(|message| message["id"].clone()).collect();
        let expected = match kind {
            Kind::Signed => json!([null, null, null, null]),
            _ => json!(["order-7", "order-8", "order-9", null]),
        };
        same(&format!("the ids that a reader gets in {room}"), ids, expected)?;
    }
    Ok(())
}
