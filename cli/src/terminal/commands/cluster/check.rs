//! The command `check`, which tests the whole path from publisher to subscriber once, and reports each step's latency.
//! The module `check_loop` repeats the test while nodes stop and start.

use std::time::{Duration, Instant};

use serde_json::{Value, json};
use tokio::sync::mpsc;
use unibus_client::{Client, ClientEvent, Error, Item, Messages, Reason, RoomSettings, Unibus};
use unibus_proto::code::ErrorCode;
use unibus_proto::subject::Subject;

use super::probe;
use crate::base::exit::{Failure, Result};
use crate::base::output::Output;
use crate::base::stop::interrupted;
use crate::base::time::format_duration;
use crate::operations::rooms::own_rooms::{self, CheckRoom};
use crate::session::{During, Session, bus, publisher_on};
use crate::terminal::args::{CheckArgs, Global};

/// Default latency above which a single check warns. On a healthy cluster, a message takes milliseconds.
pub const DEFAULT_WARNING_LATENCY: Duration = Duration::from_secs(1);

/// The result of a check. Its number is the exit code that Nagios expects.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Verdict {
    /// The check has passed.
    Ok = 0,
    /// The checked thing works, but is slow or needs attention.
    Warning = 1,
    /// The checked thing does not work, or exceeds its critical threshold.
    Critical = 2,
    /// The check itself could not run.
    Unknown = 3,
}

impl Verdict {
    /// Rates the duration `found` against a warning threshold and a critical threshold.
    pub fn of(found: Duration, warn: Duration, critical: Duration) -> Self {
        match found {
            found if found > critical => Self::Critical,
            found if found > warn => Self::Warning,
            _ => Self::Ok,
        }
    }

    /// Rates a failed check: `Critical` if the cluster is at fault, and `Unknown` if this machine or a quota is.
    fn of_failure(failure: &Failure) -> Self {
        let here = ["LOCAL", "USAGE", "INTERRUPTED"].contains(&failure.code.as_str());
        let is_quota = failure.reasons.has(Reason::TooManyRooms) || failure.reasons.has(Reason::RoomFull);
        if here || is_quota { Self::Unknown } else { Self::Critical }
    }

    /// Returns the verdict in capitals, such as `OK`, for text output.
    pub fn word(self) -> &'static str {
        match self {
            Self::Ok => "OK",
            Self::Warning => "WARNING",
            Self::Critical => "CRITICAL",
            Self::Unknown => "UNKNOWN",
        }
    }

    /// Returns the verdict as a lower-case JSON string.
    pub fn json(self) -> Value {
        self.word().to_lowercase().into()
    }
}

/// Maximum number of times that `check` starts over because another `check` on the same device has removed the test
/// room that both use.
const RESTARTS_MAX: u32 = 8;
/// Time for which a failed or interrupted check tries to remove its room. It is short, because monitoring waits for the
/// verdict, and the cluster may be down. The next check removes a room that was left.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(5);
/// Age up to which a failed attempt counts as the cause of a check's timeout. An attempt takes up to 5 s, and the pause
/// before the next one is shorter, so an older failure was overcome.
const CAUSE_AGE_MAX: Duration = Duration::from_secs(10);

/// Runs `check`, and returns the exit code.
pub async fn run(args: &CheckArgs, global: &Global, out: Output) -> u8 {
    let checked = if let Some(probe) = &args.probe {
        match args.ignored_option() {
            Some(option) => {
                let message = format!("{option} applies only to `unibusctl check` without a subcommand");
                Err(Failure::usage(message))
            }
            None => tokio::select! {
                checked = probe::run(probe, global, out) => checked,
                () = interrupted() => Err(Failure::interrupted()),
            },
        }
    } else if args.repeat {
        super::check_loop::run(args, global, out).await
    } else {
        Box::pin(check_once(args, global, out)).await
    };
    match checked {
        Ok(verdict) => verdict as u8,
        Err(failure) if failure.silent => failure.exit.number(),
        Err(failure) => {
            let verdict = Verdict::of_failure(&failure);
            // Monitoring systems read the first line of standard output. A failure to write it does not change the
            // verdict.
            let _ = out.json_or_text(
                args.probe.as_ref().map_or("check", probe::json_schema_name),
                || json!({ "status": verdict.json(), "message": failure.message }),
                || format!("{}: {}", verdict.word(), failure.message),
            );
            out.failure(&failure);
            verdict as u8
        }
    }
}

