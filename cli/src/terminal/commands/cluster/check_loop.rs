//! The command `check --loop`, which publishes on a timer and keeps receiving while nodes stop and start.

use std::time::{Duration, Instant};

use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt, future::BoxFuture};
use serde_json::{Value, json};
use tokio::sync::mpsc;
use tokio::time::MissedTickBehavior;
use unibus_client::{Ack, Client, ClientEvent, Error, Item, Messages, RoomPublisher, Unibus};
use unibus_proto::subject::Subject;

use super::check::{
    Verdict, ensure_room, next_readable_item, parse_message_number, subscribe_until_live, test_message_body,
};
use crate::base::exit::{Failure, Result};
use crate::base::output::Output;
use crate::base::stop::interrupted;
use crate::base::time::{format_duration, now_ms, rfc3339};
use crate::operations::rooms::own_rooms::CheckRoom;
use crate::session::{During, Session, bus, describe_failover, publisher};
use crate::terminal::args::{CheckArgs, Global};
use crate::terminal::ledger::{Counts, Ledger};

/// Default gap between acknowledgements above which the check warns. Publishing should resume within 3 s when a node
/// dies.
const DEFAULT_WARNING_GAP: Duration = Duration::from_secs(3);
/// A gap between acknowledgements that is longer than this is reported as soon as it ends.
const REPORTED_GAP_MIN: Duration = Duration::from_secs(1);
/// Interval of the progress lines.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);
/// Capacity of the channel that carries received message numbers from the subscription's task to the main loop.
const INBOX_CAPACITY: usize = 1_024;

type NumberedAck = (u64, std::result::Result<Ack, Error>);

/// Publishes and receives test messages until the time of `--for` has passed or the user presses Ctrl-C. Then waits for
/// the outstanding messages, and returns the verdict.
pub async fn run(args: &CheckArgs, global: &Global, out: Output) -> Result<Verdict> {
    let session = Session::prepare(global)?;
    let mut watch = LoopCheck::start(session.client, args.encrypted, global.timeout, out).await?;
    let mut stop = std::pin::pin!(interrupted());
    let ends = args.duration.map(|duration| Instant::now() + duration);
    let mut publish = tokio::time::interval(args.every);
    publish.set_missed_tick_behavior(MissedTickBehavior::Skip);
    let mut told = tokio::time::interval_at(tokio::time::Instant::now() + PROGRESS_INTERVAL, PROGRESS_INTERVAL);
    loop {
        tokio::select! {
            biased;
            () = &mut stop => break,
            () = sleep_until_or_forever(ends) => break,
            event = watch.events.recv() => watch.on_client_event(event)?,
            item = watch.inbox.recv() => watch.on_received(item)?,
            Some(answer) = watch.pending_acks.next() => watch.on_ack(answer)?,
            _ = told.tick() => watch.print_progress()?,
            _ = publish.tick() => watch.publish_next_message().await?,
        }
    }
    watch.wait_for_outstanding(global.timeout).await?;
    watch.report_verdict(args)
}

async fn sleep_until_or_forever(end: Option<Instant>) {
    match end {
        Some(end) => tokio::time::sleep_until(end.into()).await,
        None => std::future::pending().await,
    }
}

struct LoopCheck {
    bus: Unibus,
    subject: Subject,
    publisher: Option<RoomPublisher>,
    run: String,
    next_number: u64,
    pending_acks: FuturesUnordered<BoxFuture<'static, NumberedAck>>,
    inbox: mpsc::Receiver<std::result::Result<u64, Error>>,
    events: mpsc::Receiver<ClientEvent>,
    ledger: Ledger,
    failovers: u64,
    started: Instant,
    last_ack: Duration,
    out: Output,
}

impl LoopCheck {
    async fn start(client: Client, encrypted: bool, timeout: Duration, out: Output) -> Result<Self> {
        let events = client.events();
        let (subject, _) = ensure_room(&client, CheckRoom { is_encrypted: encrypted, is_loop: true }).await?;
        let publisher = publisher(&client, &subject, |publisher| publisher.patience(timeout)).await?;
        let run = publisher.resume_point().producer().to_string();
        let bus = bus(client)?;
        let messages = subscribe_until_live(&bus, &subject).await?;
        let (sender, inbox) = mpsc::channel(INBOX_CAPACITY);
        tokio::spawn(forward_received_numbers(messages, run.clone(), sender));
        Ok(Self {
            bus,
            subject,
            publisher: Some(publisher),
            run,
            next_number: 0,
            pending_acks: FuturesUnordered::new(),
            inbox,
            events,
            ledger: Ledger::default(),
            failovers: 0,
            started: Instant::now(),
            last_ack: Duration::ZERO,
            out,
        })
    }

