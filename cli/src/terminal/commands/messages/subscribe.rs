//! The command `sub`, which subscribes to rooms and prints their messages.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::future::pending;
use std::time::Duration;

use unibus_client::{Client, Error, Item, MessageRef, Messages, Reason, SubscribeOptions, Unibus};
use unibus_proto::code::ErrorCode;
use unibus_proto::id::RoomId;

use super::range::{Backlog, MessageRange};
use super::sink::{MessageForm, Sink};
use crate::base::exit::{Failure, Result};
use crate::base::output::{Output, count};
use crate::base::parse::StartAt;
use crate::base::stop::interrupted;
use crate::base::time::format_duration;
use crate::base::warning::WarningCode;
use crate::session::waits::OutageReporter;
use crate::session::{During, bus};
use crate::terminal::args::{Global, SubArgs};
use crate::terminal::reader::{self, Reader};

/// Time added to `--timeout` before the command stops waiting for the subscription, so that the SDK can time out first
/// and report the reason.
const TIMEOUT_MARGIN: Duration = Duration::from_millis(300);
/// Time between the first two updates of the [`Backlog`]. It doubles with each update, because an update interrupts the
/// subscription, which may need longer to reconnect.
const BACKLOG_UPDATE_PAUSE_MIN: Duration = Duration::from_secs(1);

/// Runs `sub`, which subscribes to the rooms that match a filter and prints their messages.
pub async fn run(args: &SubArgs, global: &Global, out: Output) -> Result<()> {
    if (args.raw || args.lines) && out.json {
        let flag = if args.lines { "--lines" } else { "--raw" };
        return Err(Failure::usage(format!("sub: found both {flag} and --json, expected one of them")));
    }
    let (client, outage_reporter) = OutageReporter::open(global, out)?;
    let step = format!("subscribe to {}", args.filter);
    let bus = bus(client.clone())?;
    let reader = Reader::of_stdout();
    let mut stop = std::pin::pin!(interrupted());
    let opening = async {
        let range = MessageRange::of(args, &client, out).await.map_err(|failure| failure.during(&step))?;
        // A live subscription waits for its cluster without a limit; a bounded one is part of a script.
        let patience = range.until_end.then_some(global.timeout);
        let options = SubscribeOptions { until_end: range.until_end, patience, ..SubscribeOptions::default() };
        let subscribe = bus.subscribe(args.filter.as_str()).options(options);
        let subscribe = match (args.last, args.after, args.from) {
            (Some(count), ..) => subscribe.from_last(count),
            (_, Some(position), _) => subscribe.after(position),
            (.., Some(StartAt::Message(MessageRef::Position(position)))) => subscribe.from_position(position),
            _ => subscribe.start(range.start),
        };
        let messages = subscribe.await.during(&step)?;
        warn_if_start_message_lost(&client, args, out).await.during(&step)?;
        Ok::<_, Failure>((range, messages))
    };
    let (range, messages) = tokio::select! {
        opened = Box::pin(opening) => opened.map_err(|failure| with_range_remedy(failure, args))?,
        () = tokio::time::sleep(global.timeout + TIMEOUT_MARGIN) => {
            let silence = format!("no answer within {}", format_duration(global.timeout));
            let why = outage_reporter.reason().unwrap_or_else(|| Failure::of_code(ErrorCode::Unreachable, silence));
            return Err(why.during(&step));
        }
        () = &mut stop => return Err(Failure::interrupted()),
        () = reader::wait_until_closed(reader.as_ref()) => return Err(broken_pipe_failure()),
    };
    let sink = Sink::new(MessageForm::of(args.raw, args.lines), out)?;
    let per_room_max = args.last.filter(|_| range.until_end);
    let mut printer = SubscriptionPrinter { messages, sink, outage_reporter, until_ms: range.until_ms, per_room_max };
    // Messages may arrive at any time, so the wait is limited only on request.
    let is_bounded = args.count.is_some() && is_option_given("--timeout", std::env::args_os());
    let ended = tokio::select! {
        ended = printer.run(&bus, &client, args, range.stop_after, out) => ended,
        () = sleep_or_forever(is_bounded.then_some(global.timeout)) => {
            Err(too_few_messages_error(&printer.sink, args, global))
        }
        () = &mut stop => Err(Failure::interrupted()),
        () = reader::wait_until_closed(reader.as_ref()) => Err(broken_pipe_failure()),
    };
    let SubscriptionPrinter { messages, mut sink, .. } = printer;
    sink.flush()?;
    messages.finish().await.during(&step)?;
    if ended.as_ref().is_err_and(|failure| failure.silent && failure.code != "INTERRUPTED") {
        return ended;
    }
    out.hint(sink.summary());
    match (ended, sink.skipped_failure()) {
        (Ok(()), Some(unopened)) => Err(unopened.during(step)),
        (Err(failure), unopened) => {
            if let Some(unopened) = unopened {
                out.failure(&unopened);
            }
            Err(if failure.silent { failure } else { with_range_remedy(failure.during(step), args) })
        }
        (Ok(()), None) => Ok(()),
    }
}

