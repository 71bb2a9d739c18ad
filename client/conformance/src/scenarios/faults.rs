//! Nodes that die, freeze or go back to a backup under running programs.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::try_join;
use rustix::process::Signal;
use serde_json::json;
use tokio::time::sleep;

use super::unfinished::Rooms;
use crate::check::{Checked, require, same, same_list};
use crate::cluster::{ADMIN, NODES};
use crate::driver::{Call, Driver};
use crate::ops::{self, Kind, numbered, text, texts, with};
use crate::suite::{Sdk, Trial};

/// Messages of one `publish_many`. Few are in flight at a time, so that a fault meets a batch halfway.
const BATCH: usize = 12;
const IN_FLIGHT: usize = 4;
/// Pause between batches, which bounds the load on a fast machine.
const PAUSE: Duration = Duration::from_millis(20);

pub async fn killed_nodes(trial: &Trial<'_>) -> Checked {
    under_load(trial, async |node| trial.cluster.kill(node).await).await
}

pub async fn stopped_nodes(trial: &Trial<'_>) -> Checked {
    under_load(trial, async |node| trial.cluster.signal(node, Signal::STOP)).await
}

/// The progress of the languages, and the signal to end their load.
#[derive(Default)]
struct Load {
    batches: RefCell<BTreeMap<String, u64>>,
    is_over: Cell<bool>,
}

impl Load {
    /// Waits until each language has published a whole batch from now on, or has failed.
    async fn advances(&self, trial: &Trial<'_>) {
        let batches = |sdk: &Sdk| self.batches.borrow().get(sdk.language).copied().unwrap_or_default();
        let goals: Vec<_> = trial.sdks.iter().map(|sdk| (sdk, batches(sdk) + 2)).collect();
        while goals.iter().any(|(sdk, goal)| sdk.failure().is_none() && batches(sdk) < *goal) {
            sleep(PAUSE).await;
        }
    }
}

/// Strikes each node in turn, and repairs it only after every language has made progress without it.
async fn under_load(trial: &Trial<'_>, strike: impl AsyncFn(usize) -> Checked) -> Checked {
    let load = Load::default();
    let faults = async {
        for node in 0..NODES {
            load.advances(trial).await;
            strike(node).await?;
            load.advances(trial).await;
            trial.cluster.heal().await?;
        }
        Ok(())
    };
    let faults = async {
        let result = faults.await;
        load.is_over.set(true);
        result
    };
    tokio::join!(faults, trial.each(async |sdk| publish_and_read(sdk, &load).await)).0
}

async fn publish_and_read(sdk: &Sdk<'_>, load: &Load) -> Checked {
    let writer = sdk.connect(sdk.service).await?;
    let reader = sdk.connect(sdk.person).await?;
    let plaintext = sdk.room(&writer, Kind::Plaintext, &[sdk.person]).await?;
    let encrypted = sdk.room(&writer, Kind::Encrypted, &[sdk.person]).await?;
    let mut subscriptions = [reader.follow(&plaintext, "latest").await?, reader.follow(&encrypted, "latest").await?];
    let mut worker = writer.begin(with(ops::work(&encrypted, 32), json!({ "ack_wait_ms": 4_000 })));

    let mut published = Vec::new();
    while !load.is_over.get() {
        let prefix = format!("from{}", published.len());
        let batch = |room| with(ops::publish_many(room, &prefix, BATCH), json!({ "in_flight": IN_FLIGHT }));
        try_join(writer.call(batch(&plaintext)), writer.call(batch(&encrypted))).await?;
        let bodies = numbered(&prefix, BATCH);
        for subscription in &mut subscriptions {
            same("the subscriber's next messages", &texts(&subscription.items("message", BATCH).await?), &bodies)?;
        }
        published.extend(bodies);
        *load.batches.borrow_mut().entry(sdk.language.into()).or_default() += 1;
        sleep(PAUSE).await;
    }

    for room in [&plaintext, &encrypted] {
        same_list(&format!("the stored messages of {room}"), &texts(&sdk.stored(room).await?), &published)?;
    }
    // A job whose acknowledgement was lost may run again.
    let mut undone: BTreeSet<_> = published.into_iter().collect();
    while !undone.is_empty() {
        undone.remove(&text(&worker.item("job").await?));
    }
    sdk.drained(&encrypted, 0).await
}