/// The steps that a check has completed so far, each with its name and duration.
#[derive(Default)]
struct StepTimings {
    done: Vec<(&'static str, Duration)>,
}

impl StepTimings {
    async fn time<T>(&mut self, name: &'static str, step: impl Future<Output = Result<T>>) -> Result<T> {
        let started = Instant::now();
        let value = step.await.map_err(|failure| failure.during(format!("check, step {name}")))?;
        self.done.push((name, started.elapsed()));
        Ok(value)
    }
}

async fn check_once(args: &CheckArgs, global: &Global, out: Output) -> Result<Verdict> {
    let client = Session::open(global, out)?.client;
    let mut check = SingleCheck { client, args, steps: StepTimings::default(), rooms: Vec::new() };
    let checked = tokio::select! {
        checked = Box::pin(check.run(global.timeout)) => checked,
        () = interrupted() => Err(Failure::interrupted()),
    };
    let timeout = if checked.is_ok() { global.timeout } else { CLEANUP_TIMEOUT };
    tokio::time::timeout(timeout, Box::pin(check.remove_rooms())).await.ok();

    let latencies = checked?;
    let slowest = latencies.iter().max().copied().unwrap_or_default();
    let verdict = Verdict::of(slowest, args.warn.unwrap_or(DEFAULT_WARNING_LATENCY), args.critical);
    print_check_result(&check.steps, &latencies, slowest, verdict, out)?;
    Ok(verdict)
}

/// A check without `--loop`.
struct SingleCheck<'a> {
    client: Client,
    args: &'a CheckArgs,
    steps: StepTimings,
    /// The test rooms that the check may have created.
    rooms: Vec<CheckRoom>,
}

impl SingleCheck<'_> {
    /// Runs the check within `timeout`, and returns the latency of each message.
    async fn run(&mut self, timeout: Duration) -> Result<Vec<Duration>> {
        let events = self.client.events();
        let attempts = Box::pin(async {
            for _ in 0..RESTARTS_MAX {
                match self.run_steps().await {
                    Err(failure) if is_room_removed(&failure) => self.steps.done.clear(),
                    result => return result,
                }
            }
            self.run_steps().await
        });
        // A call that is retried has the same timeout but begins later, so it never gets to return its error.
        let cause = tokio::select! {
            finished = attempts => return finished,
            cause = watch_retries(events, timeout) => cause,
        };

        let done = self.steps.done.last().map_or("none", |(name, _)| name);
        let message = format!(
            "check: the test did not finish within {}; the last completed step was: {done}",
            format_duration(timeout)
        );
        Err(match cause {
            Some(cause) => Failure::from(cause).during(format!("{message}; the cause")),
            None => Failure::of_code(ErrorCode::OutcomeUnknown, message).remedy("unibusctl status"),
        })
    }

    async fn run_steps(&mut self) -> Result<Vec<Duration>> {
        let Self { client, args, steps, rooms } = self;
        steps.time("connect and sign in", async { client.who_am_i().await.during("sign in") }).await?;

        let wanted = CheckRoom { is_encrypted: args.encrypted, is_loop: false };
        *rooms = vec![wanted, CheckRoom { is_encrypted: true, ..wanted }];
        rooms.dedup();
        let (bus, subject, room) = steps.time("room", Box::pin(open_room(client, wanted))).await?;
        *rooms = vec![room];

        // The first publisher of a room prepares the device's keys, so the second one shows the cost of opening alone.
        steps.time("keys", publisher_on(&bus, &subject, |publisher| publisher)).await?;
        let publisher = steps.time("publisher", publisher_on(&bus, &subject, |publisher| publisher)).await?;
        let mut messages = steps.time("subscribe", subscribe_until_live(&bus, &subject)).await?;

        let mut latencies = Vec::new();
        let mut stored = Duration::ZERO;
        let run = publisher.resume_point().producer().to_string();
        for number in 0..u64::from(args.count) {
            let started = Instant::now();
            let step = format!("check, message {number}");
            publisher.send(test_message_body(&run, number)).await.during(&step)?;
            stored = stored.max(started.elapsed());
            wait_for_message(&mut messages, &run, number).await?;
            latencies.push(started.elapsed());
        }
        steps.done.push(("slowest acknowledgement (fsynced on a majority)", stored));
        steps.done.push(("slowest message, round trip", latencies.iter().max().copied().unwrap_or_default()));
        Ok(latencies)
    }

    async fn remove_rooms(&self) {
        let Ok(bus) = bus(self.client.clone()).map(Unibus::keys_in_memory) else { return };
        for room in &self.rooms {
            own_rooms::remove(bus.client(), &room.subject(self.client.identity().device_id())).await;
        }
    }
}

