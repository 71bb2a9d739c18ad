//! Parts of a request: token, room, options and body.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::http::{HeaderMap, StatusCode, Uri, header};
use bytes::{Bytes, BytesMut};
use http_body_util::BodyExt;
use percent_encoding::percent_decode_str;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use unibus_proto::code::ErrorCode;
use unibus_proto::signed::sha256;
use unibus_proto::subject::Subject;

use super::Gate;
use super::config::{Token, Verb};
use super::problem::Problem;

/// Longest time for receiving a body.
const BODY_PATIENCE: Duration = Duration::from_secs(30);
/// A body that arrives at this rate, half of 1 Mbit/s, is never late. A slower one would hold its memory for too long.
const BODY_BYTES_PER_SECOND_MIN: u64 = 64 << 10;
/// Longest wait of a body for memory that others use.
const MEMORY_PATIENCE: Duration = Duration::from_secs(2);
/// Bodies that are in memory at a time, in KiB.
const BODIES_KIB_MAX: usize = 64 << 10;

impl Gate {
    /// The token of a request, if it allows the action.
    pub fn authorize(&self, headers: &HeaderMap, verb: Verb, room: &Subject) -> Result<Token, Problem> {
        let token = self.token(headers)?;
        if token.allows(verb, room) {
            return Ok(token);
        }
        let message = format!("{} {room}: token {:?} does not allow it", verb.as_str(), token.name);
        Err(Problem::new(StatusCode::FORBIDDEN, ErrorCode::Forbidden, message).remedy(format!(
            "in the gate's configuration file, add a filter that matches {room} to the token's `{}` list",
            verb.as_str()
        )))
    }

    /// The token of a request.
    pub fn token(&self, headers: &HeaderMap) -> Result<Token, Problem> {
        let refused = |found: &str| {
            let message = format!("found {found}, expected the header Authorization: Bearer TOKEN");
            Problem::new(StatusCode::UNAUTHORIZED, ErrorCode::Unauthenticated, message)
                .remedy("to create a token, run `unibusctl gate token NAME` on the gate's machine")
        };
        let value = headers.get(header::AUTHORIZATION).ok_or_else(|| refused("no token"))?;
        let (scheme, token) = value.to_str().ok().and_then(|value| value.split_once(' ')).unwrap_or_default();
        if !scheme.eq_ignore_ascii_case("bearer") {
            return Err(refused("another kind of authorization"));
        }
        let hash = sha256(token.trim().as_bytes());
        let config = self.config();
        let known = config.token.iter().find(|token| token.sha256 == hash);
        known.cloned().ok_or_else(|| refused("a token that the gate does not know"))
    }
}

/// The query options of a request.
pub struct Options(BTreeMap<String, String>);

impl Options {
    /// Parses them.
    pub fn of(uri: &Uri) -> Result<Self, Problem> {
        let mut options = BTreeMap::new();
        for pair in uri.query().unwrap_or_default().split('&').filter(|pair| !pair.is_empty()) {
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            let plain = |text: &str| {
                let text = text.replace('+', " ");
                let decoded = percent_decode_str(&text).decode_utf8().map(|text| text.into_owned());
                decoded.map_err(|_| Problem::invalid(format!("option {name:?}: found bytes that are not UTF-8")))
            };
            if options.insert(plain(name)?, plain(value)?).is_some() {
                return Err(Problem::invalid(format!("option {name:?}: found it twice, expected it once")));
            }
        }
        Ok(Self(options))
    }

    /// Removes an option and parses it.
    pub fn take<T>(&mut self, name: &str, parse: impl FnOnce(&str) -> Result<T, String>) -> Result<Option<T>, Problem> {
        let value = self.0.remove(name).map(|value| parse(&value));
        value.transpose().map_err(|problem| Problem::invalid(format!("option {name:?}: {problem}")))
    }

    /// Removes an option with a number within bounds.
    pub fn number(&mut self, name: &str, bounds: std::ops::RangeInclusive<u64>) -> Result<Option<u64>, Problem> {
        self.take(name, |text| {
            let number = text.parse().ok().filter(|number| bounds.contains(number));
            number.ok_or_else(|| format!("found {text:?}, expected {} to {}", bounds.start(), bounds.end()))
        })
    }

    /// Removes an option that is a flag: no value, `true` or `false`.
    pub fn flag(&mut self, name: &str) -> Result<bool, Problem> {
        let value = self.take(name, |text| match text {
            "" | "true" | "1" => Ok(true),
            "false" | "0" => Ok(false),
            _ => Err(format!("found {text:?}, expected true or false")),
        });
        Ok(value?.unwrap_or(false))
    }

