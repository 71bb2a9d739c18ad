//! Users who join late, leave, are revoked or run as several replicas.

use std::fs;
use std::time::{Duration, Instant};

use serde_json::json;
use unibus_client::proto::limits::TOKEN_LIFETIME_MAX;

use super::requests::ask;
use crate::check::{Checked, eventually, require, same, same_list};
use crate::ops::{self, Kind, numbered, text, texts};
use crate::suite::Sdk;

/// The text of a message whose key the reader lacks.
const UNREADABLE: &str = "unreadable: FORBIDDEN";

pub async fn late_joiner(sdk: &Sdk<'_>) -> Checked {
    let owner = sdk.connect(sdk.person).await?;
    let closed = sdk.room(&owner, Kind::Encrypted, &[]).await?;
    let shared = sdk.room(&owner, Kind::SharedHistory, &[]).await?;
    let early = owner.publish(&closed, "before").await?;
    owner.publish(&shared, "before").await?;
    for room in [&closed, &shared] {
        owner.call(ops::add_member(room, &sdk.service.name, "member")).await?;
        owner.publish(room, "after").await?;
    }
    owner.exit().await?;

    let joiner = sdk.connect(sdk.service).await?;
    same("shared history, as unibusctl reads it", texts(&sdk.stored(&shared).await?), ["before", "after"])?;
    same("shared history", texts(&joiner.read(&shared).await?), ["before", "after"])?;
    let messages = joiner.read(&closed).await?;
    same("history that is not shared", texts(&messages), [UNREADABLE, "after"])?;
    let envelope = [&messages[0]["sequence"], &messages[0]["user"]];
    same("sequence and user of an unreadable message", envelope, [&json!(early), &json!(sdk.person.name)])?;

    let mut call = joiner.begin(ops::work(&closed, 1));
    same("the first job that reaches the handler", text(&call.item("job").await?), "after")?;
    joiner.cancel(call).await?.ok()?;
    let consumer = sdk.consumer(sdk.service, &closed).await?;
    same("unreadable jobs that are set aside, and dead", [&consumer["set_aside"], &consumer["dead"]], [&1, &0])
}

pub async fn late_history(sdk: &Sdk<'_>) -> Checked {
    let owner = sdk.connect(sdk.person).await?;
    let joiner = sdk.connect(sdk.service).await?;
    let name = &sdk.service.name;
    let mut live = joiner.follow(&sdk.subject("live.>"), "earliest").await?;
    for number in 0..3 {
        let room = sdk.subject(&format!("live.r{number}"));
        owner.call(ops::ensure_room(&room, Kind::SharedHistory)).await?;
        owner.publish(&room, "before").await?;
        owner.call(ops::add_member(&room, name, "member")).await?;
        same("the history that a running subscriber reads", text(&live.item("message").await?), "before")?;
    }

    // A member who is added while the room shares nothing gets no keys, and does not wait for them.
    let room = sdk.room(&owner, Kind::SharedHistory, &[]).await?;
    owner.call(ops::publish_many(&room, "before", 20)).await?;
    let share = |shares| format!("room update {room} --share-history {shares} --yes");
    sdk.cluster.ctl(sdk.person, &share(false)).await?;
    owner.call(ops::add_member(&room, name, "member")).await?;
    sdk.cluster.ctl(sdk.person, &share(true)).await?;
    let begun = Instant::now();
    same("history that nobody has shared", texts(&joiner.read(&room).await?), [UNREADABLE; 20])?;
    // One wait would take 20 s, and a wait for each message 400 s.
    let judges_speed = std::env::var_os("JUDGE_SPEED").is_some_and(|value| !value.is_empty());
    let limit = Duration::from_secs(if judges_speed { 12 } else { 90 });
    require(begun.elapsed() < limit, "the reader has waited for keys that nobody shares")?;

    owner.refuses(ops::add_member(&room, name, "reader"), &["ALREADY_EXISTS"]).await?;
    owner.call(ops::add_member(&room, name, "member")).await?;
    same("the history after adding the member again", texts(&joiner.read(&room).await?), numbered("before", 20))
}

pub async fn room_with_letters(sdk: &Sdk<'_>) -> Checked {
    let letters = sdk.subject("letters");
    let keyrings = sdk.subject("keyrings");
    for (room, option) in [(&letters, " --forward-secret"), (&keyrings, "")] {
        sdk.cluster.ctl(sdk.person, &format!("room create {room}{option}")).await?;
        sdk.cluster.ctl(sdk.person, &format!("room member add {room} {} --role member", sdk.service.name)).await?;
    }
    sdk.cluster.ctl(sdk.person, &format!("pub {letters} secret")).await?;

    let diskless = sdk.connect(sdk.service).await?;
    let mut live = diskless.follow(&sdk.subject(">"), "earliest").await?;
    let mut worker = diskless.begin(ops::work(&sdk.subject(">"), 1));
    same("the message whose key is in a letter", text(&live.item("message").await?), UNREADABLE)?;
    let is_deferred = async || Ok(sdk.consumer(sdk.service, &letters).await?["waiting"] == 1);
    eventually("the worker has deferred the job", is_deferred).await?;

    sdk.cluster.ctl(sdk.person, &format!("pub {keyrings} next")).await?;
    same("the next message", text(&live.item("message").await?), "next")?;
    same("the next job", text(&worker.item("job").await?), "next")?;
    let error = diskless.refuses(ops::publish(&letters, "no"), &["INVALID"]).await?;
    require(error["message"].to_string().contains(&letters), format!("the error does not name the room: {error}"))
}

