//! The command `bench rooms`, which measures how fast rooms and users are created.

use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use ring::rand::{SecureRandom, SystemRandom};
use tokio::task::JoinSet;
use unibus_client::{Client, RoomSettings};
use unibus_host::files::Identity;
use unibus_proto::limits::REQUESTS_PER_CONNECTION_MAX;
use unibus_proto::subject::Subject;
use unibus_proto::v1::{DeviceKind, RoomPolicy, UserRole};

use super::measure::Measurement;
use super::report::Report;
use crate::base::exit::{Failure, Result};
use crate::base::output::{Output, thousands};
use crate::base::stop::interrupted;
use crate::base::time::{format_duration, now_ms};
use crate::operations::rooms::own_rooms::{bench_policy, must_encrypt};
use crate::session::{During, Session};
use crate::terminal::args::{BenchRoomsArgs, Global};

/// Runs `bench rooms`, which measures how fast rooms and users are created.
pub async fn run(args: &BenchRoomsArgs, global: &Global, out: Output) -> Result<()> {
    let clients = create_clients(args.parallel, global, out).await?;
    let name = super::unique_room_name();
    let users = {
        let name = name.replace('.', "-");
        measure_requests(args.users, &clients, move |client, number| add_user(client, format!("{name}-{number}")))
            .await?
    };
    let encrypt = must_encrypt(&clients[0], &[numbered_subject(&name, 0)]).await.during("bench")?;
    let rooms = {
        let name = name.clone();
        measure_requests(args.rooms, &clients, move |client, number| {
            create_room(client, numbered_subject(&name, number), encrypt)
        })
        .await?
    };
    build_report(args, &name, &rooms, &users).print(&args.earlier, out)
}

/// Returns `parallel` clients, one for each concurrent request. As many of them share a connection as a node's limit on
/// requests per connection allows.
async fn create_clients(parallel: u32, global: &Global, out: Output) -> Result<Vec<Client>> {
    let mut clients = vec![super::connect(global, out).await?];
    while clients.len() < parallel as usize {
        let is_full = clients.len().is_multiple_of(REQUESTS_PER_CONNECTION_MAX);
        let next = if is_full { Session::prepare(global)?.client } else { clients[clients.len() - 1].clone() };
        clients.push(next);
    }
    Ok(clients)
}

fn build_report(args: &BenchRoomsArgs, name: &str, rooms: &Measurement, users: &Measurement) -> Report {
    let mut headline = format!("{}, {} requests in flight", rate_text("rooms", rooms), args.parallel);
    if args.users > 0 {
        let of = |quantile| format_duration(Duration::from_micros(users.latency.value_at_quantile(quantile)));
        headline = format!("{}, p50 {}, p99 {}\n{headline}", rate_text("users", users), of(0.5), of(0.99));
    }
    let report = Report::new("bench_rooms", headline)
        .set("subjects", format!("{name}.>"))
        .set("parallel", args.parallel)
        .set("rooms", args.rooms)
        .set("users", args.users)
        .set("rooms_per_second", rooms.per_second() as u64)
        .set("duration_ms", rooms.elapsed().as_millis() as u64)
        .latency(rooms)
        .note(format!("rooms {name}.0 to {name}.{}", args.rooms - 1));
    if args.users == 0 {
        return report;
    }
    report
        .set("users_per_second", users.per_second() as u64)
        .set("users_duration_ms", users.elapsed().as_millis() as u64)
        .set("users_latency_us", users.latency_json())
}

fn rate_text(what: &str, measured: &Measurement) -> String {
    let (per_second, count) = (thousands(measured.per_second() as u64), thousands(measured.latency.len()));
    format!("{per_second} {what}/s: {count} in {}", format_duration(measured.elapsed()))
}

fn numbered_subject(name: &str, number: u64) -> Subject {
    format!("{name}.{number}").parse().expect("words and hexadecimal digits are a subject")
}

async fn create_room(client: Client, subject: Subject, encrypt: bool) -> Result<()> {
    let policy = RoomPolicy { encrypt, ..bench_policy() };
    let settings = RoomSettings::new(policy).private(true);
    client.create_room_with(&subject, settings).await.during(format!("bench, create room {subject}")).map(drop)
}

async fn add_user(client: Client, handle: String) -> Result<()> {
    let random = SystemRandom::new();
    let fill = |bytes: &mut [u8]| random.fill(bytes).expect("the operating system has randomness");
    let name = handle.parse().expect("words, digits and hyphens are a handle");
    let card = Identity::generate(name, DeviceKind::Service, now_ms(), fill).public_card();
    client.add_user(&card, UserRole::Member).await.during(format!("bench, add user {handle}")).map(drop)
}

/// Makes `count` requests and measures them. The clients work concurrently, each with one request at a time.
async fn measure_requests<C: Clone + Send + Sync + 'static, F: Future<Output = Result<()>> + Send + 'static>(
    count: u64,
    clients: &[C],
    request: impl Fn(C, u64) -> F + Clone + Send + Sync + 'static,
) -> Result<Measurement> {
    let began = Instant::now();
    let next = Arc::new(AtomicU64::new(0));
    let mut tasks: JoinSet<Result<Measurement>> = JoinSet::new();
    for client in clients.iter().take(usize::try_from(count).unwrap_or(usize::MAX)) {
        let (next, request, client) = (next.clone(), request.clone(), client.clone());
        tasks.spawn(async move {
            let mut measured = Measurement::new()?;
            loop {
                let number = next.fetch_add(1, Ordering::Relaxed);
                if number >= count {
                    return Ok(measured);
                }
                let asked = Instant::now();
                request(client.clone(), number).await?;
                measured.record(asked, Instant::now(), began);
            }
        });
    }
    let mut total = Measurement::new()?;
    let stop = interrupted();
    tokio::pin!(stop);
    loop {
        let done = tokio::select! {
            done = tasks.join_next() => done,
            () = &mut stop => return Err(Failure::interrupted()),
        };
        let Some(done) = done else { return Ok(total) };
        total.add(done.map_err(|error| Failure::local(format!("bench: {error}")))??);
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[tokio::test]
    async fn each_number_is_requested_once_and_counted() {
        let asked = Arc::new(parking_lot::Mutex::new(Vec::new()));
        let seen = asked.clone();
        let measured = measure_requests(25, &['a', 'b', 'c', 'd'], move |client, number| {
            let seen = seen.clone();
            async move {
                seen.lock().push((number, client));
                tokio::task::yield_now().await;
                Ok(())
            }
        });
        let measured = measured.await.unwrap();
        let (mut numbers, clients): (Vec<_>, BTreeSet<_>) = asked.lock().iter().copied().unzip();
        numbers.sort_unstable();
        assert_eq!(numbers, (0..25).collect::<Vec<_>>());
        assert_eq!(clients.len(), 4, "each of them asked");
        assert_eq!((measured.latency.len(), measured.warmup), (25, 0));
        assert!(rate_text("rooms", &measured).contains(" rooms/s: 25 in "));
        assert_eq!(measure_requests(0, &['a'], |_, _| async { Ok(()) }).await.unwrap().per_second() as u64, 0);
    }
}
