//! Tells the user of a long-running command once when the cluster stops answering, and once when it answers again.

use std::future::pending;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::mpsc;
use unibus_client::{Client, ClientEvent, Error};

use crate::base::exit::{Failure, Result};
use crate::base::output::{Output, count};
use crate::base::warning::WarningCode;
use crate::session::Global;
use crate::session::{Session, describe_failover, report_warnings};

/// Time for which the client must have been retrying before the user is told about the wait.
const OUTAGE_REPORT_DELAY: Duration = Duration::from_millis(500);
/// Time without a failed attempt after which an outage counts as over. An attempt takes up to 5 s, and the pause before
/// the next one half a second.
const OUTAGE_OVER_AFTER: Duration = Duration::from_secs(8);

/// Tracks whether a long-running command is waiting for its cluster, and reports the start and end of each wait.
#[derive(Clone)]
pub struct OutageReporter {
    out: Output,
    wait: Arc<Mutex<Option<Outage>>>,
}

/// An ongoing outage, during which the client keeps retrying.
#[derive(Debug)]
struct Outage {
    since: Instant,
    last_failure: Instant,
    why: Error,
    is_reported: bool,
}

impl OutageReporter {
    /// Creates the client, and starts a task that reports each outage of the cluster.
    pub fn open(global: &Global, out: Output) -> Result<(Client, Self)> {
        let client = Session::prepare(global)?.client;
        let waits = Self { out, wait: Arc::default() };
        tokio::spawn(waits.clone().report_client_events(client.clone(), client.events(), global.verbose));
        report_warnings(&client, out);
        Ok((client, waits))
    }

    /// Records that the cluster has answered. If the outage was reported, its end is reported too.
    pub fn end_outage(&self) {
        if self.lock_outage().take().is_some_and(|wait| wait.is_reported) {
            self.out.warn(WarningCode::Outage.with("the cluster is answering again: going on"));
        }
    }

    /// Returns the latest error of the current outage, or `None` if there is no outage.
    pub fn reason(&self) -> Option<Failure> {
        self.lock_outage().as_ref().map(|wait| wait.why.clone().into())
    }

    fn lock_outage(&self) -> MutexGuard<'_, Option<Outage>> {
        self.wait.lock()
    }

    async fn report_client_events(self, client: Client, mut events: mpsc::Receiver<ClientEvent>, verbose: bool) {
        loop {
            let ends = self.lock_outage().as_ref().map(|wait| wait.last_failure + OUTAGE_OVER_AFTER);
            let silence = async {
                match ends {
                    Some(ends) => tokio::time::sleep_until(ends.into()).await,
                    None => pending().await,
                }
            };
            let event = tokio::select! {
                event = events.recv() => event,
                () = silence => {
                    self.end_outage();
                    continue;
                }
            };
            let Some(event) = event else { return };
            if let ClientEvent::Retrying { why, .. } = &event {
                if let Some(text) = record_failure(&mut self.lock_outage(), why, Instant::now()) {
                    self.out.warn(WarningCode::Outage.with(text));
                }
            } else if let Some(text) = describe_event(&client, event, verbose) {
                self.out.hint(text);
            }
        }
    }
}

/// Records a failed attempt, and returns the message to print, if any.
fn record_failure(wait: &mut Option<Outage>, why: &Error, now: Instant) -> Option<String> {
    let wait =
        wait.get_or_insert_with(|| Outage { since: now, last_failure: now, why: why.clone(), is_reported: false });
    (wait.last_failure, wait.why) = (now, why.clone());
    if wait.is_reported || now - wait.since < OUTAGE_REPORT_DELAY {
        return None;
    }
    wait.is_reported = true;
    Some(format!("waiting: {} [{}]", why.message, why.code))
}

/// Returns the message to print for a client event other than a retry, or `None` if the event is not shown.
fn describe_event(client: &Client, event: ClientEvent, verbose: bool) -> Option<String> {
    match event {
        ClientEvent::FailedOver { from, to, why } if verbose => Some(describe_failover(client, &from, &to, &why)),
        ClientEvent::SignedIn { node } if verbose => Some(format!("signed in at {}", client.node_label(&node))),
        ClientEvent::Resent { count: sent } if verbose => Some(format!("sent {} again", count(sent as u64, "message"))),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use unibus_client::ErrorCode;

    use super::*;

    #[test]
    fn a_wait_is_told_once_however_long_it_takes_and_whatever_the_attempts_say() {
        let (start, mut wait) = (Instant::now(), None);
        let mut told =
            |code, ms| record_failure(&mut wait, &Error::new(code, "why"), start + Duration::from_millis(ms)).is_some();
        assert!(!told(ErrorCode::Unreachable, 0) && !told(ErrorCode::Unreachable, 400));
        assert!(told(ErrorCode::NoLeader, 2_000));
        let codes = [ErrorCode::Unreachable, ErrorCode::NoLeader];
        assert!(!(1..300).any(|second| told(codes[second % 2], second as u64 * 1_000 + 2_000)));
    }
}
