//! Subjects name rooms (`agent.scout.in`); filters select subjects (`agent.*.in`, `audit.>`).

use std::fmt;
use std::str::FromStr;

use crate::limits::{SUBJECT_BYTES_MAX, SUBJECT_TOKENS_MAX};

/// The error for a text that is not a valid subject or filter.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{what} {found:?}: {problem}")]
pub struct InvalidSubject {
    /// What the text was parsed as: "subject" or "filter".
    pub what: &'static str,
    /// The given text, cut to 80 characters.
    pub found: String,
    /// Description of the problem and of the allowed form.
    pub problem: &'static str,
}

/// The name of a room: tokens of `A-Z a-z 0-9 _ -` joined by dots; 1 to 16 tokens, at most 255 bytes.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Subject(Box<str>);

/// A pattern that matches subjects: `*` matches one token, and a final `>` matches one or more.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SubjectFilter(Box<str>);

impl Subject {
    /// Returns the subject as a string.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl SubjectFilter {
    /// Returns the filter as a string.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns the single subject that the filter matches, or `None` if the filter has a wildcard.
    pub fn as_subject(&self) -> Option<Subject> {
        self.0.parse().ok()
    }

    /// Returns whether this filter matches every subject that `other` matches.
    pub fn covers(&self, other: &Self) -> bool {
        let mut wanted = self.0.split('.');
        let mut tokens = other.0.split('.');
        loop {
            match (wanted.next(), tokens.next()) {
                (None, None) | (Some(">"), Some(_)) => return true,
                (Some("*"), Some(token)) if token != ">" => {}
                (Some(want), Some(token)) if want == token => {}
                _ => return false,
            }
        }
    }

    /// Returns whether some subject matches both this filter and `other`.
    pub fn overlaps(&self, other: &Self) -> bool {
        for pair in self.0.split('.').zip(other.0.split('.')) {
            match pair {
                (">", _) | (_, ">") => return true,
                ("*", _) | (_, "*") => {}
                (one, other) if one == other => {}
                _ => return false,
            }
        }
        self.0.split('.').count() == other.0.split('.').count()
    }

    /// Returns whether this filter matches `subject`.
    pub fn matches(&self, subject: &Subject) -> bool {
        matches(&self.0, &subject.0)
    }
}

/// Like [`SubjectFilter::matches`], for texts that were checked before they were stored.
pub fn matches(filter: &str, subject: &str) -> bool {
    let mut wanted = filter.split('.');
    let mut tokens = subject.split('.');
    loop {
        match (wanted.next(), tokens.next()) {
            (None, None) => return true,
            (Some(">"), Some(_)) => return true,
            (Some("*"), Some(_)) => {}
            (Some(want), Some(token)) if want == token => {}
            _ => return false,
        }
    }
}

impl FromStr for Subject {
    type Err = InvalidSubject;

    fn from_str(text: &str) -> Result<Self, InvalidSubject> {
        validate_tokens(text, "subject", |token, _| is_literal_token(token))?;
        Ok(Self(text.into()))
    }
}

impl FromStr for SubjectFilter {
    type Err = InvalidSubject;

    fn from_str(text: &str) -> Result<Self, InvalidSubject> {
        validate_tokens(text, "filter", |token, last| {
            is_literal_token(token) || token == "*" || (token == ">" && last)
        })?;
        Ok(Self(text.into()))
    }
}

impl fmt::Display for Subject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl fmt::Display for SubjectFilter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

fn is_literal_token(token: &str) -> bool {
    !token.is_empty() && token.bytes().all(|b| b.is_ascii_alphanumeric() || matches!(b, b'_' | b'-'))
}

fn validate_tokens(text: &str, what: &'static str, allowed: impl Fn(&str, bool) -> bool) -> Result<(), InvalidSubject> {
    let invalid = |problem| Err(InvalidSubject { what, found: text.chars().take(80).collect(), problem });
    if text.is_empty() {
        return invalid("empty; write tokens of A-Z a-z 0-9 _ - joined by dots");
    }
    if text.len() > SUBJECT_BYTES_MAX {
        return invalid("longer than 255 bytes");
    }
    let count = text.split('.').count();
    if count > SUBJECT_TOKENS_MAX {
        return invalid("more than 16 tokens");
    }
    for (at, token) in text.split('.').enumerate() {
        if !allowed(token, at + 1 == count) {
            return invalid(match (token, what) {
                ("", _) => "a token is empty: no leading, trailing or double dots",
                ("*" | ">", "subject") => "a room's subject has no wildcard",
                (">", _) => "'>' stands only at the end",
                _ => "a token has a character other than A-Z a-z 0-9 _ -",
            });
        }
    }
    Ok(())
}
