//! The production environment: tokio, QUIC, files on I/O threads, the system's clock and randomness.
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
use unibus_raft_store::env::{Clock, Env, Rng};
use unibus_raft_store::tree::SledTrees;

pub use disk::{FileDisk, FileLock, OpenedFile};
pub use offline::{NoNet, NoStream, OfflineEnv};
pub use runtime::{NodeRuntime, align_ticks};

use crate::cluster::peer::quic::QuicNet;

/// The production implementation of [`Env`]: a real node's runtime, network, disk, clock and randomness.
#[derive(Clone)]
pub struct ProductionEnv {
    net: QuicNet,
    disk: FileDisk,
    clock: SystemClock,
    rng: SystemRng,
}

impl ProductionEnv {
    /// Creates an environment over a bound QUIC endpoint.
    pub fn new(net: QuicNet) -> std::io::Result<Self> {
        Ok(Self { net, disk: FileDisk::start()?, clock: SystemClock, rng: SystemRng::default() })
    }
}

impl Env for ProductionEnv {
    type Rt = NodeRuntime;
    type Net = QuicNet;
    type Disk = FileDisk;
    type Trees = SledTrees;
    type Clock = SystemClock;
    type Rng = SystemRng;

    fn net(&self) -> &QuicNet {
        &self.net
    }
    fn disk(&self) -> &FileDisk {
        &self.disk
    }
    fn trees(&self) -> SledTrees {
        SledTrees
    }
    fn clock(&self) -> &SystemClock {
        &self.clock
    }
    fn rng(&self) -> &SystemRng {
        &self.rng
    }
}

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