    fn elapsed(&self) -> Duration {
        self.started.elapsed()
    }

    /// Reports an event of the check: prints `text` on standard error or, with `--json`, `value` on standard output.
    fn print_event(&self, event: &str, text: impl FnOnce() -> String, value: impl FnOnce() -> Value) -> Result<()> {
        if !self.out.json {
            self.out.notify(format!("{:>8}  {}", format_duration(self.elapsed()), text()));
            return Ok(());
        }
        let mut value = value();
        value["event"] = event.into();
        value["time"] = rfc3339(now_ms()).into();
        self.out.object("check_event", value)
    }

    async fn publish_next_message(&mut self) -> Result<()> {
        self.ledger.tick(self.elapsed());
        let number = self.next_number;
        self.next_number += 1;
        self.ledger.sent(number, self.elapsed());
        match self.enqueue(number).await {
            Ok(answer) => {
                self.pending_acks.push(answer);
                Ok(())
            }
            Err(error) => self.on_ack((number, Err(error))),
        }
    }

    async fn enqueue(&mut self, number: u64) -> std::result::Result<BoxFuture<'static, NumberedAck>, Error> {
        let publisher = match self.publisher.take() {
            Some(publisher) => publisher,
            None => self.bus.publisher(self.subject.as_str()).await?,
        };
        let answer = publisher.enqueue(vec![test_message_body(&self.run, number).into()]).await?.swap_remove(0);
        self.publisher = Some(publisher);
        Ok(answer.map(move |answer| (number, answer)).boxed())
    }

    fn on_ack(&mut self, (number, answer): NumberedAck) -> Result<()> {
        let now = self.elapsed();
        match answer {
            Ok(_) => {
                let gap = now.saturating_sub(self.last_ack);
                self.last_ack = now;
                self.ledger.acked(number, now);
                if gap > REPORTED_GAP_MIN && number > 0 {
                    self.print_event(
                        "gap",
                        || format!("acknowledged again after {}", format_duration(gap)),
                        || json!({ "gap_ms": gap.as_millis() as u64 }),
                    )?;
                }
                Ok(())
            }
            Err(error) => {
                // The publisher failed with it; the next message opens another one.
                self.publisher = None;
                self.ledger.failed(number);
                self.print_event(
                    "failed",
                    || format!("message {number} failed: {} [{}]", error.message, error.code),
                    || json!({ "number": number, "code": error.code.as_str(), "message": error.message }),
                )
            }
        }
    }

    fn on_received(&mut self, item: Option<std::result::Result<u64, Error>>) -> Result<()> {
        match item {
            Some(Ok(number)) => {
                let now = self.elapsed();
                self.ledger.received(number, now);
                Ok(())
            }
            Some(Err(error)) => Err(error).during("check, receive"),
            None => Err(Failure::local("check: the subscription's task ended")),
        }
    }

    fn on_client_event(&mut self, event: Option<ClientEvent>) -> Result<()> {
        let Some(ClientEvent::FailedOver { from, to, why }) = event else { return Ok(()) };
        self.failovers += 1;
        self.print_event(
            "failover",
            || describe_failover(self.bus.client(), &from, &to, &why),
            || json!({ "from": from, "to": to, "code": why.code.as_str(), "message": why.message }),
        )
    }

    fn print_progress(&mut self) -> Result<()> {
        let Counts { sent, acked, received, duplicates, .. } = self.ledger.counts();
        self.print_event(
            "progress",
            || format!("published {sent}, acknowledged {acked}, received {received}, duplicates {duplicates}"),
            || json!({ "published": sent, "acknowledged": acked, "received": received, "duplicates": duplicates }),
        )
    }

    /// Waits up to `timeout` until every published message is acknowledged or has failed, and every acknowledged one is
    /// received.
    async fn wait_for_outstanding(&mut self, timeout: Duration) -> Result<()> {
        let ends = Instant::now() + timeout;
        while !(self.pending_acks.is_empty() && self.ledger.missing().is_empty()) {
            tokio::select! {
                biased;
                () = sleep_until_or_forever(Some(ends)) => return Ok(()),
                event = self.events.recv() => self.on_client_event(event)?,
                item = self.inbox.recv() => self.on_received(item)?,
                Some(answer) = self.pending_acks.next() => self.on_ack(answer)?,
            }
        }
        Ok(())
    }

    fn report_verdict(mut self, args: &CheckArgs) -> Result<Verdict> {
        let now = self.elapsed();
        self.ledger.tick(now);
        let (counts, lost) = (self.ledger.counts(), self.ledger.missing().len() as u64);
        let verdict = verdict_of_run(&counts, lost, args.warn.unwrap_or(DEFAULT_WARNING_GAP), args.critical);
        let text = || summary_text(&counts, lost, self.failovers, now, verdict);
        self.out.json_or_text("check_loop", || result_json(&counts, lost, self.failovers, now, verdict), text)?;
        Ok(verdict)
    }
}

