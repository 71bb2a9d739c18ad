//! End-to-end encryption: devices encrypt the messages, and nodes order and store them without being able to read them.
//!
//! A device encrypts (*seals*) the messages of a room with a Megolm session. In a room with keyrings, the session's key
//! travels in a ticket, which is encrypted with the device's keyring. The nodes store that keyring, wrapped with Olm
//! for each device of each member. In other rooms the session's key goes to each of those devices in an Olm letter. The
//! device verifies the room's roster, which names the members, event by event, and each member signs a list of their
//! devices. None of this trusts a node.
//!
//! Programs use [`Unibus`](crate::Unibus), which encrypts and decrypts by itself. This module has what they configure,
//! such as a [`Trust`] file, and the reasons why a message may be unreadable ([`Refusal`]). The protocol is in
//! `docs/internals/encryption.md` and `keyrings.md`.

mod backup;
pub(crate) mod digest;
mod keyrings;
mod letters;
mod messages;
mod olm_keys;
mod opener;
mod sealer;
mod state;
mod timeout;

pub use crate::error::refusal::{Outlook, Refusal};
pub use crate::key_store::KeyStore;
pub use crate::message::ack::AckFuture;
pub use crate::trust::file::Trust;
pub use crate::trust::invitations::{InvitationTerms, Joined};
pub(crate) use crate::trust::readers::SignedChange;
pub use crate::trust::readers::{Opening, RoomReader};
pub use crate::trust::replacement::Replacement;
pub use crate::trust::rosters::RestoredRoster;
pub use backup::recovery_key::{BadRecoveryKey, RecoveryKey};
pub use backup::room_keys::{BackupStatus, Restored};
pub use keyrings::giving::{ReturnedKeys, SharedKeyrings, SharedState};
pub(crate) use keyrings::naming::RoomNames;
pub(crate) use keyrings::session::KeyringSession;
pub use keyrings::succession::HeldKeyrings;
pub use letters::history::GivenHistory;
pub(crate) use letters::publishing::SendWindow;
pub use messages::Opened;
pub(crate) use messages::outbound::{SEAL_ATTEMPTS_MAX, STATED_PLACE_AGE_MAX, members_changed_error};
pub(crate) use messages::reason::{ReasonKey, UNREADABLE_REASON};
pub(crate) use messages::run;
pub(crate) use messages::seen::SessionPlace;
pub use opener::Opener;
pub use sealer::Sealer;
pub(crate) use sealer::room::RoomSealer;
pub(crate) use state::bases::{HighestBases, ValueRank};
pub(crate) use state::entries::StateSealer;
pub use unibus_trust::Acquaintance;
pub use unibus_trust::ReplacedKey;

#[cfg(test)]
pub(crate) mod tests;
