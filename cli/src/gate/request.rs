//! Checks the token of a gate request, and parses its room, query options and body.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::extract::Request;
use axum::http::{HeaderMap, HeaderValue, StatusCode, Uri, header};
use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::{Bytes, BytesMut};
use http_body_util::BodyExt;
use percent_encoding::percent_decode_str;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use unibus_proto::code::ErrorCode;
use unibus_proto::limits::BODY_BYTES_MAX;
use unibus_proto::signed::sha256;
use unibus_proto::subject::Subject;

use super::Gate;
use super::config::{Action, Config, Token};
use super::problem::Problem;

/// Base timeout for receiving a request body. It is extended as data arrives, at [`BODY_BYTES_PER_SECOND_MIN`].
const BODY_TIMEOUT: Duration = Duration::from_secs(30);
/// The slowest upload rate, in bytes per second (about 0.5 Mbit/s), that is guaranteed not to time out. A slower upload
/// would occupy the gate's memory for too long.
pub const BODY_BYTES_PER_SECOND_MIN: u64 = 64 << 10;
/// Maximum time that a request waits for memory for its body.
const MEMORY_WAIT_TIMEOUT: Duration = Duration::from_secs(2);
/// Total memory for small request bodies, in KiB.
const SMALL_BODIES_KIB_MAX: usize = 64 << 10;
/// Maximum size of a body that counts as small. Larger bodies use a separate memory pool, so that a few slow webhooks
/// cannot block all other requests.
const SMALL_BODY_BYTES_MAX: usize = 4 << 20;
/// Total memory for large request bodies, in KiB. It holds five webhooks of the maximum size.
const LARGE_BODIES_KIB_MAX: usize = 128 << 10;

impl Gate {
    /// Returns the current configuration, or a 503 error if the configuration file has become unusable.
    pub fn usable_config(&self) -> Result<Arc<Config>, Problem> {
        let config = self.config();
        if config.is_unusable { Err(unusable_file_problem("its configuration file")) } else { Ok(config) }
    }

    /// Authenticates a request, and returns its token. Fails unless the token allows the action `verb` in `room`.
    pub fn authorize(&self, headers: &HeaderMap, verb: Action, room: &Subject) -> Result<Token, Problem> {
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

    /// Authenticates a request by its `Authorization` header, and returns the configured token that matches.
    pub fn token(&self, headers: &HeaderMap) -> Result<Token, Problem> {
        let refused = |found: &str| {
            let message = format!("found {found}, expected the header Authorization: Bearer TOKEN");
            Problem::new(StatusCode::UNAUTHORIZED, ErrorCode::Unauthenticated, message)
                .remedy("to create a token, run `unibusctl gate token NAME` on the gate's machine")
        };
        let config = self.usable_config()?;
        let value = headers.get(header::AUTHORIZATION).ok_or_else(|| refused("no token"))?;
        let token = value
            .to_str()
            .ok()
            .and_then(parse_authorization_secret)
            .ok_or_else(|| refused("another kind of authorization"))?;
        let hash = sha256(token.as_bytes());
        let known = config.token.iter().find(|token| token.sha256 == hash);
        known.cloned().ok_or_else(|| refused("a token that the gate does not know"))
    }
}

/// Returns the 503 error for a request that the gate cannot authenticate because `file` is unusable.
pub fn unusable_file_problem(file: &str) -> Problem {
    let message = format!("the gate cannot use {file}, and refuses requests until that is repaired");
    Problem::new(StatusCode::SERVICE_UNAVAILABLE, ErrorCode::Overloaded, message).remedy("read the gate's log")
}

/// The secret in an `Authorization` header: a bearer token, or the password of Basic authorization.
pub fn parse_authorization_secret(authorization: &str) -> Option<String> {
    let (scheme, value) = authorization.split_once(' ')?;
    if scheme.eq_ignore_ascii_case("bearer") {
        return Some(value.trim().to_owned());
    }
    let pair = BASE64.decode(value.trim()).ok().filter(|_| scheme.eq_ignore_ascii_case("basic"))?;
    Some(std::str::from_utf8(&pair).ok()?.split_once(':')?.1.to_owned())
}

/// Moves the query parameter `token` into an `Authorization` header, for callers that can set only a URL. An existing
/// header takes precedence.
pub async fn move_token_to_header(mut request: Request) -> Request {
    let pairs = || request.uri().query().unwrap_or_default().split('&');
    let is_token = |pair: &&str| pair.split('=').next() == Some("token");
    let Some(pair) = pairs().find(is_token) else { return request };
    let (_, token) = pair.split_once('=').unwrap_or_default();
    // A plus stays a plus here, as secrets in base64 have them.
    let bearer: Vec<u8> = b"Bearer ".iter().copied().chain(percent_decode_str(token)).collect();
    let others: Vec<_> = pairs().filter(|pair| !is_token(pair)).collect();

    if let Ok(uri) = format!("{}?{}", request.uri().path(), others.join("&")).parse() {
        *request.uri_mut() = uri;
    }
    if let Ok(bearer) = HeaderValue::from_bytes(&bearer) {
        request.headers_mut().entry(header::AUTHORIZATION).or_insert(bearer);
    }
    request
}

/// Removes the quotes around an `Idempotency-Key` value. The specification requires them, but most programs omit them.
pub fn strip_quotes(key: &str) -> &str {
    key.strip_prefix('"').and_then(|key| key.strip_suffix('"')).unwrap_or(key)
}

/// The query options of a request.
pub struct QueryOptions(BTreeMap<String, String>);

impl QueryOptions {
    /// Parses the query string of `uri`. Fails if an option occurs twice or is not UTF-8.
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

