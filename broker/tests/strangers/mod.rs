//! Certificates and peers that must be rejected in the handshake, as any host can connect: at the peer port, by a
//! node that dials, and by clients. Every case is compared with a valid certificate shown in the same way.

mod hello;
mod shown;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use rcgen::ExtendedKeyUsagePurpose as Usage;
use rustls::sign::SingleCertAndKey;
use rustls::{ClientConfig, RootCertStore, ServerConfig};
use rustls_pki_types::PrivateKeyDer;
use rustls_pki_types::pem::PemObject;
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tonic::transport::{Certificate, ClientTlsConfig, Endpoint};
use unibus_broker::cluster::peer::quic::{QuicNet, QuicSettings};
use unibus_broker::setup::certs::{Authority, Validity, peer_server_name};
use unibus_broker::setup::tls::{Material, PEER_ALPN};
use unibus_proto::id::NodeId;
use unibus_raft_store::env::{FrameTx, Lane, Net};

use shown::{
    CLUSTER, Shown, Signer, authority, authority_cert, dns, leaf, peer_names, wrong_anywhere, wrong_peer_names,
};

const PATIENCE: Duration = Duration::from_secs(10);
const LOOPBACK: &str = "127.0.0.1:0";

fn node(id: u64, ca: &Authority, peer: (u64, SocketAddr)) -> QuicNet {
    let issued = ca.issue_peer(CLUSTER, NodeId(id), Validity::leaf(std::time::SystemTime::now())).expect("issued");
    QuicNet::bind(QuicSettings {
        listen: LOOPBACK.parse().expect("an address"),
        cluster: CLUSTER,
        node: NodeId(id),
        peers: [(NodeId(peer.0), peer.1.to_string())].into(),
        tls: Material {
            chain: vec![rustls_pki_types::CertificateDer::from_pem_slice(issued.cert_pem.as_bytes()).expect("PEM")],
            key: PrivateKeyDer::from_pem_slice(issued.key_pem.as_bytes()).expect("PEM"),
            authorities: vec![authority_cert(ca)],
        },
        groups: 3,
        initial_mtu: None,
    })
    .expect("bound")
}

fn roots(ca: &Authority) -> RootCertStore {
    let mut roots = RootCertStore::empty();
    roots.add(authority_cert(ca)).expect("an authority");
    roots
}

/// Connects to node 1's peer port with the certificate `shown`, and sends on a stream; returns true if it was
/// answered.
async fn dial(address: SocketAddr, ca: &Authority, shown: Option<&Shown>, alpn: &[&[u8]]) -> bool {
    let config = ClientConfig::builder().with_root_certificates(roots(ca));
    let mut config = match shown {
        Some(shown) => config.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(shown.clone()))),
        None => config.with_no_client_auth(),
    };
    config.alpn_protocols = alpn.iter().map(|protocol| protocol.to_vec()).collect();
    let endpoint = quinn::Endpoint::client(LOOPBACK.parse().expect("an address")).expect("bound");
    let config = quinn::ClientConfig::new(Arc::new(QuicClientConfig::try_from(config).expect("TLS 1.3")));
    let speak = async {
        let connecting = endpoint.connect_with(config, address, &peer_server_name(CLUSTER, NodeId(1))).ok()?;
        // Nothing is sent before the handshake, as no ticket was ever issued.
        let connection = connecting.into_0rtt().err()?.await.ok()?;
        let (mut tx, mut rx) = connection.open_bi().await.ok()?;
        tx.write_all(&[5, 0, 0, 0]).await.ok()?;
        tx.write_all(b"hello").await.ok()?;
        rx.read_chunk(1, true).await.ok()?.map(drop)
    };
    tokio::time::timeout(PATIENCE, speak).await.expect("an answer or an end").is_some()
}

#[tokio::test]
async fn the_peer_port_answers_nobody_whose_certificate_is_not_a_nodes() {
    let (ca, clients) = (authority("peer"), authority("client"));
    let one = node(1, &ca, (2, "127.0.0.1:9".parse().expect("an address")));
    let address = one.local_addr().expect("bound");
    let (seen, mut accepted) = mpsc::unbounded_channel();
    tokio::spawn(async move {
        while let Ok((peer, (mut tx, _rx))) = one.accept().await {
            seen.send(peer).ok();
            tx.send(vec![Bytes::from_static(b"hello")]).await.ok();
            tx.finish().await.ok();
        }
    });
    let names = peer_names(2);
    let good = leaf(&Signer::of(&ca), &names, Usage::ClientAuth, |_| {});
    let mut cases = wrong_anywhere(&ca, &clients, &names, Usage::ClientAuth);
    cases.extend(wrong_peer_names(&ca, &Usage::ClientAuth));
    assert!(cases.len() >= 22);
    let dialled = cases.iter().map(async |(what, shown)| (what, dial(address, &ca, Some(shown), &[PEER_ALPN]).await));
    for (what, answered) in join_all(dialled).await {
        assert!(!answered, "a certificate {what} was accepted");
    }
    assert!(!dial(address, &ca, None, &[PEER_ALPN]).await, "somebody without a certificate was answered");
    assert!(!dial(address, &ca, Some(&good), &[]).await, "no application protocol");
    assert!(!dial(address, &ca, Some(&good), &[b"h2"]).await, "the clients' application protocol");
    assert!(accepted.try_recv().is_err(), "a stream of a stranger was handed on");
    assert!(dial(address, &ca, Some(&good), &[PEER_ALPN]).await, "node 2 is served");
    assert_eq!(accepted.try_recv(), Ok(NodeId(2)));
}

