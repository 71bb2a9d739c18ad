//! The C functions that never wait for the cluster. `unibus.h` documents each one.
#![allow(clippy::disallowed_types, reason = "the host is not simulated")]

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicPtr, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;

use crate::engine::{ABI_VERSION, Engine, Outbox, TakeResult, locked};

/// The return value for a handle that does not belong to a running engine of this process.
const NO_ENGINE_RETURN_CODE: i32 = -1;

/// The engines of one process, by handle.
struct Engines {
    process: u32,
    running: Mutex<BTreeMap<u64, Arc<Engine>>>,
}

/// Returns the table of this process's engines. A forked child gets a new table and never touches the inherited one,
/// because the parent's threads, which the child lacks, may have held any lock.
fn process_engines() -> &'static Engines {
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

/// Runs the body of an exported function, and returns `None` if it panics. A panic must not unwind into the host
/// program.
fn catch_panic<T>(function: impl FnOnce() -> Option<T>) -> Option<T> {
    catch_unwind(AssertUnwindSafe(function)).ok().flatten()
}

fn with_engine<T>(handle: u64, function: impl FnOnce(&Engine) -> T) -> Option<T> {
    catch_panic(|| {
        let engine = locked(&process_engines().running).get(&handle).cloned()?;
        Some(function(&engine))
    })
}

/// Returns the caller's `length` bytes at `start` as a slice.
///
/// # Safety
/// `start` points to `length` bytes, unless that is 0.
unsafe fn slice_from_raw<'a>(start: *const u8, length: usize) -> &'a [u8] {
    // SAFETY: as required above.
    if length == 0 { &[] } else { unsafe { std::slice::from_raw_parts(start, length) } }
}

/// Returns the version number of the interface between this library and the host program; see `unibus.h`.
#[unsafe(no_mangle)]
pub extern "C" fn unibus_abi_version() -> u32 {
    ABI_VERSION
}

/// Starts an engine and returns its handle, or 0 on failure; see `unibus.h`.
#[unsafe(no_mangle)]
pub extern "C" fn unibus_start() -> u64 {
    // A child continues its parent's count, so an inherited handle names none of its own engines.
    static LAST: AtomicU64 = AtomicU64::new(0);
    let started = catch_panic(|| {
        let engine = Outbox::new(|| {}).and_then(Engine::start).ok()?;
        let handle = LAST.fetch_add(1, Ordering::Relaxed) + 1;
        locked(&process_engines().running).insert(handle, Arc::new(engine));
        Some(handle)
    });
    started.unwrap_or(0)
}

/// Starts the call `id`, or passes input to the running call with that id; see `unibus.h`.
///
/// # Safety
/// The pointers must meet the requirements in `unibus.h`.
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
    let json = unsafe { slice_from_raw(json, json_length) };
    // SAFETY: the caller passes that many bytes.
    let body = unsafe { slice_from_raw(body, body_length) };
    with_engine(engine, |engine| engine.submit(id, json, Bytes::copy_from_slice(body)))
        .map_or(NO_ENGINE_RETURN_CODE, |()| 0)
}

/// Cancels the call `id`; see `unibus.h`.
#[unsafe(no_mangle)]
pub extern "C" fn unibus_cancel(engine: u64, id: u64) {
    with_engine(engine, |engine| engine.cancel(id));
}

/// Waits up to `wait_ms` for result frames, and copies them into `buffer`; see `unibus.h`.
///
/// # Safety
/// The pointer must meet the requirements in `unibus.h`.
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
        Some(TakeResult::Bytes(bytes) | TakeResult::TooLarge(bytes)) => bytes as i64,
        Some(TakeResult::Closed) | None => NO_ENGINE_RETURN_CODE.into(),
    }
}

/// Begins the next task of the worker or service `id`, and copies it into `buffer`; see `unibus.h`.
///
/// # Safety
/// The pointer must meet the requirements in `unibus.h`.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn unibus_take_task(engine: u64, id: u64, buffer: *mut u8, capacity: usize) -> i64 {
    let buffer: &mut [u8] = match capacity {
        0 => &mut [],
        // SAFETY: the caller's buffer has `capacity` bytes, which no other thread uses meanwhile.
        _ => unsafe { std::slice::from_raw_parts_mut(buffer, capacity) },
    };
    with_engine(engine, |engine| engine.take_task(id, buffer) as i64).unwrap_or(NO_ENGINE_RETURN_CODE.into())
}

/// Returns a file descriptor that is readable while the engine has results; see `unibus.h`.
#[unsafe(no_mangle)]
pub extern "C" fn unibus_wake_fd(engine: u64) -> i32 {
    with_engine(engine, |engine| engine.outbox().descriptor()).unwrap_or(NO_ENGINE_RETURN_CODE)
}

/// Stops an engine, with all its calls and connections; see `unibus.h`.
#[unsafe(no_mangle)]
pub extern "C" fn unibus_stop(engine: u64) {
    catch_panic(|| {
        let engine = locked(&process_engines().running).remove(&engine)?;
        engine.stop();
        Some(())
    });
}
