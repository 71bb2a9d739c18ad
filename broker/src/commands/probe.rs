//! `unibus-node probe`: asks the node on this host about its state.
//!
//! All nodes of a cluster get a changed secret at the same time, so their health checks must not depend on a secret.
//! Liveness and readiness are therefore queried on the local socket, which needs no credentials. The admin port is the
//! fallback for a node that has no socket yet, and for users who cannot open the socket. Metrics always come from the
//! admin port, as they do for Prometheus.
#![allow(clippy::disallowed_methods)] // A tool for operators: sockets and time.

use std::io::{self, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use rustls_pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpStream, UnixStream};
use tokio_rustls::TlsConnector;
use zeroize::Zeroizing;

use super::args::Question;
use crate::api::local::NODE_NAME_PATH;
use crate::env::listen::SOCKET_NAME;
use crate::setup::config::{self, NodeFile};
use crate::setup::tls;

/// Time limit for an answer. The metrics of a busy node take a fraction of a second.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum size of a response. It is far above the size of the metrics of a node with the most groups and consumers.
const RESPONSE_BYTES_MAX: u64 = 16 << 20;
/// The environment variable that overrides `data_dir` in `node.toml`.
const DATA_DIR_VARIABLE: &str = "UNIBUS_NODE_DATA_DIR";

/// An HTTP response from a node's admin port or local socket.
#[derive(Debug)]
pub struct Answer {
    /// The HTTP status, such as 503 while the node is not ready.
    pub status: u16,
    /// The body of the response.
    pub body: String,
}

/// The node that `probe` queries, and how it was selected.
pub(super) enum Target {
    /// The node whose `node.toml` is named on the command line.
    Config(PathBuf),
    /// A node that was selected through a node bundle or the environment. The probe tolerates damaged configuration
    /// files here, because the node itself keeps running with them.
    Deployed {
        /// The path of `node.toml`, or the reason why the bundle cannot be used.
        config: Result<PathBuf, String>,
        /// The value of `--name`.
        name: Option<String>,
    },
}

/// Runs `probe`: prints the node's response, and fails unless its HTTP status is 200.
pub(super) async fn run(what: Question, target: Target) -> Result<(), String> {
    let (node, expected_name) = match target {
        Target::Config(config) => {
            let (file, base) = load_config_and_folder(&config)?;
            let name = file.name.clone();
            (Ok((file, base)), Some(name))
        }
        Target::Deployed { config, name } => {
            let node = config.and_then(|config| load_config_and_folder(&config));
            // `--name` selects a folder of the bundle, whose file may give the node another name.
            let name = name.map(|name| node.as_ref().map_or(name, |(file, _)| file.name.clone()));
            (node, name)
        }
    };
    let data_dir = match &node {
        Ok((file, base)) => Some(base.join(&file.data_dir)),
        Err(_) => std::env::var_os(DATA_DIR_VARIABLE).map(PathBuf::from).filter(|dir| dir.is_absolute()),
    };

    let path = what.path();
    let asked = async {
        if let (Some(data_dir), Some(expected)) = (&data_dir, &expected_name) {
            check_running_node_name(data_dir, expected).await?;
        }
        if let Some(data_dir) = data_dir.filter(|_| what != Question::Metrics)
            && let Ok(answer) = query_local_socket(&data_dir, path).await
        {
            return Ok(answer);
        }
        let (file, base) = node.as_ref().map_err(String::clone)?;
        query_admin_port(file, base, path).await
    };
    let name = node.as_ref().map_or_else(|_| "the node".into(), |(file, _)| format!("node {}", file.name));
    let answer = with_timeout(&name, path, asked).await?;

    match io::stdout().write_all(answer.body.as_bytes()) {
        // `head` has seen enough.
        Err(error) if error.kind() != io::ErrorKind::BrokenPipe => return Err(format!("print the answer: {error}")),
        _ => {}
    }
    match answer.status {
        200 => Ok(()),
        status => Err(format!("{path}: {name} answered {status}, expected 200")),
    }
}

/// Returns a node's configuration, and the folder to which its paths are relative.
fn load_config_and_folder(path: &Path) -> Result<(NodeFile, PathBuf), String> {
    let file = config::own_overrides().and_then(|overrides| config::load(path, &overrides));
    Ok((file.map_err(|error| error.to_string())?, path.parent().unwrap_or(Path::new("")).to_owned()))
}

/// Fails if a node with another name than `expected` runs in `data_dir`.
async fn check_running_node_name(data_dir: &Path, expected: &str) -> Result<(), String> {
    match query_local_socket(data_dir, NODE_NAME_PATH).await {
        Ok(Answer { status: 200, body: found }) if found != expected => Err(format!(
            "data directory {}: found node {found} running there, expected {expected}; check --name or --config, and \
             {DATA_DIR_VARIABLE}",
            data_dir.display()
        )),
        _ => Ok(()),
    }
}

/// Asks a node's admin port whether the node is ready. `file` is its configuration, and `base` is its folder.
///
/// # Errors
/// The reason why the node is not ready, or does not answer.
pub(super) async fn check_readiness(file: &NodeFile, base: &Path) -> Result<(), String> {
    let path = Question::Readyz.path();
    let answer = with_timeout(&format!("node {}", file.name), path, query_admin_port(file, base, path)).await?;
    if answer.status == 200 { Ok(()) } else { Err(answer.body) }
}

