//! Exposes the engine as a Node.js addon. Node's symbols are looked up only when Node loads the library, so other host
//! programs do not need Node.
#![cfg_attr(test, allow(dead_code, reason = "only the addon's registration uses these, and tests have none"))]

use std::time::Duration;

use bytes::Bytes;
use napi::bindgen_prelude::{Buffer, BufferSlice, Function};
use napi::threadsafe_function::ThreadsafeFunctionCallMode;
use napi::{Error, Result};
use napi_derive::napi;

use crate::engine::{self, ABI_VERSION, Outbox};

/// Returns the version number of the interface between this library and the host program.
#[napi]
fn abi_version() -> u32 {
    ABI_VERSION
}

/// One connection to a cluster, as a JavaScript object. It stops when it is garbage-collected, or when its JavaScript
/// thread ends.
#[napi]
struct Engine(Option<engine::Engine>);

#[napi]
impl Engine {
    /// Starts an engine. `wake` is called when results are waiting, and does not keep the event loop running.
    #[napi(constructor, catch_unwind)]
    pub fn new(wake: Function<(), ()>) -> Result<Self> {
        let wake = wake.build_threadsafe_function::<()>().weak::<true>().build()?;
        let outbox = Outbox::new(move || {
            wake.call((), ThreadsafeFunctionCallMode::NonBlocking);
        });
        let engine = outbox.and_then(engine::Engine::start);
        engine.map(Some).map(Self).map_err(|error| Error::from_reason(format!("start the threads of unibus: {error}")))
    }

    /// Starts the call `id` from a JSON request, or passes input to the running call with that id.
    #[napi(catch_unwind)]
    pub fn submit(&self, id: i64, json: String, body: Option<&[u8]>) {
        if let Some(engine) = &self.0 {
            engine.submit(id as u64, json.as_bytes(), Bytes::copy_from_slice(body.unwrap_or_default()));
        }
    }

    /// Cancels the call `id`.
    #[napi(catch_unwind)]
    pub fn cancel(&self, id: i64) {
        if let Some(engine) = &self.0 {
            engine.cancel(id as u64);
        }
    }

    /// Removes all waiting result frames from the queue, and returns them in one buffer.
    #[napi(catch_unwind)]
    pub fn poll(&self) -> Buffer {
        let mut frames = Vec::new();
        if let Some(engine) = &self.0 {
            engine.outbox().take(usize::MAX, Duration::ZERO, |frame| frames.extend_from_slice(frame));
        }
        frames.into()
    }

    /// Begins the next task of the worker or service `id`, copies it into `buffer`, and returns its size in bytes, or 0
    /// if there is none. A task that is larger than the buffer is kept for the next call.
    #[napi(catch_unwind)]
    pub fn take_task(&self, id: i64, mut buffer: BufferSlice<'_>) -> i64 {
        self.0.as_ref().map_or(0, |engine| engine.take_task(id as u64, &mut buffer) as i64)
    }

    /// Ends all calls and connections, and closes the descriptors without waiting for the garbage collector.
    #[napi(catch_unwind)]
    pub fn stop(&mut self) {
        self.0 = None;
    }
}
