//! Reads text in the forms in which people and their programs save it: UTF-8 with or without a byte-order mark, and
//! UTF-16 with one. It also undoes the quoting of mail programs, and replaces typographic quotes and dashes where only
//! ASCII ones can be meant.

use std::borrow::Cow;
use std::io::{self, BufRead, Read};

use zeroize::Zeroizing;

/// The fence that opens and closes a code block in Markdown.
const MARKDOWN_FENCE: &str = "```";
const BOM_UTF8: &[u8] = b"\xef\xbb\xbf";
const BOM_UTF16_LE: &[u8] = b"\xff\xfe";
const BOM_UTF16_BE: &[u8] = b"\xfe\xff";
/// Initial capacity of a line buffer, in bytes. A line that fits causes no reallocation, which would leave a copy of a
/// secret in memory.
const LINE_BUFFER_BYTES: usize = 4 << 10;
/// Maximum number of bytes that are read for one secret or token.
const LINE_BYTES_MAX: u64 = 1 << 20;

/// The reason why bytes are not text.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NotText {
    /// The bytes are not UTF-8. They are probably in an 8-bit encoding, as older Windows programs write it.
    #[error("line {line} is not UTF-8: save the file again as UTF-8 (it may be Windows-1252 or Latin-1)")]
    Encoding {
        /// Number of the first invalid line, counted from 1.
        line: usize,
    },
    /// The bytes are UTF-16 that cannot be decoded: the byte-order mark is missing, a character is invalid, or the text
    /// is cut off.
    #[error("it is UTF-16 {0}: save the file again as UTF-8")]
    Utf16(&'static str),
    /// The bytes are a known format other than plain text, such as a PDF or a zip archive.
    #[error("it is {found}, expected plain text: {remedy}")]
    Kind {
        /// Description of the format that was found.
        found: &'static str,
        /// Advice on how to convert the file to plain text.
        remedy: &'static str,
    },
}

impl NotText {
    /// Builds the error for `bytes` whose first invalid UTF-8 is at the offset `place`.
    fn of(bytes: &[u8], place: usize) -> Self {
        Self::Encoding { line: 1 + bytes[..place].iter().filter(|&&byte| byte == b'\n').count() }
    }
}

impl From<NotText> for io::Error {
    fn from(error: NotText) -> Self {
        Self::new(io::ErrorKind::InvalidData, error)
    }
}

/// Converts a stream into UTF-8, piece by piece: drops a byte-order mark and decodes UTF-16 that has one. All other
/// bytes pass unchanged.
#[derive(Debug, Default)]
pub struct Decoder {
    encoding: Encoding,
    /// Buffered bytes that may be the start of a byte-order mark or of a UTF-16 character.
    pending: Vec<u8>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Encoding {
    #[default]
    Unknown,
    Bytes,
    Utf16 {
        is_big_endian: bool,
    },
}

impl Decoder {
    /// Returns whether the stream needs no more conversion, so that all further bytes are copied unchanged.
    pub fn passes(&self) -> bool {
        self.encoding == Encoding::Bytes && self.pending.is_empty()
    }

    /// Returns whether the input so far ends in the middle of a UTF-16 character or of a byte-order mark.
    pub fn is_halfway(&self) -> bool {
        !self.pending.is_empty()
    }

    /// Decodes the next piece of the stream and appends it to `out`.
    pub fn decode(&mut self, piece: &[u8], out: &mut Vec<u8>) -> Result<(), NotText> {
        if self.encoding == Encoding::Bytes {
            out.extend_from_slice(piece);
            return Ok(());
        }
        let bytes = Zeroizing::new([&std::mem::take(&mut self.pending)[..], piece].concat());
        let rest = match self.encoding {
            Encoding::Unknown => match Self::detect_encoding(&bytes) {
                Some((encoding, length)) => {
                    self.encoding = encoding;
                    &bytes[length..]
                }
                None => {
                    self.pending = bytes.to_vec();
                    return Ok(());
                }
            },
            _ => &bytes[..],
        };
        match self.encoding {
            Encoding::Utf16 { is_big_endian } => self.decode_utf16(rest, is_big_endian, out),
            _ => {
                out.extend_from_slice(rest);
                Ok(())
            }
        }
    }

