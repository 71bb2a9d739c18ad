//! `POST /hooks/NAME`: incoming webhooks of forges, CI servers and monitoring. The signature is verified before
//! anything is stored, and a repeated delivery is stored once.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::{Path, Request, State};
use axum::http::{HeaderMap, StatusCode};
use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::Bytes;
use ring::{digest, hmac};
use serde::Deserialize;
use serde_json::json;
use unibus_client::{Message, in_same_trace};
use unibus_proto::code::ErrorCode;
use unibus_proto::limits::BODY_BYTES_MAX;
use unibus_proto::signed::sha256;
use unibus_proto::subject::Subject;
use unibus_proto::v1::{Header, RoomRetention};

use super::Gate;
use super::config;
use super::contents::FileCache;
use super::encoding::{Encoding, gunzip};
use super::problem::Problem;
use super::publish::{VIA_HEADER, scope_key_to_token};
use super::request::{
    BODY_BYTES_PER_SECOND_MIN, BufferedBody, parse_authorization_secret, strip_quotes, unusable_file_problem,
};
use super::routes::{HandlerResult, json_response_with_schema};
use super::secret::{Secret, standard_webhooks_signed_bytes};
use crate::base::exit::Failure;
use crate::base::time::{format_duration, now_ms, rfc3339};
use crate::operations::open_rooms::once::IdempotencyKey;
use crate::operations::open_rooms::writer::Published;
use crate::session::{During, publisher_on};

/// Maximum size of an incoming webhook's body, in bytes. GitHub sends up to 25 MB.
const DELIVERY_BYTES_MAX: usize = 25 << 20;
/// Extra time that storing an incoming webhook gets beyond the gate's retry time (`patience`). It lets the cluster's
/// error arrive before the gate's own, less specific timeout.
const DELIVERY_TIMEOUT_MARGIN: Duration = Duration::from_millis(500);
/// The name of the message header that holds the event name of a stored webhook request.
pub const EVENT_HEADER: &str = "event";
const JSON: &str = "application/json";
/// Maximum difference between a delivery's signed timestamp and the gate's clock, in milliseconds. An older delivery is
/// rejected as a replay.
const CLOCK_SKEW_MS_MAX: u64 = 5 * 60_000;

/// The settings of an incoming webhook.
#[derive(Clone, Debug, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Hook {
    /// The name of the hook, as in the path `/hooks/NAME`.
    pub name: String,
    /// The scheme with which the sender authenticates its deliveries.
    pub kind: Kind,
    /// The room in which the requests to this webhook are stored as messages.
    #[serde(deserialize_with = "config::parsed")]
    pub room: Subject,
    /// The file with the secret that the gate shares with the sender.
    pub secret_file: PathBuf,
    /// The secret that was read from `secret_file`. `None` while that file is unusable.
    #[serde(skip)]
    pub secret: Option<Secret>,
    /// The rule by which the gate recognises a repeated delivery.
    #[serde(default)]
    pub deduplicate: Deduplicate,
}

impl Hook {
    /// Returns `hook/NAME`, the value of the header [`VIA_HEADER`] in the messages that this webhook stores.
    pub fn via(&self) -> String {
        format!("hook/{}", self.name)
    }

    /// Reads the secret from `secret_file`, whose path is relative to `dir`.
    pub fn load_secret(&self, dir: &std::path::Path, contents: &mut FileCache) -> Result<Secret, Failure> {
        let path = dir.join(&self.secret_file);
        match self.kind {
            Kind::Standard | Kind::Gitlab => Secret::load_for_standard_webhooks(&path, contents),
            Kind::Github | Kind::Forgejo | Kind::Drone | Kind::Token => Secret::load(&path, contents),
        }
    }
}

/// Which parts of two webhook deliveries must be equal for the second to count as a duplicate.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Deduplicate {
    /// Compares both the delivery id and the body. Neither is enough alone, because Git hosting services may send the
    /// same body, and some the same id, for different events.
    #[default]
    #[serde(rename = "id+body")]
    IdAndBody,
    /// Compares only the body. Git hosting services do not sign the delivery id, so only this rule catches a request
    /// that is replayed under another id.
    Body,
    /// Compares only the delivery id.
    Id,
}

