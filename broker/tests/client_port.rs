//! The client port, the local socket and the admin port over real sockets.

use std::io::ErrorKind;
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use futures::future::BoxFuture;
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Endpoint};
use tonic_health::pb::health_client::HealthClient;
use tonic_health::pb::{HealthCheckRequest, health_check_response::ServingStatus};
use unibus_broker::api::admin::{self, Probe, Probed};
use unibus_broker::api::connection::{Connection, NOT_SIGNED_IN_MAX};
use unibus_broker::api::local::LocalSocket;
use unibus_broker::api::metrics::Sample;
use unibus_broker::api::server::{self, ClientPort, Lifetimes};
use unibus_broker::env::listen::SOCKET_NAME;
use unibus_broker::setup::certs::{Authority, Issued, Validity};
use unibus_broker::setup::config::AdminAccess;
use unibus_broker::setup::tls::{self, ClientTls, Material};
use unibus_proto::id::{ClusterId, NodeId};
use unibus_proto::limits::STREAMS_PER_CONNECTION_MAX;
use unibus_proto::signed::sha256;

const PATIENCE: Duration = Duration::from_secs(15);

fn certificate(issued: &Issued) -> CertificateDer<'static> {
    CertificateDer::from_pem_slice(issued.cert_pem.as_bytes()).expect("PEM")
}

fn key(issued: &Issued) -> PrivateKeyDer<'static> {
    PrivateKeyDer::from_pem_slice(issued.key_pem.as_bytes()).expect("PEM")
}

struct Port {
    address: SocketAddr,
    ca: Authority,
    count: server::ConnectionCount,
}

/// A client port that serves the health service.
async fn serve() -> Port {
    serve_with(Lifetimes::default()).await
}

async fn serve_with(lifetimes: Lifetimes) -> Port {
    let now = SystemTime::now();
    let ca = Authority::mint(ClusterId([1; 16]), "client", now).expect("minted");
    let issued = ca.issue_server(&["127.0.0.1".into(), "localhost".into()], Validity::leaf(now)).expect("issued");
    let material =
        Material { chain: vec![certificate(&issued)], key: key(&issued), authorities: vec![certificate(&ca.issued())] };
    let tls = tls::client_server(&material).expect("a configuration");
    let port = ClientPort::bind("127.0.0.1:0".parse().expect("an address"), tls).await.expect("bound");
    let port = port.with_lifetimes(lifetimes);
    let (address, count) = (port.local_addr().expect("bound"), port.connections());
    let (_reporter, health) = tonic_health::server::health_reporter();
    // Stands in for a token: does what the gate does with a valid one.
    let signs_in = |request: tonic::Request<()>| {
        if request.metadata().contains_key("signs-in") {
            let connection = request.extensions().get::<Connection>().expect("every request has its connection");
            connection.used_by(&"alice".parse().expect("a handle")).expect("the first");
        }
        Ok(request)
    };
    let router = server::limited().add_service(InterceptedService::new(health, signs_in));
    tokio::spawn(port.serve(router, std::future::pending()));
    Port { address, ca, count }
}

async fn connect(address: SocketAddr, ca: &Authority) -> Result<Channel, String> {
    let tls =
        ClientTlsConfig::new().ca_certificate(Certificate::from_pem(ca.issued().cert_pem)).domain_name("localhost");
    let endpoint = Endpoint::from_shared(format!("https://{address}")).and_then(|it| it.tls_config(tls));
    endpoint.map_err(|error| error.to_string())?.connect().await.map_err(|error| error.to_string())
}

async fn check(address: SocketAddr, ca: &Authority) -> Result<ServingStatus, String> {
    let channel = connect(address, ca).await?;
    let answer = HealthClient::new(channel).check(HealthCheckRequest::default()).await;
    Ok(answer.map_err(|status| status.to_string())?.into_inner().status())
}

/// Returns true if the port closes the connection by itself.
async fn hung_up(mut stream: impl tokio::io::AsyncRead + Unpin) -> bool {
    let mut rest = Vec::new();
    tokio::time::timeout(PATIENCE, stream.read_to_end(&mut rest)).await.is_ok()
}

#[tokio::test]
async fn a_client_that_pins_the_authority_is_served_and_no_other() {
    let port = serve().await;
    assert_eq!(check(port.address, &port.ca).await, Ok(ServingStatus::Serving));
    let other = Authority::mint(ClusterId([1; 16]), "client", SystemTime::now()).expect("minted");
    check(port.address, &other).await.expect_err("another authority");
}

