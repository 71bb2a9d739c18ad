//! Encrypted rooms: devices seal the messages, nodes order and store them without being able to read them.
//!
//! A device seals the messages of a room with a Megolm session and sends the session's key to each device of each
//! member in an Olm letter. The room's roster names the members and is checked here event by event; each member signs
//! a list of their devices. No node takes part in any of it.
//!
//! Programs use [`Sealer`], or [`Seals`] and [`Opener`] over it, which take plaintext rooms as well. `olm.rs` has the
//! device's account and its letters, `outbound.rs` and `inbound.rs` the sessions of rooms, `roster.rs` the members at
//! each place of the timeline, `trust.rs` the known keys of users, `backup.rs` the copy that the user's devices
//! share, `sealer/history.rs` the keys that new members are given. `store.rs` keeps all of it sealed, so that a
//! restarted program, or another one of the same device, continues from the last committed state. The protocol is in
//! `docs/internals/encryption.md`.

mod attached;
mod backup;
mod inbound;
mod olm;
mod outbound;
mod refusal;
mod rooms;
mod roster;
mod sealer;
mod store;
mod trust;

pub use backup::{BadRecoveryKey, RecoveryKey};
pub use refusal::{Outlook, Refusal};
#[allow(deprecated, reason = "programs written for earlier versions use it")]
pub use rooms::Answer;
pub use rooms::{AckFuture, Opener, Seals};
pub use sealer::{BackupStatus, GivenHistory, Opened, Restored, RestoredRoster, Sealer};
pub use trust::{Acquaintance, ReplacedKey};

#[cfg(test)]
mod tests;
