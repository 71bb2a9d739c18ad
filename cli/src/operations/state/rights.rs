//! The rights that a token of the gate or an MCP server needs for keys, locks and schedules.

use unibus_client::state::StateKind;
use unibus_proto::subject::SubjectFilter;

/// The rooms whose keys, locks and schedules may be used. Access to a room's messages includes none of these.
#[derive(Clone, Debug, Default, clap::Args)]
pub struct StateRights {
    /// Allow reading keys and their values in the rooms that match this filter, such as `ci.>`; may be repeated
    #[arg(long, value_name = "FILTER")]
    pub read_keys: Vec<SubjectFilter>,
    /// Allow putting and deleting keys in the rooms that match this filter; may be repeated
    #[arg(long, value_name = "FILTER")]
    pub write_keys: Vec<SubjectFilter>,
    /// Allow listing, acquiring, renewing and releasing locks in the rooms that match this filter; may be repeated
    #[arg(long, value_name = "FILTER")]
    pub locks: Vec<SubjectFilter>,
    /// Allow listing, putting and removing schedules in the rooms that match this filter; may be repeated
    #[arg(long, value_name = "FILTER")]
    pub schedules: Vec<SubjectFilter>,
}

/// A right to use a room's keys, locks or schedules. No right implies another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Right {
    /// Gets, lists and watches keys.
    ReadKeys,
    /// Puts and deletes keys.
    WriteKeys,
    /// Lists, acquires, renews and releases locks.
    Locks,
    /// Lists, puts and removes schedules.
    Schedules,
}

impl Right {
    /// All rights.
    pub const ALL: [Self; 4] = [Self::ReadKeys, Self::WriteKeys, Self::Locks, Self::Schedules];

    /// Returns the right's name in the gate's configuration file. Its command-line option has a hyphen instead of the
    /// underscore.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::ReadKeys => "read_keys",
            Self::WriteKeys => "write_keys",
            Self::Locks => "locks",
            Self::Schedules => "schedules",
        }
    }

    /// Returns the right that is needed to read or list entries of this kind.
    pub fn to_list(kind: StateKind) -> Self {
        match kind {
            StateKind::Key | StateKind::Unspecified => Self::ReadKeys,
            StateKind::Lock => Self::Locks,
            StateKind::Schedule => Self::Schedules,
        }
    }

    /// The rooms for which the command line gives this right.
    pub fn rooms(self, rights: &StateRights) -> &[SubjectFilter] {
        match self {
            Self::ReadKeys => &rights.read_keys,
            Self::WriteKeys => &rights.write_keys,
            Self::Locks => &rights.locks,
            Self::Schedules => &rights.schedules,
        }
    }
}
