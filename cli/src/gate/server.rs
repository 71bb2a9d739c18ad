//! Connects the gate to the shared HTTP server, with its TLS certificate, connection limit and connection metrics.

use std::sync::Arc;

use axum::Router;
use rustls::ServerConfig;
use rustls_pki_types::PrivateKeyDer;
use rustls_pki_types::pem::PemObject;
use tokio_rustls::TlsAcceptor;

use super::config::Tls;
use super::{Gate, routes};
use crate::base::exit::{Failure, Result};
use crate::base::stop::ShutdownSignal;
use crate::base::warning::Warning;
use crate::http::{ConnectionEvent, HttpServer};

/// Builds a TLS acceptor from the certificate and key in the gate's configuration.
pub fn build_tls_acceptor(tls: &Tls) -> Result<TlsAcceptor> {
    let failed = |path: &std::path::Path, error: &dyn std::fmt::Display| {
        Failure::local(format!("tls: {}: {error}, expected a certificate and its key in PEM", path.display()))
    };
    let key = PrivateKeyDer::from_pem_slice(tls.key_pem.expose()).map_err(|error| failed(&tls.key, &error))?;
    let config = ServerConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()))
        .with_safe_default_protocol_versions()
        .and_then(|builder| builder.with_no_client_auth().with_single_cert(tls.chain.clone(), key));
    let mut config = config.map_err(|error| failed(&tls.certificate, &error))?;
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    Ok(TlsAcceptor::from(Arc::new(config)))
}

impl HttpServer for Gate {
    fn stop(&self) -> &ShutdownSignal {
        &self.stop
    }

    fn connections_max(&self) -> usize {
        self.config().connections_max
    }

    fn router_when_full(self: Arc<Self>) -> Router {
        routes::router_when_full(self)
    }

    fn warn(&self, warning: Warning) {
        self.log_warning(warning);
    }

    fn tls(&self) -> Option<TlsAcceptor> {
        self.tls.read().clone()
    }

    fn count(&self, event: ConnectionEvent) {
        match event {
            ConnectionEvent::Opened => _ = self.metrics.connections.inc(),
            ConnectionEvent::Closed => _ = self.metrics.connections.dec(),
        }
    }
}