/// The scheme with which the sender of a webhook proves that it knows the shared secret.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Kind {
    /// An HMAC of the body in the header `X-Hub-Signature-256`.
    Github,
    /// An HMAC of the body in the header `X-Forgejo-Signature` or `X-Gitea-Signature`.
    #[serde(alias = "gitea")]
    Forgejo,
    /// The secret itself in the header `X-Gitlab-Token`, or a signature as defined by Standard Webhooks.
    Gitlab,
    /// An HTTP signature over the headers `Date` and `Digest`.
    Drone,
    /// A signature as defined by Standard Webhooks, which the gate's own forwards also use.
    Standard,
    /// The secret itself, sent as a bearer token or a password. Alertmanager, CI plugins and scripts use this.
    #[serde(alias = "alertmanager", alias = "woodpecker")]
    Token,
}

fn first_header<'a>(headers: &'a HeaderMap, names: &[&str]) -> Option<&'a str> {
    names.iter().find_map(|name| std::str::from_utf8(headers.get(*name)?.as_bytes()).ok())
}

/// Verifies incoming deliveries with a hook's signature scheme and secret.
struct DeliveryVerifier<'a> {
    kind: Kind,
    secret: &'a Secret,
}

/// The body and content type of a webhook delivery whose signature has been verified.
#[derive(Debug, PartialEq)]
struct Payload {
    body: Bytes,
    content_type: Option<String>,
}