#[tokio::test]
async fn plaintext_and_silence_are_cut_off() {
    cut_off_plaintext_and_silence_within(PATIENCE).await;
}

#[tokio::test]
#[ignore = "measures wall-clock time"]
async fn wall_clock_a_silent_client_is_cut_off_within_ten_seconds() {
    cut_off_plaintext_and_silence_within(Duration::from_secs(10)).await;
}

async fn cut_off_plaintext_and_silence_within(limit: Duration) {
    let port = serve().await;
    let mut plain = TcpStream::connect(port.address).await.expect("connected");
    plain.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").await.expect("written");
    assert!(hung_up(plain).await, "plaintext is not served");
    let begun = Instant::now();
    let silent = TcpStream::connect(port.address).await.expect("connected");
    assert!(hung_up(silent).await, "a silent client is cut off");
    assert!(begun.elapsed() < limit);
    assert_eq!(check(port.address, &port.ca).await, Ok(ServingStatus::Serving));
    let begun = Instant::now();
    while port.count.open() > 0 {
        assert!(begun.elapsed() < PATIENCE, "{} connections are still counted", port.count.open());
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

#[tokio::test]
async fn whoever_does_not_sign_in_is_cut_off_whatever_he_does() {
    let port = serve_with(Lifetimes { sign_in: Duration::from_secs(1), ..Lifetimes::default() }).await;
    // This client speaks HTTP/2, answers pings, and keeps a stream open.
    let channel = connect(port.address, &port.ca).await.expect("connected");
    let watch = HealthClient::new(channel).watch(HealthCheckRequest::default()).await.expect("watching");
    let mut watch = watch.into_inner();
    watch.message().await.expect("the status").expect("one");
    let end = tokio::time::timeout(PATIENCE, watch.message()).await.expect("cut off");
    end.expect_err("not by a proper end");
    // This client says nothing after the handshake.
    let silent = handshake(&port, &[b"h2"]).await;
    assert!(hung_up(silent).await);
}

#[tokio::test]
async fn a_signed_in_connection_lives_on_and_not_for_ever() {
    let [sign_in, whole] = [1, 3].map(Duration::from_secs);
    let port = serve_with(Lifetimes { sign_in, whole }).await;
    let begun = Instant::now();
    let channel = connect(port.address, &port.ca).await.expect("connected");
    let mut request = tonic::Request::new(HealthCheckRequest::default());
    request.metadata_mut().insert("signs-in", "yes".parse().expect("a value"));
    let mut watch = HealthClient::new(channel).watch(request).await.expect("watching").into_inner();
    watch.message().await.expect("the status").expect("one");
    let end = tokio::time::timeout(PATIENCE, watch.message()).await.expect("cut off");
    end.expect_err("not by a proper end");
    assert!(begun.elapsed() >= whole - Duration::from_millis(500), "cut off after {:?}", begun.elapsed());
}

#[tokio::test(start_paused = true)]
async fn one_source_holds_a_bounded_number_of_connections_without_signing_in() {
    let port = serve().await;
    // Tokio's paused clock stands still while a blocking task runs, so no timeout can close a connection.
    let clients = tokio::task::spawn_blocking(move || {
        let connect = || std::net::TcpStream::connect(port.address).expect("connected");
        let _silent: Vec<_> = (0..NOT_SIGNED_IN_MAX).map(|_| connect()).collect();
        let begun = Instant::now();
        while port.count.open() < NOT_SIGNED_IN_MAX {
            assert!(begun.elapsed() < PATIENCE, "{} connections are counted", port.count.open());
            std::thread::sleep(Duration::from_millis(10));
        }

        let refused = connect();
        refused.set_read_timeout(Some(PATIENCE)).expect("a socket");
        let end = refused.peek(&mut [0]).map_err(|error| error.kind());
        assert!(matches!(end, Ok(0) | Err(ErrorKind::ConnectionReset)), "it is not refused at once: {end:?}");
    });
    clients.await.expect("no panic");
}

#[tokio::test]
async fn a_client_without_http2_is_cut_off() {
    let port = serve().await;
    let stream = handshake(&port, &[]).await;
    assert!(hung_up(stream).await);
}

/// Encodes an HTTP/2 frame with a payload of less than 256 bytes.
fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    [&[0, 0, payload.len() as u8, kind, flags], &stream.to_be_bytes()[..], payload].concat()
}

#[tokio::test]
async fn a_client_that_cancels_all_its_calls_keeps_its_connection() {
    const HEADERS: u8 = 1;
    const RST_STREAM: u8 = 3;
    const SETTINGS: u8 = 4;
    const GOAWAY: u8 = 7;
    const END_HEADERS: u8 = 4;
    const CANCEL: u32 = 8;
    /// `POST`, `https` and `/`, as entries of HPACK's static table.
    const REQUEST: [u8; 3] = [0x83, 0x87, 0x84];
    let port = serve().await;
    let mut connection = handshake(&port, &[b"h2"]).await;

    // In one write, so that the port reads each cancellation before it accepts the call.
    let last_stream = 2 * STREAMS_PER_CONNECTION_MAX - 1;
    let mut bytes = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec();
    bytes.extend(frame(SETTINGS, 0, 0, &[]));
    for stream in (1..last_stream).step_by(2) {
        bytes.extend(frame(HEADERS, END_HEADERS, stream, &REQUEST));
        bytes.extend(frame(RST_STREAM, 0, stream, &CANCEL.to_be_bytes()));
    }
    bytes.extend(frame(HEADERS, END_HEADERS, last_stream, &REQUEST));
    connection.write_all(&bytes).await.expect("written");
    connection.flush().await.expect("flushed");

    loop {
        let mut head = [0; 9];
        tokio::time::timeout(PATIENCE, connection.read_exact(&mut head)).await.expect("in time").expect("still open");
        assert_ne!(head[3], GOAWAY, "the port closes the connection");
        if head[3] == HEADERS && head[5..] == last_stream.to_be_bytes() {
            break;
        }
        let mut payload = vec![0; u32::from_be_bytes([0, head[0], head[1], head[2]]) as usize];
        connection.read_exact(&mut payload).await.expect("a whole frame");
    }
}

async fn handshake(port: &Port, protocols: &[&[u8]]) -> tokio_rustls::client::TlsStream<TcpStream> {
    let mut roots = rustls::RootCertStore::empty();
    roots.add(certificate(&port.ca.issued())).expect("a root");
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let mut config = rustls::ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&rustls::version::TLS13])
        .expect("TLS 1.3")
        .with_root_certificates(roots)
        .with_no_client_auth();
    config.alpn_protocols = protocols.iter().map(|protocol| protocol.to_vec()).collect();
    let tcp = TcpStream::connect(port.address).await.expect("connected");
    let name = ServerName::try_from("localhost").expect("a name");
    TlsConnector::from(Arc::new(config)).connect(name, tcp).await.expect("TLS itself is fine")
}

