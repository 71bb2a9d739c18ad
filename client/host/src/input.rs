//! Parsers for input that people write: text files and lines ([`text`]), network addresses ([`address`]), sizes and
//! durations ([`units`]), and the rates of consumers ([`rate`]). [`bounded`] reads input up to a size limit.
//!
//! The parsers repair nothing. If a value is ambiguous, the error quotes it and suggests unambiguous forms.

pub mod address;
pub mod bounded;
pub mod rate;
pub mod text;
pub mod units;