    /// Refuses unknown options, so that a misspelt one is not ignored.
    pub fn finish(self, known: &str) -> Result<(), Problem> {
        match self.0.into_keys().next() {
            Some(name) => Err(Problem::invalid(format!("option {name:?} is not known here, expected {known}"))),
            None => Ok(()),
        }
    }
}

/// The room that a path names.
pub fn subject(text: &str) -> Result<Subject, Problem> {
    text.parse().map_err(|error| Problem::invalid(format!("{error}")))
}

/// Memory for the bodies of requests.
#[derive(Clone)]
pub struct Memory(Arc<Semaphore>);

impl Default for Memory {
    fn default() -> Self {
        Self(Arc::new(Semaphore::new(BODIES_KIB_MAX)))
    }
}

/// The body of a request. It counts against the gate's memory until it is dropped.
pub struct Held {
    /// The bytes.
    pub bytes: Bytes,
    _memory: OwnedSemaphorePermit,
}

impl Memory {
    /// Reads a body of at most `bytes_max` bytes.
    pub async fn read(&self, headers: &HeaderMap, mut body: Body, bytes_max: usize) -> Result<Held, Problem> {
        let too_large = |found: String| {
            let message = format!("the body has {found}, but the limit is {bytes_max} bytes");
            Problem::new(StatusCode::PAYLOAD_TOO_LARGE, ErrorCode::Invalid, message)
        };
        let told = headers.get(header::CONTENT_LENGTH).and_then(|length| length.to_str().ok()?.parse::<usize>().ok());
        if let Some(told) = told.filter(|told| *told > bytes_max) {
            return Err(too_large(format!("{told} bytes")));
        }
        // A body without a stated length may reach the limit.
        let kib = (told.unwrap_or(bytes_max) >> 10) as u32 + 1;
        let memory = tokio::time::timeout(MEMORY_PATIENCE, self.0.clone().acquire_many_owned(kib)).await;
        let Ok(Ok(memory)) = memory else {
            let message = "the gate is buffering too many other requests; nothing was read";
            return Err(Problem::new(StatusCode::SERVICE_UNAVAILABLE, ErrorCode::Overloaded, message));
        };
        let begun = tokio::time::Instant::now();
        let mut bytes = BytesMut::with_capacity(told.unwrap_or(0));
        loop {
            let allowed = BODY_PATIENCE + Duration::from_secs(bytes.len() as u64 / BODY_BYTES_PER_SECOND_MIN);
            let late = |_| {
                let message = format!("the body did not arrive within {} s; nothing was stored", allowed.as_secs());
                Problem::new(StatusCode::REQUEST_TIMEOUT, ErrorCode::Invalid, message)
            };
            let Some(frame) = tokio::time::timeout_at(begun + allowed, body.frame()).await.map_err(late)? else {
                break;
            };
            let frame = frame.map_err(|error| Problem::invalid(format!("the body was interrupted: {error}")))?;
            let Ok(data) = frame.into_data() else { continue };
            if bytes.len() + data.len() > bytes_max {
                return Err(too_large("more".into()));
            }
            bytes.extend_from_slice(&data);
        }
        Ok(Held { bytes: bytes.freeze(), _memory: memory })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn options(query: &str) -> Result<Options, Problem> {
        Options::of(&format!("/rooms/a?{query}").parse().unwrap())
    }

    #[test]
    fn options_are_taken_once_and_none_is_passed_over() {
        let mut found = options("from=earliest&wait=5%73&lines").unwrap();
        assert_eq!(found.take("wait", |text| Ok(text.to_owned())).unwrap().as_deref(), Some("5s"));
        assert!(found.flag("lines").unwrap() && !found.flag("lines").unwrap());
        let problem = found.finish("wait, lines").unwrap_err().to_json();
        assert!(problem["message"].as_str().unwrap().contains("\"from\" is not known here"), "{problem}");
        assert!(options("a=1&a=2").is_err() && options("a=%ff").is_err());
        assert!(options("limit=0").unwrap().number("limit", 1..=5).is_err());
        assert!(options("lines=maybe").unwrap().flag("lines").is_err());
    }

    #[tokio::test]
    async fn a_body_is_refused_by_its_length_and_by_its_bytes() {
        let (memory, mut headers) = (Memory::default(), HeaderMap::new());
        let read = memory.read(&headers, Body::from("12345"), 5).await;
        assert_eq!(read.map(|held| held.bytes).unwrap(), "12345");
        let problem = memory.read(&headers, Body::from("123456"), 5).await.err().unwrap();
        assert!(problem.to_json()["message"].as_str().unwrap().contains("but the limit is 5 bytes"));
        headers.insert(header::CONTENT_LENGTH, 6.into());
        assert!(memory.read(&headers, Body::from("1"), 5).await.is_err());
        assert_eq!(memory.0.available_permits(), BODIES_KIB_MAX);
    }
}
