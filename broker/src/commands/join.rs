//! `unibus-node join`: uses a join token to turn this host into a node. The host generates its own keys, and the
//! running `unibusctl node join-token create` command signs them. The cluster's nodes relay the messages between the
//! two.
#![allow(clippy::disallowed_methods)] // A tool for operators: sockets and time.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, TcpStream, ToSocketAddrs};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use ed25519_dalek::SigningKey;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use prost::Message;
use rcgen::KeyPair;
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Endpoint};
use unibus_proto::files::JoinToken;
use unibus_proto::input::{address, text};
use unibus_proto::signed::sha256;
use unibus_proto::v1::enrollment_service_client::EnrollmentServiceClient;
use unibus_proto::v1::{EnrollRequest, FolderFile, NodeAdmission, NodeApplication};
use unibus_raft_store::env::Rng;

use super::args::Join;
use crate::env::SystemRng;
use crate::setup::plan::{create_dir, encode_sign_key, replace_file};
use crate::setup::{certs, config, tls};

/// Pause between two requests to the same node.
const POLL_PAUSE: Duration = Duration::from_millis(500);
/// Time limit for a node's answer: three round trips of 300 ms, and the 3 s that TCP needs for two lost packets
/// of its handshake, with a margin.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(6);
/// Time for which `join` waits for a sign that the admin's command that created the join token is still running. That
/// command must admit the new node, so `join` then gives up.
const TOKEN_CREATOR_TIMEOUT: Duration = Duration::from_secs(30);
/// The configuration and certificate files that a joining node receives from the admin's command that created its join
/// token, in the order in which they are written. `node.toml` comes last, because its presence marks the folder as
/// complete.
const FOLDER_FILES: [&str; 7] =
    ["peer-ca.crt", "client-ca.crt", "peer.crt", "client.crt", "unibus-node.service", "README.txt", "node.toml"];

/// Creates the new node's folder, and returns the path of its `node.toml`. If that file already exists, nothing is
/// changed.
pub async fn set_up(args: &Join) -> Result<PathBuf, String> {
    let config = args.dir.join("node.toml");
    if config.exists() {
        eprintln!("{} exists: this host is already a node, and needs no token", config.display());
        return Ok(config);
    }
    let token = read_token(&args.token)?;
    create_dir(&args.dir).map_err(|error| error.to_string())?;
    let keys = NodeKeys::load_or_make(&args.dir)?;
    let application = keys.build_application(args, &token)?;
    eprintln!(
        "asking to join as a node at {}; waiting for an answer from the command that created the token",
        application.host
    );
    let admission = request_admission(&token, &application).await?;
    if admission.application_hash != sha256(&application.encode_to_vec())[..] {
        return Err("join: another host has used the token, which is valid for one host; ask for another token".into());
    }
    if !admission.refusal.is_empty() {
        return Err(format!("join: refused: {}", admission.refusal));
    }
    write_node_folder(&args.dir, &admission.files)?;
    eprintln!("node {} ({}), in {}", admission.name, admission.node_id, args.dir.display());
    Ok(config)
}

fn read_token(path: &Path) -> Result<JoinToken, String> {
    if path != Path::new("-") {
        return JoinToken::from_line(&tls::read_private_text(path).map_err(|error| error.to_string())?);
    }
    let line = text::read_lines(io::stdin().lock(), |text| !text.trim().is_empty());
    JoinToken::from_line(&line.map_err(|error| format!("read the token from standard input: {error}"))?)
}

/// The new node's private keys, which never leave this host.
struct NodeKeys {
    sign: SigningKey,
    peer: KeyPair,
    client: KeyPair,
}

impl NodeKeys {
    /// Loads the keys that an interrupted attempt left in `dir`, and generates those that are missing.
    fn load_or_make(dir: &Path) -> Result<Self, String> {
        let pair = |name: &str| {
            let path = dir.join(name);
            if !path.exists() {
                let key = certs::new_key().map_err(|error| error.to_string())?;
                let text = zeroize::Zeroizing::new(key.serialize_pem());
                replace_file(&path, text.as_bytes()).map_err(|error| error.to_string())?;
            }
            let text = tls::read_private_text(&path).map_err(|error| error.to_string())?;
            let key = KeyPair::from_pem(&text);
            key.map_err(|error| format!("{}: {error}; remove it and run this again", path.display()))
        };
        let sign = dir.join("sign.key");
        if !sign.exists() {
            let mut seed = zeroize::Zeroizing::new([0; 32]);
            SystemRng::default().fill(&mut *seed);
            let text = encode_sign_key(&SigningKey::from_bytes(&seed));
            replace_file(&sign, text.as_bytes()).map_err(|error| error.to_string())?;
        }
        let sign = config::read_sign_key(&sign).map_err(|error| error.to_string())?;
        Ok(Self { sign, peer: pair("peer.key")?, client: pair("client.key")? })
    }

