//! Reads and raises this process's limit on open file descriptors, which a server's files and connections share.

use std::io;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// A limit on open file descriptors that is higher than any unibus server needs. The systemd units set this value.
pub const AMPLE: u64 = 65_536;

/// Returns the current soft limit on open file descriptors.
pub fn limit() -> u64 {
    getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX)
}

/// Raises the soft limit to the hard one. Shells and containers usually start programs with a soft limit of 1,024.
pub fn raise_limit() -> io::Result<()> {
    let maximum = getrlimit(Resource::Nofile).maximum;
    let current = Some(maximum.unwrap_or(AMPLE).max(limit()));
    Ok(setrlimit(Resource::Nofile, Rlimit { current, maximum })?)
}

/// Returns how many of the `wanted` connections the current limit allows, if `reserved` descriptors stay free for other
/// uses. Under a very low limit, connections still get a quarter of it.
pub fn connections_max(wanted: usize, reserved: u64) -> usize {
    let limit = limit();
    limit.saturating_sub(reserved).max(limit / 4).min(wanted as u64) as usize
}
