//! Reports the state of a node to systemd (`Type=notify`): that it has started, and what it waits for.
#![allow(clippy::disallowed_methods)] // Production only: tokio's time.

use std::time::Duration;

use sd_notify::NotifyState;

const REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// Reports the node's state to systemd once a second; never returns. Does nothing if no service manager has asked for
/// notifications.
///
/// A node counts as started when it is ready. With `never_run`, the node counts as started at once, because a new node
/// waits for other hosts, which may be set up later.
pub async fn tell(not_ready: impl Fn() -> Vec<String>, never_run: bool) {
    let (mut has_started, mut said) = (false, None);
    loop {
        let waits = not_ready();
        if !has_started && (waits.is_empty() || never_run) {
            has_started = true;
            notify_systemd(NotifyState::Ready);
        }
        let status = if waits.is_empty() { "ready".to_owned() } else { format!("waits: {}", waits.join("; ")) };
        if said.as_ref() != Some(&status) {
            // A status is a single line.
            notify_systemd(NotifyState::Status(&status.replace('\n', "; ")));
            said = Some(status);
        }
        tokio::time::sleep(REPORT_INTERVAL).await;
    }
}

/// Tells systemd that the node is about to stop.
pub fn tell_stopping() {
    notify_systemd(NotifyState::Stopping);
}

fn notify_systemd(state: NotifyState<'_>) {
    if let Err(error) = sd_notify::notify(&[state]) {
        tracing::warn!(%error, "report the node's status to systemd");
    }
}
