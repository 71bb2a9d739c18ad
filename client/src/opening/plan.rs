//! The plan of an opening: what a person is shown, and the steps that follow a yes.

use unibus_proto::id::{Handle, RoomId};
use unibus_proto::v1::{self, ClosedStatus};

/// The steps of an opening, and their result.
#[derive(Clone, Debug, Default)]
pub struct Plan {
    /// The time of the restore, in milliseconds since the Unix epoch.
    pub history: u64,
    /// The time at which the backup began, in milliseconds since the Unix epoch.
    pub lost_from_ms: u64,
    /// The journals that were used.
    pub sources: Vec<Source>,
    /// The changes that are replayed, including those that [`repeat`](super::repeat) makes afterwards.
    pub changes: Vec<Change>,
    /// The users who will have access, by handle.
    pub users: Vec<Access>,
    /// The journals and nodes that could not be used, and the losses that only the nodes will enforce.
    pub warnings: Vec<String>,
    /// The steps that remain for a person.
    pub left: Vec<Left>,
    /// The further steps that remain if nothing signs the notice, in order. This machine then refuses the rooms that have
    /// lost a change, and [`repeat`](super::repeat) does nothing.
    pub by_hand: Vec<Left>,

    /// The records to append, and the height of the first.
    pub(super) records: Vec<v1::AccessRecord>,
    pub(super) from_height: u64,
    /// The head of the access log after those records.
    pub(super) head: Option<v1::AccessHead>,
    pub(super) unsealed: Vec<v1::AccessChange>,
    pub(super) lists: Vec<v1::JournalDevices>,
    pub(super) bars: Vec<v1::Bar>,
    /// The roster events from other machines that count.
    pub(super) foreign_events: v1::Journal,
    /// Those steps of `by_hand` that give something in a room.
    pub(super) gains: Vec<(RoomId, Left)>,
}

impl Plan {
    pub(super) fn new(status: &ClosedStatus) -> Self {
        Self { history: status.history, lost_from_ms: status.lost_from_ms, ..Self::default() }
    }

    /// Returns the time up to which the backup and this machine know all changes of users, in milliseconds since the Unix
    /// epoch. Other machines' times are left out, because they are only claims.
    pub fn known_until_ms(&self) -> u64 {
        let own = self.sources.iter().filter(|source| source.user.is_none());
        own.map(|source| source.known_until_ms).fold(self.lost_from_ms, u64::max)
    }
}

/// A journal that an opening has used.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Source {
    /// The user who has handed it in; `None` for this machine's.
    pub user: Option<Handle>,
    /// The time at which it last had the whole access log, in milliseconds since the Unix epoch; 0 if it never had.
    pub known_until_ms: u64,
}

/// A change from after the backup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Change {
    /// The change in words, such as "revoke user bob".
    pub text: String,
    /// The user who has signed it.
    pub signer: String,
    /// True if it takes access away.
    pub is_loss: bool,
    /// True if only another machine's journal has it.
    pub is_foreign: bool,
}

impl Change {
    pub(super) fn gain(text: String, signer: &str) -> Self {
        Self { text, signer: signer.into(), is_loss: false, is_foreign: false }
    }

    pub(super) fn loss(text: String, signer: &str, is_foreign: bool) -> Self {
        Self { text, signer: signer.into(), is_loss: true, is_foreign }
    }
}

/// A user who will have access.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Access {
    /// The handle.
    pub user: String,
    /// True for an admin of the cluster.
    pub is_admin: bool,
}

/// A lost change that could not be repeated.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Left {
    /// The change in words, with the reason.
    pub what: String,
    /// The command that makes it.
    pub command: String,
}