impl DeliveryVerifier<'_> {
    /// Returns the value of the header that carries the signature or token, or `None` if that header is missing.
    fn signature_header<'a>(&self, headers: &'a HeaderMap) -> Option<&'a str> {
        match self.kind {
            Kind::Github => first_header(headers, &["x-hub-signature-256"]),
            Kind::Forgejo => first_header(headers, &["x-forgejo-signature", "x-gitea-signature"]),
            Kind::Gitlab => first_header(headers, &["webhook-signature", "x-gitlab-token"]),
            Kind::Drone => first_header(headers, &["signature", "authorization"]),
            Kind::Standard => first_header(headers, &["webhook-signature"]),
            Kind::Token => first_header(headers, &["authorization"]),
        }
    }

    /// Returns whether the request's signature or token proves that its sender knows the secret. The body is not
    /// parsed.
    fn is_genuine(&self, headers: &HeaderMap, body: &[u8], now_ms: u64) -> bool {
        let Some(proof) = self.signature_header(headers) else { return false };
        let hexadecimal =
            |text: &str| hex::decode(text).is_ok_and(|signature| self.secret.has_signed(body, &signature));
        match self.kind {
            Kind::Github => proof.strip_prefix("sha256=").is_some_and(hexadecimal),
            Kind::Forgejo => hexadecimal(proof),
            Kind::Gitlab if !headers.contains_key("webhook-signature") => self.secret.matches_text(proof),
            Kind::Gitlab | Kind::Standard => self.has_valid_standard_signature(headers, proof, body, now_ms),
            Kind::Drone => self.has_valid_http_signature(headers, proof, body, now_ms),
            Kind::Token => parse_authorization_secret(proof).is_some_and(|token| self.secret.matches_text(&token)),
        }
    }

    /// Returns whether a delivery is authentic. `sent` is its body as it was sent. The signature of a form may cover the
    /// form (GitHub) or the JSON in it (Gitea).
    fn verify(&self, headers: &HeaderMap, sent: &[u8], now_ms: u64) -> bool {
        self.is_genuine(headers, sent, now_ms)
            || self.json_in_form(headers, sent).is_some_and(|json| self.is_genuine(headers, &json, now_ms))
    }

    /// Returns what is stored of a delivery whose decompressed body is `content`. Any form other than a forge's is
    /// stored whole, and its content type tells readers how to parse it.
    fn payload(&self, headers: &HeaderMap, content: &Bytes) -> Payload {
        match self.json_in_form(headers, content) {
            Some(json) => Payload { body: json.into(), content_type: Some(JSON.into()) },
            None => {
                let content_type = first_header(headers, &["content-type"]).map(truncate_header);
                Payload { body: content.clone(), content_type }
            }
        }
    }

    /// Returns the JSON that GitHub or Gitea has sent inside an HTML form, or `None` for any other body.
    fn json_in_form(&self, headers: &HeaderMap, body: &[u8]) -> Option<Vec<u8>> {
        let content_type = first_header(headers, &["content-type"]);
        let is_form = content_type.is_some_and(|kind| kind.starts_with("application/x-www-form-urlencoded"));
        let is_forge = matches!(self.kind, Kind::Github | Kind::Forgejo);
        if !(is_form && is_forge && body.starts_with(b"payload=")) {
            return None;
        }
        form_urlencoded::parse(body).next().map(|(_, json)| json.into_owned().into_bytes())
    }

    fn has_valid_standard_signature(&self, headers: &HeaderMap, proof: &str, body: &[u8], now_ms: u64) -> bool {
        let (Some(id), Some(seconds)) =
            (first_header(headers, &["webhook-id"]), first_header(headers, &["webhook-timestamp"]))
        else {
            return false;
        };
        let is_fresh = seconds
            .parse()
            .is_ok_and(|seconds: u64| seconds.saturating_mul(1_000).abs_diff(now_ms) < CLOCK_SKEW_MS_MAX);
        let (secret, content) =
            (self.secret.standard_webhooks_key(), standard_webhooks_signed_bytes(id, seconds, body));
        let signatures = proof.split(' ').filter_map(|signature| BASE64.decode(signature.strip_prefix("v1,")?).ok());
        is_fresh && secret.has_signed_any(&content, signatures)
    }

    /// Verifies an HTTP signature of the form `keyId="hmac-key",algorithm="hmac-sha256",headers="date
    /// digest",signature="..."`.
    fn has_valid_http_signature(&self, headers: &HeaderMap, proof: &str, body: &[u8], now_ms: u64) -> bool {
        let field = |name: &str| {
            let fields = proof.strip_prefix("Signature ").unwrap_or(proof).split(',');
            let mut named = fields.filter_map(|field| field.trim().split_once('='));
            named.find(|(field, _)| *field == name).map(|(_, value)| value.trim_matches('"'))
        };
        let (Some(date), Some(digested)) = (first_header(headers, &["date"]), first_header(headers, &["digest"]))
        else {
            return false;
        };
        let sum = format!("SHA-256={}", BASE64.encode(digest::digest(&digest::SHA256, body)));
        let signature = field("signature").and_then(|text| BASE64.decode(text).ok()).unwrap_or_default();
        let is_fresh = jiff::fmt::rfc2822::parse(date)
            .is_ok_and(|date| (date.timestamp().as_millisecond().max(0) as u64).abs_diff(now_ms) < CLOCK_SKEW_MS_MAX);
        let content = format!("date: {date}\ndigest: {digested}");
        field("headers") == Some("date digest")
            && self.secret.has_signed(content.as_bytes(), &signature)
            && digested == sum
            && is_fresh
    }

    /// Returns the id that the webhook's sender has given this delivery in its headers, if any.
    fn id(&self, headers: &HeaderMap) -> Option<String> {
        let named = |names: &[&str]| {
            first_header(headers, names).map(strip_quotes).filter(|id| !id.is_empty()).map(str::to_owned)
        };
        match self.kind {
            Kind::Github => named(&["x-github-delivery"]),
            Kind::Forgejo => named(&["x-forgejo-delivery", "x-gitea-delivery"]),
            Kind::Gitlab => named(&["webhook-id", "idempotency-key", "x-gitlab-event-uuid"]),
            Kind::Standard => named(&["webhook-id"]),
            Kind::Drone => named(&["digest"]).zip(named(&["date"])).map(|(digest, date)| format!("{date} {digest}")),
            Kind::Token => named(&["idempotency-key"]),
        }
    }

    /// Returns the idempotency key of a delivery, or `None` if the delivery is not deduplicated.
    ///
    /// Readers get the key as the message's id. The HMAC of the body is a forge's signature, with which they could replay
    /// the delivery, so the key has only its hash.
    fn key(&self, rule: Deduplicate, headers: &HeaderMap, body: &[u8]) -> Option<String> {
        self.key_with(rule, headers, || hex::encode(sha256(self.secret.sign(body).as_ref())))
    }

    /// Like [`key`](Self::key), where `digest` returns the text that stands for the body.
    fn key_with(&self, rule: Deduplicate, headers: &HeaderMap, digest: impl FnOnce() -> String) -> Option<String> {
        match (rule, self.id(headers)) {
            (Deduplicate::IdAndBody, Some(id)) => Some(format!("{id} {}", digest())),
            (Deduplicate::Id, Some(id)) => Some(id),
            (Deduplicate::Body, _) => Some(digest()),
            // A forge always sends an id, so a delivery without one is a replay.
            (_, None) => matches!(self.kind, Kind::Github | Kind::Forgejo).then(digest),
        }
    }
}

