//! Publishes one message or a stream of lines. If such a run fails, a later run can continue it without duplicates.
//!
//! The gate and the MCP server share publishers between requests instead: see [`open_rooms`](super::open_rooms).

mod fates;
mod repeat;
mod report;
mod resume;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::{FutureExt, TryFutureExt};
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};
use tokio::task::{JoinError, JoinHandle};
use unibus_client::internal::{self, CheckedFuture};
use unibus_client::{Client, EarlierMessages, Message, MessageId, PublisherBuilder, RoomPublisher};
use unibus_proto::code::{ErrorCode, Outcome};
use unibus_proto::id::ProducerId;
use unibus_proto::limits::{BODY_BYTES_MAX, PRODUCER_LIFETIME, PRODUCER_WINDOW};
use unibus_proto::subject::Subject;

use self::repeat::ReplayProgress;
use self::report::restored_error;
pub use self::report::{Report, Tally};
use self::resume::IdProgress;
pub use self::resume::Resume;
use crate::base::again::CommandLine;
use crate::base::exit::{Failure, Result};
use crate::base::input::SizeLimit;
use crate::base::output::bytes;
use crate::base::stop::interrupted;
use crate::operations::Context;
use crate::session::{During, publisher};

/// Timeout for telling the nodes that they can forget the deduplication state (the producer) of a finished `pub`
/// command. It is short, because after a failure they only keep that state for a day.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum length of `--id` with `--lines`. It leaves space in a message id for any line number.
const LINES_ID_BYTES_MAX: usize = 1_000;

/// The options of one run of `unibusctl pub`.
#[derive(Clone)]
pub struct PublishOptions {
    pub subject: Subject,
    pub source: InputSource,
    /// If true, each line of the input is published as a separate message.
    pub lines: bool,
    pub headers: Vec<(String, String)>,
    pub ttl: Option<Duration>,
    /// The message id for deduplication. With `lines`, each line's number is appended to it.
    pub id: Option<String>,
    /// If true, the id is shared by all users of the room instead of belonging to this user.
    pub is_id_room_wide: bool,
    /// If true, other content under a known id is skipped instead of refused.
    pub keeps_first: bool,
    /// The name under which the nodes deduplicate this command's messages, so that repeating the command stores none
    /// twice.
    pub producer: Option<String>,
    /// The point at which an earlier, failed `pub` command stopped, if this command continues it (`--resume`).
    pub resume: Option<Resume>,
}

impl PublishOptions {
    /// Returns the default options for publishing a single message to `subject`.
    pub fn to(subject: Subject) -> Self {
        Self {
            subject,
            source: InputSource::Argument,
            lines: false,
            headers: Vec::new(),
            ttl: None,
            id: None,
            is_id_room_wide: false,
            keeps_first: false,
            producer: None,
            resume: None,
        }
    }

    fn id_of_line(&self, id: &str, line: u64) -> MessageId {
        let text = if self.lines { format!("{id}/{line}") } else { id.to_owned() };
        let id = MessageId::new(text);
        let id = if self.is_id_room_wide { id.room_wide() } else { id };
        if self.keeps_first { id.keep_first() } else { id }
    }

    /// Fails if the id of a later line could be too long, so that no run ends halfway for that reason.
    fn check_id(&self) -> Result<()> {
        let found = self.id.as_ref().map_or(0, String::len);
        if !self.lines || found <= LINES_ID_BYTES_MAX {
            return Ok(());
        }
        let message = format!(
            "publish to {}: found an --id of {found} bytes, expected at most {LINES_ID_BYTES_MAX} with --lines, which \
             appends the line number",
            self.subject
        );
        Err(Failure::usage(message).remedy("use a shorter id, such as a hash of this one"))
    }

    /// Returns how far the resumed run has come, if it had `--id`.
    pub fn resumed_ids(&self) -> Option<IdProgress> {
        match self.resume? {
            Resume::Ids { progress, .. } => Some(progress),
            Resume::Producer(_) => None,
        }
    }

    /// Fails if only one of this run and the resumed one has `--id`, because they would not recognise the same lines.
    fn check_resume(&self) -> Result<()> {
        if self.resume.is_none() || self.id.is_some() == self.resumed_ids().is_some() {
            return Ok(());
        }
        let had = if self.id.is_some() { "no" } else { "an" };
        let message = format!("publish to {}: the --resume value is that of a run with {had} --id", self.subject);
        Err(Failure::usage(message).remedy("run the command that the failed run has printed"))
    }

