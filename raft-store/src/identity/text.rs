//! The text format of the identity files: `name value` lines with a version and a checksum. It is human-readable, so
//! that an operator can find out which node a disk belongs to.

use std::fmt::{Display, Write};
use std::path::Path;
use std::str::FromStr;

use super::{FORMAT_VERSION, IdentityError};

/// Maximum number of bytes that are read from an identity file. Real files are far smaller.
pub const FILE_BYTES_MAX: u64 = 64 << 10;

/// Number of bytes at the start of a damaged file that are searched for a single flipped bit.
const BIT_FLIP_SEARCH_BYTES: usize = 4 << 10;

/// The `name value` lines of an identity file.
#[derive(Clone)]
pub struct Fields {
    text: String,
}

impl Fields {
    /// Starts a new file whose header line names the file type `what` and the format version.
    pub fn new(what: &str) -> Self {
        Self { text: format!("{what} {FORMAT_VERSION}\n") }
    }

    /// Appends a `name value` line.
    pub fn push(&mut self, name: &str, value: impl Display) {
        writeln!(self.text, "{name} {value}").expect("a String takes everything");
    }

    /// The file's text, with its checksum.
    pub fn into_file_text(self) -> String {
        let crc = crc32c::crc32c(self.text.as_bytes());
        format!("{}crc {crc:08x}\n", self.text)
    }

    /// Corrects a single flipped bit in a damaged file, by flipping each bit in turn until the checksum matches.
    pub fn correct_bit_flip(file: &Path, what: &'static str, bytes: &[u8]) -> Option<Self> {
        let mut altered = bytes.to_vec();
        (0..altered.len().min(BIT_FLIP_SEARCH_BYTES) * 8).find_map(|bit| {
            altered[bit / 8] ^= 1 << (bit % 8);
            let found = Self::parse(file, what, &altered).ok();
            altered[bit / 8] ^= 1 << (bit % 8);
            found
        })
    }

    /// Parses a file, and verifies its checksum, its version and that its header names the file type `what`.
    pub fn parse(file: &Path, what: &'static str, bytes: &[u8]) -> Result<Self, IdentityError> {
        let damaged = |found: &str| IdentityError::Damaged {
            file: file.to_path_buf(),
            found: found.to_owned(),
            expected: "an unaltered file written by unibus",
        };
        let text = std::str::from_utf8(bytes).map_err(|_| damaged("bytes that are not text"))?;
        let first = text.lines().next().unwrap_or_default();
        let version = first.strip_prefix(what).and_then(|rest| rest.trim().parse::<u32>().ok());
        let version = version.ok_or_else(|| damaged("no header"))?;
        if version > FORMAT_VERSION {
            let path = file.parent().unwrap_or(file).to_path_buf();
            return Err(IdentityError::NewerVersion { path, found: version });
        }
        let (body, crc) = text.rsplit_once("crc ").ok_or_else(|| damaged("no checksum"))?;
        if crc != format!("{:08x}\n", crc32c::crc32c(body.as_bytes())) {
            return Err(damaged("a checksum that does not match"));
        }
        Ok(Self { text: body.to_owned() })
    }

    /// The values of all lines with this name.
    pub fn values_named<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a str> {
        self.text.lines().filter_map(move |line| line.strip_prefix(name)?.strip_prefix(' '))
    }

    /// Parses the value of the first line with this name. If it is missing or invalid, the error reports `file` as
    /// damaged.
    pub fn parse_value<T: FromStr>(&self, file: &Path, name: &str, expected: &'static str) -> Result<T, IdentityError> {
        let value = self.values_named(name).next();
        value.and_then(|value| value.parse().ok()).ok_or_else(|| IdentityError::Damaged {
            file: file.to_path_buf(),
            found: value.map_or_else(|| format!("no {name}"), |value| format!("{name} {value:?}")),
            expected,
        })
    }
}
