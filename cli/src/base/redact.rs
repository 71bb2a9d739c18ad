//! Redacts anything that looks like a secret from text that is about to be printed or shared.

use std::sync::LazyLock;

use regex_lite::{Captures, Regex};
use unibus_host::files::{InvitationToken, holds_secret};

/// The text that replaces a redacted secret.
const REDACTION_MARK: &str = "[removed]";

/// Matches a PEM private key, even if its end marker is missing.
static PEM_PRIVATE_KEY: LazyLock<Regex> = LazyLock::new(|| {
    compile_regex(r"(?s)-----BEGIN [A-Z ]*PRIVATE KEY-----.*?(?:-----END [A-Z ]*PRIVATE KEY-----|\z)")
});
/// Matches a value whose name suggests a secret, as in `password=x`, `"user_key": "x"` or `Authorization: Bearer x`.
static NAMED_SECRET: LazyLock<Regex> = LazyLock::new(|| {
    compile_regex(concat!(
        r#"(?i)((?:[\w.-]*(?:passphrase|password|passwd|secret|token|private|api[-_]?key|(?:user|device|curve25519)_key)"#,
        r#"[\w.-]*|authorization|cookie)["']?\s*[=:]\s*)(?:(?:bearer|basic|unibus)\s+)?("[^"]*"|'[^']*'|[^\s,;&"']+)"#
    ))
});
/// Matches a token that follows an authorization scheme such as `Bearer`.
static AUTH_TOKEN: LazyLock<Regex> =
    LazyLock::new(|| compile_regex(r"\b(Bearer|Basic|Unibus)\s+[A-Za-z0-9+/=_.-]{8,}"));
/// Matches the user name and password in a URL.
static URL_CREDENTIALS: LazyLock<Regex> = LazyLock::new(|| compile_regex(r"://[^/\s@]+@"));
/// Matches a long run of characters that may be an encoded key. A 32-byte key has 43 base64 characters, or 64
/// hexadecimal digits.
static ENCODED_KEY: LazyLock<Regex> = LazyLock::new(|| compile_regex(r"[A-Za-z0-9+/_-]{40,}={0,2}"));
/// Matches a key that is written in groups of four characters, the form in which people copy keys.
static GROUPED_KEY: LazyLock<Regex> = LazyLock::new(|| compile_regex(r"\b(?:[A-Za-z0-9]{4}[ -]){7,}[A-Za-z0-9]{4}\b"));

fn compile_regex(text: &str) -> Regex {
    Regex::new(text).expect("a valid pattern")
}

/// Returns `text` with private keys, tokens, passwords and anything else that may be a key redacted. Ids of 16 bytes
/// are kept.
pub fn redact(text: &str) -> String {
    let text = PEM_PRIVATE_KEY.replace_all(text, REDACTION_MARK);
    let text = NAMED_SECRET.replace_all(&text, |found: &Captures<'_>| format!("{}{REDACTION_MARK}", &found[1]));
    let text = AUTH_TOKEN.replace_all(&text, |found: &Captures<'_>| format!("{} {REDACTION_MARK}", &found[1]));
    let text = URL_CREDENTIALS.replace_all(&text, format!("://{REDACTION_MARK}@"));
    let text = ENCODED_KEY.replace_all(&text, |found: &Captures<'_>| redact_if_key(&found[0]));
    let text = GROUPED_KEY.replace_all(&text, |found: &Captures<'_>| redact_if_key(&found[0]));
    text.into_owned()
}

/// Returns whether `text` contains a credential bundle, an identity, an invitation token or a private key.
pub fn is_credential(text: &str) -> bool {
    holds_secret(text) || text.contains(InvitationToken::PREFIX) || text.contains("PRIVATE KEY-----")
}

/// Redacts from `text` all credentials that occur in this process's arguments or environment. A user may have passed
/// one by mistake where a name or a path was expected.
pub fn without_own_credentials(mut text: String) -> String {
    let given = std::env::args_os().chain(std::env::vars_os().map(|(_, value)| value));
    for given in given.filter_map(|given| given.into_string().ok()).filter(|given| is_credential(given)) {
        let value = given.split_once('=').map(|(_, value)| value).filter(|value| is_credential(value));
        let secret = value.unwrap_or(&given).trim();
        // An error message may quote the secret, and JSON then escapes that message once more.
        let escape = |text: &String| Some(text.escape_debug().to_string());
        for form in std::iter::successors(Some(secret.to_owned()), escape).take(3) {
            text = text.replace(&form, REDACTION_MARK);
        }
    }
    text
}

/// Returns the redaction mark if `found` looks like a key, and otherwise `found` itself. Unlike keys, words and paths
/// have one letter case and few digits.
fn redact_if_key(found: &str) -> String {
    let count = |is: fn(&char) -> bool| found.chars().filter(is).count();
    let (upper, lower, digits) =
        (count(char::is_ascii_uppercase), count(char::is_ascii_lowercase), count(char::is_ascii_digit));
    let is_hex = found.chars().filter(char::is_ascii_hexdigit).count() >= 64 && digits > 8;
    let is_mixed = [upper, lower, digits].iter().filter(|&&count| count >= 3).count() >= 2 && digits > 0;
    if is_hex || is_mixed { REDACTION_MARK.into() } else { found.into() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secrets_are_removed_in_every_form_that_they_take() {
        let base64 = "h2Xp0qv5kXb1z/9N+0mJr8tLw3yZcA7dQfG4sUoE1iY=";
        let cases = [
            ("a -----BEGIN PRIVATE KEY-----\nMC4CAQAw\n-----END PRIVATE KEY----- b".into(), "MC4CAQAw"),
            ("-----BEGIN EC PRIVATE KEY-----\nMC4CAQAw\nand no end".into(), "MC4CAQAw"),
            ("connect password=hunter2 now".into(), "hunter2"),
            (r#"{"user_key": "5f5f", "x": 1}"#.into(), "5f5f"),
            ("UNIBUS_PASSPHRASE='correct horse'".into(), "horse"),
            ("Authorization: Bearer abc.def".into(), "abc.def"),
            ("sent Unibus CgQIARIEdGVzdA== to n1".into(), "CgQIARIEdGVzdA"),
            ("POST https://bob:pw@example.org/x?token=4711".into(), "pw"),
            ("GET /x?token=4711&y=1".into(), "4711"),
            (format!("the key {base64} was read"), &base64[..20]),
            (format!("key {}", "0a1b2c3d".repeat(8)), "0a1b2c3d"),
            ("recovery EsTc 7hPq 9vLm 2KdW xY4b Qn8R tZ3g 5jFa 6uHe".into(), "7hPq"),
        ];
        for (text, secret) in cases {
            let text: String = text;
            let left = redact(&text);
            assert!(!left.contains(secret) && left.contains(REDACTION_MARK), "{text:?}: {left:?}");
        }
    }

    #[test]
    fn what_helps_to_understand_a_log_stays() {
        for line in [
            "2026-12-24T01:37:57.693Z  INFO unibus_broker::node: node n1 is ready group=s1 term=3",
            "read /work/builds/release/target/debug/deps/unibus-node-configuration.toml",
            "cluster 5251d88de4b57c036649e19d34669ed9: node 3 at 10.0.0.3:7400 is unreachable",
            "tls.client_key client.key",
            "INFO starting node=1 name=n1 cluster=5251d88de4b57c036649e19d34669ed9 data=/var/lib/unibus",
            "this will have been done when they last said that",
        ] {
            assert_eq!(redact(line), line);
        }
    }
}