    /// Fails if this run would skip lines on the word of a run with `--id` that began in another history than the
    /// cluster's `current` one. A producer needs no such check, because the nodes count its messages.
    fn check_resumed_history(&self, current: u64, again: CommandLine) -> Result<()> {
        match self.resume {
            Some(Resume::Ids { progress, history }) if self.lines && progress.line > 1 && history != current => {
                let found = format!(
                    "publish to {}: the cluster was restored since the failed run began, and may have lost any line \
                     before line {}; nothing was stored",
                    self.subject, progress.line
                );
                Err(restored_error(found, self, again))
            }
            _ => Ok(()),
        }
    }
}

/// Where the input of a publish run comes from. It determines how a suggested command can replay that input.
#[derive(Clone, PartialEq, Eq)]
pub enum InputSource {
    Argument,
    File(PathBuf),
    /// A pipe or a terminal, whose earlier input may be gone.
    Pipe,
}

impl InputSource {
    /// The redirection of standard input in shell syntax, if it is a file.
    fn redirection(&self) -> String {
        let Self::File(path) = self else { return String::new() };
        format!(" < '{}'", path.display().to_string().replace('\'', r"'\''"))
    }
}

/// Returns the error for an input line that exceeds the message size limit. `stored` is a phrase that says which lines
/// were stored, and is appended to the error message.
pub fn line_too_long_error(line: u64, size: u64, stored: &str, again: CommandLine, source: &InputSource) -> Failure {
    let message = format!(
        "line {line} has {size} bytes ({}), but a message may have at most {BODY_BYTES_MAX}{stored}",
        bytes(size)
    );
    let command = again.with_flag("--skip-long").line();
    let input = source.redirection();
    Failure::of_code(ErrorCode::Invalid, message).remedy(format!("{command}{input}   skips lines that are too long"))
}

/// Sets up deduplication for `publisher`. It continues the earlier `pub` command that `input` names, if any, and
/// otherwise lets a later command resume this one.
fn configure_producer(publisher: PublisherBuilder, input: &PublishOptions) -> PublisherBuilder {
    // The user has typed each header, so none is forwarded by accident.
    let publisher = internal::keep_protocol_headers(publisher);
    let publisher = if let Some(ttl) = input.ttl { publisher.ttl(ttl) } else { publisher };
    match (input.resume, &input.producer) {
        (Some(Resume::Producer(point)), _) => publisher.resume(point),
        (_, Some(name)) => publisher.named(name),
        // The ids recognise a repeated run.
        _ if input.id.is_some() => publisher,
        _ => publisher.kept(PRODUCER_LIFETIME),
    }
}

/// A running `unibusctl pub` command. It sends messages, while a background task collects their acknowledgements in
/// order.
pub struct PublishRun {
    pub publisher: RoomPublisher,
    pub tally: Arc<Mutex<Tally>>,
    client: Client,
    input: PublishOptions,
    /// The producer with which the publisher has opened.
    first_producer: ProducerId,
    earlier: Box<EarlierMessages>,
    /// Number of messages of the input that were compared with those of an earlier run.
    compared: u64,
    repeat: ReplayProgress,
    /// The first input line that was handed to the publisher.
    first_line: Option<u64>,
    receipts: mpsc::Sender<InFlightMessage>,
    collector: JoinHandle<Option<Failure>>,
    started: Instant,
}

/// A message that has been sent, and whose acknowledgement is pending.
struct InFlightMessage {
    line: u64,
    bytes: u64,
    at: Instant,
    receipt: CheckedFuture,
    /// Dropping this sender signals that the message's result has been counted.
    counted: Option<oneshot::Sender<()>>,
}

/// The reason why reading the input ended.
pub enum InputEnd {
    /// All input was read.
    Input,
    /// The user pressed Ctrl-C.
    Interrupted,
    /// Publishing a message has failed. The task that collects the acknowledgements returns the reason.
    Refused,
    /// A line is longer than a message may be.
    TooLong { line: u64, bytes: u64 },
    /// The producer's name is known, and the messages of its earlier run cannot be compared with the input.
    Uncompared(Failure),
    /// The room has forgotten ids that the resumed run may have used.
    IdsForgotten,
    /// All input was read, but a restore of the cluster during the run may have lost acknowledged lines.
    Restored,
    /// The input is invalid.
    Bad(Failure),
}

impl PublishRun {
    /// Starts a publish run. `progress` is called after each message is acknowledged or has failed.
    pub async fn open(
        cx: &Context,
        input: &PublishOptions,
        progress: impl FnMut(&Tally) + Send + 'static,
    ) -> Result<Self> {
        input.check_id()?;
        input.check_resume()?;
        let publisher = publisher(&cx.client, &input.subject, |publisher| configure_producer(publisher, input)).await?;
        input.check_resumed_history(publisher.room().history, cx.again())?;
        let earlier = Box::new(publisher.earlier_messages().await.during(format!("publish to {}", input.subject))?);

        // The capacity is the publisher's window, so that the SDK bounds the memory of this program.
        let (receipts, receiver) = mpsc::channel(PRODUCER_WINDOW as usize);
        let known = publisher.published_before();
        let repeat = ReplayProgress::new(earlier.count() - known);
        let is_repeated = input.producer.is_some() || input.resume.is_some() || input.id.is_some();
        let tally = Tally { is_repeated, known, ..Tally::default() };
        let tally = Arc::new(Mutex::new(tally));
        let collector = tokio::spawn(collect_acknowledgements(receiver, tally.clone(), progress));
        Ok(Self {
            first_producer: publisher.resume_point().producer(),
            publisher,
            tally,
            client: cx.client.clone(),
            input: input.clone(),
            earlier,
            compared: 0,
            repeat,
            first_line: None,
            receipts,
            collector,
            started: Instant::now(),
        })
    }