    /// Removes the query option `name`, and returns its value as parsed by `parse`. `None` if the option is absent.
    pub fn take<T>(&mut self, name: &str, parse: impl FnOnce(&str) -> Result<T, String>) -> Result<Option<T>, Problem> {
        let value = self.0.remove(name).map(|value| parse(&value));
        value.transpose().map_err(|problem| Problem::invalid(format!("option {name:?}: {problem}")))
    }

    /// Removes the option `name`, and parses it as a number within `bounds`.
    pub fn number(&mut self, name: &str, bounds: std::ops::RangeInclusive<u64>) -> Result<Option<u64>, Problem> {
        self.take(name, |text| {
            let number = text.parse().ok().filter(|number| bounds.contains(number));
            number.ok_or_else(|| format!("found {text:?}, expected {} to {}", bounds.start(), bounds.end()))
        })
    }

    /// Removes the boolean option `name`, and returns its value. It is false if absent, and true if given without a
    /// value.
    pub fn flag(&mut self, name: &str) -> Result<bool, Problem> {
        let value = self.take(name, |text| match text {
            "" | "true" | "1" => Ok(true),
            "false" | "0" => Ok(false),
            _ => Err(format!("found {text:?}, expected true or false")),
        });
        Ok(value?.unwrap_or(false))
    }

    /// Fails if the query has an option that the handler did not read, so that a misspelt option is not ignored.
    /// `known` lists the valid names for the error message.
    pub fn finish(self, known: &str) -> Result<(), Problem> {
        match self.0.into_keys().next() {
            Some(name) => Err(Problem::invalid(format!("option {name:?} is not known here, expected {known}"))),
            None => Ok(()),
        }
    }
}

/// Parses a room's subject from a request path.
pub fn parse_subject(text: &str) -> Result<Subject, Problem> {
    text.parse().map_err(|error| Problem::invalid(format!("{error}")))
}

/// Limits the total memory that buffered request bodies use.
pub struct BodyMemory {
    small: Arc<Semaphore>,
    large: Arc<Semaphore>,
}

impl Default for BodyMemory {
    fn default() -> Self {
        Self {
            small: Arc::new(Semaphore::new(SMALL_BODIES_KIB_MAX)),
            large: Arc::new(Semaphore::new(LARGE_BODIES_KIB_MAX)),
        }
    }
}

/// The body of a request, read into memory. Its size counts towards the gate's memory limit until it is dropped.
pub struct BufferedBody {
    /// The content of the body.
    pub bytes: Bytes,
    _memory: OwnedSemaphorePermit,
}

impl BodyMemory {
    /// Reserves memory until the permit is dropped. Fails with 503 if other requests hold it for too long.
    pub async fn reserve(&self, bytes: usize) -> Result<OwnedSemaphorePermit, Problem> {
        let pool = if bytes > SMALL_BODY_BYTES_MAX { &self.large } else { &self.small };
        let kib = (bytes >> 10) as u32 + 1;
        let memory = tokio::time::timeout(MEMORY_WAIT_TIMEOUT, pool.clone().acquire_many_owned(kib)).await;
        memory.ok().and_then(Result::ok).ok_or_else(|| {
            let message = "the gate is buffering too many other requests; nothing was stored";
            Problem::new(StatusCode::SERVICE_UNAVAILABLE, ErrorCode::Overloaded, message)
        })
    }