/// A verified webhook delivery that is ready to be stored in its room.
struct Delivery {
    room: Subject,
    key: Option<IdempotencyKey>,
    headers: Vec<Header>,
    payload: Payload,
    _memory: BufferedBody,
}

/// Handles `POST /hooks/NAME`: verifies the delivery and stores it. A refused delivery is logged and counted.
pub async fn handle_delivery(
    State(gate): State<Arc<Gate>>,
    Path(name): Path<String>,
    request: Request,
) -> HandlerResult {
    let delivery = match read_verified_delivery(&gate, &name, request).await {
        Ok(delivery) => delivery,
        Err(problem) => return Err(report_refused_delivery(&gate, &name, problem)),
    };
    let subject = delivery.room.clone();
    let transfer = Duration::from_secs(delivery.payload.body.len() as u64 / BODY_BYTES_PER_SECOND_MIN);
    let limit = gate.patience + DELIVERY_TIMEOUT_MARGIN + transfer;

    // GitHub hangs up after 10 s and never repeats a delivery, so storing must not end with the connection.
    let storing = tokio::spawn(in_same_trace(async move {
        let stored = store_delivery(&gate, delivery)
            .await
            .map_err(|failure| report_refused_delivery(&gate, &name, failure.into()))?;
        gate.metrics.count_delivery(&name, if stored.first.duplicate { "duplicate" } else { "stored" });
        Ok::<_, Problem>(stored)
    }));
    let Ok(Ok(stored)) = tokio::time::timeout(limit, storing).await else {
        let message = format!("publish to {subject}: the cluster gave no answer within {}", format_duration(limit));
        return Err(Problem::new(StatusCode::GATEWAY_TIMEOUT, ErrorCode::OutcomeUnknown, message));
    };
    let stored = stored?;
    let value = json!({
        "subject": subject.as_str(),
        "sequence": Some(stored.first.sequence.0).filter(|sequence| *sequence > 0),
        "time": rfc3339(stored.first.time_ms),
        "duplicate": stored.first.duplicate,
    });
    Ok(json_response_with_schema("stored", stored.with_content(value)))
}

/// Logs and counts a delivery that was not stored, and returns the error to send to its sender.
fn report_refused_delivery(gate: &Gate, name: &str, problem: Problem) -> Problem {
    // Senders of webhooks take 410 as the end of the hook, but its room may be created again.
    let problem =
        if problem.status() == StatusCode::GONE { problem.with_status(StatusCode::NOT_FOUND) } else { problem };
    let outcome = match problem.status() {
        StatusCode::UNAUTHORIZED => "unauthenticated",
        StatusCode::PAYLOAD_TOO_LARGE => "too_large",
        _ => "failed",
    };
    let is_known = gate.config().hook.iter().any(|hook| hook.name == name);
    gate.metrics.count_delivery(if is_known { name } else { "" }, outcome);
    let name: String = name.chars().take(60).collect();
    let unknown = if is_known { "" } else { " (not configured)" };
    gate.log(format!("hook {name:?}{unknown}: refused a delivery with {}: {}", problem.status(), problem.message()));
    problem
}