    /// Waits until a message has failed. The run accepts no more messages after that.
    pub async fn failed(&self) {
        self.receipts.closed().await;
    }

    /// Sends the message of a `pub` command that publishes only one, unless an earlier attempt has already stored it.
    pub async fn send_one(&mut self, body: Vec<u8>) -> InputEnd {
        if let Err(failure) = SizeLimit::MESSAGE.check(&body) {
            return InputEnd::Bad(failure);
        }
        if self.publisher.published_before() > 0 {
            self.tally.lock().known = 1;
            return self.skip(1, body).await.unwrap_or(InputEnd::Input);
        }
        tokio::select! {
            refused = self.send(1, vec![body]) => refused.unwrap_or(InputEnd::Input),
            () = interrupted() => InputEnd::Interrupted,
        }
    }

    fn build_message(&self, body: Vec<u8>) -> Message {
        self.input.headers.iter().fold(Message::new(body), |message, (name, value)| message.header(name, value))
    }

    /// Leaves out an input line that an earlier run has published, and counts its verdict. Returns `Some` if the run
    /// must end.
    pub async fn skip(&mut self, line: u64, body: Vec<u8>) -> Option<InputEnd> {
        let message = self.build_message(body);
        self.compare_with_earlier(line, &message).await
    }

    /// Counts the verdict on the next message of the input, if an earlier run has published one in its place. Returns
    /// `Some` if the run must end.
    async fn compare_with_earlier(&mut self, line: u64, message: &Message) -> Option<InputEnd> {
        if self.compared == self.earlier.count() {
            return None;
        }
        self.compared += 1;
        let compared = self.earlier.compare(self.compared, message).await;
        let mut tally = self.tally.lock();
        match compared {
            Ok(content) => {
                tally.add_verdict(line, Some(content));
                None
            }
            Err(error) if error.code == ErrorCode::IdReused => {
                tally.known = 0;
                let failure = error.into();
                Some(if self.earlier.has_difference() { InputEnd::Bad(failure) } else { InputEnd::Uncompared(failure) })
            }
            Err(error) => {
                tally.known = tally.known.min(self.compared - 1);
                Some(InputEnd::Bad(error.into()))
            }
        }
    }

    /// Returns `Some` if the run must not begin at `line`, because the resumed run may have stored that line under an
    /// id which the room has forgotten.
    async fn check_ids_are_remembered(&self, line: u64) -> Option<InputEnd> {
        let id = self.input.id.as_ref()?;
        let since_ms = self.input.resumed_ids()?.since_ms;
        match self.publisher.recognises_repeat(self.input.id_of_line(id, line), since_ms).await {
            Ok(true) => None,
            Ok(false) => Some(InputEnd::IdsForgotten),
            Err(error) => Some(InputEnd::Bad(error.into())),
        }
    }

    /// Sends consecutive input lines, starting with the line number `first`. Returns `Some` if the run must end.
    pub async fn send(&mut self, first: u64, bodies: Vec<Vec<u8>>) -> Option<InputEnd> {
        if self.first_line.is_none() {
            if let Some(ended) = self.check_ids_are_remembered(first).await {
                return Some(ended);
            }
            self.first_line = Some(first);
        }

        let sizes: Vec<u64> = bodies.iter().map(|body| body.len() as u64).collect();
        let messages: Vec<Message> = bodies.into_iter().map(|body| self.build_message(body)).collect();
        for (line, message) in (first..).zip(&messages) {
            if let Some(ended) = self.compare_with_earlier(line, message).await {
                return Some(ended);
            }
        }

        let at = Instant::now();
        self.tally.lock().unanswered += sizes.len() as u64;
        let submitted =
            match &self.input.id {
                Some(id) => {
                    let messages = (first..).map(|line| self.input.id_of_line(id, line)).zip(messages).collect();
                    internal::submit_checked(&self.publisher, messages).await
                }
                None => self.publisher.submit(messages).await.map(|answers| {
                    answers.into_iter().map(|answer| answer.map_ok(|ack| (ack, None)).boxed()).collect()
                }),
            };
        let receipts = match submitted {
            Ok(receipts) => receipts,
            Err(error) => {
                // Some of several messages that were sealed together may be stored.
                let outcome = if sizes.len() > 1 { Outcome::Unknown } else { error.outcome };
                let mut tally = self.tally.lock();
                tally.unanswered -= sizes.len() as u64;
                (first..).zip(&sizes).for_each(|(line, _)| tally.failed_lines.failed(line, error.code, outcome));
                return Some(InputEnd::Bad(error.into()));
            }
        };
        for ((line, bytes), receipt) in (first..).zip(sizes).zip(receipts) {
            let (counted, verdict) = self.repeat.count_and_is_last().then(oneshot::channel).unzip();
            if self.receipts.send(InFlightMessage { line, bytes, at, receipt, counted }).await.is_err() {
                // The publisher has failed, and this message with it.
                return Some(InputEnd::Refused);
            }
            if let Some(verdict) = verdict {
                let _ = verdict.await;
            }
        }
        None
    }

