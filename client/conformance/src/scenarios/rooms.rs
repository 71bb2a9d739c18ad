//! Rooms and their members.

use serde_json::{Value, json};

use crate::check::{Checked, require, same};
use crate::cluster::SPARE_ADMIN;
use crate::ops::{self, Kind, texts, with};
use crate::suite::Sdk;

pub async fn rooms(sdk: &Sdk<'_>) -> Checked {
    let driver = sdk.connect(sdk.service).await?;
    let missing = sdk.subject("missing");
    let error = driver.refuses(ops::on_room("room", &missing), &["ROOM_NOT_FOUND"]).await?;
    same("retry and happened of a missing room", [&error["retry"], &error["happened"]], ["never", "none"])?;
    require(error["remedy"].as_str().is_some_and(|remedy| !remedy.is_empty()), format!("no remedy in {error}"))?;
    driver.refuses(ops::publish(&missing, "lost"), &["ROOM_NOT_FOUND"]).await?;

    // The kinds are in the order of their subjects.
    let mut subjects = Vec::new();
    for kind in [Kind::Encrypted, Kind::Ephemeral, Kind::Plaintext, Kind::SharedHistory, Kind::Signed] {
        let room = sdk.subject(&kind.name());
        let ensure = ops::ensure_room(&room, kind);
        for request in [ensure.clone(), ensure.clone(), ops::on_room("room", &room)] {
            let found = driver.call(request).await?;
            same("the room", [&found["subject"], &found["encrypted"]], [&ensure["room"], &ensure["encrypted"]])?;
        }
        let policy = &sdk.ctl(&format!("room info {room}")).await?["policy"];
        let found = ["encrypt", "persist", "sign", "share_history"].map(|name| &policy[name]);
        let expected = ["encrypted", "stored", "signed", "share_history"].map(|name| &ensure[name]);
        same(&format!("the policy of {room}"), found, expected)?;
        subjects.push(room);
    }
    for other in [Kind::Plaintext, Kind::Ephemeral, Kind::SharedHistory] {
        driver.refuses(ops::ensure_room(&subjects[0], other), &["ALREADY_EXISTS"]).await?;
    }
    driver.refuses(ops::ensure_room(&sdk.subject("plaintext"), Kind::Encrypted), &["ALREADY_EXISTS"]).await?;

    // A program that names no retention leaves it to the room's admins.
    sdk.ctl(&format!("room update {} --retain-messages 1000 --yes", subjects[0])).await?;
    driver.call(ops::ensure_room(&subjects[0], Kind::Encrypted)).await?;

    let list = json!({ "op": "list_rooms", "filter": sdk.subject(">") });
    same("the rooms", &driver.call(list.clone()).await?["subjects"], &json!(subjects))?;
    let removed = subjects.remove(0);
    driver.call(ops::on_room("remove_room", &removed)).await?;
    driver.refuses(ops::on_room("room", &removed), &["ROOM_NOT_FOUND"]).await?;
    same("the rooms after a removal", &driver.call(list).await?["subjects"], &json!(subjects))
}

pub async fn members(sdk: &Sdk<'_>) -> Checked {
    let owner = sdk.connect(sdk.service).await?;
    let guest = sdk.connect(sdk.person).await?;
    let name = &sdk.person.name;
    let admins_and = |others: &[(&str, &str)]| {
        let mut members = vec![(sdk.service.name.as_str(), "admin"), (SPARE_ADMIN, "admin")];
        members.extend_from_slice(others);
        members.sort_unstable();
        members.into_iter().map(|(user, role)| json!({ "user": user, "role": role })).collect::<Value>()
    };
    let room = sdk.room(&owner, Kind::Encrypted, &[]).await?;
    let members = async || Checked::Ok(owner.call(ops::on_room("members", &room)).await?["members"].clone());
    guest.refuses(ops::on_room("room", &room), &["ROOM_NOT_FOUND"]).await?;
    guest.refuses(ops::ensure_room(&room, Kind::Encrypted), &["ALREADY_EXISTS"]).await?;
    owner.refuses(ops::add_member(&room, "nobody", "member"), &["USER_NOT_FOUND"]).await?;

    owner.call(ops::add_member(&room, name, "reader")).await?;
    same("the members", members().await?, admins_and(&[(name.as_str(), "reader")]))?;
    owner.publish(&room, "for readers").await?;
    same("the reader's messages", texts(&guest.read(&room).await?), ["for readers"])?;
    guest.refuses(ops::publish(&room, "from a reader"), &["FORBIDDEN"]).await?;
    guest.refuses(ops::on_room("remove_room", &room), &["FORBIDDEN"]).await?;

    owner.call(ops::remove_member(&room, name)).await?;
    same("the members after a removal", members().await?, admins_and(&[]))?;
    owner.call(ops::add_member(&room, name, "admin")).await?;
    same("the members", members().await?, admins_and(&[(name.as_str(), "admin")]))?;
    guest.publish(&room, "from an admin").await?;
    same("the stored messages", texts(&sdk.stored(&room).await?), ["for readers", "from an admin"])
}

pub async fn recreated_room(sdk: &Sdk<'_>) -> Checked {
    let driver = sdk.connect(sdk.service).await?;
    for kind in [Kind::Plaintext, Kind::Encrypted] {
        let room = sdk.room(&driver, kind, &[]).await?;
        driver.publish(&room, "first life").await?;

        driver.call(ops::on_room("remove_room", &room)).await?;
        driver.call(ops::ensure_room(&room, kind)).await?;
        driver.publish(&room, "second life").await?;
        same("messages after the driver's removal", texts(&driver.read(&room).await?), ["second life"])?;

        sdk.cluster.ctl(sdk.service, &format!("room remove {room} --yes")).await?;
        driver.call(ops::ensure_room(&room, kind)).await?;
        driver.publish(&room, "third life").await?;
        same("messages after another program's removal", texts(&driver.read(&room).await?), ["third life"])?;
    }
    Ok(())
}

pub async fn replaced_room(sdk: &Sdk<'_>) -> Checked {
    let used = sdk.connect(sdk.service).await?;
    let unused = sdk.connect(sdk.service).await?;
    let room = sdk.room(&used, Kind::Encrypted, &[]).await?;
    used.publish(&room, "secret").await?;
    unused.call(ops::on_room("room", &room)).await?;
    let path = sdk.dir.join("secret");
    std::fs::write(&path, "secret")?;

    sdk.cluster.ctl(sdk.service, &format!("room remove {room} --yes")).await?;
    sdk.ctl(&format!("room create {room} --plaintext")).await?;

    // The second publish meets an SDK that has dropped its failed publisher.
    let attempts = [
        ops::publish(&room, "secret"),
        ops::publish(&room, "secret"),
        ops::publish_once(&room, "id", "secret"),
        ops::publish_many(&room, "secret", 3),
        json!({ "op": "put_file", "room": room, "name": "secret", "path": path }),
        with(ops::request(&room, "secret"), json!({ "timeout_ms": 5_000 })),
    ];
    for driver in [&used, &unused] {
        for attempt in &attempts {
            driver.refuses(attempt.clone(), &["ROOM_CLOSED", "ROOM_NOT_FOUND"]).await?;
        }
    }
    same("entries of the plaintext room", &sdk.ctl(&format!("room info {room}")).await?["head"], 0)
}
