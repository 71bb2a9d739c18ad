//! Formats the body of a message as JSON, text or a hex dump.

use serde::de::IgnoredAny;

/// Maximum number of bytes of a text body that a page shows. Browsers are slow to lay out longer texts.
const TEXT_BYTES_MAX: usize = 256 << 10;
/// Maximum number of body bytes that a hex dump shows. Each byte takes about five characters.
const HEX_BYTES_MAX: usize = 64 << 10;
const HEX_BYTES_PER_LINE: usize = 16;

/// A way to display the body of a message.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Format {
    Json,
    Text,
    Hex,
}

/// The body of a message, formatted for display.
pub struct Formatted {
    pub text: String,
    /// Whether `text` shows only the beginning of the body.
    pub is_truncated: bool,
}

impl Format {
    /// Returns the formats in which `body` can be shown, the best one first.
    pub fn suitable_for(body: &[u8]) -> &'static [Self] {
        match std::str::from_utf8(body) {
            Ok(text) if is_json_structure(text) => &[Self::Json, Self::Text, Self::Hex],
            Ok(_) => &[Self::Text, Self::Hex],
            Err(_) => &[Self::Hex, Self::Text],
        }
    }

    /// Returns the format's name, as it appears in URLs and on buttons.
    pub fn name(self) -> &'static str {
        match self {
            Self::Json => "JSON",
            Self::Text => "Text",
            Self::Hex => "Hex",
        }
    }

    /// Formats `body`. This format must be one of those that [`Self::suitable_for`] returns for it.
    pub fn apply(self, body: &[u8]) -> Formatted {
        match self {
            Self::Json => indent_json(&String::from_utf8_lossy(body)),
            Self::Text => {
                let text = String::from_utf8_lossy(body);
                let end = text.floor_char_boundary(TEXT_BYTES_MAX);
                Formatted { text: text[..end].replace("\r\n", "\n"), is_truncated: end < text.len() }
            }
            Self::Hex => hex_dump(body),
        }
    }
}

fn is_json_structure(text: &str) -> bool {
    text.trim_start().starts_with(['{', '[']) && serde_json::from_str::<IgnoredAny>(text).is_ok()
}

/// Indents valid JSON text without parsing it into values, which would round large numbers, sort keys and drop repeated
/// keys.
fn indent_json(json: &str) -> Formatted {
    let mut text = String::new();
    let mut depth = 0_usize;
    let mut is_in_string = false;
    let mut is_escaped = false;
    for character in json.chars() {
        if text.len() >= TEXT_BYTES_MAX {
            return Formatted { text, is_truncated: true };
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
    Formatted { text, is_truncated: false }
}

/// Formats `body` as a hex dump, with offsets, bytes and ASCII characters side by side.
fn hex_dump(body: &[u8]) -> Formatted {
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
        is_truncated: shown.len() < body.len(),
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
        assert_eq!(indent_json(json).text, indented);
    }

    #[test]
    fn deep_nesting_does_not_exhaust_memory() {
        let formatted = indent_json(&["[".repeat(500_000), "]".repeat(500_000)].concat());
        assert!(formatted.is_truncated && formatted.text.len() < 2 * TEXT_BYTES_MAX);
    }
}
