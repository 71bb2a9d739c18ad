//! Decides whom to trust. Each function takes signed facts, and what its caller has pinned, and returns a verdict.
//!
//! The crate uses no I/O, clock or randomness: its callers fetch the facts and save the results. The state machine and
//! the SDK both call it, so a device repeats exactly the checks that an honest node has made.
//!
//! | Question | Answer |
//! |---|---|
//! | Does this device belong to this user key? | [`verify_bundle`] |
//! | Who are a room's members? | [`Roster`], by the rule [`verify_roster_event`] |
//! | Is this the roster that the device has seen before? | [`pins::Pins`] |
//! | Whose key is this, and has it ended? | [`access::AccessLog`], [`Acquaintance`] |
//! | May this creator have a room under this subject? | [`CreatorStanding`] |
//! | Which public keys are given a room's secrets? | [`VerifiedDevices`], [`ReportedMember`], [`ReaderKey`] |
//! | Who has made this keyring, or signed this message? | [`verify_keyring`], [`verify_sender`] |

pub mod access;
mod acquaintance;
mod certificate;
mod creator;
mod device;
mod keyring;
mod message;
pub mod mutants;
pub mod pins;
mod readers;
mod roster;
mod signatures;
mod user;

pub use acquaintance::Acquaintance;
pub use certificate::{
    CertificateError, Certified, decode_certificate, is_void, learn_key_ends, passes_through, signer_ids,
    verify_acceptance, verify_certificate_chain, verify_certificates, verify_invitation_path, verify_key_end,
    verify_unended_certificates,
};
pub use creator::{CreatorStanding, dropped_protection};
pub use device::{VerifiedDevice, verify_bundle};
pub use keyring::{VerifiedKeyring, shares_waiting_jobs, uses_keyrings, uses_naming_key, verify_keyring};
pub use message::{SenderError, ShownMessage, verify_message, verify_sender};
pub use readers::{DevicesError, MemberKey, ReaderKey, ReportedMember, VerifiedDevices};
pub use roster::{
    Creation, Lineage, PastEvent, Rights, RoomFacts, Roster, RosterChange, RosterCheck, RosterEffect, RosterError,
    devices_ended_by, has_author_lapsed, membership_id, open_invitation, room_closed_error, verify_create,
    verify_open_invitation, verify_roster_event, verify_spare_admin,
};
pub use signatures::{parse_public_key, verify_cached};
pub use user::{ReplacedKey, verify_invitation, verify_key_change};
