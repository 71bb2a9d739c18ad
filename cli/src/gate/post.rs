//! Posts to one URL. Redirects are not followed, so the receiver cannot send the gate elsewhere.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use axum::http::{Method, Request, Uri, header};
use bytes::Bytes;
use http_body_util::Full;
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use rustls::{ClientConfig, RootCertStore};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, ServerName};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

use super::config;

/// Time limit for the receiver's answer.
const PATIENCE: Duration = Duration::from_secs(15);
/// Files with the authorities that a system trusts.
const SYSTEM: [&str; 3] =
    ["/etc/ssl/certs/ca-certificates.crt", "/etc/pki/tls/certs/ca-bundle.crt", "/etc/ssl/cert.pem"];

/// A receiver of posts.
pub struct Poster {
    url: Uri,
    host: String,
    port: u16,
    tls: Option<TlsConnector>,
}

impl Poster {
    /// Creates a poster for a URL. An https URL is verified with the authorities of a file, or else of the system.
    pub fn new(url: &Uri, authorities: Option<&Path>) -> Result<Self, String> {
        let is_https = url.scheme_str() == Some("https");
        let tls = if is_https { Some(connector(authorities)?) } else { None };
        let host = url.host().ok_or("the url has no host")?.trim_matches(['[', ']']).to_owned();
        let port = url.port_u16().unwrap_or(if is_https { 443 } else { 80 });
        Ok(Self { url: url.clone(), host, port, tls })
    }

    /// Posts a body; an error is the reason why it was not accepted.
    pub async fn post(&self, headers: &[(&str, String)], body: Bytes) -> Result<(), String> {
        let sent = async {
            let stream = TcpStream::connect((&*self.host, self.port)).await.map_err(|error| error.to_string())?;
            match &self.tls {
                None => self.send(stream, headers, body).await,
                Some(tls) => {
                    let name = ServerName::try_from(self.host.clone()).map_err(|error| error.to_string())?;
                    let stream = tls.connect(name, stream).await.map_err(|error| error.to_string())?;
                    self.send(stream, headers, body).await
                }
            }
        };
        let late = || Err(format!("no answer within {} s", PATIENCE.as_secs()));
        timeout(PATIENCE, sent).await.unwrap_or_else(|_| late())
    }

    async fn send(
        &self,
        stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
        headers: &[(&str, String)],
        body: Bytes,
    ) -> Result<(), String> {
        let path = self.url.path_and_query().map_or("/", |path| path.as_str());
        let authority = self.url.authority().map_or(&*self.host, |authority| authority.as_str());
        let mut request = Request::builder()
            .method(Method::POST)
            .uri(path)
            .header(header::HOST, authority)
            .header(header::USER_AGENT, concat!("unibus/", env!("CARGO_PKG_VERSION")));
        for (name, value) in headers {
            request = request.header(*name, value);
        }
        let request = request.body(Full::new(body)).map_err(|error| error.to_string())?;
        let (mut sender, connection) =
            http1::handshake(TokioIo::new(stream)).await.map_err(|error| error.to_string())?;
        let answer = sender.send_request(request);
        tokio::pin!(answer, connection);
        // The connection does the work; it may end with the answer.
        let answer = tokio::select! {
            answer = &mut answer => answer,
            _ = &mut connection => answer.await,
        };
        let status = answer.map_err(|error| error.to_string())?.status();
        if status.is_success() { Ok(()) } else { Err(format!("it answers {status}")) }
    }
}

fn connector(authorities: Option<&Path>) -> Result<TlsConnector, String> {
    let path = authorities.or_else(|| SYSTEM.iter().map(Path::new).find(|path| path.exists()));
    let path = path
        .ok_or("https: found no certificate authorities on this system; set `ca` to a PEM file that contains them")?;
    let failed = |error: &dyn std::fmt::Display| format!("ca {}: {error}, expected PEM", path.display());
    let pem = config::pem(path).map_err(|error| failed(&error))?;
    let found = CertificateDer::pem_slice_iter(pem.as_bytes()).collect::<Result<Vec<_>, _>>();
    let mut roots = RootCertStore::empty();
    let (added, _) = roots.add_parsable_certificates(found.map_err(|error| failed(&error))?);
    if added == 0 {
        return Err(failed(&"found no certificate"));
    }
    let config = ClientConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()))
        .with_safe_default_protocol_versions()
        .map_err(|error| failed(&error))?
        .with_root_certificates(roots)
        .with_no_client_auth();
    Ok(Arc::new(config).into())
}
