//! The command `bench seal`, which measures the cost of encrypting, decrypting and distributing keys.

use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use rustix::time::{ClockId, clock_gettime};
use unibus_client::{Client, Message, RoomPublisher, RoomSettings};
use unibus_host::files::Identity;
use unibus_proto::limits::DEVICES_MAX;
use unibus_proto::subject::Subject;
use unibus_proto::v1::{
    DeviceKind, DeviceList, OneTimeKey, PublishKeysRequest, RoomPolicy, RoomRetention, RoomRole, Signed, UserRole,
};

use super::measure::Measurement;
use super::report::Report;
use crate::base::exit::{Failure, Result};
use crate::base::output::{Output, count, thousands};
use crate::base::random::fill;
use crate::base::time::{format_duration, now_ms};
use crate::operations::rooms::own_rooms::bench_policy;
use crate::session::{During, bus, publisher};
use crate::terminal::args::{BenchSealArgs, Global};

/// Number of messages that are encrypted and published as one batch.
const BATCH_SIZE: usize = 1_024;
/// Number of messages that are published one at a time to measure latency.
const LATENCY_SAMPLE_COUNT: u64 = 500;
/// Number of devices that sign in concurrently.
const SIGN_IN_CONCURRENCY: usize = 32;

/// Elapsed time, and CPU time on all cores of this program.
#[derive(Clone, Copy)]
struct Timing {
    wall: Duration,
    cpu: Duration,
}

impl Timing {
    fn per_second(self, count: u64) -> u64 {
        (count as f64 / self.wall.as_secs_f64().max(0.001)) as u64
    }
}

async fn measure_time<T>(work: impl Future<Output = Result<T>>) -> Result<(T, Timing)> {
    let (began, before) = (Instant::now(), process_cpu_time());
    let done = work.await?;
    Ok((done, Timing { wall: began.elapsed(), cpu: process_cpu_time().saturating_sub(before) }))
}

fn process_cpu_time() -> Duration {
    Duration::try_from(clock_gettime(ClockId::ProcessCPUTime)).unwrap_or_default()
}

/// Runs `bench seal`, which measures the cost of encrypting, decrypting and distributing keys.
pub async fn run(args: &BenchSealArgs, global: &Global, out: Output) -> Result<()> {
    let client = super::connect(global, out).await?;
    client.who_am_i().await.during("bench")?;
    let name = super::unique_room_name();
    let subject: Subject = name.parse().expect("words and hexadecimal digits are a subject");
    let policy = RoomPolicy { encrypt: true, ..bench_policy() };
    let settings = RoomSettings::new(policy).private(true);
    client.create_room_with(&subject, settings).await.during(format!("bench, create room {subject}"))?;
    out.hint(format!("adding {}", count(args.devices, "device")));
    let mut left = args.devices;
    while left > 0 {
        let devices = left.min(DEVICES_MAX as u64);
        let member = add_member(&client, &format!("{}-{left}", name.replace('.', "-")), devices).await?;
        client.add_member(&subject, &member.handle, RoomRole::Member).await.during("bench, add a member")?;
        left -= devices;
    }
    let publisher = publisher(&client, &subject, |publisher| publisher).await?;
    let ((), first) = measure_time(publish_messages(&publisher, 1, 16)).await?;
    let alone = measure_latency(&publisher, args.size as usize).await?;
    let retention = Some(RoomRetention { max_age_ms: 7 * 24 * 3_600_000, ..RoomRetention::default() });
    let changed = client.update_room_policy(&subject, |policy| RoomPolicy { retention, ..policy }).await;
    let from = changed.during("bench, change the room's policy")?.sequence + 1;
    let ((), again) = measure_time(publish_messages(&publisher, 1, 16)).await?;
    let ((), sealed) = measure_time(publish_messages(&publisher, args.messages, args.size as usize)).await?;
    let ((), opened) = measure_time(read_messages(&client, &subject, from, args.messages + 1)).await?;
    let note = format!(
        "note: latency was measured on {LATENCY_SAMPLE_COUNT} messages, each encrypted and acknowledged before the \
         next was sent"
    );
    build_report(args, &subject, [first, again, sealed, opened]).latency(&alone).note(note).print(&args.earlier, out)
}

