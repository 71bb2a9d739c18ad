//! The C functions that never wait for the cluster. `unibus.h` documents each one.
#![allow(clippy::disallowed_types, reason = "the host is not simulated")]

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicPtr, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;

use crate::engine::{ABI_VERSION, Engine, Outbox, Taken, locked};

/// The result for a handle that is not of a running engine of this process.
const NO_ENGINE: i32 = -1;

/// The engines of one process, by handle.
struct Engines {
    process: u32,
    running: Mutex<BTreeMap<u64, Arc<Engine>>>,
}

/// Returns the engines of this process. A forked child has none of its parent's threads, which may have held any lock,
/// so it begins with a new table and never touches the inherited one.
fn engines() -> &'static Engines {
    static CURRENT: AtomicPtr<Engines> = AtomicPtr::new(std::ptr::null_mut());
    let process = std::process::id();
    loop {
        let known = CURRENT.load(Ordering::Acquire);
        // SAFETY: the pointer is null or that of a leaked box.
        if let Some(engines) = unsafe { known.as_ref() }.filter(|engines| engines.process == process) {
            return engines;
        }
        let fresh = Box::leak(Box::new(Engines { process, running: Mutex::default() }));
        // If another thread was faster, its table counts.
        let _ = CURRENT.compare_exchange(known, fresh, Ordering::AcqRel, Ordering::Acquire);
    }
}

/// Runs an entrance, whose panic must not unwind into the host.
fn guarded<T>(entrance: impl FnOnce() -> Option<T>) -> Option<T> {
    catch_unwind(AssertUnwindSafe(entrance)).ok().flatten()
}

fn with_engine<T>(handle: u64, entrance: impl FnOnce(&Engine) -> T) -> Option<T> {
    guarded(|| {
        let engine = locked(&engines().running).get(&handle).cloned()?;
        Some(entrance(&engine))
    })
}

/// The bytes at a pointer of the caller.
///
/// # Safety
/// `start` points to `length` bytes, unless that is 0.
unsafe fn bytes<'a>(start: *const u8, length: usize) -> &'a [u8] {
    // SAFETY: as required above.
    if length == 0 { &[] } else { unsafe { std::slice::from_raw_parts(start, length) } }
}

/// See `unibus.h`.
#[unsafe(no_mangle)]
pub extern "C" fn unibus_abi_version() -> u32 {
    ABI_VERSION
}

/// See `unibus.h`.
#[unsafe(no_mangle)]
pub extern "C" fn unibus_start() -> u64 {
    // A child continues its parent's count, so an inherited handle names none of its own engines.
    static LAST: AtomicU64 = AtomicU64::new(0);
    let started = guarded(|| {
        let engine = Outbox::new(|| {}).and_then(Engine::start).ok()?;
        let handle = LAST.fetch_add(1, Ordering::Relaxed) + 1;
        locked(&engines().running).insert(handle, Arc::new(engine));
        Some(handle)
    });
    started.unwrap_or(0)
}

/// See `unibus.h`.
///
/// # Safety
/// As required there.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn unibus_submit(
    engine: u64,
    id: u64,
    json: *const u8,
    json_length: usize,
    body: *const u8,
    body_length: usize,
) -> i32 {
    // SAFETY: the caller passes that many bytes.
    let json = unsafe { bytes(json, json_length) };
    // SAFETY: the caller passes that many bytes.
    let body = unsafe { bytes(body, body_length) };
    with_engine(engine, |engine| engine.submit(id, json, Bytes::copy_from_slice(body))).map_or(NO_ENGINE, |()| 0)
}

/// See `unibus.h`.
#[unsafe(no_mangle)]
pub extern "C" fn unibus_cancel(engine: u64, id: u64) {
    with_engine(engine, |engine| engine.cancel(id));
}

/// See `unibus.h`.
///
/// # Safety
/// As required there.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn unibus_poll(engine: u64, buffer: *mut u8, capacity: usize, wait_ms: u32) -> i64 {
    let mut end = buffer;
    let append = |frame: &[u8]| {
        // SAFETY: the caller's buffer has `capacity` bytes, and the frames together have no more.
        unsafe {
            end.copy_from_nonoverlapping(frame.as_ptr(), frame.len());
            end = end.add(frame.len());
        }
    };
    match with_engine(engine, |engine| engine.outbox().take(capacity, Duration::from_millis(wait_ms.into()), append)) {
        Some(Taken::Bytes(bytes) | Taken::TooLarge(bytes)) => bytes as i64,
        Some(Taken::Closed) | None => NO_ENGINE.into(),
    }
}

/// See `unibus.h`.
#[unsafe(no_mangle)]
pub extern "C" fn unibus_wake_fd(engine: u64) -> i32 {
    with_engine(engine, |engine| engine.outbox().descriptor()).unwrap_or(NO_ENGINE)
}

/// See `unibus.h`.
#[unsafe(no_mangle)]
pub extern "C" fn unibus_stop(engine: u64) {
    guarded(|| {
        let engine = locked(&engines().running).remove(&engine)?;
        engine.stop();
        Some(())
    });
}
