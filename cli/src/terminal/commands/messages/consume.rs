//! `consume`: a worker that prints each job or runs a command for it.

mod retry_file;

use std::collections::BTreeSet;
use std::future::pending;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use parking_lot::Mutex;
use serde_json::json;
use tokio::sync::SetOnce;
use unibus_client::e2e::Refusal;
use unibus_client::{
    Error, FailedJob, FileReader, Job, JobError, Notice, Received, Unibus, Worker, WorkerEnd, WorkerEvent,
};
use unibus_proto::code::ErrorCode;
use unibus_proto::id::{ConsumerName, RoomId};
use unibus_proto::limits::CONTENT_BYTES_DEFAULT;
use unibus_proto::position::Sequence;
use unibus_proto::subject::{Subject, SubjectFilter};

use self::retry_file::RetryFile;
use super::sink::{MessageForm, Sink};
use crate::base::exit::{Failure, Result};
use crate::base::output::{self, Output, count, ordinal, with_schema};
use crate::base::parse::is_plain_file_name;
use crate::base::stop::ShutdownSignal;
use crate::base::time::format_duration;
use crate::base::warning::WarningCode;
use crate::operations::consumers::{check_rooms, find, of_owner, owner_flag, rooms_with};
use crate::operations::open_rooms::entry::describe_notice;
use crate::session::bus;
use crate::session::waits::OutageReporter;
use crate::terminal::args::{ConsumeArgs, Global};
use crate::terminal::reader::{self, Reader};
use crate::terminal::supervisor::StartError;
use crate::terminal::supervisor::environment::Environment;
use crate::terminal::supervisor::handler::{self, Handler, Input, Outputs};
use crate::terminal::supervisor::relay::Relays;

/// After `consume` was asked to stop, the program that reads its output has this long to read the current message.
const SHUTDOWN_WRITE_GRACE: Duration = Duration::from_secs(1);

/// The result of handling one job. `Ok` acknowledges the job, and an error tells the worker what to do with it instead.
type JobResult = std::result::Result<(), JobError>;

/// Runs `consume`: a worker that prints each job of a consumer, or runs a command for it.
pub async fn run(args: &ConsumeArgs, global: &Global, out: Output) -> Result<()> {
    let (client, outage_reporter) = OutageReporter::open(global, out)?;
    let client = of_owner(client, args.owner.as_ref());
    match args.rooms.as_subject() {
        Some(subject) => drop(find(&client, &subject, &args.name).await?),
        None => check_rooms(&client, &args.rooms).await?,
    }
    let bus = bus(client)?;
    let work = Arc::new(ConsumeRun {
        bus: bus.clone(),
        name: args.name.clone(),
        handler: Handler::new(&args.command, args.grace),
        time_limit: args.job_timeout.unwrap_or(Duration::MAX),
        out,
        outage_reporter,
        stop: ShutdownSignal::listen(),
        reader: Reader::of_stdout(),
        sink: tokio::sync::Mutex::new(Sink::new(MessageForm::of(args.raw, args.lines), out)?),
        relays: (args.parallel > 1).then(Relays::default),
        tally: Mutex::default(),
        aborted: SetOnce::new(),
    });

    let end = build_worker(&bus, args, &work).run(|job| work.clone().handle_job(job)).await;
    if let Some(handler) = &work.handler {
        handler.stop_background().await;
    }
    if let Some(relays) = &work.relays {
        relays.flush().await;
    }

    let end = match (work.aborted.get(), end) {
        (Some(AbortReason::Failed(failure)), _) => Err(failure.clone()),
        (_, Err(error)) => Err(Failure::from(error)),
        (Some(AbortReason::OutputClosed), Ok(WorkerEnd::Shutdown)) => {
            return Err(io::Error::from(io::ErrorKind::BrokenPipe).into());
        }
        (_, Ok(end)) => Ok(end),
    };
    out.hint(work.tally.lock().summary());
    let end = end.map_err(|failure| match failure.code == ErrorCode::ConsumerNotFound.as_str() {
        true => failure.remedy(format!("unibusctl consumer put '{}' {}", args.rooms, args.name)),
        false => failure,
    });
    match end.map_err(|failure| failure.during(format!("consume {} of {}", args.name, args.rooms)))? {
        WorkerEnd::Counted if work.tally.lock().are_all_done() => Ok(()),
        WorkerEnd::Counted => {
            let message = format!("consume {} of {}: not every counted job was finished", args.name, args.rooms);
            Err(Failure { code: "LEFT".into(), ..Failure::local(message).partly() }
                .remedy(format!("unibusctl consumer list '{}'", args.rooms)))
        }
        WorkerEnd::Empty => work.require_all_finished(&args.rooms).await,
        _ => Err(Failure::interrupted()),
    }
}