/// Reads a client's events for `duration`, and returns the error because of which the client is still retrying then.
async fn watch_retries(mut events: mpsc::Receiver<ClientEvent>, duration: Duration) -> Option<Error> {
    let mut end = std::pin::pin!(tokio::time::sleep(duration));
    let mut last: Option<(Instant, Error)> = None;
    loop {
        let event = tokio::select! {
            () = &mut end => return last.filter(|(at, _)| at.elapsed() < CAUSE_AGE_MAX).map(|(_, why)| why),
            Some(event) = events.recv() => event,
        };
        if let ClientEvent::Retrying { why, .. } = event {
            last = Some((Instant::now(), why));
        }
    }
}

/// Finds or creates the room of a single check, like [`ensure_room`], and also returns the bus with which to use it.
///
/// The returned bus holds encryption keys in memory, because each check creates a new room, and frequent checks would
/// fill the device's key store. It uses the key store only for an encrypted room without keyrings.
async fn open_room(client: &Client, wanted: CheckRoom) -> Result<(Unibus, Subject, CheckRoom)> {
    let on_disk = bus(client.clone())?;
    let in_memory = on_disk.clone().keys_in_memory();
    let (subject, room) = ensure_room(in_memory.client(), wanted).await?;
    let needs_key_store = room.is_encrypted && !client.room(&subject).await?.keyrings;
    Ok((if needs_key_store { on_disk } else { in_memory }, subject, room))
}

/// Returns whether `failure` means that the check's test room was removed.
fn is_room_removed(failure: &Failure) -> bool {
    [ErrorCode::RoomClosed, ErrorCode::RoomNotFound].iter().any(|code| failure.code == code.as_str())
}

/// Finds or creates this device's test room, and returns its subject and kind. The room is of the `wanted` kind, or
/// encrypted if the cluster forbids plaintext.
pub async fn ensure_room(client: &Client, wanted: CheckRoom) -> Result<(Subject, CheckRoom)> {
    let failure = match ensure_room_with_retention(client, wanted).await {
        Ok(subject) => return Ok((subject, wanted)),
        Err(failure) => failure,
    };
    let subject = wanted.subject(client.identity().device_id());
    let may_be_policy = !wanted.is_encrypted && failure.code == ErrorCode::Forbidden.as_str();
    if !may_be_policy || !own_rooms::must_encrypt(client, &[subject]).await? {
        return Err(failure);
    }
    let encrypted = CheckRoom { is_encrypted: true, ..wanted };
    Ok((ensure_room_with_retention(client, encrypted).await?, encrypted))
}

/// Creates this device's test room if it is missing. If it exists without retention limits, sets them.
async fn ensure_room_with_retention(client: &Client, room: CheckRoom) -> Result<Subject> {
    let subject = room.subject(client.identity().device_id());
    let settings = RoomSettings::new(room.policy()).private(true);
    match client.room(&subject).await {
        Ok(_) => return Ok(subject),
        Err(error) if error.code == ErrorCode::RoomNotFound => {
            match client.create_room_with(&subject, settings).await {
                Ok(_) => {}
                // Another check of this device created it first.
                Err(error) if error.code == ErrorCode::AlreadyExists => return Ok(subject),
                Err(error) => return Err(error.into()),
            }
        }
        Err(error) => return Err(error.into()),
    }
    Ok(subject)
}

