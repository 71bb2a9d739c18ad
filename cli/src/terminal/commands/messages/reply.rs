//! The command `reply`, which answers a room's requests by running a program for each.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::SetOnce;
use tokio::time::{Instant, timeout_at};
use unibus_client::{Request, ServiceError};
use unibus_proto::limits::BODY_BYTES_MAX;

use crate::base::exit::{Failure, Result};
use crate::base::output::{Output, count};
use crate::base::stop::ShutdownSignal;
use crate::base::warning::WarningCode;
use crate::session::waits::OutageReporter;
use crate::session::{During, Global, bus};
use crate::terminal::args::ReplyArgs;
use crate::terminal::supervisor::environment::Environment;
use crate::terminal::supervisor::handler::{Handler, Input, Outputs, output_pipe, read_output};

/// With `--stream`, the program's output is collected for this long before it is sent as one part of the reply.
const STREAM_PART_INTERVAL: Duration = Duration::from_millis(50);

/// Runs `reply`, which answers each request in a room with the output of the user's command.
pub async fn run(args: &ReplyArgs, global: &Global, out: Output) -> Result<()> {
    let (client, waits) = OutageReporter::open(global, out)?;
    let step = format!("reply in {}", args.subject);
    let service = bus(client)?.serve(args.subject.as_str()).await.during(&step)?;
    // Direct requests would only save the search for a replier, which costs less than starting a command.
    let service = service.direct(false);
    // `--job-timeout` limits the command, which may get time to clean up.
    let service = service.handler_timeout(Duration::MAX).on_unreadable(move |request, error| {
        let why = error.refusal().map_or(error.message, |refusal| refusal.to_string());
        out.warn(
            WarningCode::MessageUnreadable
                .with(format!("a request of {} stays unanswered, as it cannot be read: {why}", request.user)),
        );
    });
    out.hint(format!("answering in {}; press Ctrl-C to stop", args.subject));

    let stop = ShutdownSignal::listen();
    let handler = Arc::new(Handler::new(&args.command, args.grace).expect("clap requires a command"));
    let streams = args.stream;
    let time_limit = args.job_timeout.unwrap_or(Duration::MAX);
    let handle = |request| {
        waits.end_outage();
        let handler = handler.clone();
        async move {
            run_handler_for_request(&handler, streams, time_limit, &request)
                .await
                .inspect_err(|why| out.warn(WarningCode::HandlerFailed.with(format!("a request has failed: {why}"))))
                .map_err(ServiceError::new)
        }
    };
    // A request that was taken is finished even after Ctrl-C, because no other replier has it.
    let serving = service.limit(args.count.unwrap_or(u64::MAX)).run_until(stop.requested(), handle);
    let answered = serving.await;
    handler.stop_background().await;
    let answered = answered.during(&step)?;
    out.hint(format!("done: {}", count(answered, "request")));
    if args.count == Some(answered) { Ok(()) } else { Err(Failure::interrupted()) }
}

/// Runs the handler's program for a request, and returns its output or the reason for its failure. With `streams`, the
/// output is also sent in parts as it appears.
async fn run_handler_for_request(
    handler: &Handler,
    streams: bool,
    time_limit: Duration,
    asked: &Request,
) -> std::result::Result<Vec<u8>, String> {
    let name = handler.name();
    let (mut output, stdout) = output_pipe().map_err(|error| format!("run {name:?}: {error}"))?;
    let outputs = Outputs { stdout: Some(stdout), stderr: None };
    let run = handler.start(&Environment::of(&asked.message), outputs).await.map_err(|error| error.describe(name))?;
    let ended = SetOnce::new();
    let running = async {
        let status = run.finish(Input::Body(asked.message.body.clone()), time_limit).await;
        ended.set(()).ok();
        status
    };

    let mut written = Vec::new();
    let reading = async {
        loop {
            let shown = written.len();
            let mut has_more = read_output(&mut output, &mut written, ended.wait()).await?;
            let until = Instant::now() + STREAM_PART_INTERVAL;
            while has_more && streams && written.len() <= BODY_BYTES_MAX {
                let Ok(read) = timeout_at(until, read_output(&mut output, &mut written, ended.wait())).await else {
                    break;
                };
                has_more = read?;
            }
            if written.len() > BODY_BYTES_MAX {
                let why = format!("the command's output exceeds the message limit of {BODY_BYTES_MAX} bytes");
                return Err(std::io::Error::other(why));
            }
            if !has_more {
                return Ok(());
            }
            if streams {
                // If this part is lost, the final reply still contains it.
                drop(asked.show(shown, written[shown..].to_vec()).await);
            }
        }
    };
    let reading = async { reading.await.map_err(|error| error.to_string()) };
    let (status, ()) = tokio::try_join!(running, reading).map_err(|error| format!("{name:?}: {error}"))?;

    // A background process must neither block nor die when it writes to the pipe.
    tokio::spawn(async move { drop(tokio::io::copy(&mut output, &mut tokio::io::sink()).await) });
    if status.success() { Ok(written) } else { Err(format!("{name:?} ended with {status}")) }
}