async fn with_timeout(
    name: &str,
    path: &str,
    asked: impl Future<Output = Result<Answer, String>>,
) -> Result<Answer, String> {
    let asked = tokio::time::timeout(RESPONSE_TIMEOUT, asked).await;
    asked.map_err(|_| format!("{path}: no answer from {name} within {} s", RESPONSE_TIMEOUT.as_secs()))?
}

/// Sends a GET request to the node's local socket.
async fn query_local_socket(data_dir: &Path, path: &str) -> io::Result<Answer> {
    http_get(UnixStream::connect(data_dir.join(SOCKET_NAME)).await?, path, "").await
}

/// Sends a GET request to the node's admin port, with TLS and credentials if its configuration requires them.
async fn query_admin_port(file: &NodeFile, base: &Path, path: &str) -> Result<Answer, String> {
    let address = connect_address(file.listen_address("listen.admin").map_err(|error| error.to_string())?);
    let failed = |error: io::Error| {
        format!("{path}: ask node {} at {address}: {error}; {}", file.name, remedy_for_connection_error(file, &error))
    };
    let token = file.admin.token_file.as_ref().map(|token| tls::read_private_text(&base.join(token))).transpose();
    let token = token.map_err(|error| format!("admin.token_file: {error}"))?;
    let shown = token.map_or_else(Default::default, |token| format!("Authorization: Bearer {}\r\n", token.trim()));
    let shown = Zeroizing::new(shown);
    let tcp = TcpStream::connect(address).await.map_err(failed)?;
    if file.admin == config::AdminSection::default() {
        return http_get(tcp, path, &shown).await.map_err(failed);
    }
    let at = |name: &Path| base.join(name);
    let trusted = tls::load_chain(&at(&file.tls.client_ca)).map_err(|error| error.to_string())?;
    let own = || tls::Material::load(&at(&file.tls.peer_cert), &at(&file.tls.peer_key), &at(&file.tls.peer_ca));
    let own = file.admin.client_ca.as_ref().map(|_| own()).transpose().map_err(|error| error.to_string())?;
    let config = tls::admin_client(&trusted, own.as_ref()).map_err(|error| error.to_string())?;
    let stream = TlsConnector::from(Arc::new(config)).connect(tls_server_name(file)?, tcp).await.map_err(failed)?;
    http_get(stream, path, &shown).await.map_err(failed)
}

/// Returns the address at which this host can connect to `listener`. A wildcard address becomes the loopback address.
fn connect_address(listener: SocketAddr) -> SocketAddr {
    let ip = match listener.ip() {
        IpAddr::V4(ip) if ip.is_unspecified() => Ipv4Addr::LOCALHOST.into(),
        IpAddr::V6(ip) if ip.is_unspecified() => Ipv6Addr::LOCALHOST.into(),
        ip => ip,
    };
    (ip, listener.port()).into()
}

/// Returns the TLS server name of the node, which is the host of its client address.
fn tls_server_name(file: &NodeFile) -> Result<ServerName<'static>, String> {
    let own = file.cluster.node.iter().find(|node| node.id == file.node_id);
    let client = own.map(|node| node.client.as_str()).unwrap_or_default();
    let host = client.rsplit_once(':').map_or(client, |(host, _)| host).trim_matches(['[', ']']);
    let name = ServerName::try_from(host.to_owned());
    name.map_err(|error| format!("cluster.node.client of node {}: found {client:?}: {error}", file.node_id))
}

fn remedy_for_connection_error(file: &NodeFile, error: &io::Error) -> &'static str {
    match error.kind() {
        io::ErrorKind::ConnectionRefused => "the node does not run: check its log for the reason",
        _ if file.admin.client_ca.is_some() => {
            "the port requires a client certificate issued by admin.client_ca and rejects the node's own; use curl \
             --cert with such a certificate"
        }
        _ => "does the node run with this configuration?",
    }
}

/// Sends an HTTP GET request for `path`, and reads the response. `headers` holds extra header lines, each ending in
/// CRLF.
pub(super) async fn http_get(
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
    path: &str,
    headers: &str,
) -> io::Result<Answer> {
    let request = format!("GET {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n{headers}\r\n");
    stream.write_all(Zeroizing::new(request).as_bytes()).await?;
    let mut answer = Vec::new();
    stream.take(RESPONSE_BYTES_MAX).read_to_end(&mut answer).await?;
    let answer = String::from_utf8_lossy(&answer);
    let (head, body) = answer.split_once("\r\n\r\n").unwrap_or((&answer, ""));
    let status = head.split(' ').nth(1).and_then(|status| status.parse().ok());
    let status = status.ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, "the answer is not HTTP"))?;
    Ok(Answer { status, body: body.to_owned() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn listeners_on_all_addresses_are_asked_on_loopback() {
        let of = |listener: &str| connect_address(listener.parse().expect("an address")).to_string();
        assert_eq!([of("0.0.0.0:7402"), of("[::]:7402")], ["127.0.0.1:7402", "[::1]:7402"]);
        assert_eq!([of("127.0.0.1:1"), of("10.0.0.1:1")], ["127.0.0.1:1", "10.0.0.1:1"]);
    }
}
