//! The forms in which the body of a message is shown.

use serde::de::IgnoredAny;

/// Maximum number of bytes that are shown of a text. Browsers are slow to lay out more.
const TEXT_BYTES_MAX: usize = 256 << 10;
/// Maximum number of bytes in a hex dump, which takes about five characters for each.
const HEX_BYTES_MAX: usize = 64 << 10;
const HEX_BYTES_PER_LINE: usize = 16;

/// A form of a body.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Format {
    Json,
    Text,
    Hex,
}

/// A body in one format.
pub struct Formatted {
    pub text: String,
    /// The text is only the beginning of the body.
    pub is_cut: bool,
}

impl Format {
    /// The formats that suit a body, the best one first.
    pub fn suiting(body: &[u8]) -> &'static [Self] {
        match std::str::from_utf8(body) {
            Ok(text) if is_json_structure(text) => &[Self::Json, Self::Text, Self::Hex],
            Ok(_) => &[Self::Text, Self::Hex],
            Err(_) => &[Self::Hex, Self::Text],
        }
    }

    /// The name in URLs and on buttons.
    pub fn name(self) -> &'static str {
        match self {
            Self::Json => "JSON",
            Self::Text => "Text",
            Self::Hex => "Hex",
        }
    }

    /// Formats a body that this format [suits](Self::suiting).
    pub fn apply(self, body: &[u8]) -> Formatted {
        match self {
            Self::Json => indent(&String::from_utf8_lossy(body)),
            Self::Text => {
                let text = String::from_utf8_lossy(body);
                let end = text.floor_char_boundary(TEXT_BYTES_MAX);
                Formatted { text: text[..end].replace("\r\n", "\n"), is_cut: end < text.len() }
            }
            Self::Hex => dump(body),
        }
    }
}

fn is_json_structure(text: &str) -> bool {
    text.trim_start().starts_with(['{', '[']) && serde_json::from_str::<IgnoredAny>(text).is_ok()
}

/// Indents valid JSON. Parsing it into values would round large numbers, sort keys and drop repeated ones.
fn indent(json: &str) -> Formatted {
    let mut text = String::new();
    let mut depth = 0_usize;
    let mut is_in_string = false;
    let mut is_escaped = false;
    for character in json.chars() {
        if text.len() >= TEXT_BYTES_MAX {
            return Formatted { text, is_cut: true };
        }
        if is_in_string {
            is_in_string = is_escaped || character != '"';
            is_escaped = !is_escaped && character == '\\';
            text.push(character);
            continue;
        }
        if character.is_ascii_whitespace() {
            continue;
        }

        let closes = matches!(character, '}' | ']');
        let has_opened = text.ends_with(['{', '[']);
        depth -= usize::from(closes);
        if closes != has_opened || text.ends_with(',') {
            text.push('\n');
            text.push_str(&"  ".repeat(depth));
        }
        text.push(character);
        match character {
            '{' | '[' => depth += 1,
            ':' => text.push(' '),
            '"' => is_in_string = true,
            _ => {}
        }
    }
    Formatted { text, is_cut: false }
}

/// Offset, bytes and ASCII characters, side by side.
fn dump(body: &[u8]) -> Formatted {
    let shown = &body[..body.len().min(HEX_BYTES_MAX)];
    let line = |(index, bytes): (usize, &[u8])| {
        let digits: Vec<String> = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
        let printable = |byte: &u8| if matches!(byte, b' '..=b'~') { char::from(*byte) } else { '.' };
        let characters: String = bytes.iter().map(printable).collect();
        let width = HEX_BYTES_PER_LINE * 3;
        format!("{:08x}  {:width$} {characters}\n", index * HEX_BYTES_PER_LINE, digits.join(" "))
    };
    Formatted {
        text: shown.chunks(HEX_BYTES_PER_LINE).enumerate().map(line).collect(),
        is_cut: shown.len() < body.len(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_is_indented_and_otherwise_unchanged() {
        let json = r#"{"z":[1.10, 123456789012345678901234567890],"a":{ },"z":"\\\" [,"}"#;
        let indented = r#"{
  "z": [
    1.10,
    123456789012345678901234567890
  ],
  "a": {},
  "z": "\\\" [,"
}"#;
        assert_eq!(indent(json).text, indented);
    }

    #[test]
    fn deep_nesting_does_not_exhaust_memory() {
        let formatted = indent(&["[".repeat(500_000), "]".repeat(500_000)].concat());
        assert!(formatted.is_cut && formatted.text.len() < 2 * TEXT_BYTES_MAX);
    }
}