fn build_report(args: &BenchSealArgs, subject: &Subject, [first, again, sealed, opened]: [Timing; 4]) -> Report {
    let devices = count(args.devices, "device");
    let rate = |took: Timing| thousands(took.per_second(args.messages));
    let headline = format!(
        "encrypted {} msg/s (CPU time {}), decrypted {} msg/s (CPU time {})\nsending the first room key to {devices} \
         took {} (CPU time {}); sending a new key after a rotation took {} (CPU time {})",
        rate(sealed),
        format_duration(sealed.cpu),
        rate(opened),
        format_duration(opened.cpu),
        format_duration(first.wall),
        format_duration(first.cpu),
        format_duration(again.wall),
        format_duration(again.cpu),
    );
    let ms = |took: Duration| took.as_millis() as u64;
    Report::new("bench_seal", headline)
        .set("subject", subject.as_str())
        .set("devices", args.devices)
        .set("messages", args.messages)
        .set("size", args.size)
        .set("sealed_per_second", sealed.per_second(args.messages))
        .set("sealed_cpu_ms", ms(sealed.cpu))
        .set("opened_per_second", opened.per_second(args.messages))
        .set("opened_cpu_ms", ms(opened.cpu))
        .set("first_key_ms", ms(first.wall))
        .set("first_key_cpu_ms", ms(first.cpu))
        .set("next_key_ms", ms(again.wall))
        .set("next_key_cpu_ms", ms(again.cpu))
}

/// Adds a user with `devices` devices, each with a one-time key.
async fn add_member(admin: &Client, handle: &str, devices: u64) -> Result<Identity> {
    let step = format!("bench, add user {handle}");
    let name = handle.parse().expect("words, digits and hyphens are a handle");
    let first = Identity::generate(name, DeviceKind::Service, now_ms(), fill);
    admin.add_user(&first.public_card(), UserRole::Member).await.during(&step)?;
    let member = admin.as_user(first.clone());
    member.who_am_i().await.during(&step)?;
    let cluster = admin.cluster_id();
    let others = (1..devices).filter_map(|_| first.add_device(cluster, now_ms(), fill, |_| ()));
    let all: Vec<Identity> = [first.clone()].into_iter().chain(others).collect();
    let bundles: Vec<Signed> = all.iter().map(|device| device.bundle(cluster)).collect();
    let signer = first.user_signer().expect("the first device has its user's key");
    if devices > 1 {
        let newest = member.device_list(&first.handle).await.during(&step)?.device_list.unwrap_or_default();
        let before: DeviceList =
            newest.decode_unverified().map_err(|error| Failure::local(format!("{step}: {error}")))?;
        let mut bundle_hashes: Vec<Bytes> =
            bundles.iter().map(|bundle| Bytes::copy_from_slice(&bundle.payload_hash())).collect();
        bundle_hashes.sort_unstable();
        let previous_hash = Bytes::copy_from_slice(&newest.payload_hash());
        let list = DeviceList { version: before.version + 1, previous_hash, bundle_hashes, ..before };
        let fresh = bundles[1..].to_vec();
        member.publish_device_list(Signed::sign(cluster, &list, &[signer]), fresh).await.during(&step)?;
    }
    let offers = all.into_iter().map(|device| publish_dummy_key(member.as_user(device)));
    stream::iter(offers).buffer_unordered(SIGN_IN_CONCURRENCY).try_collect::<()>().await?;
    Ok(first)
}

/// Signs a device in, and publishes a random one-time key for it. The key need not work, because these devices read
/// nothing.
async fn publish_dummy_key(device: Client) -> Result<()> {
    device.who_am_i().await.during("bench, sign a device in")?;
    let mut key = [0; 32];
    fill(&mut key);
    let identity = device.identity();
    let key = OneTimeKey {
        user: identity.handle.to_string(),
        device_id: identity.device_id().to_bytes(),
        key_id: 1,
        key: Bytes::copy_from_slice(&key),
        fallback: false,
    };
    let one_time_keys = vec![Signed::sign(device.cluster_id(), &key, &[&identity.device_key])];
    let request = PublishKeysRequest { one_time_keys, ..PublishKeysRequest::default() };
    device.publish_keys(request).await.during("bench, publish a one-time key").map(drop)
}

async fn publish_messages(publisher: &RoomPublisher, messages: u64, size: usize) -> Result<()> {
    let body = Bytes::from(vec![b'x'; size]);
    let mut left = messages as usize;
    while left > 0 {
        let some = left.min(BATCH_SIZE);
        let answers = publisher.enqueue(vec![Message::new(body.clone()); some]).await.during("bench, encrypt")?;
        for answer in answers {
            answer.await.during("bench, publish")?;
        }
        left -= some;
    }
    Ok(())
}

async fn measure_latency(publisher: &RoomPublisher, size: usize) -> Result<Measurement> {
    let (mut measured, began) = (Measurement::new()?, Instant::now());
    for _ in 0..LATENCY_SAMPLE_COUNT {
        let sent = Instant::now();
        publish_messages(publisher, 1, size).await?;
        measured.record(sent, Instant::now(), began);
    }
    Ok(measured)
}

async fn read_messages(client: &Client, subject: &Subject, from: u64, messages: u64) -> Result<()> {
    let mut found = bus(client.clone())?.subscribe(subject.as_str()).from_sequence(from).await.during("bench, read")?;
    for _ in 0..messages {
        let message = found.next().await.ok_or_else(|| Failure::local("bench, read: the subscription ended"))?;
        message.during("bench, read")?;
    }
    found.finish().await.during("bench, read")
}
