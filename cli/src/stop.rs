//! Ends of long-running commands: Ctrl-C, SIGTERM and SIGHUP make a command finish its current work.

use std::future::{pending, poll_fn};
use std::task::Poll;
use std::time::Duration;

use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::watch;

use crate::exit::Exit;

/// Signals closer together than this count as one.
const SAME_SIGNAL: Duration = Duration::from_millis(300);

/// Completes at the first of these signals; a second one ends the program at once.
pub async fn interrupted() {
    signalled().await;
    tokio::spawn(async {
        // `timeout` and some shells signal both the process and its group, which is one request.
        tokio::time::sleep(SAME_SIGNAL).await;
        signalled().await;
        std::process::exit(Exit::Interrupted.number().into());
    });
}

/// Completes at the next signal.
async fn signalled() {
    let kinds = [SignalKind::interrupt(), SignalKind::terminate(), SignalKind::hangup()];
    let wanted = kinds.into_iter().filter(|kind| *kind != SignalKind::hangup() || !is_hangup_ignored());
    let mut signals: Vec<Signal> = wanted.filter_map(|kind| signal(kind).ok()).collect();
    if signals.is_empty() {
        // No handler can be installed: the default action is still in place.
        pending::<()>().await;
    }
    poll_fn(|context| match signals.iter_mut().any(|signal| signal.poll_recv(context).is_ready()) {
        true => Poll::Ready(()),
        false => Poll::Pending,
    })
    .await;
}

/// Returns whether the program was started by `nohup` or similar, to continue without its terminal.
fn is_hangup_ignored() -> bool {
    crate::os::ignores_signal(SignalKind::hangup().as_raw_value())
}

/// The request to end, shared by all parts of a command.
#[derive(Clone)]
pub struct Stop(watch::Receiver<bool>);

impl Stop {
    /// Listens for signals from now on.
    pub fn listen() -> Self {
        let (wish, stop) = watch::channel(false);
        tokio::spawn(async move {
            interrupted().await;
            wish.send_replace(true);
            // Runs as long as the request is observed.
            wish.closed().await;
        });
        Self(stop)
    }

    /// Returns whether the command should end.
    pub fn is_wanted(&self) -> bool {
        *self.0.borrow()
    }

    /// Completes when the command should end.
    pub async fn wanted(&self) {
        let mut stop = self.0.clone();
        if stop.wait_for(|wanted| *wanted).await.is_err() {
            pending().await
        }
    }
}
