//! Subscriptions whose user gains or loses rooms while they run.

use rustix::process::Signal;

use crate::check::{Checked, same};
use crate::cluster::NODES;
use crate::driver::Call;
use crate::ops::{self, Kind, text};
use crate::suite::{Sdk, Trial};

async fn receives(subscription: &mut Call, expected: &str) -> Checked {
    same("the next message", text(&subscription.item("message").await?), expected)
}

pub async fn readmission(sdk: &Sdk<'_>) -> Checked {
    let owner = sdk.connect(sdk.service).await?;
    let reader = sdk.connect(sdk.person).await?;
    let name = &sdk.person.name;
    let mut subscription = reader.follow(&sdk.subject(">"), "latest").await?;

    for kind in [Kind::Plaintext, Kind::Encrypted] {
        let room = sdk.room(&owner, kind, &[sdk.person]).await?;
        owner.publish(&room, "as a member").await?;
        receives(&mut subscription, "as a member").await?;

        owner.call(ops::remove_member(&room, name)).await?;
        owner.call(ops::publish_many(&room, "not for the reader", 3)).await?;
        sdk.ctl(&format!("room purge {room} --before latest --yes")).await?;
        owner.call(ops::add_member(&room, name, "member")).await?;
        owner.publish(&room, "back again").await?;
        receives(&mut subscription, "back again").await?;
    }
    Ok(())
}

pub async fn member_with_grant(sdk: &Sdk<'_>) -> Checked {
    let user = sdk.cluster.add_service(&format!("{}-granted", sdk.language)).await?;
    let filter = sdk.subject(">");
    sdk.cluster.ctl(&sdk.cluster.admin, &format!("grant add {} subscribe {filter}", user.name)).await?;
    let owner = sdk.connect(sdk.service).await?;
    let room = sdk.room(&owner, Kind::Plaintext, &[&user]).await?;
    let reader = sdk.connect(&user).await?;
    let mut subscriptions = [reader.follow(&filter, "latest").await?, reader.follow(&room, "latest").await?];

    owner.call(ops::remove_member(&room, &user.name)).await?;
    owner.publish(&room, "through the grant").await?;

    for subscription in &mut subscriptions {
        receives(subscription, "through the grant").await?;
    }
    Ok(())
}

pub async fn added_while_away(trial: &Trial<'_>) -> Checked {
    const KINDS: [Kind; 2] = [Kind::Plaintext, Kind::SharedHistory];
    let subscribe = async |sdk: &Sdk| {
        let owner = sdk.connect(sdk.service).await?;
        for kind in KINDS {
            owner.publish(&sdk.room(&owner, kind, &[]).await?, "old").await?;
        }
        let reader = sdk.connect(sdk.person).await?;
        let subscription = reader.follow(&sdk.subject(">"), "latest").await?;
        reader.signal(Signal::STOP)?;
        Ok((owner, reader, subscription))
    };
    let subscribers = trial.each(subscribe).await;

    // Each subscriber loses its connection, and cannot open another while it is stopped.
    for node in 0..NODES {
        trial.cluster.kill(node).await?;
    }
    trial.cluster.heal().await?;

    for (sdk, (owner, reader, mut subscription)) in subscribers {
        let resume = async {
            for room in KINDS.map(|kind| sdk.subject(&kind.name())) {
                owner.call(ops::add_member(&room, &sdk.person.name, "member")).await?;
                owner.publish(&room, "new").await?;
            }
            reader.signal(Signal::CONT)?;
            receives(&mut subscription, "new").await?;
            receives(&mut subscription, "new").await
        };
        if let Err(failure) = resume.await {
            sdk.fail(failure);
        }
    }
    Ok(())
}
