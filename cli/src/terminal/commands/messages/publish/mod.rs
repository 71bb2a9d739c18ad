//! `pub`: publishes standard input or one body to a room.

mod bar;

use futures::FutureExt;
use serde_json::{Value, json};
use tokio::io::BufReader;
use unibus_client::internal;
use unibus_proto::limits::BODY_BYTES_MAX;

use self::bar::PublishProgress;
use crate::base::again::CommandLine;
use crate::base::exit::{Failure, Result};
use crate::base::os::stdin_path;
use crate::base::output::Output;
use crate::base::stop::interrupted;
use crate::operations::publish::{InputEnd, InputSource, PublishOptions, PublishRun, Report, line_too_long_error};
use crate::session::Global;
use crate::terminal::args::{IdScope, PubArgs};
use crate::terminal::lines::{LineError, Lines, Utf8Reader, find_overlong_line};
use crate::terminal::pace::Pace;
use crate::terminal::{context, value};

/// Maximum number of input lines that are encrypted and sent as one batch in an encrypted room.
const BATCH_LINES_MAX: usize = 1_024;
/// Bytes read from standard input at a time.
const READ_BUFFER_BYTES: usize = 256 << 10;

/// Runs `pub`, which publishes one message or, with `--lines`, one message for each line of standard input.
pub async fn run(args: &PubArgs, global: &Global, out: Output) -> Result<()> {
    if args.body.is_none() && !args.lines && !value::is_stdin_redirected() {
        let remedy = "give the message as an argument after the room, or `-` to read it from standard input; with \
                      `--lines`, each input line becomes a message";
        return Err(Failure::usage(format!("publish to {}: found no message", args.subject)).remedy(remedy));
    }
    if args.lines && out.err_tty && std::io::IsTerminal::is_terminal(&std::io::stdin()) {
        out.hint("reading lines from the terminal; press Ctrl-D to finish");
    }
    let step = format!("publish to {}", args.subject);
    let input = PublishOptions::from(args);
    let from_line = args.from_line.max(input.resumed_ids().map(|progress| progress.line)).unwrap_or(1);
    if args.lines {
        let limit = if args.skip_long { usize::MAX } else { BODY_BYTES_MAX };
        check_lines(&input.source, limit, from_line).map_err(|failure| failure.during(&step))?;
    }

    let cx = context(global, out)?;
    internal::mute_verdict_warnings(&cx.client);
    let mut bar = (args.lines && out.err_tty && !out.json).then(PublishProgress::new);
    let mut flow = PublishRun::open(&cx, &input, move |tally| bar.iter_mut().for_each(|bar| bar.show(tally))).await?;
    let ended = match args.lines {
        false => publish_one(&mut flow, args, out).await,
        true => publish_lines(&mut flow, args, from_line).await,
    };
    let report = flow.finish(ended).await;
    if report.has_result(&input) {
        let printed = out.report("publish", || publish_report_json(&report, args), &report.summary(&input, cx.again()));
        printed.map_err(|failure| failure.during(step))?;
    }
    report.verdict(&input, cx.again())
}

impl From<&PubArgs> for PublishOptions {
    fn from(args: &PubArgs) -> Self {
        Self {
            subject: args.subject.clone(),
            source: if args.body.is_some() {
                InputSource::Argument
            } else {
                stdin_path().map_or(InputSource::Pipe, InputSource::File)
            },
            lines: args.lines,
            headers: args.header.clone(),
            ttl: args.ttl,
            id: args.id.clone(),
            is_id_room_wide: args.id_scope == Some(IdScope::Room),
            keeps_first: args.keep_first,
            producer: args.producer.clone(),
            resume: args.resume,
        }
    }
}

/// Fails if standard input is a regular file that is not text, or in which line `from` or a later line exceeds `limit`
/// bytes. The command then stores nothing, instead of stopping halfway.
fn check_lines(source: &InputSource, limit: usize, from: u64) -> Result<()> {
    let file = value::stdin_file()?;
    if !file.metadata()?.is_file() {
        return Ok(());
    }
    match find_overlong_line(&file, limit, from)? {
        Some((line, bytes)) => {
            Err(line_too_long_error(line, bytes, "; nothing was stored", CommandLine::of_process(), source))
        }
        None => Ok(()),
    }
}

