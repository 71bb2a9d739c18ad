//! `consume`.

use std::collections::{BTreeSet, VecDeque};
use std::pin::pin;
use std::time::{Duration, Instant};

use serde_json::json;
use unibus_client::e2e::{Opener, Refusal};
use unibus_client::{Client, Consumer, Error, Fetched, Item, Received, RoomsConsumer};
use unibus_proto::code::ErrorCode;
use unibus_proto::limits::DEAD_MAX;
use unibus_proto::position::Sequence;
use unibus_proto::subject::Subject;
use unibus_proto::v1;

use super::blob::is_plain;
use super::consumer::{find, stored_rooms};
use super::program::{self, Input};
use super::sink::Sink;
use crate::args::{ConsumeArgs, Global};
use crate::exit::{Failure, Result};
use crate::output::{Output, count, ordinal, with_schema};
use crate::reader::{self, Reader};
use crate::session::{During, sealer};
use crate::stop::Stop;
use crate::time::human;
use crate::waits::Waits;

/// Time limit of a call that waits for messages.
const WAIT: Duration = Duration::from_secs(5);
/// Messages that are printed at a time.
const TOGETHER_MAX: u32 = 128;
/// Time in which a reader must take a batch for the next one to be larger.
const SOON: Duration = Duration::from_millis(200);
/// Pause between calls that fail at once.
const PAUSE: Duration = Duration::from_millis(200);
/// Time that the reader of a pipe has to take a message when the command is to end.
const LAST_CHANCE: Duration = Duration::from_secs(1);
/// Pause before a message that cannot be opened is delivered again; its key may have arrived by then.
const UNOPENED_PAUSE: Duration = Duration::from_secs(30);

/// Runs `consume`.
pub async fn run(args: &ConsumeArgs, global: &Global, out: Output) -> Result<()> {
    let (client, waits) = Waits::open(global, out)?;
    let step = format!("consume {} of {}", args.name, args.rooms);
    let (subject, rooms) = match args.rooms.as_subject() {
        Some(subject) => (subject, None),
        None => {
            let rooms = client.consumer_of_rooms(&args.rooms, args.name.clone());
            (stored_rooms(&client, &args.rooms).await?.swap_remove(0), Some(rooms))
        }
    };
    let known = match &rooms {
        None => find(&client, &subject, &args.name).await?,
        // Read with the first message of each room.
        Some(_) => v1::Consumer::default(),
    };
    let opener = Opener::new(sealer(client.clone())?);
    opener.expect(&args.rooms).await.during(&step)?;
    let consumer = client.consumer(&subject, args.name.clone());
    let mut work = Work {
        args,
        out,
        known,
        rooms,
        desk: Desk {
            consumer,
            subject,
            waits,
            stop: Stop::listen(),
            is_patient: !args.until_empty,
            opener,
            tally: Tally::default(),
        },
        client,
        reader: Reader::of_stdout(),
        sink: Sink::new(args.raw, out)?,
        together: if args.command.is_empty() { TOGETHER_MAX } else { 1 },
    };
    let end = Box::pin(work.until_end()).await;
    if !matches!(end, Ok(End::Unread)) {
        out.hint(work.desk.tally.summary());
    }
    let end = end.map_err(|failure| match failure.code == ErrorCode::ConsumerNotFound.as_str() {
        true => failure.remedy(format!("unibusctl consumer put '{}' {} --from earliest", args.rooms, args.name)),
        false => failure,
    });
    match end.map_err(|failure| failure.during(&step))? {
        End::Counted => Ok(()),
        End::Empty => work.check_left().await,
        End::Stopped => Err(Failure::interrupted()),
        End::Unread => Err(std::io::Error::from(std::io::ErrorKind::BrokenPipe).into()),
    }
}

/// The reason why a run ends.
enum End {
    /// The requested number of messages is done.
    Counted,
    /// No message can be delivered now.
    Empty,
    /// The user interrupted it.
    Stopped,
    /// The reader of standard output is gone.
    Unread,
}

/// The result of writing a message.
enum Written {
    /// It is in the file, or its reader has taken it.
    Taken,
    /// The reader is gone, or has not taken it before the end.
    Left(End),
    /// The file that it names cannot be read; nothing of it was written.
    Failed(String),
}

/// A run of `consume`.
struct Work<'a> {
    args: &'a ConsumeArgs,
    out: Output,
    client: Client,
    desk: Desk,
    /// The last known state of the consumer.
    known: v1::Consumer,
    /// The source of messages where a filter selects the rooms.
    rooms: Option<RoomsConsumer>,
    reader: Option<Reader>,
    sink: Sink,
    /// Messages that are fetched at a time.
    together: u32,
}

