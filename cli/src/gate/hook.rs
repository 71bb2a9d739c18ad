//! `POST /hooks/NAME`: incoming webhooks of forges, CI servers and monitoring. The signature is verified over the
//! received bytes before anything is parsed; a repeated delivery is stored once.

use std::path::PathBuf;
use std::sync::Arc;

use axum::extract::{Path, Request, State};
use axum::http::{HeaderMap, StatusCode, header};
use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use ring::digest;
use serde::Deserialize;
use serde_json::json;
use unibus_client::Message;
use unibus_proto::code::ErrorCode;
use unibus_proto::limits::BODY_BYTES_MAX;
use unibus_proto::subject::Subject;
use unibus_proto::v1::Header;

use super::Gate;
use super::config;
use super::problem::Problem;
use super::publish::{VIA, producer_name};
use super::routes::{Answered, object};
use super::secret::{Secret, standard_content};
use crate::time::{now_ms, rfc3339};

/// Largest difference of a signed time, in milliseconds: an older delivery is a replay.
const SKEW_MS: u64 = 5 * 60_000;

/// A sender of webhooks.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Hook {
    /// The last part of its path.
    pub name: String,
    /// Its signature scheme.
    pub kind: Kind,
    /// The room for its deliveries.
    #[serde(deserialize_with = "config::parsed")]
    pub room: Subject,
    /// The file with its secret.
    pub secret_file: PathBuf,
    /// The content of that file.
    #[serde(skip)]
    pub secret: Secret,
}

/// Schemes with which a sender proves that it has the secret.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Kind {
    /// `X-Hub-Signature-256`.
    Github,
    /// `X-Forgejo-Signature`, also under the header's name in Gitea.
    #[serde(alias = "gitea")]
    Forgejo,
    /// `X-Gitlab-Token`, or a signature as defined by Standard Webhooks.
    Gitlab,
    /// `Signature` over date and digest.
    Drone,
    /// Standard Webhooks, as the gate itself sends them.
    Standard,
    /// `Authorization: Bearer`: Alertmanager, Woodpecker's plugins, scripts.
    #[serde(alias = "alertmanager", alias = "woodpecker")]
    Token,
}

fn get<'a>(headers: &'a HeaderMap, names: &[&str]) -> Option<&'a str> {
    names.iter().find_map(|name| headers.get(*name)?.to_str().ok())
}

impl Hook {
    /// The header with the proof; `None` if it is missing.
    fn proof<'a>(&self, headers: &'a HeaderMap) -> Option<&'a str> {
        match self.kind {
            Kind::Github => get(headers, &["x-hub-signature-256"]),
            Kind::Forgejo => get(headers, &["x-forgejo-signature", "x-gitea-signature"]),
            Kind::Gitlab => get(headers, &["webhook-signature", "x-gitlab-token"]),
            Kind::Drone => get(headers, &["signature", "authorization"]),
            Kind::Standard => get(headers, &["webhook-signature"]),
            Kind::Token => get(headers, &["authorization"]),
        }
    }

    /// Returns whether the sender has the secret. The body is not parsed.
    fn is_genuine(&self, headers: &HeaderMap, body: &[u8], now_ms: u64) -> bool {
        let Some(proof) = self.proof(headers) else { return false };
        let hexadecimal =
            |text: &str| hex::decode(text).is_ok_and(|signature| self.secret.has_signed(body, &signature));
        match self.kind {
            Kind::Github => proof.strip_prefix("sha256=").is_some_and(hexadecimal),
            Kind::Forgejo => hexadecimal(proof),
            Kind::Gitlab if !headers.contains_key("webhook-signature") => self.secret.is(proof),
            Kind::Gitlab | Kind::Standard => self.is_standard(headers, proof, body, now_ms),
            Kind::Drone => self.is_http_signature(headers, proof, body, now_ms),
            Kind::Token => {
                let (scheme, token) = proof.split_once(' ').unwrap_or_default();
                scheme.eq_ignore_ascii_case("bearer") && self.secret.is(token.trim())
            }
        }
    }

    fn is_standard(&self, headers: &HeaderMap, proof: &str, body: &[u8], now_ms: u64) -> bool {
        let (Some(id), Some(seconds)) = (get(headers, &["webhook-id"]), get(headers, &["webhook-timestamp"])) else {
            return false;
        };
        let is_fresh =
            seconds.parse().is_ok_and(|seconds: u64| seconds.saturating_mul(1_000).abs_diff(now_ms) < SKEW_MS);
        let (secret, content) = (self.secret.standard(), standard_content(id, seconds, body));
        let is_signed = |signature: &str| {
            let signature = signature.strip_prefix("v1,").and_then(|text| BASE64.decode(text).ok());
            signature.is_some_and(|signature| secret.has_signed(&content, &signature))
        };
        is_fresh && proof.split(' ').any(is_signed)
    }

    /// Verifies `keyId="hmac-key",algorithm="hmac-sha256",headers="date digest",signature="..."`.
    fn is_http_signature(&self, headers: &HeaderMap, proof: &str, body: &[u8], now_ms: u64) -> bool {
        let field = |name: &str| {
            let fields = proof.strip_prefix("Signature ").unwrap_or(proof).split(',');
            let mut named = fields.filter_map(|field| field.trim().split_once('='));
            named.find(|(field, _)| *field == name).map(|(_, value)| value.trim_matches('"'))
        };
        let (Some(date), Some(digested)) = (get(headers, &["date"]), get(headers, &["digest"])) else { return false };
        let sum = format!("SHA-256={}", BASE64.encode(digest::digest(&digest::SHA256, body)));
        let signature = field("signature").and_then(|text| BASE64.decode(text).ok()).unwrap_or_default();
        let is_fresh = jiff::fmt::rfc2822::parse(date)
            .is_ok_and(|date| (date.timestamp().as_millisecond().max(0) as u64).abs_diff(now_ms) < SKEW_MS);
        let content = format!("date: {date}\ndigest: {digested}");
        field("headers") == Some("date digest")
            && self.secret.has_signed(content.as_bytes(), &signature)
            && digested == sum
            && is_fresh
    }

    /// The id of a delivery, if it has one. It is covered by the signature, if there is one: whoever repeats a signed
    /// delivery cannot make another one of it.
    fn delivery(&self, headers: &HeaderMap, body: &[u8]) -> Option<String> {
        let named = |names: &[&str]| get(headers, names).map(str::to_owned);
        match self.kind {
            // These sign the body alone, and not the id beside it.
            Kind::Github | Kind::Forgejo => Some(hex::encode(self.secret.sign(body))),
            Kind::Gitlab => named(&["webhook-id", "idempotency-key", "x-gitlab-event-uuid"]),
            Kind::Standard => named(&["webhook-id"]),
            Kind::Drone => named(&["digest"]).zip(named(&["date"])).map(|(digest, date)| format!("{date} {digest}")),
            Kind::Token => named(&["idempotency-key"]),
        }
    }
}