pub async fn removed_member(sdk: &Sdk<'_>) -> Checked {
    let writer = sdk.connect(sdk.service).await?;
    let member = sdk.connect(sdk.person).await?;
    let name = &sdk.person.name;
    let room = sdk.room(&writer, Kind::Encrypted, &[sdk.person]).await?;
    let mut live = member.follow(&room, "latest").await?;
    writer.publish(&room, "before").await?;
    member.publish(&room, "hello").await?;
    same("messages for the member", texts(&live.items("message", 2).await?), ["before", "hello"])?;

    // Another program removes the member, so the writer must learn from the nodes that its key is stale.
    sdk.cluster.ctl(sdk.service, &format!("room member remove {room} {name} --yes")).await?;
    writer.publish(&room, "during").await?;
    member.refuses(ops::publish(&room, "from outside"), &["FORBIDDEN", "ROOM_NOT_FOUND"]).await?;
    let late = member.cancel(live).await?.items("message");
    same("messages for the removed member", late.len(), 0)?;

    writer.call(ops::add_member(&room, name, "member")).await?;
    writer.publish(&room, "after").await?;
    same("messages after the return", texts(&member.read(&room).await?), ["before", "hello", UNREADABLE, "after"])
}

pub async fn revocation(sdk: &Sdk<'_>) -> Checked {
    let user = sdk.cluster.add_service(&format!("{}-revoked", sdk.language)).await?;
    let owner = sdk.connect(sdk.service).await?;
    let driver = sdk.connect(&user).await?;
    let room = sdk.room(&owner, Kind::Encrypted, &[&user]).await?;
    let mut live = driver.follow(&room, "latest").await?;
    let mut worker = driver.begin(ops::work(&room, 1));
    driver.publish(&room, "before").await?;
    live.item("message").await?;
    worker.item("job").await?;

    sdk.cluster.revoke(&user.name).await?;

    let codes = ["FORBIDDEN", "UNAUTHENTICATED"];
    live.end().await?.error(&codes)?;
    worker.end().await?.error(&codes)?;
    driver.refuses(ops::publish(&room, "revoked"), &codes).await?;
    let restarted = sdk.spawn(&[("UNIBUS_CREDENTIALS", user.bundle.as_deref().unwrap_or_default())])?;
    restarted.refuses(json!({ "op": "connect" }), &codes).await?;
    owner.publish(&room, "after").await?;
    same("the messages of the room", texts(&owner.read(&room).await?), ["before", "after"])
}

pub async fn replicas(sdk: &Sdk<'_>) -> Checked {
    // The room and its first message come while no replica runs.
    let room = sdk.subject("shared");
    let service = &sdk.service.name;
    for arguments in [format!("room create {room}"), format!("room member add {room} {service} --role member")] {
        sdk.cluster.ctl(sdk.person, &arguments).await?;
    }
    sdk.cluster.ctl(sdk.person, &format!("pub {room} absent-0")).await?;

    let first = sdk.connect(sdk.service).await?;
    let second = sdk.connect(sdk.service).await?;
    let calls = [(&first, "first"), (&second, "second")].map(|(driver, prefix)| {
        driver.begin(ops::with(ops::publish_many(&room, prefix, 40), json!({ "in_flight": 4 })))
    });
    for call in calls {
        call.end().await?.ok()?;
    }
    first.kill().await?;
    second.exit().await?;

    let third = sdk.connect(sdk.service).await?;
    third.publish(&room, "third-0").await?;
    for reader in [third, sdk.connect(sdk.person).await?] {
        // The sort is stable, so it keeps the order of each sender.
        let mut found = texts(&reader.read(&room).await?);
        found.sort_by_key(|body| body.chars().next());
        let senders = [("absent", 1), ("first", 40), ("second", 40), ("third", 1)];
        same_list("messages of all replicas", &found, &senders.map(|(name, count)| numbered(name, count)).concat())?;
        reader.exit().await?;
    }
    for home in fs::read_dir(sdk.homes())? {
        let written = fs::read_dir(home?.path())?.next().transpose()?.map(|entry| entry.file_name());
        require(written.is_none(), format!("a service has written {written:?} into its home directory"))?;
    }
    Ok(())
}

/// The lifetime of a token is built into the nodes, so this scenario waits it out.
pub async fn token_renewal(sdk: &Sdk<'_>) -> Checked {
    let driver = sdk.connect(sdk.service).await?;
    let idle = sdk.connect(sdk.person).await?;
    let room = sdk.room(&driver, Kind::Encrypted, &[sdk.person]).await?;
    let service = sdk.room(&driver, Kind::Ephemeral, &[sdk.person]).await?;
    driver.serve(&service).await?;
    let mut live = driver.follow(&room, "earliest").await?;
    let mut worker = driver.begin(ops::work(&room, 1));

    let pause = Duration::from_secs(20);
    for body in numbered("tick", (TOKEN_LIFETIME_MAX.as_secs() / pause.as_secs()) as usize + 2) {
        driver.publish(&room, &body).await?;
        same("the next message", &text(&live.item("message").await?), &body)?;
        same("the next job", &text(&worker.item("job").await?), &body)?;
        live.stays_silent(pause).await?;
    }
    ask(&idle, &service, "still there?").await
}

pub async fn forward_secret(sdk: &Sdk<'_>) -> Checked {
    let room = sdk.subject("secret");
    sdk.cluster.ctl(sdk.person, &format!("room create {room} --forward-secret")).await?;
    sdk.cluster.ctl(sdk.person, &format!("pub {room} first")).await?;

    let driver = sdk.connect(sdk.person).await?;
    driver.publish(&room, "second").await?;
    same("the messages", texts(&driver.read(&room).await?), ["first", "second"])
}