/// Subscribes to the new messages of the room `subject`, and waits until the node confirms that the subscription is
/// active.
pub async fn subscribe_until_live(bus: &Unibus, subject: &Subject) -> Result<Messages> {
    let mut messages = bus.subscribe(subject.as_str()).await?;
    loop {
        match messages.next_item().await {
            Some(Ok((Item::CaughtUp, _))) => return Ok(messages),
            Some(Ok(_)) => {}
            Some(Err(error)) => return Err(error.into()),
            None => return Err(Failure::of_code(ErrorCode::Internal, "the subscription ended before it was live")),
        }
    }
}

/// Returns the body of test message `number`. `run` identifies this run of the check.
pub fn test_message_body(run: &str, number: u64) -> String {
    format!("unibus check {run} {number}\n")
}

/// Parses the number from the body of a test message. Returns `None` unless the message belongs to the check run `run`.
pub fn parse_message_number(body: &[u8], run: &str) -> Option<u64> {
    let text = std::str::from_utf8(body).ok()?.strip_prefix("unibus check ")?;
    text.strip_prefix(run)?.strip_prefix(' ')?.strip_suffix('\n')?.parse().ok()
}

async fn wait_for_message(messages: &mut Messages, run: &str, number: u64) -> Result<()> {
    loop {
        match next_readable_item(messages).await {
            Some(Ok(Item::Message(message))) => match parse_message_number(&message.body, run) {
                Some(found) if found == number => return Ok(()),
                Some(found) => {
                    let message = format!("check: received message {found}, expected {number}");
                    return Err(Failure::of_code(ErrorCode::Internal, message));
                }
                // A message of a concurrent check of this device.
                None => {}
            },
            Some(Ok(_)) => {}
            Some(Err(error)) => return Err(error).during("check, receive"),
            None => return Err(Failure::of_code(ErrorCode::Internal, "check: the subscription ended")),
        }
    }
}

/// Returns the subscription's next item, decrypted if necessary. An unreadable message is returned as an error.
pub async fn next_readable_item(messages: &mut Messages) -> Option<std::result::Result<Item, Error>> {
    Some(messages.next_item().await?.and_then(|opened| match opened {
        (item, None) => Ok(item),
        (Item::Message(message), Some(refusal)) => Err(Error::unreadable(&message, refusal)),
        (_, Some(refusal)) => Err(Error::new(ErrorCode::Corrupt, format!("a message cannot be read: {refusal}"))),
    }))
}

fn print_check_result(
    steps: &StepTimings,
    latencies: &[Duration],
    slowest: Duration,
    verdict: Verdict,
    out: Output,
) -> Result<()> {
    let count = latencies.len();
    if out.json {
        let list: Vec<_> = steps
            .done
            .iter()
            .map(|(name, took)| json!({ "step": name, "duration_us": took.as_micros() as u64 }))
            .collect();
        let slowest_us = slowest.as_micros() as u64;
        return out.object(
            "check",
            json!({ "status": verdict.json(), "messages": count, "slowest_us": slowest_us, "steps": list }),
        );
    }
    out.line(&format!(
        "{}: {count} of {count} messages came back, slowest {}",
        verdict.word(),
        format_duration(slowest)
    ))?;
    let rows: Vec<_> = steps.done.iter().map(|(name, took)| vec![(*name).to_owned(), format_duration(*took)]).collect();
    out.table(&[("step", 0), ("took", 0)], &rows)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn verdicts() {
        let (warn, critical) = (Duration::from_millis(10), Duration::from_millis(100));
        let of = |ms| Verdict::of(Duration::from_millis(ms), warn, critical);
        assert_eq!([of(10), of(11), of(100), of(101)].map(|verdict| verdict as u8), [0, 1, 1, 2]);
        let refused = Failure::of_code(ErrorCode::Unreachable, "x");
        assert_eq!(Verdict::of_failure(&refused), Verdict::Critical);
        assert_eq!(Verdict::of_failure(&Failure::local("no profile")), Verdict::Unknown);
    }

    #[test]
    fn bodies_are_told_apart_by_run() {
        assert_eq!(parse_message_number(test_message_body("aa", 7).as_bytes(), "aa"), Some(7));
        assert_eq!(parse_message_number(test_message_body("aa", 7).as_bytes(), "bb"), None);
        assert_eq!(parse_message_number(b"unibus check aa 7", "aa"), None, "cut short");
        assert_eq!(parse_message_number(b"\xff", "aa"), None);
    }
}