/// Warns if the message that `--from` names is the first one that the cluster lost in a restore from a backup. The
/// subscription does not report this case, only losses that begin before its start.
async fn warn_if_start_message_lost(client: &Client, args: &SubArgs, out: Output) -> std::result::Result<(), Error> {
    let (Some(StartAt::Message(first)), Some(subject)) = (args.from, args.filter.as_subject()) else { return Ok(()) };
    match client.resolve(subject, first).await {
        Err(error) if error.cut() == Some(first.sequence()) => out.warn(WarningCode::HistoryCut.with(error.message)),
        Err(error) if error.cut().is_none() => return Err(error),
        _ => {}
    }
    Ok(())
}

/// Returns the broken-pipe failure with which the command ends quietly when the reader closes its output.
fn broken_pipe_failure() -> Failure {
    std::io::Error::from(std::io::ErrorKind::BrokenPipe).into()
}

/// Completes after `time`, or never if `time` is `None`.
async fn sleep_or_forever(time: Option<Duration>) {
    match time {
        Some(time) => tokio::time::sleep(time).await,
        None => pending().await,
    }
}

/// Returns whether an option was given on the command line.
fn is_option_given(option: &str, arguments: impl Iterator<Item = OsString>) -> bool {
    let named = |argument: &OsString| {
        argument.to_str()?.strip_prefix(option).map(|rest| rest.is_empty() || rest.starts_with('='))
    };
    arguments.take_while(|argument| argument != "--").any(|argument| named(&argument) == Some(true))
}

fn too_few_messages_error(sink: &Sink, args: &SubArgs, global: &Global) -> Failure {
    let wanted = count(args.count.unwrap_or(0), "message");
    let message = format!("received {} of {wanted} within {}", sink.messages(), format_duration(global.timeout));
    Failure { code: "TOO_FEW".into(), ..Failure::local(message).partly() }
}

fn with_range_remedy(failure: Failure, args: &SubArgs) -> Failure {
    if failure.code != ErrorCode::OutOfRange.as_str() {
        return failure;
    }
    failure
        .remedy(format!("unibusctl sub '{}' --from earliest   or, for new messages only, --from latest", args.filter))
}

/// Copies items from a subscription to standard output.
struct SubscriptionPrinter {
    messages: Messages,
    sink: Sink,
    outage_reporter: OutageReporter,
    /// If set, messages stored at this time or later are omitted. In milliseconds since the Unix epoch.
    until_ms: Option<u64>,
    /// Maximum number of messages to print per room. A room can deliver more if messages were published while the
    /// subscription was starting.
    per_room_max: Option<u64>,
}

