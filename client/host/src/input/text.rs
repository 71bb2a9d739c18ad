//! Decodes text: UTF-8, or UTF-16 that begins with a byte-order mark. The mark is not part of the text. Nothing else is
//! detected or repaired.

use std::io::{self, BufRead};
use std::ops::Range;

use encoding_rs::{DecoderResult, UTF_8};
use zeroize::Zeroizing;

/// Initial capacity of a line buffer, in bytes. A line that fits causes no reallocation, which would leave a copy of a
/// secret in memory.
const LINE_BUFFER_BYTES: usize = 4 << 10;
/// Maximum number of bytes that are read for one secret or token.
const LINE_BYTES_MAX: usize = 1 << 20;

/// The reason why bytes are not text. Lines are counted from 1.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NotText {
    /// The bytes are not valid in their encoding.
    #[error("line {line} is not {encoding}: save the text again as UTF-8 (it may be Windows-1252, Latin-1 or binary)")]
    Malformed {
        /// Number of the first invalid line.
        line: usize,
        /// The encoding that the byte-order mark names, or else UTF-8.
        encoding: &'static str,
    },
    /// The text has the character NUL. UTF-16 without a byte-order mark would otherwise pass for UTF-8.
    #[error(
        "line {line} has a zero byte, so the input is binary or UTF-16 without a byte-order mark: save it as UTF-8 text"
    )]
    Nul {
        /// Number of the first line with that character.
        line: usize,
    },
}

impl From<NotText> for io::Error {
    fn from(error: NotText) -> Self {
        Self::new(io::ErrorKind::InvalidData, error)
    }
}

/// Decodes a stream piece by piece, by the rules of [`decode`].
pub struct Decoder {
    inner: encoding_rs::Decoder,
    /// Number of the line in which the next piece begins.
    line: usize,
    allows_nul: bool,
}

impl Default for Decoder {
    fn default() -> Self {
        Self { inner: UTF_8.new_decoder(), line: 1, allows_nul: false }
    }
}

impl Decoder {
    /// Decodes the next piece of the stream, and appends it to `out`. `is_last` says that the stream ends with it.
    ///
    /// # Errors
    /// Fails if the piece is not text. `out` then gets no part of it, because the lines before the fault may be in
    /// another encoding too.
    ///
    /// # Panics
    /// May panic if it is called again after the last piece.
    pub fn decode(&mut self, piece: &[u8], is_last: bool, out: &mut String) -> Result<(), NotText> {
        let start = out.len();
        out.reserve(
            self.inner.max_utf8_buffer_length_without_replacement(piece.len()).expect("a piece fits in memory"),
        );
        let (result, _) = self.inner.decode_to_string_without_replacement(piece, out, is_last);

        let decoded = &out[start..];
        let nul = decoded.find('\0').filter(|_| !self.allows_nul);
        self.line += decoded[..nul.unwrap_or(decoded.len())].matches('\n').count();
        let error = match (nul, result) {
            (None, DecoderResult::InputEmpty) => return Ok(()),
            (Some(_), _) => NotText::Nul { line: self.line },
            (None, DecoderResult::Malformed(..)) => {
                NotText::Malformed { line: self.line, encoding: self.inner.encoding().name() }
            }
            (None, DecoderResult::OutputFull) => unreachable!("space for the longest result was reserved"),
        };
        out.truncate(start);
        Err(error)
    }
}

/// Decodes a whole file as text.
///
/// # Errors
/// Fails if the bytes are invalid in their encoding, or if the text has the character NUL.
pub fn decode(bytes: &[u8]) -> Result<Zeroizing<String>, NotText> {
    let mut text = Zeroizing::new(String::new());
    Decoder::default().decode(bytes, true, &mut text)?;
    Ok(text)
}

/// Reads whole lines until `is_enough` accepts the text so far, or the stream ends. It never reads further, because the
/// writer may keep the stream open. The lines may have the character NUL, as a passphrase may.
///
/// # Errors
/// Fails if reading fails or the bytes are invalid in their encoding.
pub fn read_lines(from: impl BufRead, is_enough: impl Fn(&str) -> bool) -> io::Result<Zeroizing<String>> {
    let mut decoder = Decoder { allows_nul: true, ..Decoder::default() };
    let mut lines = Zeroizing::new(String::with_capacity(LINE_BUFFER_BYTES));
    // Only the decoder knows which byte ends a line of UTF-16, so it gets one byte at a time.
    for byte in from.bytes() {
        let mut character = Zeroizing::new(String::new());
        decoder.decode(&[byte?], false, &mut character)?;
        lines.push_str(&character);
        if lines.len() >= LINE_BYTES_MAX || (character.ends_with('\n') && is_enough(&lines)) {
            return Ok(lines);
        }
    }
    decoder.decode(&[], true, &mut lines)?;
    Ok(lines)
}