/// Reads the body of a request to the incoming webhook `name`, and verifies its signature or token.
async fn read_verified_delivery(gate: &Gate, name: &str, request: Request) -> Result<Delivery, Problem> {
    let (parts, body) = request.into_parts();
    let headers = &parts.headers;
    let config = gate.usable_config()?;
    let refused = |why: &str| {
        Problem::new(StatusCode::UNAUTHORIZED, ErrorCode::Unauthenticated, format!("{why}; nothing was stored"))
    };
    // The answer is the same for unknown names, so that guessing reveals nothing.
    let unsigned = || refused("no hook has that name, or the request has no signature of the hook's kind");
    let hook = config.hook.iter().find(|hook| hook.name == name).ok_or_else(unsigned)?;
    let secret = hook.secret.as_ref().ok_or_else(|| unusable_file_problem("the hook's secret file"))?;
    let sender = DeliveryVerifier { kind: hook.kind, secret };
    sender.signature_header(headers).ok_or_else(unsigned)?;

    let sent = gate.memory.read(headers, body, DELIVERY_BYTES_MAX).await?;
    if !sender.verify(headers, &sent.bytes, now_ms()) {
        return Err(refused("the signature does not match, or is too old"));
    }
    let held = match Encoding::of(headers)? {
        Encoding::Identity => sent,
        Encoding::Gzip => {
            let content = gunzip(sent.bytes.clone().into());
            gate.memory.read(&HeaderMap::new(), content, DELIVERY_BYTES_MAX).await?
        }
    };
    let payload = sender.payload(headers, &held.bytes);

    let via = hook.via();
    let scope = |key: String| scope_key_to_token(&via, &key);
    // Other gates share the hook's secret, and the device's secret outlasts a change of it.
    let own = derive_device_secret(gate);
    let alias = sender.key_with(hook.deduplicate, headers, || hex::encode(own.sign(&payload.body)));
    let alias = alias.map(scope).filter(|_| hook.deduplicate != Deduplicate::Id);
    let alias = alias.map(|alias| hex::encode(own.sign(alias.as_bytes()))).unwrap_or_default();
    let key = sender.key(hook.deduplicate, headers, &payload.body).map(scope);
    let key = key.map(|name| IdempotencyKey { name, alias, keeps_first: true });
    let event = first_header(
        headers,
        &["x-github-event", "x-forgejo-event", "x-gitea-event", "x-gitlab-event", "x-drone-event"],
    );
    let named = [
        (VIA_HEADER, Some(via)),
        (EVENT_HEADER, event.map(truncate_header)),
        ("content-type", payload.content_type.clone()),
    ];
    let named = named.into_iter().filter_map(|(name, value)| Some(Header { name: name.into(), value: value? }));
    Ok(Delivery { room: hook.room.clone(), key, headers: named.collect(), payload, _memory: held })
}

/// Derives a secret from the gate's device key, so that only gates with the same identity know it.
fn derive_device_secret(gate: &Gate) -> Secret {
    let key = hmac::Key::new(hmac::HMAC_SHA256, gate.bus.identity().device_key.as_bytes());
    hex::encode(hmac::sign(&key, b"unibus/hook-deliveries/v1")).as_str().into()
}

/// Stores a verified webhook request in its room: as a message, or as a file if it is too large for a message.
async fn store_delivery(gate: &Gate, delivery: Delivery) -> Result<Published, Failure> {
    let Payload { body, content_type } = &delivery.payload;
    let is_file = body.len() > BODY_BYTES_MAX;
    let room =
        if is_file { gate.rooms.get_fresh(&delivery.room).await? } else { gate.rooms.get(&delivery.room).await? };
    let key = delivery.key.as_ref().filter(|_| room.is_stored);
    if !is_file {
        let message = vec![Message { headers: delivery.headers.clone(), body: body.clone() }];
        return match key {
            Some(key) => gate.rooms.publish_once(&room.subject, key, message, None).await,
            None => room.publish(message, None).await,
        };
    }

    let is_json = content_type.as_ref().is_some_and(|kind| kind.starts_with(JSON));
    let name = if is_json { "delivery.json" } else { "delivery" };
    let step = format!("store {} bytes as a file in {}", body.len(), room.subject);
    let during = |failure: Failure| failure.during(&step);
    let publisher = publisher_on(&room.bus, &room.subject, |publisher| publisher).await?;
    let retention = publisher.room().policy.and_then(|policy| policy.retention);
    check_file_fits_retention(body.len() as u64, retention.unwrap_or_default()).map_err(during)?;
    let mut writer = room.begin_file(&publisher, name, key, &delivery.headers).await.map_err(during)?;
    writer.expect_size(body.len() as u64).during(&step)?;
    writer.write(body).await.during(&step)?;
    room.finish_file(writer, key).await.map_err(during)
}

