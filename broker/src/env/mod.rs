//! The parts of the production environment: tokio, files on I/O threads, the system's clock and randomness.
#![allow(clippy::disallowed_methods)] // This is where production's time and threads come from.

pub(crate) mod descriptors;
mod direct;
mod disk;
pub(crate) mod limits;
pub mod listen;
mod offline;
mod runtime;
pub mod supervisor;
pub mod telemetry;
#[cfg(feature = "otlp")]
mod traces;

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use ring::rand::{SecureRandom, SystemRandom};
use rustix::time::clock_gettime;
use unibus_raft_store::env::{Clock, Rng};

pub use disk::{FileDisk, FileLock, OpenedFile};
pub use offline::{NoNet, NoStream, OfflineEnv};
pub use runtime::{NodeRuntime, align_ticks};

/// The system's clock.
#[derive(Clone, Copy, Debug)]
pub struct SystemClock;

impl Clock for SystemClock {
    fn now_ms(&self) -> u64 {
        let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
    }

    fn since_boot(&self) -> Duration {
        let time = clock_gettime(crate::os::BOOT_CLOCK);
        Duration::new(time.tv_sec.unsigned_abs(), time.tv_nsec.unsigned_abs() as u32)
    }
}

/// The operating system's cryptographically secure random number generator.
#[derive(Clone, Debug)]
pub struct SystemRng(SystemRandom);

impl Default for SystemRng {
    fn default() -> Self {
        Self(SystemRandom::new())
    }
}

impl Rng for SystemRng {
    fn fill(&self, buffer: &mut [u8]) {
        self.0.fill(buffer).expect("the operating system gives random bytes; without them no key is safe");
    }
}