    /// Ends the stream, and appends any buffered bytes to `out`. Fails if UTF-16 ends in the middle of a character.
    pub fn finish(&mut self, out: &mut Vec<u8>) -> Result<(), NotText> {
        let pending = std::mem::take(&mut self.pending);
        match self.encoding {
            Encoding::Utf16 { .. } if !pending.is_empty() => Err(NotText::Utf16("that breaks off")),
            _ => {
                out.extend_from_slice(&pending);
                Ok(())
            }
        }
    }

    /// Detects the encoding from the first bytes of a stream. Returns it with the length of its byte-order mark, or
    /// `None` if more bytes are needed.
    fn detect_encoding(bytes: &[u8]) -> Option<(Encoding, usize)> {
        let marks = [
            (BOM_UTF8, Encoding::Bytes),
            (BOM_UTF16_LE, Encoding::Utf16 { is_big_endian: false }),
            (BOM_UTF16_BE, Encoding::Utf16 { is_big_endian: true }),
        ];
        if let Some((mark, encoding)) = marks.iter().find(|(mark, _)| bytes.starts_with(mark)) {
            return Some((*encoding, mark.len()));
        }
        let may_become_one = marks.iter().any(|(mark, _)| mark.starts_with(bytes));
        (!may_become_one).then_some((Encoding::Bytes, 0))
    }