#[tokio::test]
async fn the_local_socket_is_the_owners_and_replaces_a_left_over() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let path = dir.path().join(SOCKET_NAME);
    std::fs::write(&path, b"left over").expect("written");
    let socket = LocalSocket::bind(dir.path()).expect("bound");
    assert_eq!(std::fs::metadata(&path).expect("there").permissions().mode() & 0o777, 0o600);
    drop(socket);
    assert!(!path.exists());
}

struct Waiting;

impl Probe for Waiting {
    fn not_ready(&self) -> Vec<String> {
        vec!["waiting for n2".into(), "group s1 has no leader".into()]
    }

    fn sample(&self) -> BoxFuture<'_, Sample> {
        Box::pin(async { Sample { connections: 7, ..Sample::default() } })
    }
}

async fn get(address: SocketAddr, path: &str) -> String {
    String::from_utf8(get_bytes(address, path).await).expect("text")
}

async fn get_bytes(address: SocketAddr, path: &str) -> Vec<u8> {
    let mut stream = TcpStream::connect(address).await.expect("connected");
    let request = format!("GET {path} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await.expect("written");
    let mut answer = Vec::new();
    // A connection that is refused may end in an error.
    stream.read_to_end(&mut answer).await.ok();
    answer
}

#[tokio::test]
async fn the_admin_port_is_alive_before_the_node_and_says_why_it_is_not_ready() {
    let listener = admin::bind("127.0.0.1:0".parse().expect("an address")).await.expect("bound");
    let (address, probed) = (listener.local_addr().expect("bound"), Probed::default());
    tokio::spawn(admin::serve(listener, probed.clone(), None, std::future::pending()));
    assert!(get(address, "/livez").await.starts_with("HTTP/1.1 200"));
    let starting = get(address, "/readyz").await;
    assert!(starting.starts_with("HTTP/1.1 503") && starting.contains("starting"), "{starting}");
    probed.set(Waiting);
    let waiting = get(address, "/readyz").await;
    assert!(waiting.contains("waiting for n2\ngroup s1 has no leader\n"), "{waiting}");
    let health = get(address, "/healthz").await;
    assert!(health.starts_with("HTTP/1.1 503") && health.contains("waiting for n2"), "{health}");
    assert!(get(address, "/metrics").await.contains("unibus_connections 7\n"));
}

/// The answer of the admin port to a caller from another host, who may show a certificate and a token.
async fn scrape(address: SocketAddr, ca: &Authority, shown: Option<&Issued>, token: &str) -> std::io::Result<String> {
    let mut roots = rustls::RootCertStore::empty();
    roots.add(certificate(&ca.issued())).expect("a root");
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let config = rustls::ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
    let config = config.expect("versions").with_root_certificates(roots);
    let config = match shown {
        Some(shown) => config.with_client_auth_cert(vec![certificate(shown)], key(shown)).expect("they fit"),
        None => config.with_no_client_auth(),
    };
    let name = ServerName::try_from("localhost").expect("a name");
    let tcp = TcpStream::connect(address).await?;
    let mut stream = TlsConnector::from(Arc::new(config)).connect(name, tcp).await?;
    let request = format!("GET /metrics HTTP/1.1\r\nHost: x\r\nAuthorization: Bearer {token}\r\n\r\n");
    stream.write_all(request.as_bytes()).await?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer).await?;
    Ok(answer)
}