/// Builds an SDK worker from the arguments of `consume`.
fn build_worker(bus: &Unibus, args: &ConsumeArgs, work: &Arc<ConsumeRun>) -> Worker {
    let observer = work.clone();
    let worker = bus
        .worker(args.rooms.as_str(), args.name.as_str())
        .require_consumer()
        .content_max(0)
        .count(args.count.unwrap_or(u64::MAX))
        .parallel(args.parallel.into())
        .job_timeout(work.time_limit.saturating_add(args.grace))
        .shutdown_on(work.clone().wait_for_shutdown())
        .on_event(move |event| observer.report_worker_event(event));
    if args.until_empty { unibus_client::internal::until_none_is_ready(worker).fail_on_outage() } else { worker }
}

/// The error because of which `consume` stops its worker before the user asks it to.
enum AbortReason {
    /// The reader of standard output is gone.
    OutputClosed,
    /// The output cannot be written, or the command cannot be started.
    Failed(Failure),
}

/// The state of one run of `consume`, which all its jobs share.
struct ConsumeRun {
    bus: Unibus,
    name: ConsumerName,
    /// The external command that handles each job. Without one, messages are printed.
    handler: Option<Handler>,
    /// Time after which a command is stopped.
    time_limit: Duration,
    out: Output,
    outage_reporter: OutageReporter,
    stop: ShutdownSignal,
    reader: Option<Reader>,
    sink: tokio::sync::Mutex<Sink>,
    /// Buffers the output of commands that run in parallel, so that it is not interleaved. `None` if only one command
    /// runs at a time, which then writes directly to this process's streams.
    relays: Option<Relays>,
    tally: Mutex<OutcomeCounts>,
    aborted: SetOnce<AbortReason>,
}

/// Counts the processed messages by outcome, for the summary at the end.
#[derive(Default)]
struct OutcomeCounts {
    acked: u64,
    awaiting_retry: BTreeSet<(RoomId, Sequence)>,
    dead: u64,
    undecryptable: BTreeSet<(RoomId, Sequence)>,
}

impl OutcomeCounts {
    fn record_ack(&mut self, place: (RoomId, Sequence)) {
        self.acked += 1;
        self.awaiting_retry.remove(&place);
        self.undecryptable.remove(&place);
    }

    fn record_failure(&mut self, failed: &FailedJob) {
        let place = (failed.room_id, failed.sequence);
        if failed.is_dead {
            self.awaiting_retry.remove(&place);
            self.dead += 1;
        } else {
            self.awaiting_retry.insert(place);
        }
    }

    fn are_all_done(&self) -> bool {
        self.awaiting_retry.is_empty() && self.dead == 0 && self.undecryptable.is_empty()
    }

    fn summary(&self) -> String {
        let others = [
            (self.awaiting_retry.len() as u64, "to come again"),
            (self.dead, "now among the dead letters"),
            (self.undecryptable.len() as u64, "that cannot be decrypted yet"),
        ];
        let others = others.iter().filter(|(number, _)| *number > 0);
        let others: String = others.map(|(number, what)| format!(", {} {what}", count(*number, "message"))).collect();
        format!("done: {}{others}", count(self.acked, "message"))
    }
}

impl ConsumeRun {
    /// Completes when the worker should stop: after an abort, on a stop signal, or when nobody reads the printed
    /// messages.
    async fn wait_for_shutdown(self: Arc<Self>) {
        // Commands may not use standard output.
        let reader = self.reader.as_ref().filter(|_| self.handler.is_none());
        tokio::select! {
            biased;
            _ = self.aborted.wait() => {}
            () = self.stop.requested() => {}
            () = reader::wait_until_closed(reader) => drop(self.abort(AbortReason::OutputClosed)),
        }
    }

    /// Tells the worker to stop, and records `reason` unless one is already set. Returns the error with which the
    /// current job is handed back, so that another worker can take it.
    fn abort(&self, reason: AbortReason) -> JobError {
        drop(self.aborted.set(reason));
        JobError::shutdown()
    }

