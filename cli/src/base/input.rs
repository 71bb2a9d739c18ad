//! Size limits for input, which turn an endless stream into an error, and checks for common mistakes in input.

use unibus_host::input::bounded::describe_exceeded_limit;
pub use unibus_host::input::bounded::{read_at_most, read_file};
use unibus_proto::code::ErrorCode;
use unibus_proto::limits::{BODY_BYTES_MAX, STATE_VALUE_BYTES_MAX};

use super::exit::{Failure, Result};

/// Maximum size of a file that is read into memory. It is enough for the export of 100,000 rooms.
pub const FILE_BYTES_MAX: usize = 64 << 20;
/// Maximum size of a file of settings, certificates or secrets. It is enough for a `gate.toml` with 20,000 tokens.
pub const CONFIG_BYTES_MAX: usize = 4 << 20;

/// A size limit for a message or a value, with the wording of the error for exceeding it.
#[derive(Clone, Copy, Debug)]
pub struct SizeLimit {
    /// What error messages call the data, such as "message" or "value".
    pub noun: &'static str,
    /// The maximum size in bytes.
    pub bytes: usize,
    remedy: &'static str,
}

impl SizeLimit {
    /// The size limit for the body of a message.
    pub const MESSAGE: Self = Self {
        noun: "message",
        bytes: BODY_BYTES_MAX,
        remedy: "to send larger data, store it as a file: unibusctl blob put SUBJECT FILE",
    };
    /// The size limit for the value of a key.
    pub const VALUE: Self = Self {
        noun: "value",
        bytes: STATE_VALUE_BYTES_MAX,
        remedy: "store larger data with `unibusctl blob put SUBJECT FILE`, and use the id that it prints",
    };
    /// The size limit for the body of a scheduled message.
    pub const SCHEDULED: Self = Self { noun: "message", ..Self::VALUE };

    /// Fails if `data` exceeds this size limit. The error says what to do instead.
    pub fn check(self, data: &[u8]) -> Result<()> {
        if data.len() <= self.bytes {
            return Ok(());
        }
        Err(Failure::of_code(ErrorCode::Invalid, describe_exceeded_limit(self.noun, self.bytes)).remedy(self.remedy))
    }
}

/// Returns the `NAME` part if the argument `key` has the form `NAME=VALUE`. Trailing `=` signs, as in base64 padding,
/// do not count as the separator.
pub fn assigned_name(key: &str) -> Option<&str> {
    key.trim_end_matches('=').split_once('=').map(|(name, _)| name)
}

/// Returns `value` without its trailing line endings.
pub fn without_line_endings(mut value: &[u8]) -> &[u8] {
    while let [rest @ .., b'\n' | b'\r'] = value {
        value = rest;
    }
    value
}

/// Returns whether `value` is a single line of text followed by a line ending, which `echo` may have added unnoticed.
pub fn has_stray_newline(value: &[u8]) -> bool {
    let line = without_line_endings(value);
    line.len() < value.len() && !line.contains(&b'\n') && std::str::from_utf8(line).is_ok()
}