/// A room that is in use while the cluster is restored.
struct Witness {
    room: String,
    subscription: Call,
    /// The sequence of the first message that the backup lacks.
    cut: u64,
}

pub async fn restore(trial: &Trial<'_>) -> Checked {
    let prepare = async |sdk: &Sdk| {
        let writer = sdk.connect(sdk.service).await?;
        let reader = sdk.connect(sdk.person).await?;
        let mut witnesses = Vec::new();
        for kind in [Kind::Plaintext, Kind::Encrypted] {
            let room = sdk.room(&writer, kind, &[sdk.person]).await?;
            let subscription = reader.follow(&room, "earliest").await?;
            let cut = writer.publish(&room, "kept").await? + 1;
            witnesses.push(Witness { room, subscription, cut });
        }
        let rooms = Rooms::create(sdk, &writer).await?;
        Ok((writer, reader, tokio::sync::Mutex::new(witnesses), rooms))
    };
    let prepared = trial.each(prepare).await;
    trial.cluster.back_up().await?;

    let unfinished = RefCell::new(BTreeMap::new());
    let lose = async |sdk: &Sdk, (writer, _, witnesses, rooms): &Prepared| {
        let begun = rooms.begin(sdk, writer).await?;
        unfinished.borrow_mut().insert(sdk.language.to_owned(), begun);
        for Witness { room, subscription, .. } in witnesses.lock().await.iter_mut() {
            // Both drivers see a member list that the restore takes back.
            writer.publish(room, "lost").await?;
            writer.call(ops::add_member(room, ADMIN, "reader")).await?;
            writer.publish(room, "lost").await?;
            same(
                "messages before the restore",
                texts(&subscription.items("message", 3).await?),
                ["kept", "lost", "lost"],
            )?;
        }
        Ok(())
    };
    trial.then(&prepared, lose).await;
    trial.cluster.restore().await?;

    let go_on = async |sdk: &Sdk, (writer, reader, witnesses, rooms): &Prepared| {
        for Witness { room, subscription, cut } in witnesses.lock().await.iter_mut() {
            publish_after_restore(sdk, writer, room, "new").await?;
            same("the cut", subscription.item("cut").await?, json!({ "subject": room, "sequence": cut }))?;
            same("the message after the cut", text(&subscription.item("message").await?), "new")?;
            same(&format!("the messages of {room}"), texts(&reader.read(room).await?), ["kept", "new"])?;
            same(&format!("{room} as unibusctl reads it"), texts(&sdk.stored(room).await?), ["kept", "new"])?;
        }
        let begun = unfinished.borrow_mut().remove(sdk.language).ok_or("found no work from before the restore")?;
        rooms.finish(sdk, writer, begun).await
    };
    trial.then(&prepared, go_on).await;
    Ok(())
}

/// A language's writer, its reader and their rooms.
type Prepared = (Driver, Driver, tokio::sync::Mutex<Vec<Witness>>, Rooms);

/// The restored cluster has lost the state of the producer. Only in Rust must the program open a new publisher itself.
pub async fn publish_after_restore(sdk: &Sdk<'_>, writer: &Driver, room: &str, body: &str) -> Checked {
    let publish = ops::publish_once(room, "new", body);
    if let Err(error) = writer.begin(publish.clone()).end().await?.result {
        require(sdk.language == "rust", format!("the first publish after the restore has failed: {error}"))?;
        writer.call(publish).await?;
    }
    Ok(())
}