    async fn handle_job(self: Arc<Self>, job: Job) -> JobResult {
        self.outage_reporter.end_outage();
        match &self.handler {
            Some(handler) => self.run_command_for_job(handler, job).await,
            None => {
                // The worker drops the handler of a lost job, but the output must not end in the middle of a message.
                let run = self.clone();
                let mut printing = Box::pin(async move { run.print_job(job).await });
                match (&mut printing).now_or_never() {
                    Some(printed) => printed,
                    None => tokio::spawn(printing).await.unwrap_or_else(|_| Err(JobError::shutdown())),
                }
            }
        }
    }

    /// Prints a job's message. The job succeeds once the message is written or, with a pipe, once the reader has read
    /// it.
    async fn print_job(&self, job: Job) -> JobResult {
        let last_chance = async {
            // A write to a regular file never waits for a reader, so it needs no time limit.
            match self.reader {
                Some(_) => self.stop.requested().await,
                None => pending().await,
            }
            tokio::time::sleep(SHUTDOWN_WRITE_GRACE).await;
        };
        tokio::select! {
            biased;
            written = self.write_job_output(job) => written,
            () = last_chance => Err(JobError::shutdown()),
        }
    }

    async fn write_job_output(&self, Job { message, position, .. }: Job) -> JobResult {
        let mut sink = self.sink.lock().await;
        let file = if sink.can_stream() { self.open_referenced_file(&message)? } else { None };
        let Some(mut file) = file else {
            sink.set_position(Some(position));
            let content = self.load_content(&message).await.map_err(|error| JobError::retry(error.message))?;
            let bytes = sink.render_job(&message, &content).map_err(JobError::retry)?;
            return self.write_and_wait(&mut sink, &bytes).await;
        };

        let name = file.name().to_owned();
        let mut has_written = false;
        loop {
            match file.next().await {
                Ok(Some(part)) => {
                    self.write_and_wait(&mut sink, &part).await?;
                    has_written |= !part.is_empty();
                }
                Ok(None) => return Ok(()),
                Err(error) => {
                    // The reader could not tell where the incomplete file ends, so nothing may follow it.
                    if has_written {
                        let step = format!("sequence {}: only a part of {name:?} was written", message.sequence);
                        self.abort(AbortReason::Failed(Failure::from(error.clone()).during(step)));
                    }
                    return Err(JobError::retry(error.message));
                }
            }
        }
    }

    /// Returns the body of `message`, or loads the file that it names.
    async fn load_content(&self, message: &Received) -> std::result::Result<Bytes, Error> {
        if message.blob().is_none() {
            return Ok(message.body.clone());
        }
        match Box::pin(self.bus.content(message, CONTENT_BYTES_DEFAULT)).await {
            // The SDK's remedy, a download in pieces, is meant for programs.
            Err(error) if error.code == ErrorCode::QuotaExceeded => {
                let why = format!(
                    "load the file {}/{}: it exceeds the limit of {} for a line of output; run `consume` with --raw \
                     or with a command, which take files of any size",
                    message.subject,
                    message.sequence,
                    output::bytes(CONTENT_BYTES_DEFAULT)
                );
                Err(Error::new(error.code, why))
            }
            content => content,
        }
    }

    /// Opens a reader for the uploaded file that `message` refers to, or returns `None` for an ordinary message. A
    /// malformed file fails the job.
    fn open_referenced_file(&self, message: &Received) -> std::result::Result<Option<FileReader>, JobError> {
        self.bus.file_of(message).map_err(|error| JobError::retry(error.message))
    }

    async fn write_and_wait(&self, sink: &mut Sink, bytes: &[u8]) -> JobResult {
        match sink.write_and_wait(bytes, self.reader.as_ref()).await {
            Ok(true) => sink.flush().map_err(|error| self.abort_on_output_error(error)),
            Ok(false) => Err(self.abort(AbortReason::OutputClosed)),
            Err(error) => Err(self.abort_on_output_error(error)),
        }
    }

    fn abort_on_output_error(&self, error: impl Into<Failure>) -> JobError {
        self.abort(AbortReason::Failed(error.into()))
    }

