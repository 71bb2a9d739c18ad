//! Utilities that every layer uses: errors, warnings, parsing, output, times and access to the operating system.

pub mod again;
pub mod download;
pub mod exit;
pub mod input;
pub mod os;
pub mod output;
pub mod parse;
pub mod random;
pub mod redact;
pub mod stop;
pub mod summary;
pub mod time;
pub mod warning;
