//! What the SDK and the programs of unibus share on the host where they run: its files, and the text that they exchange
//! with its user.
//!
//! - [`files`]: identities, public cards, profiles, invitation tokens and credential bundles;
//! - `backup`: backup folders and streams;
//! - [`input`]: text, addresses, sizes, durations and rates as people write them;
//! - [`warning`]: the warnings of `unibusctl` and the SDKs, with their codes;
//! - [`open_files`]: the limit on open file descriptors.

#[cfg(feature = "backup")]
pub mod backup;
pub mod files;
pub mod input;
pub mod open_files;
mod os;
pub mod warning;
