//! The HTTP client of a forward. It posts to one URL and classifies the responses. It follows no redirects, so the
//! receiver cannot send the gate elsewhere.

use std::cmp::Reverse;
use std::error::Error;
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::Bytes;
use futures::channel::mpsc;
use futures::{SinkExt, TryStreamExt};
use http_body_util::StreamBody;
use hyper::body::Frame;
use percent_encoding::percent_decode_str;
use reqwest::header::{self, HeaderMap};
use reqwest::{Body, Client, Response, StatusCode, Url, redirect};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{WebPkiServerVerifier, verify_server_name};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};
use tokio::time::timeout;
use unibus_client::FileReader;

use crate::base::output::preview;
use crate::base::time::now_ms;
use crate::http::attachment::verified_parts;

/// Timeout for the response to a post of an outgoing webhook, and for the receiver to take each part of a file.
const POST_TIMEOUT: Duration = Duration::from_secs(15);
/// Timeout for reading a response's body. The body is read for its error text, and so that the connection can be
/// reused.
const BODY_TIMEOUT: Duration = Duration::from_millis(200);
/// Maximum number of bytes that are read from a response's body. Only the start is logged, after secrets are redacted.
/// The limit is much larger than that start, so it cannot cut a logged secret in half and hide it from redaction.
const ANSWER_BYTES_MAX: usize = 64 << 10;
/// Maximum number of characters of a response's body that are logged.
const REASON_CHARS_MAX: usize = 300;
/// Minimum length of a part of a URL or header that is treated as a secret. Shorter parts are words such as `api`.
const SECRET_BYTES_MIN: usize = 6;
/// Upper limit for a response's `Retry-After` delay, so that a wrong value cannot stop an outgoing webhook for good.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(3_600);
/// Pause after a 429 response without `Retry-After`. Chat services limit the number of posts per second.
const RATE_LIMIT_PAUSE: Duration = Duration::from_secs(1);

/// An HTTP client for the URL to which an outgoing webhook posts.
pub struct Receiver {
    client: Client,
    url: Url,
    /// The secrets to redact from responses before they are logged, sorted with the longest first.
    secrets: Vec<String>,
}

/// The reason why a webhook's receiver did not accept a post. It never quotes the URL, which for most chat services is
/// a secret.
#[derive(Debug, PartialEq, Eq)]
pub enum Refusal {
    /// The receiver is unavailable. The next attempt must wait at least `pause`.
    Unavailable { why: String, pause: Duration },
    /// The receiver blames the request's body. `why` has the status and the receiver's error text.
    Rejected { status: StatusCode, why: String },
    /// The receiver has answered 410 Gone, and wants no more posts.
    Gone { why: String },
}