    /// Runs the external command for a job.
    async fn run_command_for_job(&self, handler: &Handler, job: Job) -> JobResult {
        let name = handler.name();
        let Job { message, deliveries, position, .. } = job;
        let mut environment = Environment::of(&message);
        environment.set("UNIBUS_SEQUENCE", &message.sequence);
        environment.set("UNIBUS_POSITION", &position);
        environment.set("UNIBUS_DELIVERIES", &deliveries);
        let retry_file = RetryFile::new();
        environment.set("UNIBUS_RETRY_FILE", &retry_file.path().display());
        let input = match self.open_referenced_file(&message)? {
            None => Input::Body(message.body),
            Some(file) => {
                // A script may use the name without checking it.
                environment.set("UNIBUS_FILE", &if is_plain_file_name(file.name()) { file.name() } else { "" });
                Input::File(file)
            }
        };

        let (relay, outputs) = match &self.relays {
            Some(relays) => {
                let (relay, outputs) =
                    relays.open().await.map_err(|error| self.abort_on_start_error(name, error.into()))?;
                (Some(relay), outputs)
            }
            None => (None, Outputs::default()),
        };
        let started = handler.start(&environment, outputs).await;
        let ended =
            started.map_err(|error| self.abort_on_start_error(name, error))?.finish(input, self.time_limit).await;
        if let Some(relay) = relay {
            relay.finish().await.map_err(|error| match error.kind() {
                io::ErrorKind::BrokenPipe => self.abort_on_closed_output(),
                _ => self.abort_on_output_error(error),
            })?;
        }

        let reason = match ended {
            Ok(status) if status.success() => return Ok(()),
            // The job is not at fault, so this delivery does not count.
            Ok(status) if self.stop.has_killed(status).await => return Err(JobError::shutdown()),
            Ok(status) => handler::exit_status_text(status),
            Err(reason) => reason,
        };
        if self.reader.as_ref().is_some_and(Reader::is_gone) {
            return Err(self.abort_on_closed_output());
        }
        Err(match retry_file.delay() {
            Ok(Some(delay)) => JobError::retry_in(delay, reason),
            Ok(None) => JobError::retry(reason),
            Err(why) => JobError::retry(format!("{reason}; UNIBUS_RETRY_FILE: {why}")),
        })
    }

    /// Ends the worker because its command cannot be started.
    fn abort_on_start_error(&self, name: &str, error: StartError) -> JobError {
        let failure = match error {
            StartError::Program(why) => {
                Failure::usage(format!("cannot run {name:?}: {why}; expected an executable program"))
            }
            // Ctrl-C also reaches a watchdog that is just starting.
            StartError::Setup(_) if self.stop.is_requested() => return JobError::shutdown(),
            StartError::Setup(why) => Failure::local(format!("prepare to run {name:?}: {why}"))
                .remedy("lower --parallel, or raise the limits on open files and processes (`ulimit -n`, `ulimit -u`)"),
        };
        self.abort(AbortReason::Failed(failure))
    }

    /// Ends the worker because nobody reads the command's output. The job is released, so that a later run gets it
    /// again.
    fn abort_on_closed_output(&self) -> JobError {
        if !self.aborted.initialized() {
            self.out.hint("stopped, because the program reading the command's output has exited");
        }
        self.abort(AbortReason::OutputClosed)
    }

    /// Counts the outcome of a delivery, and tells the user unless it is a success.
    fn report_worker_event(&self, event: WorkerEvent) {
        self.outage_reporter.end_outage();
        match event {
            WorkerEvent::Acknowledged { room_id, sequence, .. } => self.tally.lock().record_ack((room_id, sequence)),
            WorkerEvent::Failed(failed) => self.report_failed(&failed),
            WorkerEvent::Deferred { message, refusal, .. } => self.report_deferred(&message, refusal),
            WorkerEvent::Notice(notice) => self.report_notice(&notice),
            _ => {}
        }
    }

    fn report_notice(&self, notice: &Notice) {
        if let Notice::Unverified { .. } = notice {
            self.tally.lock().dead += 1;
        }
        self.out.warn_with_details(notice.warning(), with_schema("worker_notice", describe_notice(notice)));
    }

    fn report_deferred(&self, message: &Received, refusal: Refusal) {
        let Received { subject, sequence, .. } = message;
        if !self.tally.lock().undecryptable.insert((message.room_id, *sequence)) {
            return;
        }
        // If there is a command, standard output belongs to it. With `--json` the line is still printed, for the
        // scripts that read it.
        let has_line = self.handler.is_none() || self.out.json;
        let is_ending = self.stop.is_requested() || self.aborted.initialized();
        // Deferred messages are reported between handlers, so only a lost job can still be writing.
        if has_line
            && !is_ending
            && let Ok(mut sink) = self.sink.try_lock()
        {
            // The line must not land inside the output of a command that runs in parallel.
            let _stdout = io::stdout().lock();
            sink.set_position(None);
            if let Err(error) = sink.write_unreadable(message, refusal).and_then(|()| sink.flush()) {
                self.abort_on_output_error(error);
            }
        }
        self.out.warn(WarningCode::MessageUnreadable.with(format!(
            "the message with sequence {sequence} cannot be decrypted yet [{}], so it stays unacknowledged; for the \
             reason, run: unibusctl explain {subject} {sequence}",
            refusal.as_str()
        )));
    }

