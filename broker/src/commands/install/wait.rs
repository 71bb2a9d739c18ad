//! The one way in which `install` waits: for a limited time, and with the reason on the screen.

use std::time::{Duration, Instant};

use super::hosts::Hosts;

/// Time after which the command gives up waiting for one thing. It allows for a node that copies some gigabytes.
const TIMEOUT: Duration = Duration::from_secs(600);
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Minimum time between two lines of progress, because a waiting node's reason can change at every poll.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);
/// Time after which the hosts are first asked about their nodes. An ordinary start has ended by then.
const FIRST_INQUIRY: Duration = Duration::from_secs(15);
/// Time between later inquiries. It is long because each logs in to every host.
const INQUIRY_INTERVAL: Duration = Duration::from_secs(60);

/// Repeats `attempt` until it succeeds, and shows its errors as progress. A longer wait also shows what the `hosts`
/// know, because the cluster cannot say why a node is absent.
pub(super) fn wait<T>(hosts: &Hosts, what: &str, mut attempt: impl FnMut() -> Result<T, String>) -> Result<T, String> {
    let began = Instant::now();
    let mut next_progress = began + PROGRESS_INTERVAL;
    let mut next_inquiry = began + FIRST_INQUIRY;
    loop {
        let why = match attempt() {
            Ok(done) => return Ok(done),
            Err(why) => why,
        };
        if Instant::now() >= next_inquiry {
            hosts.show_unready_nodes();
            next_inquiry = Instant::now() + INQUIRY_INTERVAL;
        }
        if began.elapsed() > TIMEOUT {
            return Err(format!(
                "wait for {what}: after {} minutes, {why}\nrun this command again once that is mended, or to wait \
                 longer",
                TIMEOUT.as_secs() / 60
            ));
        }
        if Instant::now() >= next_progress {
            eprintln!("waiting for {what}: {why}");
            next_progress = Instant::now() + PROGRESS_INTERVAL;
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}
