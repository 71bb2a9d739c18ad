//! The command `lock NAME -- COMMAND`, which runs a program while it holds a lock.

use std::time::Duration;

use unibus_client::internal::within_wait;
use unibus_client::state::{Lock, RoomState, StateError};

use crate::base::exit::{Exit, Failure, Happened, Result};
use crate::base::output::Output;
use crate::base::warning::WarningCode;
use crate::operations::state::locks::{self, LockPlace};
use crate::session::{During, Global};
use crate::terminal::args::LockArgs;
use crate::terminal::context;
use crate::terminal::supervisor::foreground::{ForegroundCommand, ForwardedSignals};
use crate::terminal::supervisor::{CommandEnd, Variables};

/// If a lock cannot be renewed, its command is asked to stop when the time to live divided by this number remains.
///
/// Renewal starts after a third of the time to live. That leaves it half of the time to live, at least three seconds.
const TTL_TO_GRACE_PERIOD_DIVISOR: u32 = 6;
/// Time between SIGTERM and SIGKILL for a command whose lock is already lost. It is also the timeout for releasing the
/// lock after a signal.
const SHORT_GRACE_PERIOD: Duration = Duration::from_secs(1);
/// Interval at which the lock's remaining time is sent to the watchdog process, which kills the command when that time
/// runs out.
const DEADLINE_UPDATE_INTERVAL: Duration = Duration::from_millis(500);

/// Acquires the lock, runs the command and releases the lock.
pub async fn run(args: &LockArgs, global: &Global, out: Output) -> Result<u8> {
    let place = args.lock.as_ref().expect("clap requires a lock or a subcommand");
    ForwardedSignals::ignore_reloads();
    let context = context(global, out)?;
    let mut signals = ForwardedSignals::listen();
    let open_and_acquire = Box::pin(async {
        let state = locks::open(&context.client, &place.subject).await?;
        acquire_lock(&state, place, args, out).await
    });
    let lock = tokio::select! {
        lock = within_wait(&context.client, args.wait.unwrap_or_default(), open_and_acquire) => lock?,
        signal = signals.next_stop() => return Err(wait_ended_error(place, signal)),
    };

    let variables = [
        ("UNIBUS_LOCK_ROOM", place.subject.to_string()),
        ("UNIBUS_LOCK_NAME", place.name.clone()),
        ("UNIBUS_LOCK_TOKEN", lock.token().to_string()),
    ];
    let variables = Variables::from(variables.map(|(name, value)| (name.into(), value.into_bytes())));
    let ended = match ForegroundCommand::start(&args.command, &variables, args.grace).await {
        Ok(command) => {
            supervise_while_locked(command, &lock, args.ttl / TTL_TO_GRACE_PERIOD_DIVISOR, &mut signals, out).await
        }
        Err(failure) => {
            lock.release().await.ok();
            return Err(failure);
        }
    };

    // After this time the lock expires anyway.
    let patience = lock.remaining();
    // The signal that has ended the command may still be pending, and must not prevent the release.
    let hurried = async {
        signals.next_stop().await;
        tokio::time::sleep(SHORT_GRACE_PERIOD).await;
    };
    let released = tokio::select! {
        released = tokio::time::timeout(patience, lock.release()) => released.ok(),
        () = hurried => None,
    };
    match (ended, released) {
        (CommandEnd::Overdue, _) => Err(lock_lost_error(place, "the command was stopped")),
        (ended, Some(Ok(()))) => ended.exit_code(),
        (ended, Some(Err(StateError::LockLost { .. }))) => Err(lock_lost_error(
            place,
            &format!("the command has ended with exit code {}, perhaps without the lock", ended.exit_code()?),
        )),
        (ended, _) => {
            out.warn(
                WarningCode::StepFailed
                    .with(format!("lock {place} was not released, and will expire within {:?}", args.ttl)),
            );
            ended.exit_code()
        }
    }
}

async fn acquire_lock(state: &RoomState, place: &LockPlace, args: &LockArgs, out: Output) -> Result<Lock> {
    let request = || state.lock(&place.name).ttl(args.ttl).value(args.value.clone().unwrap_or_default());
    let may_wait = args.wait != Some(Duration::ZERO);
    let acquired = match request().wait(Duration::ZERO).await {
        Err(StateError::Failed(error)) if !error.is_transient() => Err(error.into()),
        Err(refusal) if may_wait => {
            out.hint(match refusal {
                StateError::LockHeld { token, .. } => format!("waiting: lock {place} is held with token {token}"),
                other => format!("waiting: {other}"),
            });
            request().wait(args.wait.unwrap_or(Duration::MAX)).await
        }
        first => first,
    };

    acquired.during(format!("acquire {place}")).map_err(|failure| {
        if failure.exit != Exit::Unknown && failure.code != "LOCK_LOST" {
            return failure;
        }
        // A lock that was granted without this process knowing expires, and the command has not run.
        Failure { exit: Exit::Unavailable, retry: "safe", happened: Happened::No, ..failure }
            .remedy("run the same command again")
    })
}

/// Waits for the command to exit, and stops it early if the lock has at most `notice` left before it expires. All of
/// the command's processes have ended when this returns.
async fn supervise_while_locked(
    mut command: ForegroundCommand,
    lock: &Lock,
    notice: Duration,
    signals: &mut ForwardedSignals,
    out: Output,
) -> CommandEnd {
    loop {
        command.kill_after(lock.remaining());
        tokio::select! {
            biased;
            ended = command.wait(signals) => {
                if !matches!(ended, CommandEnd::Overdue) {
                    command.warn_if_killed(out);
                }
                return ended;
            }
            () = lock.remains_at_most(notice) => break,
            () = tokio::time::sleep(DEADLINE_UPDATE_INTERVAL) => {}
        }
    }

    let had_ended = command.has_ended();
    let remaining = lock.remaining();
    command.stop(if remaining.is_zero() { SHORT_GRACE_PERIOD } else { remaining });
    let ended = command.wait(signals).await;
    match ended {
        _ if had_ended && !command.was_killed() => ended,
        // A caller must not repeat a job that was finished under the lock.
        CommandEnd::Status(status) if had_ended && status.code().is_some() => {
            out.warn(
                WarningCode::CommandKilled
                    .with("the command had ended under the lock; its remaining processes were killed"),
            );
            ended
        }
        _ => CommandEnd::Overdue,
    }
}

fn wait_ended_error(place: &LockPlace, signal: &str) -> Failure {
    let message = format!("acquire {place}: {signal} has ended the wait, and the command was not started");
    Failure { message, retry: "safe", happened: Happened::No, silent: false, ..Failure::interrupted() }
}

fn lock_lost_error(place: &LockPlace, consequence: &str) -> Failure {
    let message = format!("lock {place} was broken, or could not be renewed in time; {consequence}");
    Failure {
        exit: Exit::Unknown,
        retry: "after_repair",
        happened: Happened::Unknown,
        ..Failure::named("LOCK_LOST", message)
    }
    .remedy("check how far the command has come before you run it again; a longer --ttl outlasts longer outages")
}