/// Returns the verdict of a continuous check. It is critical if a message was lost, duplicated, reordered or could not
/// be published, or if none was acknowledged. Otherwise the longest gap between acknowledgements is compared with
/// `warn` and `critical`.
fn verdict_of_run(counts: &Counts, lost: u64, warn: Duration, critical: Duration) -> Verdict {
    let broken = lost + counts.duplicates + counts.out_of_order + counts.failed > 0 || counts.acked == 0;
    if broken { Verdict::Critical } else { Verdict::of(counts.longest_gap, warn, critical) }
}

fn summary_text(counts: &Counts, lost: u64, failovers: u64, took: Duration, verdict: Verdict) -> String {
    format!(
        "{}: lost {lost}, duplicates {}, out of order {}, failed {}\n\
         published {}, acknowledged {}, received {} in {}\n\
         failovers {failovers}, longest time without an acknowledgement {}, slowest message {}",
        verdict.word(),
        counts.duplicates,
        counts.out_of_order,
        counts.failed,
        counts.sent,
        counts.acked,
        counts.received,
        format_duration(took),
        format_duration(counts.longest_gap),
        format_duration(counts.slowest),
    )
}

fn result_json(counts: &Counts, lost: u64, failovers: u64, took: Duration, verdict: Verdict) -> Value {
    json!({
        "status": verdict.json(),
        "lost": lost,
        "duplicates": counts.duplicates,
        "out_of_order": counts.out_of_order,
        "failed": counts.failed,
        "published": counts.sent,
        "acknowledged": counts.acked,
        "received": counts.received,
        "failovers": failovers,
        "duration_ms": took.as_millis() as u64,
        "longest_gap_ms": counts.longest_gap.as_millis() as u64,
        "slowest_us": counts.slowest.as_micros() as u64,
    })
}

/// Reads the test messages of the check `run` from a subscription, and sends their numbers to `inbox`. This is a
/// separate task, so that a stalled subscription is noticed even while the main loop is busy.
async fn forward_received_numbers(
    mut messages: Messages,
    run: String,
    inbox: mpsc::Sender<std::result::Result<u64, Error>>,
) {
    while let Some(item) = next_readable_item(&mut messages).await {
        let told = match item {
            Ok(Item::Message(message)) => match parse_message_number(&message.body, &run) {
                Some(number) => inbox.send(Ok(number)).await,
                None => continue,
            },
            Ok(_) => continue,
            Err(error) => inbox.send(Err(error)).await,
        };
        if told.is_err() {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn counts() -> Counts {
        Counts { sent: 10, acked: 10, received: 10, longest_gap: Duration::from_millis(800), ..Counts::default() }
    }

    fn verdict(counts: Counts, lost: u64) -> Verdict {
        verdict_of_run(&counts, lost, DEFAULT_WARNING_GAP, Duration::from_secs(5))
    }

    #[test]
    fn a_failover_in_time_is_ok_and_any_loss_is_critical() {
        assert_eq!(verdict(counts(), 0), Verdict::Ok);
        assert_eq!(verdict(counts(), 1), Verdict::Critical);
        assert_eq!(verdict(Counts { duplicates: 1, ..counts() }, 0), Verdict::Critical);
        assert_eq!(verdict(Counts { out_of_order: 1, ..counts() }, 0), Verdict::Critical);
        assert_eq!(verdict(Counts { failed: 1, ..counts() }, 0), Verdict::Critical);
        assert_eq!(verdict(Counts { longest_gap: Duration::from_secs(4), ..counts() }, 0), Verdict::Warning);
        assert_eq!(verdict(Counts { longest_gap: Duration::from_secs(6), ..counts() }, 0), Verdict::Critical);
        assert_eq!(verdict(Counts::default(), 0), Verdict::Critical, "nothing was acknowledged at all");
    }

    #[test]
    fn summary_and_shape_say_the_same() {
        let text = summary_text(&counts(), 0, 2, Duration::from_secs(45), Verdict::Ok);
        assert!(text.starts_with("OK: lost 0, duplicates 0"), "{text}");
        assert!(text.contains("longest time without an acknowledgement 800.0ms"), "{text}");
        let value = result_json(&counts(), 0, 2, Duration::from_secs(45), Verdict::Ok);
        assert_eq!((value["status"].as_str(), value["longest_gap_ms"].as_u64()), (Some("ok"), Some(800)));
        assert_eq!(value["failovers"], 2);
    }
}