async fn publish_one(flow: &mut PublishRun, args: &PubArgs, out: Output) -> InputEnd {
    let body = tokio::select! {
        body = value::read(args, out) => body,
        () = interrupted() => return InputEnd::Interrupted,
    };
    match body {
        Ok(body) => flow.send_one(body).await,
        Err(failure) => InputEnd::Bad(failure),
    }
}

async fn publish_lines(flow: &mut PublishRun, args: &PubArgs, from_line: u64) -> InputEnd {
    let stdin = BufReader::with_capacity(READ_BUFFER_BYTES, Utf8Reader::new(tokio::io::stdin()));
    let mut lines = Lines::new(stdin, BODY_BYTES_MAX);
    let known = flow.publisher.published_before();
    let mut pace = args.rate.map(Pace::new);
    let mut skipped = 0;
    let mut stop = std::pin::pin!(interrupted());
    loop {
        let line = tokio::select! {
            biased;
            () = &mut stop => return InputEnd::Interrupted,
            () = flow.failed() => return InputEnd::Refused,
            line = lines.next() => line,
        };
        let first = lines.number();
        let mut batch = match line {
            Ok(Some(_)) if first < from_line => continue,
            Ok(Some(line)) if skipped < known => {
                skipped += 1;
                let ended = tokio::select! {
                    biased;
                    () = &mut stop => Some(InputEnd::Interrupted),
                    ended = flow.skip(first, line) => ended,
                };
                if let Some(ended) = ended {
                    return ended;
                }
                continue;
            }
            Ok(Some(line)) => vec![line],
            Ok(None) => {
                // The input may be shorter than that of the earlier run.
                flow.tally.lock().known -= known - skipped;
                return InputEnd::Input;
            }
            Err(LineError::TooLong { line, .. }) if line < from_line => continue,
            Err(LineError::TooLong { line, .. }) if args.skip_long => {
                flow.tally.lock().left_out.push(line);
                continue;
            }
            Err(error) => return line_error_to_input_end(error),
        };
        let mut ended = None;
        let are_due = |count| pace.as_ref().is_none_or(|pace| pace.are_due(count));
        while flow.publisher.is_encrypted()
            && are_due(batch.len() + 1)
            && batch.len() < BATCH_LINES_MAX
            && ended.is_none()
        {
            match lines.next().now_or_never() {
                Some(Ok(Some(line))) => batch.push(line),
                Some(Ok(None)) => ended = Some(InputEnd::Input),
                Some(Err(LineError::TooLong { line, .. })) if args.skip_long => {
                    flow.tally.lock().left_out.push(line);
                    // Lines that are sent together must be consecutive.
                    break;
                }
                Some(Err(error)) => ended = Some(line_error_to_input_end(error)),
                None => break,
            }
        }
        let send = async {
            if let Some(pace) = &mut pace {
                for _ in &batch {
                    pace.next().await;
                }
            }
            flow.send(first, batch).await
        };
        tokio::select! {
            biased;
            () = &mut stop => return InputEnd::Interrupted,
            refused = send => if let Some(ended) = refused.or(ended) { return ended },
        }
    }
}

fn line_error_to_input_end(error: LineError) -> InputEnd {
    match error {
        LineError::Io(error) => InputEnd::Bad(error.into()),
        LineError::TooLong { line, bytes } => InputEnd::TooLong { line, bytes },
    }
}

fn publish_report_json(report: &Report, args: &PubArgs) -> Value {
    let tally = &report.tally;
    json!({
        "subject": args.subject.as_str(),
        "first_sequence": tally.first,
        "last_sequence": tally.first.map(|_| tally.last),
        "stored": tally.stored,
        "known": tally.known,
        "different": tally.different.count,
        "not_compared": tally.not_compared.count,
        "in_doubt": report.in_doubt(),
        "bytes": tally.bytes,
        "voters": tally.voters,
        "sent": tally.sent.map(|(count, _)| count),
        "sent_to_nodes": tally.sent.map(|(_, nodes)| nodes),
        "left_out_lines": tally.left_out,
        "producer": report.producer.to_string(),
        "resume": report.resume.filter(|_| !report.is_done()).map(|resume| resume.to_string()),
        "duration_ms": report.took.as_millis() as u64,
        "longest_gap_ms": tally.longest_gap.as_millis() as u64,
    })
}
