//! Parsers for input that people write: text files and lines ([`text`]), and network addresses ([`address`]).
//!
//! The parsers accept files in the forms in which editors, mail programs and spreadsheets save them. If a value is
//! ambiguous, the error quotes it and suggests unambiguous forms.

pub mod address;
pub mod text;