/// Handles a delivery.
pub async fn take(State(gate): State<Arc<Gate>>, Path(name): Path<String>, request: Request) -> Answered {
    let (parts, body) = request.into_parts();
    let headers = &parts.headers;
    let config = gate.config();
    let refused = |why: &str| {
        let message = format!("hook {:?}: {why}; nothing was stored", name.chars().take(60).collect::<String>());
        Problem::new(StatusCode::UNAUTHORIZED, ErrorCode::Unauthenticated, message)
    };
    // The answer is the same for unknown names, so that guessing reveals nothing.
    let hook = config.hook.iter().find(|hook| hook.name == name).filter(|hook| hook.proof(headers).is_some());
    let hook = hook.ok_or_else(|| refused("no hook has that name, or the request's signature is wrong"))?;
    let held = gate.memory.read(headers, body, BODY_BYTES_MAX).await?;
    if !hook.is_genuine(headers, &held.bytes, now_ms()) {
        return Err(refused("the signature does not match, or is too old"));
    }
    let event =
        get(headers, &["x-github-event", "x-forgejo-event", "x-gitea-event", "x-gitlab-event", "x-drone-event"]);
    let named = [
        (VIA, Some(format!("hook/{name}"))),
        ("event", event.map(cut)),
        ("content-type", get(headers, &[header::CONTENT_TYPE.as_str()]).map(cut)),
    ];
    let named = named.into_iter().filter_map(|(name, value)| Some(Header { name: name.into(), value: value? }));
    let message = Message { headers: named.collect(), body: held.bytes.clone() };
    let room = gate.rooms.get(&hook.room).await?;
    let published = match hook.delivery(headers, &held.bytes).filter(|_| room.is_stored) {
        Some(delivery) => {
            gate.rooms
                .publish_once(&hook.room, &producer_name(&format!("hook/{name}"), &delivery), vec![message], None)
                .await?
        }
        None => room.publish(vec![message], None).await?,
    };
    let ack = published.first;
    let value = json!({
        "subject": hook.room.as_str(),
        "sequence": room.is_stored.then_some(ack.sequence.0),
        "time": rfc3339(ack.time_ms),
        "duplicate": ack.duplicate,
    });
    Ok(object("stored", value))
}

fn cut(text: &str) -> String {
    text.chars().take(200).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW_MS: u64 = 1_577_836_800_000;
    const DATE: &str = "Wed, 01 Jan 2020 00:00:00 GMT";

    fn is_genuine(kind: Kind, headers: &[(&'static str, String)], body: &[u8]) -> bool {
        let hook = Hook {
            name: "forge".into(),
            kind,
            room: "ci.push".parse().unwrap(),
            secret_file: PathBuf::new(),
            secret: "It's a Secret to Everybody".into(),
        };
        let headers = headers.iter().map(|(name, value)| ((*name).parse().unwrap(), value.parse().unwrap())).collect();
        hook.is_genuine(&headers, body, NOW_MS)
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