    fn decode_utf16(&mut self, bytes: &[u8], is_big_endian: bool, out: &mut Vec<u8>) -> Result<(), NotText> {
        let (pairs, half) = bytes.as_chunks::<2>();
        let unit = |pair: &[u8; 2]| if is_big_endian { u16::from_be_bytes(*pair) } else { u16::from_le_bytes(*pair) };
        // A high surrogate at the end waits for its low surrogate in the next piece.
        let is_open = pairs.last().is_some_and(|pair| (0xd800..0xdc00).contains(&unit(pair)));
        let (whole, open) = pairs.split_at(pairs.len() - usize::from(is_open));
        for character in char::decode_utf16(whole.iter().map(unit)) {
            let character = character.map_err(|_| NotText::Utf16("with an invalid character"))?;
            out.extend_from_slice(character.encode_utf8(&mut [0; 4]).as_bytes());
        }
        self.pending = [open.as_flattened(), half].concat();
        Ok(())
    }
}

/// Decodes a whole file as text.
///
/// # Errors
/// Fails if the file is in another format or encoding. The error says how to convert it.
pub fn decode(bytes: &[u8]) -> Result<Zeroizing<String>, NotText> {
    if let Some(kind) = detect_other_format(bytes) {
        return Err(kind);
    }
    // Space for the longest result, so that no copy of a secret stays behind.
    let mut text = Vec::with_capacity(bytes.len() * 3 / 2 + 3);
    let mut decoder = Decoder::default();
    decoder.decode(bytes, &mut text)?;
    decoder.finish(&mut text)?;
    if text.contains(&b'\r') && !text.contains(&b'\n') {
        // Old Macintosh programs end lines like this, and some spreadsheets still do.
        text.iter_mut().filter(|byte| **byte == b'\r').for_each(|byte| *byte = b'\n');
    }
    match String::from_utf8(text) {
        Ok(text) => Ok(Zeroizing::new(text)),
        Err(error) => {
            let before = error.utf8_error().valid_up_to();
            Err(NotText::of(&Zeroizing::new(error.into_bytes()), before))
        }
    }
}

/// Recognizes formats that users mistake for plain text, such as PDF and RTF, and returns the error for them.
fn detect_other_format(bytes: &[u8]) -> Option<NotText> {
    let is = |found, remedy| Some(NotText::Kind { found, remedy });
    match bytes {
        [b'P', b'K', 3, 4, ..] => is("an office document or a zip archive", "save it as plain text"),
        [b'{', b'\\', b'r', b't', b'f', ..] => is("rich text (RTF)", "save it as plain text"),
        [b'%', b'P', b'D', b'F', ..] => is("a PDF", "copy the text out of it"),
        [0x30, 0x82, ..] => is("a certificate or key in DER", "openssl x509 -inform der -in FILE -out FILE.pem"),
        [0, second, ..] | [second, 0, ..] if *second != 0 => Some(NotText::Utf16("without a byte-order mark")),
        _ => None,
    }
}

/// Reads whole lines until `is_enough` accepts the text so far, or the stream ends. It never reads further, because the
/// writer may keep the stream open.
///
/// # Errors
/// Fails if reading fails or the bytes are not text.
pub fn read_lines(mut from: impl BufRead, is_enough: impl Fn(&str) -> bool) -> io::Result<Zeroizing<String>> {
    let (mut decoder, mut lines) = (Decoder::default(), Zeroizing::new(Vec::with_capacity(LINE_BUFFER_BYTES)));
    loop {
        let mut piece = Zeroizing::new(Vec::with_capacity(LINE_BUFFER_BYTES));
        let is_end = from.by_ref().take(LINE_BYTES_MAX).read_until(b'\n', &mut piece)? == 0;
        if is_end {
            decoder.finish(&mut lines)?;
        } else {
            decoder.decode(&piece, &mut lines)?;
        }
        // The end of a line is two bytes in UTF-16, and the first of them may be the one that was searched for.
        if decoder.is_halfway() && piece.ends_with(b"\n") {
            let mut half = [0];
            if from.read(&mut half)? == 1 {
                decoder.decode(&half, &mut lines)?;
            }
        }
        let text = std::str::from_utf8(&lines).map_err(|error| NotText::of(&lines, error.valid_up_to()))?;
        if is_end || lines.len() as u64 >= LINE_BYTES_MAX || (lines.ends_with(b"\n") && is_enough(text)) {
            return Ok(Zeroizing::new(text.to_owned()));
        }
    }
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

/// Runs `parse` on text in a format whose syntax is all ASCII, such as JSON or TOML. If that fails, it retries with the
/// text as repaired by [`mend`].
///
/// # Errors
/// If both attempts fail, returns the error of the first.
pub fn parse<T, E>(text: &str, parse: impl Fn(&str) -> Result<T, E>) -> Result<T, E> {
    parse(text).or_else(|error| match mend(text) {
        Cow::Owned(mended) => parse(&Zeroizing::new(mended)).map_err(|_| error),
        Cow::Borrowed(_) => Err(error),
    })
}

/// Repairs the damage that mail programs, chats and word processors do to JSON and TOML: `> ` before each line,
/// fences around the text, typographic quotes around strings, and unusual spaces between them. The content of strings
/// and comments stays unchanged.
pub fn mend(text: &str) -> Cow<'_, str> {
    let unquoted = strip_quoting_and_fences(text);
    let mut mended = String::with_capacity(unquoted.len());
    // The end of the current string or comment.
    let mut inside: Option<fn(char) -> bool> = None;
    let mut is_escaped = false;
    for character in unquoted.chars() {
        let Some(ends) = inside else {
            match character {
                '"' => inside = Some(|c| c == '"'),
                '\'' => inside = Some(|c| c == '\''),
                '#' => inside = Some(|c| c == '\n'),
                c if is_double_quote(c) => inside = Some(|c| c == '"' || is_double_quote(c)),
                c if is_single_quote(c) => inside = Some(|c| c == '\'' || is_single_quote(c)),
                _ => {}
            }
            mended.extend(to_ascii_form(character));
            continue;
        };
        if !is_escaped && ends(character) {
            inside = None;
            mended.extend(to_ascii_form(character));
        } else {
            mended.push(character);
        }
        is_escaped = character == '\\' && !is_escaped;
    }
    if mended == text { Cow::Borrowed(text) } else { Cow::Owned(mended) }
}

/// Cleans up a pasted value that can only be ASCII, such as an address or a name. Removes surrounding spaces and quotes
/// and all invisible characters, and replaces typographic dashes.
pub fn word(text: &str) -> String {
    let plain: String = text.chars().filter_map(to_ascii_form).collect();
    plain.trim().trim_matches(['"', '\'']).trim().to_owned()
}

/// If a command-line argument starts with a typographic dash, returns the option that was meant, such as `--name`. Word
/// processors turn `--` into such a dash.
pub fn option(argument: &str) -> Option<String> {
    let is_typographic = argument.starts_with(|c: char| c != '-' && to_ascii_form(c) == Some('-'));
    let name = argument.trim_start_matches(|c: char| to_ascii_form(c) == Some('-'));
    let is_name = name.starts_with(|c: char| c.is_ascii_alphabetic());
    (is_typographic && is_name).then(|| if name.len() == 1 { format!("-{name}") } else { format!("--{name}") })
}

/// Repairs pasted PEM certificates and keys. Removes indentation and mail quoting, and restores the five ASCII dashes
/// around the `BEGIN` and `END` lines.
pub fn pem(text: &str) -> Zeroizing<String> {
    let mut lines = Zeroizing::new(String::with_capacity(text.len() + 64));
    for line in strip_quoting_and_fences(text).lines() {
        let is_dash = |c: char| to_ascii_form(c) == Some('-');
        let line = line.trim();
        let heading = line.trim_matches(is_dash).trim();
        if line.starts_with(is_dash) && (heading.starts_with("BEGIN ") || heading.starts_with("END ")) {
            lines.extend(["-----", heading, "-----"]);
        } else {
            lines.push_str(line);
        }
        lines.push('\n');
    }
    lines
}

/// Removes mail quoting (`> `) or Markdown fences, if the text starts with one of them. Line numbers stay the same.
fn strip_quoting_and_fences(text: &str) -> Cow<'_, str> {
    let lines = text.split_inclusive('\n');
    if text.trim_start().starts_with('>') {
        return Cow::Owned(lines.map(|line| line.trim_start_matches(['>', ' '])).collect());
    }
    if text.trim_start().starts_with(MARKDOWN_FENCE) {
        return Cow::Owned(
            lines.map(|line| if line.trim_start().starts_with(MARKDOWN_FENCE) { "\n" } else { line }).collect(),
        );
    }
    Cow::Borrowed(text)
}