/// Opens messages, and reports their results to the consumer.
struct Desk {
    /// The consumer of the room whose messages are in hand.
    consumer: Consumer,
    subject: Subject,
    opener: Opener,
    tally: Tally,
    waits: Waits,
    stop: Stop,
    /// Waits for the cluster without a time limit.
    is_patient: bool,
}

impl Desk {
    /// Like [`retrying`](Self::retrying), and reports the end of a wait for the cluster.
    async fn patiently<T>(
        &self,
        attempt: impl AsyncFn() -> std::result::Result<T, Error>,
    ) -> std::result::Result<T, Error> {
        self.retrying(attempt).await.inspect(|_| self.waits.over())
    }

    /// Repeats a call while the cluster cannot answer it.
    async fn retrying<T>(
        &self,
        attempt: impl AsyncFn() -> std::result::Result<T, Error>,
    ) -> std::result::Result<T, Error> {
        loop {
            match attempt().await {
                Err(error) if error.is_transient() && self.is_patient && !self.stop.is_wanted() => {
                    tokio::time::sleep(PAUSE).await;
                }
                result => return result,
            }
        }
    }

    async fn open(&mut self, message: Received) -> Result<(Received, Option<Refusal>)> {
        loop {
            match self.opener.open(Item::Message(message.clone())).await {
                Ok((Item::Message(message), refusal)) => return Ok((message, refusal)),
                Ok(_) => return Ok((message, None)),
                Err(error) if error.is_transient() && self.is_patient && !self.stop.is_wanted() => {
                    tokio::time::sleep(PAUSE).await;
                }
                Err(error) => return Err(error.into()),
            }
        }
    }

    /// Acknowledges messages and removes them from `done`.
    async fn ack(&mut self, done: &mut Vec<Sequence>) -> Result<()> {
        // The state of their keys is saved first: the messages are not delivered again.
        self.opener.finish().await?;
        if !done.is_empty() {
            self.patiently(async || self.consumer.ack(done.iter().copied()).await).await?;
            self.tally.ack(&self.subject, done);
            done.clear();
        }
        Ok(())
    }

    /// Returns messages that were not worked on.
    async fn release(&self, held: &[Sequence]) -> Result<()> {
        match held {
            [] => Ok(()),
            _ => Ok(self.patiently(async || self.consumer.release(held.iter().copied()).await).await?),
        }
    }
}

/// Fetches messages of one room. Where a filter selects the rooms, their consumer comes with them.
async fn fetch(
    desk: &Desk,
    rooms: Option<&mut RoomsConsumer>,
    most: u32,
    wait: Duration,
) -> std::result::Result<(Option<Consumer>, Vec<Fetched>), Error> {
    let Some(rooms) = rooms else {
        return Ok((None, desk.retrying(async || desk.consumer.fetch(most, wait).await).await?));
    };
    let rooms = tokio::sync::Mutex::new(rooms);
    let found = desk.retrying(async || rooms.lock().await.fetch(most, wait).await).await?;
    Ok(found.map_or_else(|| (None, Vec::new()), |(consumer, found)| (Some(consumer), found)))
}

fn sequences(of: impl Iterator<Item = Fetched>) -> Vec<Sequence> {
    of.map(|fetched| fetched.message.sequence).collect()
}

/// Counts of the messages, by result.
#[derive(Default)]
struct Tally {
    /// Deliveries that were worked on.
    seen: u64,
    acked: u64,
    again: BTreeSet<(Subject, Sequence)>,
    dead: u64,
    unopened: BTreeSet<(Subject, Sequence)>,
}

impl Tally {
    fn ack(&mut self, subject: &Subject, done: &[Sequence]) {
        self.acked += done.len() as u64;
        for sequence in done {
            let place = (subject.clone(), *sequence);
            self.again.remove(&place);
            self.unopened.remove(&place);
        }
    }

    fn summary(&self) -> String {
        let others = [
            (self.again.len() as u64, "to come again"),
            (self.dead, "set aside"),
            (self.unopened.len() as u64, "that cannot be decrypted yet"),
        ];
        let others = others.iter().filter(|(number, _)| *number > 0);
        let others: String = others.map(|(number, what)| format!(", {} {what}", count(*number, "message"))).collect();
        format!("done: {}{others}", count(self.acked, "message"))
    }
}