fn impostor_config(shown: &Shown, alpn: &[u8]) -> ServerConfig {
    let resolver = Arc::new(SingleCertAndKey::from(shown.clone()));
    let mut config = ServerConfig::builder().with_no_client_auth().with_cert_resolver(resolver);
    config.alpn_protocols = vec![alpn.into()];
    config
}

/// Returns true if node 1 speaks to a peer that shows `shown` at node 2's address.
async fn is_spoken_to(ca: &Authority, shown: &Shown) -> bool {
    let config = QuicServerConfig::try_from(impostor_config(shown, PEER_ALPN)).expect("TLS 1.3");
    let config = quinn::ServerConfig::with_crypto(Arc::new(config));
    let impostor = quinn::Endpoint::server(config, LOOPBACK.parse().expect("an address")).expect("bound");
    let one = node(1, ca, (2, impostor.local_addr().expect("bound")));
    let listening = tokio::spawn(async move {
        let mut open = Vec::new();
        while let Some(incoming) = impostor.accept().await {
            open.push(incoming.await);
        }
    });
    let opened = tokio::time::timeout(PATIENCE, one.connect(NodeId(2), Lane::Control)).await;
    listening.abort();
    opened.is_ok_and(|opened| opened.is_ok())
}

#[tokio::test]
async fn a_node_speaks_to_nobody_whose_certificate_is_not_that_nodes() {
    let (ca, clients) = (authority("peer"), authority("client"));
    let names = peer_names(2);
    let mut cases = wrong_anywhere(&ca, &clients, &names, Usage::ServerAuth);
    cases.extend(wrong_peer_names(&ca, &Usage::ServerAuth));
    cases.push(("of node 3", leaf(&Signer::of(&ca), &peer_names(3), Usage::ServerAuth, |_| {})));
    let spoken_to = cases.iter().map(async |(what, shown)| (what, is_spoken_to(&ca, shown).await));
    for (what, spoken_to) in join_all(spoken_to).await {
        assert!(!spoken_to, "a certificate {what} was accepted");
    }
    let good = leaf(&Signer::of(&ca), &names, Usage::ServerAuth, |_| {});
    assert!(is_spoken_to(&ca, &good).await, "node 2 is spoken to");
}

/// Returns true if a client that pins `ca` connects to a server that shows `shown` as localhost.
async fn is_trusted(ca: &Authority, shown: &Shown, alpn: &[u8]) -> bool {
    let impostor = TcpListener::bind(LOOPBACK).await.expect("bound");
    let address = impostor.local_addr().expect("bound");
    let acceptor = tokio_rustls::TlsAcceptor::from(Arc::new(impostor_config(shown, alpn)));
    let listening = tokio::spawn(async move {
        let mut open = Vec::new();
        while let Ok((stream, _)) = impostor.accept().await {
            open.push(acceptor.accept(stream).await);
        }
    });
    let tls = ClientTlsConfig::new().ca_certificate(Certificate::from_pem(ca.issued().cert_pem));
    let endpoint = Endpoint::from_shared(format!("https://localhost:{}", address.port())).expect("a URI");
    let connected = endpoint.tls_config(tls).expect("a configuration").connect().await;
    listening.abort();
    connected.is_ok()
}

#[tokio::test]
async fn a_client_trusts_nobody_whose_certificate_is_not_the_nodes() {
    let (ca, peers) = (authority("client"), authority("peer"));
    let names = [dns("localhost")];
    let signer = Signer::of(&ca);
    let mut cases = wrong_anywhere(&ca, &peers, &names, Usage::ServerAuth);
    let named = |name| leaf(&signer, &[dns(name)], Usage::ServerAuth, |_| {});
    cases.extend([
        ("of another host", named("example.org")),
        ("of every host", named("*")),
        ("of a host below", named("*.localhost")),
        ("of a host that begins alike", named("localhost.example.org")),
    ]);
    for (what, shown) in &cases {
        assert!(!is_trusted(&ca, shown, b"h2").await, "a certificate {what} was accepted");
    }
    let good = leaf(&signer, &names, Usage::ServerAuth, |_| {});
    assert!(!is_trusted(&ca, &good, b"http/1.1").await, "another application protocol");
    assert!(is_trusted(&ca, &good, b"h2").await, "a node is trusted");
}
