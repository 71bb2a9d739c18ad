//! Publish rates relative to Rust's, and memory over many messages. Only one driver works at a time.

use std::time::Duration;

use serde_json::{Value, json};
use tokio::time::sleep;

use crate::check::{Checked, require, same};
use crate::driver::Driver;
use crate::ops::{self, Kind, NEVER_MS, with};
use crate::suite::{Sdk, Trial};

const BODY_BYTES: usize = 1 << 10;
/// A million bodies of this size show a leak clearly, and take less than 1 GiB on the three nodes together.
const MEMORY_BODY_BYTES: usize = 128;
/// The nodes' window for one producer.
const IN_FLIGHT: usize = 1_024;
const SAMPLE_INTERVAL: Duration = Duration::from_millis(100);
/// Growth that still counts as flat, because garbage collectors enlarge their heaps in steps. Over half a million
/// messages it is 67 bytes for each.
const GROWTH_KIB_MAX: u64 = 32 << 10;

/// The amount of work in a benchmark.
#[derive(clap::Args)]
#[command(next_help_heading = "Options of --bench")]
pub struct Sizes {
    /// Measurements of each rate, whose median counts
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u8).range(1..))]
    rounds: u8,
    /// Messages in one measurement of a rate
    #[arg(long, value_name = "COUNT", default_value_t = 50_000)]
    messages: usize,
    /// Messages over which memory is measured
    #[arg(long, value_name = "COUNT", default_value_t = 1_000_000)]
    memory_messages: usize,
}

/// Returns the lowest acceptable rate as a fraction of Rust's.
fn target(language: &str, kind: Kind) -> f64 {
    match (language, kind) {
        ("go", Kind::Plaintext) => 0.7,
        ("go", _) => 0.4,
        _ => 0.5,
    }
}

/// Prints the measurements, and fails the languages that miss a target.
pub async fn run(trial: &Trial<'_>, sizes: &Sizes) {
    let drivers = trial.each(async |sdk| sdk.connect(sdk.service).await).await;
    for kind in [Kind::Plaintext, Kind::Encrypted] {
        compare_rates(&drivers, kind, sizes).await;
    }
    for (sdk, driver) in &drivers {
        if let Err(failure) = watch_memory(sdk, driver, sizes.memory_messages).await {
            sdk.fail(failure);
        }
    }
}

async fn compare_rates(drivers: &[(&Sdk<'_>, Driver)], kind: Kind, sizes: &Sizes) {
    // The drivers take turns in each round, so that a change in the machine's load affects them alike.
    let mut rates = vec![Vec::new(); drivers.len()];
    for round in 0..sizes.rounds {
        for ((sdk, driver), rates) in drivers.iter().zip(&mut rates) {
            let room = sdk.subject(&format!("{}-{round}", kind.name()));
            match measure_rate(sdk, driver, &room, kind, sizes.messages).await {
                Ok(rate) => rates.push(rate),
                Err(failure) => sdk.fail(failure),
            }
        }
    }

    let medians: Vec<_> =
        drivers.iter().zip(rates).filter_map(|((sdk, _), rates)| Some((sdk, median(rates)?))).collect();
    let Some(&(_, rust)) = medians.iter().find(|(sdk, _)| sdk.language == "rust") else { return };
    for (sdk, rate) in medians {
        let ratio = rate / rust;
        let target = target(sdk.language, kind);
        println!("{:<10}  {:<10} {rate:>8.0} messages/s  {ratio:.2} of Rust", kind.name(), sdk.language);
        if ratio < target {
            sdk.fail(format!("{}: found {ratio:.2} of Rust's rate, expected at least {target}", kind.name()).into());
        }
    }
}

fn median(mut values: Vec<f64>) -> Option<f64> {
    values.sort_by(f64::total_cmp);
    values.get(values.len() / 2).copied()
}

fn load(room: &str, count: usize, size: usize) -> Value {
    with(ops::publish_many(room, "load", count), json!({ "size": size, "in_flight": IN_FLIGHT }))
}

async fn measure_rate(sdk: &Sdk<'_>, driver: &Driver, room: &str, kind: Kind, count: usize) -> Checked<f64> {
    driver.call(ops::ensure_room(room, kind)).await?;
    // The first messages open the publisher, and are not measured.
    driver.call(load(room, IN_FLIGHT, BODY_BYTES)).await?;
    let call = driver.begin(load(room, count, BODY_BYTES)).within(Duration::from_millis(NEVER_MS));
    let seconds = call.end().await?.ok()?["seconds"].as_f64().ok_or("publish_many: found no seconds")?;

    same("stored messages", &sdk.ctl(&format!("room info {room}")).await?["head"], IN_FLIGHT + count)?;
    driver.call(ops::on_room("remove_room", room)).await?;
    Ok(count as f64 / seconds)
}

async fn watch_memory(sdk: &Sdk<'_>, driver: &Driver, count: usize) -> Checked {
    let room = sdk.room(driver, Kind::Encrypted, &[]).await?;
    stays_flat(sdk, driver, "publish", load(&room, count, MEMORY_BODY_BYTES)).await?;
    let read = with(ops::subscribe(&room, "earliest", true), json!({ "quiet": true }));
    same("messages read", &stays_flat(sdk, driver, "subscribe", read).await?["count"], count)?;
    driver.call(ops::on_room("remove_room", &room)).await.map(drop)
}

/// Runs a request, and compares the driver's peak memory in its first half with that in its second half.
async fn stays_flat(sdk: &Sdk<'_>, driver: &Driver, step: &str, request: Value) -> Checked<Value> {
    let mut samples = vec![driver.resident_kib()?];
    let mut ending = Box::pin(driver.begin(request).within(Duration::from_millis(NEVER_MS)).end());
    let result = loop {
        tokio::select! {
            ending = &mut ending => break ending?.ok()?,
            () = sleep(SAMPLE_INTERVAL) => samples.push(driver.resident_kib()?),
        }
    };
    samples.push(driver.resident_kib()?);

    let (first, second) = samples.split_at(samples.len() / 2);
    let [first, second] = [first, second].map(|half| half.iter().copied().max().unwrap_or_default());
    let peaks = format!("{} MiB in the first half, {} MiB in the second", first >> 10, second >> 10);
    println!("{step:<10}  {:<10} {peaks}", sdk.language);
    require(second <= first + GROWTH_KIB_MAX, format!("{step}: memory grows: {peaks}"))?;
    Ok(result)
}