impl Work<'_> {
    async fn until_end(&mut self) -> Result<End> {
        loop {
            let left = self.args.count.map_or(u64::MAX, |count| count.saturating_sub(self.desk.tally.seen));
            if left == 0 {
                return Ok(End::Counted);
            }
            if self.desk.stop.is_wanted() {
                return Ok(End::Stopped);
            }
            let (most, wait) = (left.min(self.together.into()) as u32, self.wait());
            // Commands may not use standard output.
            let reader = self.reader.as_ref().filter(|_| self.args.command.is_empty());
            let fetched = tokio::select! {
                fetched = fetch(&self.desk, self.rooms.as_mut(), most, wait) => fetched?,
                () = self.desk.stop.wanted() => return Ok(End::Stopped),
                () = reader::gone(reader) => return Ok(End::Unread),
            };
            let (consumer, fetched) = fetched;
            // A fetch also ends without messages during an outage.
            if !fetched.is_empty() {
                self.desk.waits.over();
            }
            if fetched.is_empty() && self.args.until_empty {
                return Ok(End::Empty);
            }
            if let (Some(consumer), Some(first)) = (consumer, fetched.first()) {
                self.turn_to(&first.message, consumer).await?;
            }
            self.desk.tally.seen += fetched.len() as u64;
            // Messages in hand are finished: one that is cut off would be delivered again.
            let end = match self.args.command.is_empty() {
                true => self.print(fetched).await?,
                false => self.execute_each(fetched).await?,
            };
            if let Some(end) = end {
                return Ok(end);
            }
        }
    }

    /// Begins to work for the room of a message.
    async fn turn_to(&mut self, message: &Received, consumer: Consumer) -> Result<()> {
        self.desk.consumer = consumer;
        if *self.desk.subject.as_str() != *message.subject || self.known.name.is_empty() {
            self.desk.subject = message.subject.parse().map_err(|error| Failure::local(format!("{error}")))?;
            let known = self.desk.patiently(async || self.client.consumers(&self.desk.subject).await).await?;
            self.known = known.into_iter().find(|known| known.name == self.args.name.as_str()).unwrap_or_default();
        }
        Ok(())
    }

    fn wait(&self) -> Duration {
        if self.args.until_empty { Duration::ZERO } else { WAIT }
    }

    /// Interval at which the consumer is told that a message is still being worked on.
    fn beat(&self) -> Duration {
        Duration::from_millis(self.known.settings.unwrap_or_default().ack_wait_ms.max(1_000)) / 3
    }

    /// Defers a message that cannot be opened. It has not failed, as its key may still arrive.
    async fn defer(&mut self, message: &Received, refusal: Refusal) -> Result<()> {
        let sequence = message.sequence;
        if self.desk.tally.unopened.insert((self.desk.subject.clone(), sequence)) {
            // Standard output belongs to the command, if there is one. JSON has no hints, so it keeps the line.
            if self.args.command.is_empty() || self.out.json {
                self.sink.write_unreadable(message, refusal)?;
                self.sink.flush()?;
            }
            let subject = &self.desk.subject;
            self.out.hint(format!(
                "the message with sequence {sequence} cannot be decrypted yet [{}], so it stays unacknowledged; for \
                 the reason, run: unibusctl explain {subject} {sequence}",
                refusal.as_str()
            ));
        }
        self.desk.opener.finish().await?;
        let consumer = &self.desk.consumer;
        Ok(self.desk.patiently(async || consumer.defer([sequence], UNOPENED_PAUSE).await).await?)
    }

    /// Prints messages and acknowledges each once it is written, or in a pipe once its reader has taken it.
    async fn print(&mut self, fetched: Vec<Fetched>) -> Result<Option<End>> {
        let begun = Instant::now();
        let mut left: VecDeque<Fetched> = fetched.into();
        let (mut written, mut end) = (Vec::new(), None);
        while let Some(Fetched { message, deliveries }) = left.pop_front() {
            let (message, refusal) = self.desk.open(message).await?;
            if let Some(refusal) = refusal {
                self.defer(&message, refusal).await?;
                continue;
            }
            match self.write(&message, &mut written, &mut left).await? {
                Written::Taken => written.push(message.sequence),
                Written::Failed(why) => self.fail(message.sequence, deliveries, &why).await?,
                Written::Left(why) => {
                    end = Some(why);
                    left.push_front(Fetched { message, deliveries });
                    break;
                }
            }
        }
        let flushed = self.sink.flush();
        if flushed.is_err() {
            self.desk.release(&written).await?;
            written.clear();
        }
        self.desk.ack(&mut written).await?;
        self.desk.release(&sequences(left.into_iter())).await?;
        flushed?;
        let is_fast = begun.elapsed() < SOON;
        self.together = if is_fast { TOGETHER_MAX.min(2 * self.together) } else { 1.max(self.together / 2) };
        Ok(end)
    }

    /// Writes a message. While a slow reader takes it, the `left` ones are returned for others.
    async fn write(
        &mut self,
        message: &Received,
        written: &mut Vec<Sequence>,
        left: &mut VecDeque<Fetched>,
    ) -> Result<Written> {
        let beat = self.beat();
        let Self { client, sink, reader, desk, .. } = self;
        let stop = desk.stop.clone();
        let stopped = async || {
            // A file takes everything at once.
            match reader {
                Some(_) => stop.wanted().await,
                None => std::future::pending().await,
            }
            tokio::time::sleep(LAST_CHANCE).await;
        };
        let mut writing = pin!(write_one(client, sink, reader.as_ref(), message));
        loop {
            tokio::select! {
                biased;
                result = &mut writing => return result,
                () = stopped() => return Ok(Written::Left(End::Stopped)),
                () = tokio::time::sleep(beat) => {
                    desk.ack(written).await?;
                    desk.release(&sequences(left.drain(..))).await?;
                    desk.consumer.in_progress([message.sequence]).await.ok();
                }
            }
        }
    }

    async fn execute_each(&mut self, fetched: Vec<Fetched>) -> Result<Option<End>> {
        for Fetched { message, deliveries } in fetched {
            let sequence = message.sequence;
            let (message, refusal) = self.desk.open(message).await?;
            if let Some(refusal) = refusal {
                self.defer(&message, refusal).await?;
                continue;
            }
            match self.execute(&message, deliveries).await? {
                Ok(()) => self.desk.ack(&mut vec![sequence]).await?,
                // It could not write: the reader of the next run gets the message.
                Err(_) if self.reader.as_ref().is_some_and(Reader::is_gone) => {
                    self.desk.release(&[sequence]).await?;
                    self.out.hint("stopped, because the program reading the command's output has exited");
                    return Ok(Some(End::Unread));
                }
                Err(why) => self.fail(sequence, deliveries, &why).await?,
            }
        }
        Ok(None)
    }

    /// Runs the command for a message; the inner error is the reason why the message is not done.
    async fn execute(&self, message: &Received, deliveries: u32) -> Result<std::result::Result<(), String>> {
        let [name, arguments @ ..] = &self.args.command[..] else { return Ok(Ok(())) };
        let mut command = program::command(name, arguments, message);
        command.env("UNIBUS_SEQUENCE", message.sequence.to_string()).env("UNIBUS_DELIVERIES", deliveries.to_string());
        let input = match message.blob() {
            None => Input::Body(message.body.clone()),
            Some(blob) => {
                // A script may use the name without checking it.
                command.env("UNIBUS_FILE", if is_plain(&blob.name) { &blob.name } else { "" });
                match self.client.read_blob(message.room_id, blob) {
                    Ok(file) => Input::File(Box::new(file)),
                    Err(error) => return Ok(Err(error.message)),
                }
            }
        };
        let child = match command.spawn() {
            Ok(child) => child,
            Err(error) => {
                // Another worker that can run it gets the message at once.
                self.desk.release(&[message.sequence]).await?;
                return Err(Failure::usage(format!("cannot run {name:?}: {error}; expected an executable program")));
            }
        };
        let beats = async {
            loop {
                tokio::time::sleep(self.beat()).await;
                // If this report is lost, the message may be delivered again; it is not lost.
                self.desk.consumer.in_progress([message.sequence]).await.ok();
            }
        };
        let ended = tokio::select! {
            ended = program::run(child, input) => ended,
            never = beats => never,
        };
        Ok(ended.and_then(|ended| match ended.status.success() {
            true => Ok(()),
            false => Err(program::words(ended.status)),
        }))
    }

    /// Returns a failed message, or sets it aside after its last delivery, and reports that.
    async fn fail(&mut self, sequence: Sequence, deliveries: u32, why: &str) -> Result<()> {
        let most = |known: &v1::Consumer| known.settings.unwrap_or_default().deliveries_max;
        if deliveries >= most(&self.known) {
            // The settings may have changed since.
            let known = self.desk.patiently(async || self.client.consumers(&self.desk.subject).await).await?;
            let known = known.into_iter().find(|known| known.name == self.args.name.as_str());
            self.known = known.unwrap_or_else(|| self.known.clone());
        }
        let (most, consumer) = (most(&self.known), &self.desk.consumer);
        let is_last = deliveries >= most && self.known.dead < DEAD_MAX;
        if is_last {
            self.desk.patiently(async || consumer.fail(sequence, why, true).await).await?;
            self.desk.tally.again.remove(&(self.desk.subject.clone(), sequence));
            self.desk.tally.dead += 1;
        } else {
            self.desk.patiently(async || consumer.fail(sequence, why, false).await).await?;
            self.desk.tally.again.insert((self.desk.subject.clone(), sequence));
        }
        let (subject, name) = (&self.desk.subject, &self.args.name);
        if self.out.json {
            let value = json!({
                "subject": subject.as_str(),
                "sequence": sequence.0,
                "reason": why,
                "deliveries": deliveries,
                "deliveries_max": most,
                "dead": is_last,
            });
            self.out.talk(with_schema("message_failed", value).to_string());
            return Ok(());
        }
        let became = match is_last {
            true => {
                format!("set aside as a dead letter; to retry it: unibusctl consumer retry {subject} {name} {sequence}")
            }
            false if deliveries >= most => format!(
                "the message will be delivered again instead of becoming a dead letter, because the consumer already \
                 has the maximum of {DEAD_MAX} dead letters"
            ),
            false => "comes again".into(),
        };
        self.out.hint(format!("sequence {sequence} failed ({why}), {} of {most}: {became}", ordinal(deliveries)));
        Ok(())
    }

    /// Reports the messages that are left although none can be delivered now.
    async fn check_left(&self) -> Result<()> {
        if self.rooms.is_none() {
            return self.check_left_in(&self.desk.subject).await;
        }
        for subject in stored_rooms(&self.client, &self.args.rooms).await? {
            self.check_left_in(&subject).await?;
        }
        Ok(())
    }

    async fn check_left_in(&self, subject: &Subject) -> Result<()> {
        let name = &self.args.name;
        let state = find(&self.client, subject, name).await?;
        let in_hand = state.unacked.saturating_sub(state.waiting);
        let mut left = Vec::new();
        if state.waiting > 0 {
            let now = self.client.node_time_ms().await?;
            let pause = human(Duration::from_millis(state.retry_at_ms.saturating_sub(now)));
            left.push(format!(
                "{} waiting for a retry (the first is due in {pause})",
                count(state.waiting.into(), "message")
            ));
        }
        if in_hand > 0 {
            left.push(format!("{} held by other workers", count(in_hand.into(), "message")));
        }
        if state.dead > 0 {
            left.push(format!("{} set aside", count(state.dead.into(), "message")));
        }
        if left.is_empty() {
            return Ok(());
        }
        let behind = (self.client.room(subject).await?.head + 1).saturating_sub(state.next_sequence);
        if behind > 0 {
            left.push(format!("{} not delivered yet", count(behind, "message")));
        }
        let remedy = match state.dead {
            _ if state.paused => {
                format!("the consumer is paused; to resume it: unibusctl consumer resume {subject} {name}")
            }
            0 => format!("unibusctl consumer list {subject}"),
            _ => format!("unibusctl consumer retry {subject} {name}"),
        };
        let message = format!(
            "consume {name} of {subject}: the worker stopped, but the consumer still has unfinished messages: {}",
            left.join(", ")
        );
        Err(Failure { code: "LEFT".into(), ..Failure::local(message).partly() }.remedy(remedy))
    }
}

/// Writes a message; in a pipe it completes when its reader has taken it.
async fn write_one(client: &Client, sink: &mut Sink, reader: Option<&Reader>, message: &Received) -> Result<Written> {
    let taken = |is_taken| if is_taken { Written::Taken } else { Written::Left(End::Unread) };
    let Some(blob) = message.blob().filter(|_| sink.is_raw()) else {
        let bytes = sink.render(&Item::Message(message.clone()))?;
        return Ok(taken(sink.hand_over(&bytes, reader).await?));
    };
    let name = blob.name.clone();
    let mut file = match client.read_blob(message.room_id, blob) {
        Ok(file) => file,
        Err(error) => return Ok(Written::Failed(error.message)),
    };
    let mut is_begun = false;
    loop {
        match file.next().await {
            Ok(Some(part)) => {
                is_begun = true;
                if !sink.hand_over(&part, reader).await? {
                    return Ok(taken(false));
                }
            }
            Ok(None) => return Ok(taken(true)),
            Err(error) if !is_begun => return Ok(Written::Failed(error.message)),
            Err(error) => {
                let message = format!("sequence {}: only a part of {name:?} was written", message.sequence);
                return Err(Failure::from(error).during(message));
            }
        }
    }
}
