//! Decides whom to trust. Each function takes signed facts, and what its caller has pinned, and returns a verdict.
//!
//! The crate uses no I/O, clock or randomness: its callers fetch the facts and save the results. The state machine and
//! the SDK both call it, so a device repeats exactly the checks that an honest node has made.

mod certificate;
mod device;
mod keyring;
mod message;
pub mod mutants;
pub mod pins;
mod roster;
mod signatures;
mod user;

pub use certificate::{
    CertificateError, Certified, decode_certificate, has_entitled_signer, is_void, learn_key_ends, passes_through,
    signer_ids, verify_certificate_chain, verify_certificates, verify_invitation_path, verify_key_end,
};
pub use device::{VerifiedDevice, verify_bundle};
pub use keyring::{VerifiedKeyring, uses_keyrings, verify_keyring};
pub use message::verify_message;
pub use roster::{
    Creation, Lineage, PastEvent, Rights, RoomFacts, Roster, RosterChange, RosterCheck, RosterEffect, RosterError,
    devices_ended_by, has_author_lapsed, open_invitation, room_closed_error, verify_create, verify_open_invitation,
    verify_roster_event,
};
pub use signatures::{parse_public_key, verify_cached};
pub use user::{verify_invitation, verify_key_change};