impl SubscriptionPrinter {
    /// Prints items until the subscription ends or a limit is reached. After `stop_after`, it still prints the messages
    /// of the range that are stored by then. Not cancel safe: a file may be printed in part.
    async fn run(
        &mut self,
        bus: &Unibus,
        client: &Client,
        args: &SubArgs,
        stop_after: Option<Duration>,
        out: Output,
    ) -> Result<()> {
        let mut uncertified = BTreeSet::new();
        let mut received = BTreeMap::<RoomId, u64>::new();
        let mut backlog = Backlog::default();
        let mut update_due = Box::pin(sleep_or_forever(stop_after));
        let mut update_pause = BACKLOG_UPDATE_PAUSE_MIN;
        let mut is_caught_up = false;
        let mut is_idle_since_update = false;
        loop {
            let is_waiting = !self.messages.has_more();
            if is_waiting {
                // Readers see each message at once, but a flood is written in large pieces.
                self.sink.flush()?;
                if backlog.is_delivered_by(&self.messages) {
                    return Ok(());
                }
            }
            let next = tokio::select! {
                biased;
                () = &mut update_due => {
                    if is_idle_since_update {
                        backlog.skip_rooms_without_position(&self.messages);
                    }
                    Box::pin(backlog.update(client, &args.filter)).await?;
                    is_idle_since_update = is_caught_up;
                    update_due.set(sleep_or_forever(Some(update_pause)));
                    update_pause = update_pause.saturating_mul(2);
                    continue;
                }
                next = self.messages.next_item() => next,
            };
            is_idle_since_update = false;
            is_caught_up |= matches!(next, Some(Ok((Item::CaughtUp, _))));
            if is_waiting {
                self.outage_reporter.end_outage();
            }
            let (item, refusal) = match next {
                None => return Ok(()),
                Some(Err(error)) if error.cut().is_some() => {
                    self.sink.flush()?;
                    out.warn(WarningCode::HistoryCut.with(error.message));
                    continue;
                }
                Some(next) => next?,
            };
            if self.until_ms.is_some_and(|until| item_time_ms(&item) >= until) {
                // Log time never decreases in a room; other rooms may still have messages to show.
                if args.filter.as_subject().is_some() {
                    return Ok(());
                }
                continue;
            }
            if let (Some(max), Item::Message(message)) = (self.per_room_max, &item) {
                let count = received.entry(message.room_id).or_default();
                *count += 1;
                if *count > max {
                    continue;
                }
            }
            self.sink.set_position(self.messages.last_position());
            match (item, refusal) {
                (Item::Message(message), Some(refusal)) => {
                    let error = self.messages.unreadable(&message, refusal);
                    if error.has(Reason::NotCertified) && uncertified.insert(message.room_id) {
                        out.warn(WarningCode::RoomRefused.with(error.message));
                    }
                    self.sink.warn_of_first_undecryptable(&message, refusal);
                    self.sink.write_unreadable(&message, refusal)?;
                }
                (Item::Roster(change), Some(refusal)) => self.sink.write_unverified_change(&change, refusal)?,
                (Item::Message(message), None) if self.sink.is_raw() && message.blob().is_some() => {
                    Box::pin(self.sink.write_file(bus, &message)).await?;
                }
                (item, _) => self.sink.write(&item)?,
            }
            if args.count.is_some_and(|count| self.sink.messages() >= count) {
                return Ok(());
            }
        }
    }
}

/// Returns when an item was stored, in milliseconds since the Unix epoch, or 0 for an item without a time.
fn item_time_ms(item: &Item) -> u64 {
    match item {
        Item::Message(message) => message.time_ms,
        Item::Roster(change) => change.time_ms,
        Item::CaughtUp => 0,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_default_is_not_given() {
        let is_given = |line: &str| is_option_given("--timeout", line.split(' ').map(Into::into));
        assert!(is_given("sub a --count 1 --timeout 3s") && is_given("sub a --timeout=3s"));
        assert!(!is_given("sub a --count 1") && !is_given("sub a -- --timeout"));
    }
}
