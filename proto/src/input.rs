//! Parsers for input that people write: text files and lines (`text`), network addresses (`address`), and sizes and
//! durations ([`units`]).
//!
//! The parsers repair nothing. If a value is ambiguous, the error quotes it and suggests unambiguous forms.

#[cfg(feature = "files")]
pub mod address;
#[cfg(feature = "files")]
pub mod text;
pub mod units;
