//! Reports once that a long-running command waits for its cluster, and once that it continues.

use std::future::pending;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::mpsc;
use unibus_client::{Client, ClientEvent, Error};

use crate::base::exit::{Failure, Result};
use crate::base::output::{Output, count};
use crate::session::Global;
use crate::session::key_store;
use crate::session::{Session, failover, warn_of_trust};

/// Retries that are shorter than this are not reported.
const QUIET: Duration = Duration::from_millis(500);
/// Silence after which a wait is over: an attempt takes up to 5 s, and the pause before the next one half a second.
const OVER: Duration = Duration::from_secs(8);

/// The wait of a command for its cluster.
#[derive(Clone)]
pub struct Waits {
    out: Output,
    wait: Arc<Mutex<Option<Wait>>>,
}

/// A wait that is not over.
#[derive(Debug)]
struct Wait {
    since: Instant,
    last: Instant,
    why: Error,
    is_told: bool,
}

impl Waits {
    /// Opens the profile, and reports waits from now on.
    pub fn open(global: &Global, out: Output) -> Result<(Client, Self)> {
        let client = Session::prepare(global)?.client;
        let waits = Self { out, wait: Arc::default() };
        tokio::spawn(waits.clone().follow(client.clone(), client.events(), global.verbose));
        warn_of_trust(&client, out);
        key_store::warn_of_foreign_home(out);
        Ok((client, waits))
    }

    /// Records that the cluster has answered.
    pub fn over(&self) {
        if self.wait().take().is_some_and(|wait| wait.is_told) {
            self.out.hint("the cluster is answering again: going on");
        }
    }

    /// The reason for the current wait, if there is one.
    pub fn reason(&self) -> Option<Failure> {
        self.wait().as_ref().map(|wait| wait.why.clone().into())
    }

    fn wait(&self) -> MutexGuard<'_, Option<Wait>> {
        self.wait.lock()
    }

    async fn follow(self, client: Client, mut events: mpsc::Receiver<ClientEvent>, verbose: bool) {
        loop {
            let ends = self.wait().as_ref().map(|wait| wait.last + OVER);
            let silence = async {
                match ends {
                    Some(ends) => tokio::time::sleep_until(ends.into()).await,
                    None => pending().await,
                }
            };
            let event = tokio::select! {
                event = events.recv() => event,
                () = silence => {
                    self.over();
                    continue;
                }
            };
            let Some(event) = event else { return };
            if let ClientEvent::Retrying { why, .. } = &event {
                if let Some(text) = note(&mut self.wait(), why, Instant::now()) {
                    self.out.hint(text);
                }
            } else if let Some(text) = words(&client, event, verbose) {
                self.out.hint(text);
            }
        }
    }
}

/// Records a failed attempt, and returns the message to print, if any.
fn note(wait: &mut Option<Wait>, why: &Error, now: Instant) -> Option<String> {
    let wait = wait.get_or_insert_with(|| Wait { since: now, last: now, why: why.clone(), is_told: false });
    (wait.last, wait.why) = (now, why.clone());
    if wait.is_told || now - wait.since < QUIET {
        return None;
    }
    wait.is_told = true;
    Some(format!("waiting: {} [{}]", why.message, why.code))
}

/// The messages for other events that are worth one.
fn words(client: &Client, event: ClientEvent, verbose: bool) -> Option<String> {
    match event {
        ClientEvent::KeysSetBack => Some(
            "this device's keys for encrypted rooms were lost, were restored from a copy, or are also in use \
             elsewhere; the device has created new keys. To read earlier messages of forward-secret rooms, it may \
             need: unibusctl key backup restore"
                .into(),
        ),
        ClientEvent::FailedOver { from, to, why } if verbose => Some(failover(client, &from, &to, &why)),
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
            |code, ms| note(&mut wait, &Error::new(code, "why"), start + Duration::from_millis(ms)).is_some();
        assert!(!told(ErrorCode::Unreachable, 0) && !told(ErrorCode::Unreachable, 400));
        assert!(told(ErrorCode::NoLeader, 2_000));
        let codes = [ErrorCode::Unreachable, ErrorCode::NoLeader];
        assert!(!(1..300).any(|second| told(codes[second % 2], second as u64 * 1_000 + 2_000)));
    }
}
