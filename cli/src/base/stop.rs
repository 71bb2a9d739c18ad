//! Graceful shutdown of long-running commands. After Ctrl-C, SIGTERM or SIGHUP, a command finishes its current work.

use std::future::{pending, poll_fn};
use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;
use std::task::Poll;
use std::time::Duration;

use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::watch;

use crate::base::exit::Exit;

/// Signals that arrive within this time of each other count as one request to stop.
const SIGNAL_DEBOUNCE: Duration = Duration::from_millis(300);
/// The signals that ask a program to end.
const STOP_SIGNALS: [SignalKind; 3] = [SignalKind::interrupt(), SignalKind::terminate(), SignalKind::hangup()];

/// Waits for SIGINT, SIGTERM or SIGHUP. After that, a second signal exits the process immediately.
pub async fn interrupted() {
    wait_for_signal().await;
    tokio::spawn(async {
        // `timeout` and some shells signal both the process and its group, which is one request.
        tokio::time::sleep(SIGNAL_DEBOUNCE).await;
        wait_for_signal().await;
        std::process::exit(Exit::Interrupted.number().into());
    });
}

/// Waits for the next SIGINT, SIGTERM or SIGHUP.
async fn wait_for_signal() {
    Signals::listen().next().await;
}

/// The installed handlers for SIGINT, SIGTERM and SIGHUP.
pub struct Signals(Vec<Signal>);

impl Signals {
    /// Installs the handlers. If one cannot be installed, the default action of its signal stays in place.
    pub fn listen() -> Self {
        let wanted = STOP_SIGNALS.into_iter().filter(|kind| *kind != SignalKind::hangup() || !is_hangup_ignored());
        Self(wanted.filter_map(|kind| signal(kind).ok()).collect())
    }

    /// Waits for the next signal. This is cancel safe.
    pub async fn next(&mut self) {
        poll_fn(|context| match self.0.iter_mut().any(|signal| signal.poll_recv(context).is_ready()) {
            true => Poll::Ready(()),
            false => Poll::Pending,
        })
        .await;
    }
}

/// Returns whether SIGHUP is ignored, as it is under `nohup`, so that the program should outlive its terminal.
fn is_hangup_ignored() -> bool {
    crate::base::os::ignores_signal(SignalKind::hangup().as_raw_value())
}

/// A handle through which all tasks of a command learn that a signal has requested a shutdown.
#[derive(Clone)]
pub struct ShutdownSignal(watch::Receiver<bool>);

impl ShutdownSignal {
    /// Starts a task that waits for a shutdown signal, and returns the handle that reports it.
    pub fn listen() -> Self {
        let (request, stop) = watch::channel(false);
        tokio::spawn(async move {
            interrupted().await;
            request.send_replace(true);
            // The task keeps the channel open for as long as any handle exists.
            request.closed().await;
        });
        Self(stop)
    }

    /// Returns whether a shutdown has been requested.
    pub fn is_requested(&self) -> bool {
        *self.0.borrow()
    }

    /// Returns whether a child process with this exit `status` was killed by a signal that also stops this command.
    /// Ctrl-C, for example, reaches both processes.
    pub async fn has_killed(&self, status: ExitStatus) -> bool {
        let is_stop_signal = STOP_SIGNALS.iter().any(|kind| status.signal() == Some(kind.as_raw_value()));
        is_stop_signal && tokio::time::timeout(SIGNAL_DEBOUNCE, self.requested()).await.is_ok()
    }

    /// Waits until a shutdown is requested.
    pub async fn requested(&self) {
        let mut stop = self.0.clone();
        if stop.wait_for(|wanted| *wanted).await.is_err() {
            pending().await
        }
    }
}
