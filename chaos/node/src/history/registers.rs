//! Users, grants, rooms, members and consumers as registers: what clients wrote and read.

use std::fmt;

/// The kind of object behind a register.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    /// Users that are added one after the other.
    Users,
    /// The grants of these users.
    Grants,
    /// The policy of a room.
    Policy,
    /// The members of that room.
    Members,
    /// The settings of a consumer of that room.
    Consumer,
}

/// A value with one writer. Each write raises its version.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Register {
    /// Kind of the object.
    pub kind: Kind,
    /// Number of the client that writes it.
    pub writer: u64,
}

impl fmt::Display for Register {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} of writer {}", self.kind, self.writer)
    }
}

/// A write, from the first attempt to the answer. Times are nanoseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Write {
    /// The register.
    pub register: Register,
    /// Its version after this write.
    pub version: u64,
    /// Time of the client's call.
    pub began: u64,
    /// Time of the answer. Without one, the write may have happened.
    pub acked: Option<u64>,
}

/// Versions that an answer leaves possible. The presence of a single row bounds them on one side only.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Versions {
    /// The lowest.
    pub least: u64,
    /// The highest.
    pub most: u64,
}

impl Versions {
    /// This version and no other.
    pub fn exactly(version: u64) -> Self {
        Self { least: version, most: version }
    }

    /// Versions that are possible when the row that came with `version` is there, or is not.
    pub fn of_row(version: u64, is_there: bool) -> Self {
        if is_there { Self { least: version, most: u64::MAX } } else { Self { least: 0, most: version - 1 } }
    }
}

impl fmt::Display for Versions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Self { least, most } if least == most => write!(f, "{most}"),
            Self { least, most: u64::MAX } => write!(f, "{least} or a later one"),
            Self { most, .. } => write!(f, "{most} or an earlier one"),
        }
    }
}

/// A linearizable read that was answered.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Read {
    /// The register.
    pub register: Register,
    /// Node that answered.
    pub node: String,
    /// Time of the client's call.
    pub began: u64,
    /// Time of the answer.
    pub ended: u64,
    /// Versions that the answer leaves possible.
    pub found: Versions,
}

/// The record of a run.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Registers {
    /// Every write, by the time at which it began.
    pub writes: Vec<Write>,
    /// Every read, by the time at which it ended.
    pub reads: Vec<Read>,
}

impl Registers {
    /// Newest acknowledged version of a register, 0 if there is none.
    pub fn newest(&self, register: Register) -> u64 {
        let mut acked = self.writes.iter().rev().filter(|write| write.register == register && write.acked.is_some());
        acked.next().map_or(0, |write| write.version)
    }
}