fn is_double_quote(c: char) -> bool {
    matches!(c, '\u{201c}'..='\u{201f}' | '\u{ab}' | '\u{bb}')
}

fn is_single_quote(c: char) -> bool {
    matches!(c, '\u{2018}'..='\u{201b}')
}

/// Maps a typographic quote, dash or space to its ASCII form, and an invisible character to `None`. Other characters
/// stay unchanged.
fn to_ascii_form(c: char) -> Option<char> {
    match c {
        c if is_double_quote(c) => Some('"'),
        c if is_single_quote(c) => Some('\''),
        '\u{2010}'..='\u{2015}' | '\u{2212}' => Some('-'),
        '\u{a0}' | '\u{2000}'..='\u{200a}' | '\u{202f}' | '\u{3000}' => Some(' '),
        '\u{ad}' | '\u{200b}'..='\u{200f}' | '\u{2060}' | '\u{feff}' => None,
        c => Some(c),
    }
}

/// Quotes a word for a shell if necessary.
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

    fn utf16(text: &str, is_big_endian: bool) -> Vec<u8> {
        let units =
            text.encode_utf16().flat_map(|unit| if is_big_endian { unit.to_be_bytes() } else { unit.to_le_bytes() });
        let mark = if is_big_endian { BOM_UTF16_BE } else { BOM_UTF16_LE };
        mark.iter().copied().chain(units).collect()
    }

    fn forms(text: &str) -> [Vec<u8>; 4] {
        let marked = [BOM_UTF8, text.as_bytes()].concat();
        [text.into(), marked, utf16(text, false), utf16(text, true)]
    }

    #[test]
    fn every_way_to_save_a_text_gives_the_text() {
        let text = "größe = \"10 €\" 😀\r\n\u{a0a}\n";
        for bytes in forms(text) {
            assert_eq!(decode(&bytes).as_deref().map(String::as_str), Ok(text));
            for size in [1, 2, 3, 5, 64] {
                let (mut decoder, mut out) = (Decoder::default(), Vec::new());
                bytes.chunks(size).for_each(|piece| decoder.decode(piece, &mut out).unwrap());
                decoder.finish(&mut out).unwrap();
                assert_eq!(out, text.as_bytes(), "in pieces of {size}");
            }
        }
    }

    #[test]
    fn bytes_without_a_mark_pass_unchanged() {
        for bytes in [&b"\xef\xbb"[..], b"\xff", b"", b"\x00\xff\xfe", b"\xefx", b"a\xff\xfe\n"] {
            let (mut decoder, mut out) = (Decoder::default(), Vec::new());
            bytes.iter().for_each(|byte| decoder.decode(&[*byte], &mut out).unwrap());
            decoder.finish(&mut out).unwrap();
            assert_eq!(out, bytes);
        }
    }

    #[test]
    fn what_is_no_text_is_named() {
        let why = |bytes: &[u8]| decode(bytes).unwrap_err().to_string();
        assert!(why(b"a\nb\xfcro\n").contains("line 2 is not UTF-8"));
        assert!(why(b"a\0b\0").contains("UTF-16 without a byte-order mark"));
        assert!(why(b"\xff\xfea").contains("breaks off"));
        assert!(why(b"PK\x03\x04rest").contains("office document"));
        assert!(why(b"\x30\x82\x01\x0a").contains("openssl x509 -inform der"));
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
    fn quotes_are_mended_around_strings_and_left_alone_within() {
        let toml = "> name = “n1” # the “first”\n> path =\u{a0}\"a “b” – c\"\n>\n> other = „x\u{a0}y“\n";
        let expected = "name = \"n1\" # the “first”\npath = \"a “b” – c\"\n\nother = \"x\u{a0}y\"\n";
        assert_eq!(mend(toml), expected);
        assert!(matches!(mend(expected), Cow::Borrowed(_)));
        assert_eq!(mend(r#"{"a": "\"“"}"#), r#"{"a": "\"“"}"#);
    }

    #[test]
    fn options_are_known_by_their_dashes() {
        let meant = ["–node", "—json", "–-node=n1", "–v", "--node", "-v", "– and text", "–5", "node"].map(option);
        let expected = [Some("--node"), Some("--json"), Some("--node=n1"), Some("-v"), None, None, None, None, None];
        assert_eq!(meant.each_ref().map(Option::as_deref), expected);
    }

    #[test]
    fn certificates_come_back_from_mail_and_word_processors() {
        let pem_text = "-----BEGIN CERTIFICATE-----\nMIIB+/=\n-----END CERTIFICATE-----\n";
        let forms = [
            pem_text.into(),
            pem_text.replace('\n', " \r\n"),
            pem_text.lines().fold(String::new(), |all, line| format!("{all}> {line}\n")),
            pem_text.lines().fold(String::new(), |all, line| format!("{all}    {line}\n")),
            pem_text.replace("-----", "—–-"),
        ];
        for form in forms {
            assert_eq!(*pem(&form), pem_text, "{form}");
        }
    }
}
