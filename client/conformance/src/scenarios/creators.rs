//! The root of trust, and the creators whose rooms a program accepts.

use serde_json::{Value, json};

use crate::check::{Checked, require, same};
use crate::cluster::{SPARE_ADMIN, User};
use crate::ops::{self, Kind, texts};
use crate::suite::Sdk;

/// Creates a service that may create rooms, but is entitled to no subject.
async fn add_stranger(sdk: &Sdk<'_>, name: &str) -> Checked<User> {
    sdk.cluster.add_service(&format!("{}-{name}", sdk.language)).await
}

/// Checks that a refusal names the command that certifies the room.
fn names_remedy(error: &Value, room: &str) -> Checked {
    let remedy = format!("unibusctl trust room {room}");
    require(error.to_string().contains(&remedy), format!("expected `{remedy}` in {error}"))
}

pub async fn adopted_root(sdk: &Sdk<'_>) -> Checked {
    let user = sdk.cluster.add_user(&format!("{}-adopter", sdk.language), "service").await?;
    let stranger = sdk.connect(&add_stranger(sdk, "stranger").await?).await?;
    let planted = sdk.room(&stranger, Kind::SharedHistory, &[&user]).await?;
    let driver = sdk.connect(&user).await?;

    names_remedy(&driver.refuses(ops::publish(&planted, "secret"), &["FORBIDDEN"]).await?, &planted)?;

    let own = sdk.room(&driver, Kind::Encrypted, &[]).await?;
    let members = driver.call(ops::on_room("members", &own)).await?["members"].take();
    let spare = json!({ "user": SPARE_ADMIN, "role": "admin" });
    let has_spare = members.as_array().is_some_and(|members| members.contains(&spare));
    require(has_spare, format!("expected the spare admin among {members}"))?;
    same("the sequence of the first message", driver.publish(&own, "first").await?, 1)
}

pub async fn taken_subject(sdk: &Sdk<'_>) -> Checked {
    let squatter = sdk.connect(&add_stranger(sdk, "squatter").await?).await?;
    let person = sdk.connect(sdk.person).await?;
    let service = sdk.connect(sdk.service).await?;
    for kind in [Kind::Plaintext, Kind::Encrypted] {
        let room = sdk.room(&squatter, kind, &[sdk.person, sdk.service]).await?;
        squatter.call(ops::ensure_room(&room, kind)).await?;
        squatter.publish(&room, "hello").await?;

        // A person may read the room of any certified user, but the pin that this leaves entitles nobody.
        same("the messages that a person reads", texts(&person.read(&room).await?), ["hello"])?;
        for driver in [&person, &service] {
            names_remedy(&driver.refuses(ops::ensure_room(&room, kind), &["FORBIDDEN"]).await?, &room)?;
        }

        sdk.cluster.ctl(&sdk.cluster.admin, &format!("trust room {room} --yes")).await?;
        for driver in [&person, &service] {
            driver.call(ops::ensure_room(&room, kind)).await?;
        }
    }
    Ok(())
}