    fn report_failed(&self, failed: &FailedJob) {
        self.tally.lock().record_failure(failed);
        let FailedJob { subject, sequence, reason, deliveries, deliveries_max, is_dead, .. } = failed;
        let details = json!({
            "subject": &**subject,
            "sequence": sequence.0,
            "reason": reason,
            "deliveries": deliveries,
            "deliveries_max": deliveries_max,
            "dead": is_dead,
            "retry_in_ms": failed.delay.map(|delay| delay.as_millis() as u64),
        });
        let name = &self.name;
        let owner = owner_flag(self.bus.client());
        let became = match is_dead {
            true => {
                format!("now a dead letter; to retry it: unibusctl consumer retry {subject} {name} {sequence}{owner}")
            }
            false if deliveries >= deliveries_max => {
                "the message will be delivered again instead of becoming a dead letter, because the consumer already \
                 has the maximum number of dead letters"
                    .into()
            }
            false => failed
                .delay
                .map_or_else(|| "comes again".into(), |delay| format!("comes again in {}", format_duration(delay))),
        };
        let delivery = ordinal(*deliveries);
        let message = format!("sequence {sequence} failed ({reason}), {delivery} of {deliveries_max}: {became}");
        self.out.warn_with_details(WarningCode::HandlerFailed.with(message), with_schema("message_failed", details));
    }

    /// Fails if the consumer has unfinished messages in one of `rooms`, such as messages that wait for a retry or that
    /// other workers hold. Call it once no message is ready for delivery.
    async fn require_all_finished(&self, rooms: &SubjectFilter) -> Result<()> {
        if let Some(subject) = rooms.as_subject() {
            return self.require_all_finished_in(&subject).await;
        }
        for subject in rooms_with(self.bus.client(), rooms, &self.name).await? {
            self.require_all_finished_in(&subject).await?;
        }
        Ok(())
    }

    async fn require_all_finished_in(&self, subject: &Subject) -> Result<()> {
        let name = &self.name;
        let state = find(self.bus.client(), subject, name).await?;
        let in_hand = state.unacked.saturating_sub(state.waiting);
        let mut left = Vec::new();
        if state.waiting > 0 {
            let now = self.bus.client().node_time_ms().await?;
            let waiting = count(state.waiting.into(), "message");
            left.push(match Duration::from_millis(state.retry_at_ms.saturating_sub(now)) {
                Duration::ZERO if !state.key_header.is_empty() => format!("{waiting} behind others with the same key"),
                pause => format!("{waiting} waiting for a retry (the first is due in {})", format_duration(pause)),
            });
        }
        if in_hand > 0 {
            left.push(format!("{} held by other workers", count(in_hand.into(), "message")));
        }
        if state.dead > 0 {
            left.push(count(state.dead.into(), "dead letter"));
        }
        if state.set_aside > 0 {
            left.push(format!("{} from outside the membership set aside", count(state.set_aside, "message")));
        }
        let is_held_back = state.paused && state.undelivered > 0;
        if left.is_empty() && !is_held_back {
            return Ok(());
        }
        if state.undelivered > 0 {
            left.push(format!("{} not delivered yet", count(state.undelivered, "message")));
        }
        let owner = owner_flag(self.bus.client());
        let remedy = match state.dead {
            _ if state.paused => {
                format!("the consumer is paused; to resume it: unibusctl consumer resume {subject} {name}{owner}")
            }
            0 if state.set_aside > 0 => format!(
                "an admin of the room can have them delivered: unibusctl room member share {subject} {} --all-history",
                self.bus.identity().handle
            ),
            0 => format!("unibusctl consumer list {subject}{owner}"),
            _ => format!("unibusctl consumer retry {subject} {name}{owner}"),
        };
        let message = format!(
            "consume {name} of {subject}: the worker stopped, but the consumer still has unfinished messages: {}",
            left.join(", ")
        );
        Err(Failure { code: "LEFT".into(), ..Failure::local(message).partly() }.remedy(remedy))
    }
}
