//! The graceful end of workers and services.

use std::time::Duration;

use bytes::Bytes;
use futures::future::join;
use tokio::sync::{mpsc, watch};
use unibus_client::Error;

use super::Shared;
use super::request::Input;

/// Stops the workers and services of a closing engine, and waits up to `timeout` for their running handlers. Fails if
/// jobs stay unsettled.
pub(super) async fn finish_tasks(shared: &Shared, timeout: Duration) -> Result<(), Error> {
    shared.is_draining.send_replace(true);
    let Some(bus) = shared.bus.get() else { return Ok(()) };
    // The requester of an unfinished request gets the error.
    let services = tokio::time::timeout(timeout, shared.running_services.closed());
    join(bus.finish_jobs(timeout), services).await.0
}

/// Waits until the host program asks the worker or service to stop taking tasks, or closes the engine.
pub async fn wait_for_drain(mut inputs: mpsc::UnboundedReceiver<(Input, Bytes)>, mut closing: watch::Receiver<bool>) {
    let asked = async { while !matches!(inputs.recv().await, Some((Input::Drain, _)) | None) {} };
    tokio::select! {
        () = asked => {}
        _ = closing.wait_for(|is_closing| *is_closing) => {}
    }
}

/// Waits forever if the engine is closing, and otherwise returns at once. This keeps a worker or service that `close`
/// has stopped from reporting success. The host program ends that call together with all others.
pub async fn block_if_closing(closing: watch::Receiver<bool>) {
    if *closing.borrow() {
        std::future::pending::<()>().await;
    }
}