    /// Reads a body of at most `bytes_max` bytes.
    pub async fn read(&self, headers: &HeaderMap, mut body: Body, bytes_max: usize) -> Result<BufferedBody, Problem> {
        let too_large = |found: String| {
            let message = format!("the body has {found}, but the limit is {bytes_max} bytes");
            Problem::new(StatusCode::PAYLOAD_TOO_LARGE, ErrorCode::Invalid, message)
        };
        let stated_length =
            headers.get(header::CONTENT_LENGTH).and_then(|length| length.to_str().ok()?.parse::<usize>().ok());
        if let Some(stated_length) = stated_length.filter(|stated_length| *stated_length > bytes_max) {
            return Err(too_large(format!("{stated_length} bytes")));
        }
        // A body without a stated length is usually small, and reserves its limit only when it turns out not to be.
        let mut reserved = stated_length.unwrap_or(bytes_max.min(BODY_BYTES_MAX));
        let mut memory = self.reserve(reserved).await?;
        let begun = tokio::time::Instant::now();
        let mut bytes = BytesMut::with_capacity(stated_length.unwrap_or(0));
        loop {
            let allowed = BODY_TIMEOUT + Duration::from_secs(bytes.len() as u64 / BODY_BYTES_PER_SECOND_MIN);
            let late = |_| {
                let message = format!("the body did not arrive within {} s; nothing was stored", allowed.as_secs());
                Problem::new(StatusCode::REQUEST_TIMEOUT, ErrorCode::Invalid, message)
            };
            let Some(frame) = tokio::time::timeout_at(begun + allowed, body.frame()).await.map_err(late)? else {
                break;
            };
            let frame = frame.map_err(|error| Problem::invalid(format!("the body cannot be read: {error}")))?;
            let Ok(data) = frame.into_data() else { continue };
            if bytes.len() + data.len() > bytes_max {
                return Err(too_large("more".into()));
            }
            if bytes.len() + data.len() > reserved {
                reserved = bytes_max;
                memory = self.reserve(reserved).await?;
            }
            bytes.extend_from_slice(&data);
        }
        Ok(BufferedBody { bytes: bytes.freeze(), _memory: memory })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn options(query: &str) -> Result<QueryOptions, Problem> {
        QueryOptions::of(&format!("/rooms/a?{query}").parse().unwrap())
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
    async fn a_token_comes_as_bearer_as_password_or_as_option() {
        assert_eq!(parse_authorization_secret("bearer  a:b ").as_deref(), Some("a:b"));
        assert_eq!(
            parse_authorization_secret(&format!("Basic {}", BASE64.encode("drone:a:b"))).as_deref(),
            Some("a:b")
        );
        assert_eq!(parse_authorization_secret(&format!("Digest {}", BASE64.encode("drone:a"))), None);

        let request = Request::builder().uri("/rooms/a?last=1&token=a+b%3D&wait=1s").body(Body::empty()).unwrap();
        let request = move_token_to_header(request).await;
        assert_eq!(request.uri(), "/rooms/a?last=1&wait=1s");
        assert_eq!(request.headers()[header::AUTHORIZATION], "Bearer a+b=");
    }

    #[tokio::test]
    async fn a_body_is_refused_by_its_length_and_by_its_bytes() {
        let (memory, mut headers) = (BodyMemory::default(), HeaderMap::new());
        let read = memory.read(&headers, Body::from("12345"), 5).await;
        assert_eq!(read.map(|held| held.bytes).unwrap(), "12345");
        let problem = memory.read(&headers, Body::from("123456"), 5).await.err().unwrap();
        assert!(problem.to_json()["message"].as_str().unwrap().contains("but the limit is 5 bytes"));
        headers.insert(header::CONTENT_LENGTH, 6.into());
        assert!(memory.read(&headers, Body::from("1"), 5).await.is_err());
        assert_eq!(memory.small.available_permits(), SMALL_BODIES_KIB_MAX);
    }
}