/// Fails if a file of `bytes` bytes is too large for the room's retention limits, which would delete its first parts
/// while the last ones are stored.
fn check_file_fits_retention(bytes: u64, retention: RoomRetention) -> Result<(), Failure> {
    // Encryption and the parts' records add less than a sixteenth.
    if !(1..bytes + bytes / 16).contains(&retention.max_bytes) {
        return Ok(());
    }
    let message = format!("the room's retention keeps less than this file: at most {} bytes", retention.max_bytes);
    Err(Failure::of_code(ErrorCode::Invalid, message).remedy("raise the limit with `unibusctl room update`"))
}

fn truncate_header(text: &str) -> String {
    text.chars().take(200).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_is_refused_if_retention_would_cut_it() {
        let fits = |max_messages, max_bytes| {
            check_file_fits_retention(3 << 20, RoomRetention { max_messages, max_bytes, ..RoomRetention::default() })
                .is_ok()
        };
        assert_eq!([fits(0, 0), fits(13, 4 << 20), fits(1, 0), fits(0, 3 << 20)], [true, true, true, false]);
    }

    const NOW_MS: u64 = 1_577_836_800_000;
    const DATE: &str = "Wed, 01 Jan 2020 00:00:00 GMT";

    const SECRET: &str = "It's a Secret to Everybody";

    fn header_map(headers: &[(&'static str, String)]) -> HeaderMap {
        headers.iter().map(|(name, value)| ((*name).parse().unwrap(), value.parse().unwrap())).collect()
    }

    fn is_genuine(kind: Kind, headers: &[(&'static str, String)], body: &[u8]) -> bool {
        DeliveryVerifier { kind, secret: &SECRET.into() }.is_genuine(&header_map(headers), body, NOW_MS)
    }

    /// Hashing the body for each signature would take 64 GB of hashing here.
    #[test]
    fn a_body_is_hashed_once_for_all_its_signatures() {
        let body = vec![b'x'; 4 << 20];
        let seconds = (NOW_MS / 1_000).to_string();
        let right = BASE64.encode(Secret::from(SECRET).sign(&standard_webhooks_signed_bytes("a", &seconds, &body)));
        let is_accepted = |last: &str| {
            let signatures = format!("{}v1,{last}", "v1, ".repeat(16_000));
            let headers =
                [("webhook-id", "a".into()), ("webhook-timestamp", seconds.clone()), ("webhook-signature", signatures)];
            is_genuine(Kind::Standard, &headers, &body)
        };

        let began = std::time::Instant::now();
        assert!(is_accepted(&right) && !is_accepted(&BASE64.encode([0; 32])));
        assert!(began.elapsed() < Duration::from_secs(20));
    }

    #[test]
    fn a_form_is_signed_whole_or_by_its_payload() {
        let secret = Secret::from(SECRET);
        let form = Bytes::from("payload=%7B%22a%22%3A+%221%2B1%22%7D");
        let json = r#"{"a": "1+1"}"#;
        let open = |signed: &[u8]| {
            let headers = header_map(&[
                ("content-type", "application/x-www-form-urlencoded".into()),
                ("x-gitea-signature", hex::encode(secret.sign(signed))),
            ]);
            let sender = DeliveryVerifier { kind: Kind::Forgejo, secret: &secret };
            sender.verify(&headers, &form, NOW_MS).then(|| sender.payload(&headers, &form))
        };
        let expected = Some(Payload { body: json.into(), content_type: Some(JSON.into()) });
        assert_eq!(open(&form), expected);
        assert_eq!(open(json.as_bytes()), expected);
        assert_eq!(open(b"{}"), None);
    }

    #[test]
    fn the_rule_decides_which_deliveries_are_one() {
        let secret = Secret::from(SECRET);
        let sender = DeliveryVerifier { kind: Kind::Gitlab, secret: &secret };
        for (rule, merges_ids, merges_bodies) in
            [(Deduplicate::IdAndBody, false, false), (Deduplicate::Body, true, false), (Deduplicate::Id, false, true)]
        {
            let key = |id: &str, body: &[u8]| sender.key(rule, &header_map(&[("idempotency-key", id.into())]), body);
            assert_eq!(key("1", b"a"), key("\"1\"", b"a"), "{rule:?}");
            assert_eq!(key("1", b"a") == key("2", b"a"), merges_ids, "{rule:?}");
            assert_eq!(key("1", b"a") == key("1", b"b"), merges_bodies, "{rule:?}");
        }
        assert_eq!(sender.key(Deduplicate::IdAndBody, &HeaderMap::new(), b"a"), None);
    }

    #[test]
    fn a_key_does_not_reveal_the_signature() {
        let secret = Secret::from("It's a Secret to Everybody");
        let sender = DeliveryVerifier { kind: Kind::Github, secret: &secret };

        for rule in [Deduplicate::IdAndBody, Deduplicate::Body, Deduplicate::Id] {
            for headers in [header_map(&[("x-github-delivery", "1".into())]), HeaderMap::new()] {
                let key = sender.key(rule, &headers, b"a").unwrap();
                assert!(!key.contains(&hex::encode(secret.sign(b"a"))), "{rule:?}: {key}");
            }
        }
    }

    /// The example of GitHub's documentation.
    #[test]
    fn forges_sign_the_body_as_it_came() {
        let signature = "757107ea0eb2509fc211221cce984b8a37570b6d7586c22c46f4379c8b043e17";
        let github = |text: String, body: &[u8]| is_genuine(Kind::Github, &[("x-hub-signature-256", text)], body);
        assert!(github(format!("sha256={signature}"), b"Hello, World!"));
        assert!(!github(format!("sha256={signature}"), b"Hello, World"));
        assert!(!github(signature.into(), b"Hello, World!") && !github("sha256=".into(), b""));
        for name in ["x-forgejo-signature", "x-gitea-signature"] {
            assert!(is_genuine(Kind::Forgejo, &[(name, signature.into())], b"Hello, World!"));
        }
        let both = [("x-forgejo-signature", "00".into()), ("x-gitea-signature", signature.into())];
        assert!(!is_genuine(Kind::Forgejo, &both, b"Hello, World!"), "the first one decides");
        assert!(!is_genuine(Kind::Github, &[], b"Hello, World!"));
    }

    #[test]
    fn tokens_are_compared_whole() {
        let gitlab = |token: &str| is_genuine(Kind::Gitlab, &[("x-gitlab-token", token.into())], b"x");
        assert!(gitlab("It's a Secret to Everybody") && !gitlab("It's a Secret"));
        let bearer = |token: &str| is_genuine(Kind::Token, &[("authorization", token.into())], b"x");
        assert!(bearer("Bearer It's a Secret to Everybody") && !bearer("It's a Secret to Everybody"));
    }

    #[test]
    fn drones_signature_covers_the_date_and_the_body() {
        let digested = format!("SHA-256={}", BASE64.encode(digest::digest(&digest::SHA256, b"{}")));
        let signed = |date: &str| {
            let secret = Secret::from("It's a Secret to Everybody");
            let signature = BASE64.encode(secret.sign(format!("date: {date}\ndigest: {digested}").as_bytes()));
            let text = format!(
                "keyId=\"hmac-key\",algorithm=\"hmac-sha256\",headers=\"date digest\",signature=\"{signature}\""
            );
            [("date", date.into()), ("digest", digested.clone()), ("signature", text)]
        };
        assert!(is_genuine(Kind::Drone, &signed(DATE), b"{}"));
        assert!(!is_genuine(Kind::Drone, &signed(DATE), b"{ }"));
        assert!(!is_genuine(Kind::Drone, &signed("Tue, 31 Dec 2019 00:00:00 GMT"), b"{}"), "played back");
    }
}