impl Receiver {
    /// Creates a client for `url`. The server's certificate is verified with `authorities`, or with the system's if
    /// that list is empty. Credentials in the URL become Basic authorization, and the environment may name a proxy. The
    /// values of `headers` are treated as secrets, which no error quotes.
    pub fn new(url: &Url, headers: &HeaderMap, authorities: &[CertificateDer<'static>]) -> Result<Self, String> {
        // reqwest takes the provider of the process. An error means that it is installed already.
        drop(rustls::crypto::ring::default_provider().install_default());
        let builder = Client::builder()
            .user_agent(concat!("unibus/", env!("CARGO_PKG_VERSION")))
            .redirect(redirect::Policy::none());
        let builder = match authorities {
            // A container without any authorities must still reach a receiver without TLS.
            [] if url.scheme() == "http" => builder.tls_certs_only([]),
            [] => builder,
            _ => builder.tls_backend_preconfigured(build_tls_config(authorities)?),
        };
        let client = builder.build().map_err(|error| {
            format!(
                "{}; set `ca` to a PEM file with the receiver's certificate authority",
                describe_error_causes(error)
            )
        })?;
        Ok(Self { client, url: url.clone(), secrets: collect_possible_secrets(url, headers) })
    }

    /// Posts `body` to the receiver. If the future is dropped, the receiver may or may not have got the post.
    pub async fn post(&self, headers: HeaderMap, body: Bytes) -> Result<(), Refusal> {
        timeout(POST_TIMEOUT, self.send(headers, body.into())).await.unwrap_or_else(|_| Err(no_answer()))
    }

    /// Streams the content of `file` to the receiver. The outer error says that the file cannot be read; the receiver
    /// has then got fewer bytes than `Content-Length` announces.
    pub async fn post_file(
        &self,
        mut headers: HeaderMap,
        file: FileReader,
    ) -> Result<Result<(), Refusal>, unibus_client::Error> {
        headers.insert(header::CONTENT_LENGTH, file.size().into());
        let (mut sender, frames) = mpsc::channel::<io::Result<Frame<Bytes>>>(0);
        let mut upload = pin!(async move {
            let mut parts = pin!(verified_parts(file));
            while let Some(part) = parts.try_next().await? {
                match timeout(POST_TIMEOUT, sender.send(Ok(Frame::data(part)))).await {
                    Ok(Ok(())) => {}
                    // The request has ended, and its answer says why.
                    Ok(Err(_)) => break,
                    Err(_) => return Ok(Err(no_answer())),
                }
            }
            Ok(Ok(()))
        });
        let mut answer = pin!(self.send(headers, Body::wrap(StreamBody::new(frames))));

        tokio::select! {
            biased;
            uploaded = &mut upload => match uploaded {
                Ok(Ok(())) => Ok(timeout(POST_TIMEOUT, answer).await.unwrap_or_else(|_| Err(no_answer()))),
                failed => failed,
            },
            // A receiver may accept a post before it has read the whole body.
            answered = &mut answer => if answered.is_ok() { upload.await } else { Ok(answered) },
        }
    }

    async fn send(&self, headers: HeaderMap, body: Body) -> Result<(), Refusal> {
        let sent = self.client.post(self.url.clone()).headers(headers).body(body).send().await;
        let mut answer =
            sent.map_err(|error| Refusal::Unavailable { why: describe_error(error), pause: Duration::ZERO })?;
        let mut text = Vec::new();
        drop(timeout(BODY_TIMEOUT, read_body_prefix(&mut answer, &mut text)).await);
        let reason = if answer.status().is_success() { String::new() } else { self.redacted_body_excerpt(&text) };
        classify_response(answer.status(), answer.headers(), &reason, now_ms())
    }

    /// Returns the start of a response's body as one line for the log. Secrets are redacted, because error pages often
    /// repeat the URL.
    fn redacted_body_excerpt(&self, answer: &[u8]) -> String {
        let text = String::from_utf8_lossy(answer).into_owned();
        let text = self.secrets.iter().fold(text, |text, secret| text.replace(secret, "[hidden]"));
        preview(text.trim().as_bytes(), Some(REASON_CHARS_MAX))
    }
}

async fn read_body_prefix(answer: &mut Response, text: &mut Vec<u8>) {
    while text.len() < ANSWER_BYTES_MAX
        && let Ok(Some(chunk)) = answer.chunk().await
    {
        text.extend_from_slice(&chunk);
    }
}

/// The parts of a URL and of headers that may be secrets, the longest first.
fn collect_possible_secrets(url: &Url, headers: &HeaderMap) -> Vec<String> {
    let decoded = |text: &str| percent_decode_str(text).decode_utf8_lossy().into_owned();
    let password = url.password().unwrap_or_default();
    let basic = BASE64.encode(decoded(&format!("{}:{password}", url.username())));

    let mut parts = vec![url.path(), url.username(), password, &basic];
    parts.extend(url.path().split('/'));
    parts.extend(url.query().unwrap_or_default().split(['&', '=']));
    for value in headers.values().filter_map(|value| value.to_str().ok()) {
        parts.extend(value.split(' '));
        parts.extend(value.split([' ', '=', ';', ',', '"']));
    }
    let mut secrets: Vec<String> = parts.into_iter().flat_map(|part| [part.to_owned(), decoded(part)]).collect();
    secrets.retain(|secret| secret.len() >= SECRET_BYTES_MIN);
    secrets.sort_by_key(|secret| Reverse(secret.len()));
    secrets
}

/// Converts a webhook receiver's HTTP status to success or a [`Refusal`]. The message counts as rejected only if the
/// status blames the request's body. After other errors, such as a wrong password or path, all messages wait until the
/// problem is fixed.
fn classify_response(status: StatusCode, headers: &HeaderMap, reason: &str, now_ms: u64) -> Result<(), Refusal> {
    let why = if reason.is_empty() { status.to_string() } else { format!("{status} ({reason})") };
    let pause = match status.as_u16() {
        200..=299 => return Ok(()),
        400 | 413 | 415 | 422 => return Err(Refusal::Rejected { status, why }),
        410 => return Err(Refusal::Gone { why }),
        429 => parse_retry_after(headers, now_ms).unwrap_or(RATE_LIMIT_PAUSE),
        _ => parse_retry_after(headers, now_ms).unwrap_or_default(),
    };
    let advice =
        if status.is_redirection() { "; the gate follows no redirect, so set `url` to its target" } else { "" };
    Err(Refusal::Unavailable { why: format!("the receiver answers {why}{advice}"), pause })
}

/// Parses a response's `Retry-After` header, which has seconds or a date. The result is capped at [`RETRY_AFTER_MAX`].
fn parse_retry_after(headers: &HeaderMap, now_ms: u64) -> Option<Duration> {
    let text = headers.get(header::RETRY_AFTER)?.to_str().ok()?.trim();
    let seconds = match text.parse::<f64>() {
        Ok(seconds) => seconds,
        Err(_) => (jiff::fmt::rfc2822::parse(text).ok()?.timestamp().as_millisecond() - now_ms as i64) as f64 / 1e3,
    };
    Duration::try_from_secs_f64(seconds.clamp(0.0, RETRY_AFTER_MAX.as_secs_f64())).ok()
}

fn no_answer() -> Refusal {
    let why = format!("the receiver gave no answer within {} s", POST_TIMEOUT.as_secs());
    Refusal::Unavailable { why, pause: Duration::ZERO }
}

fn describe_error(error: reqwest::Error) -> String {
    let causes = describe_error_causes(error);
    if ["UnknownIssuer", "CaUsedAsEndEntity"].iter().any(|cause| causes.contains(cause)) {
        return "the receiver's certificate is self-signed or has an unknown issuer; set `ca` to a PEM file with that \
                certificate or its authority"
            .into();
    }
    causes
}

fn describe_error_causes(error: reqwest::Error) -> String {
    let error = error.without_url();
    let first: &dyn Error = &error;
    let causes = std::iter::successors(Some(first), |&cause| cause.source());
    causes.map(ToString::to_string).collect::<Vec<_>>().join(": ")
}

fn build_tls_config(authorities: &[CertificateDer<'static>]) -> Result<ClientConfig, String> {
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(authorities.iter().cloned());
    let chains = WebPkiServerVerifier::builder_with_provider(roots.into(), provider.clone()).build();
    let chains = chains.map_err(|error| format!("ca: {error}, expected a certificate"))?;
    let verifier = Arc::new(CaFileVerifier { chains, certificates: authorities.to_vec() });
    let builder = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
    let builder = builder.map_err(|error| error.to_string())?;
    Ok(builder.dangerous().with_custom_certificate_verifier(verifier).with_no_client_auth())
}

/// A certificate verifier that trusts the certificates in the `ca` file both as authorities and as the server's own
/// certificate. `openssl req -x509` marks a self-signed certificate as an authority, and rustls by itself rejects a
/// server that presents one.
#[derive(Debug)]
struct CaFileVerifier {
    chains: Arc<WebPkiServerVerifier>,
    certificates: Vec<CertificateDer<'static>>,
}

impl ServerCertVerifier for CaFileVerifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let is_listed = || self.certificates.iter().any(|listed| listed[..] == certificate[..]);
        match self.chains.verify_server_cert(certificate, intermediates, name, ocsp, now) {
            // The period of validity is checked before the role, and has errors of its own.
            Err(rustls::Error::InvalidCertificate(CertificateError::Other(_))) if is_listed() => {
                verify_server_name(&ParsedCertificate::try_from(certificate)?, name)?;
                Ok(ServerCertVerified::assertion())
            }
            verified => verified,
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.chains.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.chains.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.chains.supported_verify_schemes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The first moment of 2020.
    const NOW_MS: u64 = 1_577_836_800_000;

    fn answer(status: u16, retry_after: &str) -> Result<(), Refusal> {
        let headers = HeaderMap::from_iter([(header::RETRY_AFTER, retry_after.parse().unwrap())]);
        classify_response(StatusCode::from_u16(status).unwrap(), &headers, "", NOW_MS)
    }

    #[test]
    fn a_pause_is_given_in_seconds_or_as_a_date() {
        for (status, retry_after, expected_ms) in [
            (429, "30", 30_000),
            (429, "0.25", 250),
            (503, "Wed, 01 Jan 2020 00:02:00 GMT", 120_000),
            (503, "Tue, 31 Dec 2019 00:00:00 GMT", 0),
            (503, "99999999999999999999999", 3_600_000),
            (429, "NaN", 1_000),
            (429, "soon", 1_000),
            (401, "", 0),
            (302, "", 0),
        ] {
            let Err(Refusal::Unavailable { pause, .. }) = answer(status, retry_after) else { panic!("{status}") };
            assert_eq!(pause.as_millis(), expected_ms, "{status} {retry_after}");
        }
    }

    #[test]
    fn the_parts_of_a_header_are_secrets() {
        for value in ["Bearer hunter2", "s=hunter2; t=1", "Token token=\"hunter2\",a=b"] {
            let headers = HeaderMap::from_iter([(header::COOKIE, value.parse().unwrap())]);
            assert!(
                collect_possible_secrets(&"http://localhost".parse().unwrap(), &headers)
                    .contains(&"hunter2".to_owned()),
                "{value}"
            );
        }
    }

    #[test]
    fn only_a_fault_of_the_body_rejects_a_message() {
        assert_eq!(answer(204, ""), Ok(()));
        assert!(matches!(answer(413, ""), Err(Refusal::Rejected { status: StatusCode::PAYLOAD_TOO_LARGE, .. })));
        assert_eq!(answer(410, ""), Err(Refusal::Gone { why: "410 Gone".into() }));
    }
}
