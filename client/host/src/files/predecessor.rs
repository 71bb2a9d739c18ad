//! Imports the key files of other programs, for `identity new --from`. Such a file is JSON with an Ed25519 signing key
//! and a key-agreement key, in base64 or hexadecimal. The signing key becomes the user key. The key-agreement key is
//! ignored, because each new device generates its own.

use std::path::Path;

use base64::Engine;
use base64::engine::general_purpose::{STANDARD_NO_PAD, URL_SAFE_NO_PAD};
use ed25519_dalek::SigningKey;
use serde_json::Value;
use zeroize::Zeroizing;

use super::{FileError, read_text_file};

/// A JSON field whose name contains one of these words holds a signing key.
const SIGNING_KEY_WORDS: [&str; 2] = ["sign", "ed25519"];
/// A JSON field whose name contains one of these words holds a public key.
const PUBLIC_KEY_WORDS: [&str; 2] = ["pub", "verify"];

/// Reads the Ed25519 signing key from another program's JSON key file. Fails if other users may read the file.
pub fn predecessors_key(path: &Path) -> Result<SigningKey, FileError> {
    let text = read_text_file(path, true)?;
    find_signing_key(&text).map_err(|problem| FileError::Malformed { path: path.into(), problem })
}

/// Finds the secret signing key in a JSON text by the words in its field's name. Fails unless there is exactly one.
fn find_signing_key(text: &str) -> Result<SigningKey, String> {
    let value: Value = serde_json::from_str(text)
        .map_err(|error| format!("line {}, column {}: this is not valid JSON", error.line(), error.column()))?;
    let mut fields = Vec::new();
    collect_keys("", &value, &mut fields);
    let named = |name: &str, words: &[&str]| words.iter().any(|word| name.contains(word));
    let (public, secret): (Vec<_>, Vec<_>) = fields
        .iter()
        .filter(|(name, _)| named(name, &SIGNING_KEY_WORDS))
        .partition(|(name, _)| named(name, &PUBLIC_KEY_WORDS));
    let [(name, secret)] = &secret[..] else {
        let names: Vec<&str> = fields.iter().map(|(name, _)| name.as_str()).collect();
        return Err(format!(
            "cannot tell which key to import: the file has {} secret signing keys, expected exactly one. A signing \
             key is a JSON field whose name contains \"sign\" or \"ed25519\" but not \"pub\" or \"verify\", and \
             whose value is 32 or 64 bytes in base64 or hexadecimal. The fields with such a value are: [{}]",
            secret.len(),
            names.join(", ")
        ));
    };
    // Some libraries append the public half to the secret one (RFC 8032's seed, then the key).
    let (seed, behind) = secret.split_at(32);
    let key = SigningKey::from_bytes(seed.try_into().expect("32 bytes"));
    let own = key.verifying_key().to_bytes();
    let halves = public.iter().map(|(_, half)| &half[..]).chain([behind].into_iter().filter(|half| !half.is_empty()));
    match halves.into_iter().all(|half| half == own) {
        true => Ok(key),
        false => Err(format!("{name} does not belong to the public key in the same file")),
    }
}

/// Collects every JSON field whose value decodes as a key. Each field is named by its dotted path, in lower case.
fn collect_keys(name: &str, value: &Value, fields: &mut Vec<(String, Zeroizing<Vec<u8>>)>) {
    match value {
        Value::Object(object) => {
            for (key, value) in object {
                let name = if name.is_empty() { key.to_lowercase() } else { format!("{name}.{}", key.to_lowercase()) };
                collect_keys(&name, value, fields);
            }
        }
        Value::String(text) => fields.extend(decode_key_text(text).map(|bytes| (name.to_owned(), bytes))),
        _ => {}
    }
}

/// Decodes a key of 32 or 64 bytes from hexadecimal, or from standard or URL-safe base64 with optional padding. The
/// length of the text determines the encoding.
fn decode_key_text(text: &str) -> Option<Zeroizing<Vec<u8>>> {
    let digits = text.trim().trim_end_matches('=');
    let bytes = match digits.len() {
        64 | 128 => hex::decode(digits).ok(),
        43 | 86 => STANDARD_NO_PAD.decode(digits).or_else(|_| URL_SAFE_NO_PAD.decode(digits)).ok(),
        _ => None,
    };
    bytes.map(Zeroizing::new)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_in_base64_are_read_in_both_alphabets_with_and_without_padding() {
        use base64::engine::general_purpose::{STANDARD, URL_SAFE};

        // These bytes need the two digits in which the alphabets differ.
        let key = SigningKey::from_bytes(&[0xfb; 32]);
        for engine in [STANDARD, STANDARD_NO_PAD, URL_SAFE, URL_SAFE_NO_PAD] {
            for secret in [&key.to_bytes()[..], &key.to_keypair_bytes()[..]] {
                let text = serde_json::json!({
                    "sign_pub": engine.encode(key.verifying_key()),
                    "sign_priv": engine.encode(secret),
                    "kex_pub": engine.encode([8; 32]),
                    "kex_priv": engine.encode([9; 32]),
                });
                assert_eq!(
                    find_signing_key(&text.to_string()).as_ref().map(SigningKey::to_bytes),
                    Ok([0xfb; 32]),
                    "{text}"
                );
            }
        }
    }

    #[test]
    fn the_signing_key_is_found_by_what_it_is() {
        let key = SigningKey::from_bytes(&[7; 32]);
        let (seed, public, kex) = (hex::encode([7; 32]), hex::encode(key.verifying_key()), hex::encode([9; 32]));
        let good = [
            format!(r#"{{"sign":"{seed}","kex":"{kex}"}}"#),
            format!(r#"{{"id":"x","sign_key":"{seed}{public}","kex_key":"{kex}"}}"#),
            format!(r#"{{"SignPriv":"{seed}","SignPub":"{public}","KexPriv":"{kex}","KexPub":"{kex}"}}"#),
            format!(r#"{{"sign":{{"secret":"{seed}","public":"{public}"}},"kex":{{"secret":"{kex}"}}}}"#),
        ];
        for text in good {
            assert_eq!(find_signing_key(&text).as_ref().map(SigningKey::to_bytes), Ok([7; 32]), "{text}");
        }
        let bad = [
            ("rubbish".into(), "not valid JSON"),
            (format!(r#"{{"kex":"{kex}"}}"#), "has 0 secret signing keys"),
            (format!(r#"{{"kex":"{kex}"}}"#), "with such a value are: [kex]"),
            (format!(r#"{{"sign":"{seed}","signing":"{kex}"}}"#), "has 2 secret signing keys"),
            (format!(r#"{{"sign":"{seed}{kex}"}}"#), "does not belong"),
            (format!(r#"{{"sign":"{seed}","sign_pub":"{kex}"}}"#), "does not belong"),
        ];
        for (text, expected) in bad {
            let problem = find_signing_key(&text).expect_err("refused");
            assert!(problem.contains(expected) && !problem.contains(&seed), "{problem}");
        }
    }
}
