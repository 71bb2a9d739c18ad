//! Encrypted rooms: devices seal the messages, nodes order and store them without being able to read them.
//!
//! A device seals the messages of a room with a Megolm session. In a room with keyrings, the session's key travels in
//! a ticket under the device's keyring, which nodes keep, wrapped with Olm for each device of each member. In other rooms
//! the key goes to each of those devices in an Olm letter. The room's roster names the members and is checked here event
//! by event; each member signs a list of their devices. No node takes part in any of it.
//!
//! Programs use [`Unibus`](crate::Unibus), which stands on [`Sealer`], [`Seals`] and [`Opener`]. `keyring.rs` has
//! keyrings, wraps and tickets, `olm.rs` the device's account and its letters, `outbound.rs` and `inbound.rs` the
//! sessions of rooms, `roster.rs` the members at each place of the timeline, `trust.rs` the known keys of users,
//! `trust_file.rs` the pins for programs without a disk, and `backup.rs` the copy that the user's devices share.
//! `store.rs` keeps pins and letters sealed, so that a restarted program, or another one of the same device, continues
//! from the last committed state. The protocol is in `docs/internals/encryption.md` and `keyrings.md`.

mod backup;
pub(crate) mod digest;
mod keyrings;
mod letters;
mod messages;
mod opener;
mod sealer;
mod state;
mod store;
mod trust;

pub use crate::error::refusal::{Outlook, Refusal};
pub use backup::recovery_key::{BadRecoveryKey, RecoveryKey};
pub use backup::room_keys::{BackupStatus, Restored};
pub use backup::saved_keys::SavedKeys;
pub use keyrings::giving::{ReturnedKeys, SharedKeyrings, SharedState};
pub use keyrings::succession::Replacement;
pub use letters::history::GivenHistory;
pub use messages::reading::Opened;
#[allow(deprecated, reason = "programs written for earlier versions use it")]
pub use opener::Answer;
pub use opener::{AckFuture, Opener, Seals};
pub use sealer::Sealer;
pub(crate) use state::bases::{Bases, Rank};
pub(crate) use state::entries::EntrySeals;
pub use store::KeyStore;
pub use trust::acquaintance::{Acquaintance, ReplacedKey};
pub use trust::file::Trust;
pub use trust::invitations::{InvitationTerms, Joined};
pub use trust::rosters::RestoredRoster;

#[cfg(test)]
mod tests;
