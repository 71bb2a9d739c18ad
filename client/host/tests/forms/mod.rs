//! Text as editors and Windows save it.
#![allow(dead_code, reason = "each test uses a part of it")]

/// A name and the bytes of a file.
pub type Form = (&'static str, Vec<u8>);

/// All forms that do not change the text.
pub fn encodings(text: &str) -> Vec<Form> {
    let utf16 =
        |to_bytes: fn(u16) -> [u8; 2]| [0xfeff].into_iter().chain(text.encode_utf16()).flat_map(to_bytes).collect();
    vec![
        ("as it was", text.into()),
        ("with a byte-order mark", format!("\u{feff}{text}").into()),
        ("UTF-16 of Windows", utf16(u16::to_le_bytes)),
        ("UTF-16, high bytes first", utf16(u16::to_be_bytes)),
        ("with the line ends of Windows", text.replace('\n', "\r\n").into()),
        ("without its last line end", text.trim_end().into()),
        ("with empty lines behind it", format!("{text}\n \n").into()),
    ]
}

/// Like [`encodings`], for a format in which spaces at the end of a line mean nothing.
pub fn of_ascii(text: &str) -> Vec<Form> {
    let mut forms = encodings(text);
    forms.push(("with trailing spaces", text.replace('\n', "  \n").into()));
    forms
}