#[tokio::test]
async fn the_admin_port_answers_other_hosts_that_show_what_is_asked_of_them() {
    let now = SystemTime::now();
    let authority = |purpose| Authority::mint(ClusterId([1; 16]), purpose, now).expect("minted");
    let (ca, scrapers, others) = (authority("client"), authority("scrapers"), authority("others"));
    let issued = ca.issue_server(&["localhost".into()], Validity::leaf(now)).expect("issued");
    let material =
        Material { chain: vec![certificate(&issued)], key: key(&issued), authorities: vec![certificate(&ca.issued())] };
    let tls = ClientTls::new(tls::client_server(&material).expect("a configuration"));
    let caller = |authority: &Authority| {
        authority.issue_peer(ClusterId([1; 16]), NodeId(9), Validity::leaf(now)).expect("issued")
    };
    let (known, unknown) = (caller(&scrapers), caller(&others));
    let token = Some(sha256(b"the token"));
    let authorities = Some(vec![certificate(&scrapers.issued())]);
    let open = async |access| {
        let listener = admin::bind("127.0.0.1:0".parse().expect("an address")).await.expect("bound");
        let (address, probed) = (listener.local_addr().expect("bound"), Probed::default());
        probed.set(Waiting);
        tokio::spawn(admin::serve(listener, probed, Some((access, tls.clone())), std::future::pending()));
        address
    };

    let address = open(AdminAccess { token, authorities: None }).await;
    let answer = scrape(address, &ca, None, "the token").await.expect("answered");
    assert!(answer.starts_with("HTTP/1.1 200") && answer.contains("unibus_connections 7\n"), "{answer}");
    let answer = scrape(address, &ca, None, "another").await.expect("answered");
    assert!(answer.starts_with("HTTP/1.1 401") && !answer.contains("unibus_connections"), "{answer}");
    let plain = tokio::time::timeout(PATIENCE, get_bytes(address, "/metrics")).await.expect("ends");
    assert!(!String::from_utf8_lossy(&plain).contains("HTTP"), "without TLS there is no answer");

    let address = open(AdminAccess { token, authorities }).await;
    let answer = scrape(address, &ca, Some(&known), "the token").await.expect("answered");
    assert!(answer.starts_with("HTTP/1.1 200"), "{answer}");
    let answer = scrape(address, &ca, Some(&known), "").await.expect("answered");
    assert!(answer.starts_with("HTTP/1.1 401"), "both are asked for: {answer}");
    for shown in [None, Some(&unknown)] {
        let answer = scrape(address, &ca, shown, "the token").await;
        assert!(answer.is_err(), "{answer:?}");
    }
}
