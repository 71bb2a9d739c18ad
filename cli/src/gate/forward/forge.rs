//! Forwards incoming webhooks from a Git forge (GitHub, Forgejo or GitLab) with the headers that the forge sent.
//!
//! A signature is not stored, because readers could replay it. It depends only on the body and the hook's secret, so it
//! is computed again, and only for a message that a gate has verified.

use axum::http::{HeaderMap, HeaderValue};
use unibus_client::Received;

use crate::gate::hook::{EVENT_HEADER, Hook, Kind};
use crate::gate::publish::VIA_HEADER;

/// Returns whether incoming webhooks of this kind come from a Git hosting service (a forge), such as GitHub. Only their
/// requests can be forwarded with a signature.
pub fn is_forge(kind: Kind) -> bool {
    matches!(kind, Kind::Github | Kind::Forgejo | Kind::Gitlab)
}

/// Checks that the gate's own user `gate_user` stored `message` for the incoming webhook `hook`.
pub fn require_verified_delivery(hook: &Hook, message: &Received, gate_user: &str) -> Result<(), &'static str> {
    if *message.user != *gate_user || find_message_header(message, VIA_HEADER) != Some(hook.via().as_str()) {
        return Err("it is no delivery of the forward's hook");
    }
    Ok(())
}

/// Returns the signature or token headers that the Git hosting service behind `hook` would send with a body whose
/// HMAC is `signature`.
pub fn signature_headers(hook: &Hook, signature: &[u8]) -> HeaderMap {
    let Some(secret) = &hook.secret else { return HeaderMap::new() };
    let signature = hex::encode(signature);
    let mut headers = HeaderMap::new();
    match hook.kind {
        Kind::Gitlab => insert_under_each_name(&mut headers, &["x-gitlab-token"], secret.expose()),
        _ => insert_under_each_name(&mut headers, &["x-hub-signature-256"], format!("sha256={signature}").as_bytes()),
    }
    if hook.kind == Kind::Forgejo {
        insert_under_each_name(&mut headers, &["x-forgejo-signature", "x-gitea-signature"], signature.as_bytes());
    }
    headers
}

/// Returns the HTTP headers for relaying a stored webhook request as its Git hosting service would send it: the
/// body's `signature`, the event name and the delivery id `id`.
pub fn build_delivery_headers(hook: &Hook, message: &Received, id: &str, signature: &[u8]) -> HeaderMap {
    let (events, ids): (&[&'static str], &[&'static str]) = match hook.kind {
        Kind::Gitlab => (&["x-gitlab-event"], &["x-gitlab-event-uuid"]),
        Kind::Forgejo => (
            &["x-forgejo-event", "x-gitea-event", "x-github-event"],
            &["x-forgejo-delivery", "x-gitea-delivery", "x-github-delivery"],
        ),
        _ => (&["x-github-event"], &["x-github-delivery"]),
    };
    let mut headers = signature_headers(hook, signature);
    insert_under_each_name(&mut headers, ids, id.as_bytes());
    if let Some(event) = find_message_header(message, EVENT_HEADER) {
        insert_under_each_name(&mut headers, events, event.as_bytes());
    }
    headers
}

fn insert_under_each_name(headers: &mut HeaderMap, names: &[&'static str], value: &[u8]) {
    let Ok(value) = HeaderValue::from_bytes(value) else { return };
    for name in names {
        headers.insert(*name, value.clone());
    }
}

fn find_message_header<'a>(message: &'a Received, name: &str) -> Option<&'a str> {
    message.headers.iter().find(|header| header.name == name).map(|header| header.value.as_str())
}