    fn build_application(&self, args: &Join, token: &JoinToken) -> Result<NodeApplication, String> {
        let request = |key| certs::request(key).map(Into::into).map_err(|error| error.to_string());
        let named = |what: &str, text: &String| address::host(text).map_err(|why| format!("{what}: {why}"));
        let host = match &args.host {
            Some(host) => named("--host", host)?,
            None => detect_own_address(&token.nodes)?,
        };
        let place = args.place.host("", &host);
        let peer_host = place.peer_host.as_ref().map(|host| named("--peer-host", host)).transpose()?;
        Ok(NodeApplication {
            host,
            peer_port: place.peer_port.into(),
            client_port: place.client_port.into(),
            admin_port: place.admin_port.into(),
            data_dir: place.data_dir.display().to_string(),
            peer_host: peer_host.unwrap_or_default(),
            sign_key: self.sign.verifying_key().to_bytes().to_vec().into(),
            peer_request: request(&self.peer)?,
            client_request: request(&self.client)?,
        })
    }
}

/// Returns the local IP address from which this host connects to one of `nodes`. By default, the other nodes will reach
/// this host at that address.
fn detect_own_address(nodes: &[String]) -> Result<String, String> {
    let mut problems = Vec::new();
    for node in nodes {
        match probe_connection_addresses(node) {
            Ok((own, other)) => {
                if is_private_address(own) && !is_private_address(other) {
                    eprintln!(
                        "warning: this host has the private address {own}, and the cluster a public one; behind NAT, \
                         join with --host PUBLIC_ADDRESS, or the other nodes cannot reach it"
                    );
                }
                return Ok(own.to_string());
            }
            Err(error) => problems.push(format!("{node}: {error}")),
        }
    }
    Err(format!("join: none of the cluster's nodes can be reached over TCP: {}", problems.join("; ")))
}

/// Connects to `node` over TCP, and returns the connection's local and remote IP addresses.
fn probe_connection_addresses(node: &str) -> io::Result<(IpAddr, IpAddr)> {
    let mut failure = io::Error::other("the name does not resolve to an address");
    for address in node.to_socket_addrs()? {
        match TcpStream::connect_timeout(&address, REQUEST_TIMEOUT) {
            Ok(stream) => return Ok((stream.local_addr()?.ip(), address.ip())),
            Err(error) => failure = error,
        }
    }
    Err(failure)
}

fn is_private_address(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(address) => address.is_private(),
        IpAddr::V6(address) => address.is_unique_local(),
    }
}

/// Sends this host's request to join to all nodes repeatedly, and returns the answer of the command that created the
/// token. Only the node to which that command is connected can relay the answer.
async fn request_admission(token: &JoinToken, application: &NodeApplication) -> Result<NodeAdmission, String> {
    let request = EnrollRequest { token_id: token.id.to_vec().into(), application: Some(token.write(application)) };
    let nodes: Result<Vec<_>, String> =
        token.nodes.iter().map(|node| Ok((node, build_enrollment_client(token, node)?))).collect();
    let nodes = nodes?;
    let ask = async |at: usize, pause| {
        tokio::time::sleep(pause).await;
        (at, nodes[at].1.clone().enroll(request.clone()).await)
    };
    // Each node is asked at its own pace, so that a silent one does not delay the others.
    let mut answers: FuturesUnordered<_> = (0..nodes.len()).map(|at| ask(at, Duration::ZERO)).collect();
    let mut attended = Instant::now();
    let mut problems = BTreeMap::new();
    while let Some((at, answer)) = answers.next().await {
        match answer.map(|answer| answer.into_inner().admission) {
            Ok(None) => attended = Instant::now(),
            Ok(Some(letter)) => match token.read(&letter) {
                Some(admission) => return Ok(admission),
                None => drop(
                    problems.insert(at, "its answer does not come from the command that created the token".to_owned()),
                ),
            },
            Err(status) => drop(problems.insert(at, status.message().to_owned())),
        }
        if attended.elapsed() > TOKEN_CREATOR_TIMEOUT {
            break;
        }
        answers.push(ask(at, POLL_PAUSE));
    }
    let problems: Vec<_> = problems.iter().map(|(at, why)| format!("{}: {why}", nodes[*at].0)).collect();
    Err(format!("join: {}", problems.join("; ")))
}

fn build_enrollment_client(token: &JoinToken, node: &str) -> Result<EnrollmentServiceClient<Channel>, String> {
    let tls = ClientTlsConfig::new().ca_certificate(Certificate::from_pem(&token.ca));
    let endpoint = Endpoint::from_shared(format!("https://{node}")).and_then(|endpoint| endpoint.tls_config(tls));
    let endpoint = endpoint.map_err(|error| format!("node {node}, listed in the token: {error}"))?;
    Ok(EnrollmentServiceClient::new(endpoint.connect_timeout(REQUEST_TIMEOUT).timeout(REQUEST_TIMEOUT).connect_lazy()))
}

fn write_node_folder(dir: &Path, files: &[FolderFile]) -> Result<(), String> {
    for name in FOLDER_FILES {
        let file = files.iter().find(|file| file.name == name);
        let file = file.ok_or_else(|| {
            format!(
                "join: the cluster's answer lacks the file {name}, which the new node needs; upgrade unibus-node \
                     on the machine that created the token, then join with a new token"
            )
        })?;
        replace_file(&dir.join(name), &file.content).map_err(|error| error.to_string())?;
    }
    Ok(())
}