    /// Waits for the results of all sent messages, or for Ctrl-C, and returns the run's report.
    pub async fn finish(self, ended: InputEnd) -> Report {
        let Self { publisher, receipts, collector, tally, started, input, first_line, client, first_producer, .. } =
            self;
        drop(receipts);
        let history = publisher.room().history;
        let answered = async {
            let failure = flatten_collector_result(collector.await);
            // The nodes refuse a producer of which they have lost some messages. A new producer shows them no such gap.
            let may_hide_gap = publisher.resume_point().producer() != first_producer || input.resumed_ids().is_some();
            match ended {
                InputEnd::Input if failure.is_none() && input.lines && may_hide_gap => {
                    (None, check_no_restore(&client, history).await)
                }
                ended => (failure, ended),
            }
        };
        let (failure, ended) = tokio::select! {
            answered = Box::pin(answered) => answered,
            () = interrupted() => (None, InputEnd::Interrupted),
        };
        let tally = tally.lock().clone();
        let point = publisher.resume_point();
        let resume = match input.id {
            Some(_) => tally.resume_ids(&input, first_line, point.opened_ms(), history),
            None => Some(Resume::Producer(point)),
        };
        let is_ephemeral = publisher.room().policy.is_some_and(|policy| !policy.persist);
        let report =
            Report { tally, failure, ended, is_ephemeral, producer: point.producer(), resume, took: started.elapsed() };

        // A command that continues an earlier run may be typed again, and then needs the state of this one.
        let is_done =
            report.is_done() && input.producer.is_none() && !matches!(input.resume, Some(Resume::Producer(_)));
        if is_done && !is_ephemeral {
            let _ = tokio::time::timeout(RELEASE_TIMEOUT, publisher.release_unconfirmed()).await;
        }
        report
    }
}

/// Returns the end of a run that began in `history`, and whose whole input was acknowledged.
async fn check_no_restore(client: &Client, history: u64) -> InputEnd {
    match client.last_restore_ms().await {
        Ok(Some(current)) if current != history => InputEnd::Restored,
        Ok(_) => InputEnd::Input,
        Err(error) => InputEnd::Bad(error.into()),
    }
}

fn flatten_collector_result(joined: std::result::Result<Option<Failure>, JoinError>) -> Option<Failure> {
    joined.unwrap_or_else(|error| Some(Failure::of_code(ErrorCode::Internal, format!("collecting answers: {error}"))))
}

/// Collects the acknowledgements in order, and returns the first failure. After a failure, no more messages are
/// accepted, but the results of those in flight are still collected.
async fn collect_acknowledgements(
    mut receipts: mpsc::Receiver<InFlightMessage>,
    tally: Arc<Mutex<Tally>>,
    mut progress: impl FnMut(&Tally),
) -> Option<Failure> {
    let mut heard = None;
    let mut failure = None;
    while let Some(InFlightMessage { line, bytes, at, receipt, counted }) = receipts.recv().await {
        let answer = receipt.await;
        let now = Instant::now();
        tally.lock().unanswered -= 1;
        // The time without an acknowledgement counts only while a message waits for one: a slow input is no outage.
        tally.lock().note_gap(now - heard.replace(now).map_or(at, |heard: Instant| heard.max(at)));
        match answer {
            Ok((ack, content)) => {
                let mut tally = tally.lock();
                tally.add(&ack, bytes);
                if failure.is_none() {
                    tally.advance(line, &ack);
                }
                tally.add_verdict(line, content);
            }
            Err(error) => {
                tally.lock().failed_lines.failed(line, internal::last_code(&error), error.outcome);
                receipts.close();
                failure.get_or_insert(Failure::from(error));
            }
        }
        drop(counted);
        progress(&tally.lock());
    }
    failure
}

#[cfg(test)]
mod tests;