/// Reads the first line, without its line ending. Returns `None` if the line is missing or empty.
///
/// # Errors
/// Fails if reading fails or the line is not text.
pub fn first_line(from: impl BufRead) -> io::Result<Option<Zeroizing<String>>> {
    let text = read_lines(from, |_| true)?;
    let line = text.split('\n').next().unwrap_or_default().trim_end_matches('\r');
    Ok((!line.is_empty()).then(|| Zeroizing::new(line.to_owned())))
}

/// Returns a parser's `message`, and names the first character at the error's `span` in `text` that is not ASCII. A
/// no-break space or a typographic quote looks right in the line that the parser quotes.
pub fn explain_syntax_error(message: &str, text: &str, span: Option<Range<usize>>) -> String {
    let message = message.trim_end();
    let found = span.and_then(|span| {
        let rest = text.get(span.start..)?.lines().next()?;
        // An empty span points at one character.
        let mut within = rest.char_indices().take_while(|(at, _)| *at < span.len().max(1));
        within.find(|(_, character)| !character.is_ascii())
    });
    match found {
        Some((_, found)) => format!(
            "{message}; found the character U+{:04X} there, but spaces and quotes around keys and values must be ASCII",
            u32::from(found)
        ),
        None => message.into(),
    }
}

/// Quotes a word for a shell if necessary. It uses single quotes only, because csh, which may be the login shell of a
/// host, cannot escape a character within double quotes.
pub fn shell_word(word: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "_./:=@%+,-".contains(c);
    match !word.is_empty() && word.chars().all(is_plain) {
        true => word.into(),
        false => format!("'{}'", word.replace('\'', r"'\''")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn utf16(text: &str, to_bytes: fn(u16) -> [u8; 2]) -> Vec<u8> {
        text.encode_utf16().flat_map(to_bytes).collect()
    }

    fn forms(text: &str) -> [Vec<u8>; 4] {
        let marked = format!("\u{feff}{text}");
        [text.into(), utf16(&marked, u16::to_le_bytes), utf16(&marked, u16::to_be_bytes), marked.into()]
    }

    #[test]
    fn every_way_to_save_a_text_gives_the_text() {
        let text = "> größe\u{a0}= “10–18 €” 😀\r\n\u{a0a}\r";
        for bytes in forms(text) {
            assert_eq!(decode(&bytes).as_deref().map(String::as_str), Ok(text));
            for size in [1, 2, 3, 5, 64] {
                let (mut decoder, mut out) = (Decoder::default(), String::new());
                bytes.chunks(size).for_each(|piece| decoder.decode(piece, false, &mut out).unwrap());
                decoder.decode(&[], true, &mut out).unwrap();
                assert_eq!(out, text, "in pieces of {size}");
            }
        }
    }

    #[test]
    fn bytes_that_are_not_text_are_refused_with_their_line() {
        assert_eq!(decode(b"a\nb\xfcro\n"), Err(NotText::Malformed { line: 2, encoding: "UTF-8" }));
        assert_eq!(decode(b"\xff\xfe\n\0a"), Err(NotText::Malformed { line: 2, encoding: "UTF-16LE" }));
        assert_eq!(decode(&utf16("größe\n", u16::to_le_bytes)), Err(NotText::Nul { line: 1 }));
        assert_eq!(decode(&utf16("a\n", u16::to_be_bytes)), Err(NotText::Nul { line: 1 }));
    }

    #[test]
    fn a_refused_piece_yields_no_line() {
        // The bytes up to the first newline are valid UTF-8, and none is zero.
        let bytes = utf16("Привет\n", u16::to_le_bytes);
        let mut out = String::new();
        assert_eq!(Decoder::default().decode(&bytes, false, &mut out), Err(NotText::Nul { line: 2 }));
        assert_eq!(out, "");
    }

    #[test]
    fn the_first_line_is_read_and_no_more() {
        for bytes in forms("a ਊ b \r\nrest\n") {
            let mut from = &bytes[..];
            assert_eq!(first_line(&mut from).unwrap().as_deref().map(String::as_str), Some("a ਊ b "));
            assert!(!from.is_empty());
        }
        for nothing in ["", "\n", "\r\n"] {
            assert_eq!(first_line(nothing.as_bytes()).unwrap(), None);
        }
        assert_eq!(first_line(&b"last"[..]).unwrap().as_deref().map(String::as_str), Some("last"));
    }

    #[test]
    fn a_passphrase_keeps_its_zero_bytes() {
        assert_eq!(first_line(&b"a\0b\0\n\0"[..]).unwrap().as_deref().map(String::as_str), Some("a\0b\0"));
    }
}
