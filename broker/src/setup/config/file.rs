//! The sections of `node.toml`, and the checks of their values.

use std::net::SocketAddr;
use std::num::NonZeroU64;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use std::time::Duration;

use ed25519_dalek::SigningKey;
use rustls_pki_types::CertificateDer;
use serde::{Deserialize, Serialize};
use unibus_broker_core::certificates::files::TlsFiles;
use unibus_broker_core::certificates::{bundle, tls};
use unibus_broker_core::cluster::plan::{Plan, PlanNode};
use unibus_broker_core::service::Quota;
use unibus_host::input::text;
use unibus_proto::id::{ClusterId, NodeId};
use unibus_proto::limits::{CONNECTIONS_MAX, CONNECTIONS_PER_USER_MAX, SHARDS_MAX};
use unibus_proto::signed::sha256;
use unibus_proto::subject::{InvalidSubject, SubjectFilter};
use unibus_raft_store::RaftTiming;

use super::error::ConfigError;
use super::fields::keys_of;
use super::keys::{Override, parse};
use super::store::StoreSection;

/// The keys of `node.toml`; `[]` marks a list of tables.
pub static NODE_KEYS: LazyLock<Vec<&str>> = LazyLock::new(keys_of::<NodeFile>);

/// Minimum of `quic.initial_mtu`. QUIC sends no smaller datagrams (RFC 9000, section 14).
const MTU_MIN: u16 = 1_200;
/// Maximum of `quic.initial_mtu`. UDP carries no larger datagrams.
const MTU_MAX: u16 = 65_507;

/// Minimum length in bytes of the admin port's bearer token. That many hexadecimal digits hold 128 bits.
const TOKEN_BYTES_MIN: usize = 32;

/// The parsed content of a node's configuration file, `node.toml`.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub struct NodeFile {
    /// The id of this node.
    pub node_id: u64,
    /// The name of this node.
    pub name: String,
    /// True if the cluster already exists and this node asks to be admitted.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub join: bool,
    /// The node's data directory. A relative path is relative to the configuration file.
    pub data_dir: PathBuf,
    /// Log filter, e.g. "info" or "unibus_broker=debug".
    #[serde(skip_serializing_if = "Option::is_none")]
    pub log: Option<String>,
    /// Log format: "text" or "json".
    #[serde(skip_serializing_if = "Option::is_none")]
    pub log_format: Option<String>,
    /// Listening addresses.
    pub listen: Listen,
    /// Key and certificate files.
    #[serde(default)]
    pub tls: TlsFiles,
    /// Raft's heartbeat interval and election timeouts.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub timing: Option<TimingSection>,
    /// Settings of the QUIC connections between the nodes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub quic: Option<QuicSection>,
    /// Limits on how fast each user may publish through this node.
    #[serde(default, skip_serializing_if = "LimitsSection::is_default")]
    pub limits: LimitsSection,
    /// Access to the admin port from other hosts.
    #[serde(default, skip_serializing_if = "AdminSection::is_default")]
    pub admin: AdminSection,
    /// The `[metrics]` section, which selects optional time series for the `/metrics` endpoint.
    #[serde(default, skip_serializing_if = "MetricsSection::is_default")]
    pub metrics: MetricsSection,
    /// File sizes, rate limits and free-space thresholds of the storage.
    #[serde(default, skip_serializing_if = "StoreSection::is_default")]
    pub store: StoreSection,
    /// The cluster's id, shards and nodes, as planned. This section is the same on all nodes.
    pub cluster: ClusterSection,
}

/// The `[listen]` section of `node.toml`: the addresses on which the node listens.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub struct Listen {
    /// UDP address for QUIC connections from the other nodes.
    pub peer: String,
    /// TCP address for gRPC clients.
    pub client: String,
    /// TCP address for health checks and metrics. It must be a loopback address, unless `[admin]` sets credentials.
    pub admin: String,
}

/// The `[timing]` section of `node.toml`: Raft's heartbeat interval and election timeouts.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
#[allow(missing_docs)]
pub struct TimingSection {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub heartbeat_ms: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub election_min_ms: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub election_max_ms: Option<u64>,
}

/// The `[quic]` section of `node.toml`: settings of the connections between the nodes.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub struct QuicSection {
    /// Initial datagram size in bytes, from 1200 to 65507. Set it only if the path is known to carry such datagrams.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub initial_mtu: Option<u16>,
}

/// The `[limits]` section of `node.toml`: limits on each user of this node. A missing rate means no limit.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub struct LimitsSection {
    /// Maximum number of messages that each user may publish per second.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub user_messages_per_second: Option<NonZeroU64>,
    /// Maximum number of bytes of headers and bodies that each user may publish per second.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub user_bytes_per_second: Option<NonZeroU64>,
    /// Maximum number of connections per user. It has no type yet, so that the error for any value states the range.
    #[serde(skip_serializing_if = "Option::is_none")]
    user_connections: Option<toml::Value>,
}

/// The credentials that the admin port requires. If both are set, callers must present both.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AdminAccess {
    /// SHA-256 of the bearer token. Hashes are compared, so that the comparison's timing reveals nothing about the
    /// token.
    pub token: Option<[u8; 32]>,
    /// The certificate authorities that must have issued a caller's client certificate.
    pub authorities: Option<Vec<CertificateDer<'static>>>,
}

/// The `[admin]` section of `node.toml`, which allows access to the admin port from other hosts. Paths are relative to
/// `node.toml`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub struct AdminSection {
    /// File with the bearer token that callers must send.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub token_file: Option<PathBuf>,
    /// PEM file with the certificate authorities that must have issued a caller's client certificate.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub client_ca: Option<PathBuf>,
}

impl AdminSection {
    fn is_default(&self) -> bool {
        self == &Self::default()
    }

    /// Loads the credentials that callers must present; `None` if the section sets none. `dir` is the folder of
    /// `node.toml`.
    pub fn access(&self, dir: &Path) -> Result<Option<AdminAccess>, String> {
        if self.is_default() {
            return Ok(None);
        }
        let token = self.token_file.as_ref().map(|file| read_token_hash(&dir.join(file))).transpose()?;
        let authorities = self.client_ca.as_ref().map(|file| tls::load_chain(&dir.join(file))).transpose();
        Ok(Some(AdminAccess { token, authorities: authorities.map_err(|error| format!("admin.client_ca: {error}"))? }))
    }
}

/// Reads a token and returns its SHA-256.
fn read_token_hash(path: &Path) -> Result<[u8; 32], String> {
    let text = tls::read_private_text(path).map_err(|error| format!("admin.token_file: {error}"))?;
    let token = text.trim();
    if token.len() < TOKEN_BYTES_MIN || token.contains(char::is_whitespace) {
        return Err(format!(
            "admin.token_file: {}: expected one word of at least {TOKEN_BYTES_MIN} characters in this file, as the \
             bearer token for the admin port; generate one with: openssl rand -hex 32",
            path.display()
        ));
    }
    Ok(sha256(token.as_bytes()))
}

/// The `[metrics]` section of `node.toml`, which adds optional series to `/metrics`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub struct MetricsSection {
    /// Subject filters. For each matching room, `/metrics` reports the time since its last message.
    #[serde(default)]
    pub rooms: Vec<String>,
}

impl MetricsSection {
    fn is_default(&self) -> bool {
        self == &Self::default()
    }

    /// Parses the subject filters in `metrics.rooms`.
    pub fn rooms(&self) -> Result<Vec<SubjectFilter>, ConfigError> {
        let checked = |text: &String| {
            text.parse().map_err(|error: InvalidSubject| ConfigError::Value {
                key: "metrics.rooms".into(),
                found: format!("{:?}", error.found),
                expected: format!("subjects or filters such as \"ops.*\": {}", error.problem),
            })
        };
        self.rooms.iter().map(checked).collect()
    }
}

impl LimitsSection {
    fn is_default(&self) -> bool {
        self == &Self::default()
    }

    /// Validates and returns the maximum number of connections per user.
    pub fn user_connections(&self) -> Result<usize, ConfigError> {
        let Some(value) = &self.user_connections else { return Ok(CONNECTIONS_PER_USER_MAX) };
        let count = value.as_integer().and_then(|count| usize::try_from(count).ok());
        count.filter(|count| (1..=CONNECTIONS_MAX).contains(count)).ok_or_else(|| ConfigError::Value {
            key: "limits.user_connections".into(),
            found: value.to_string(),
            expected: format!("1 to {CONNECTIONS_MAX}"),
        })
    }

    /// Returns the limits as the [`Quota`] that the node's service enforces.
    pub fn quota(&self) -> Quota {
        let Self { user_messages_per_second: messages, user_bytes_per_second: bytes, .. } = self;
        Quota { messages: messages.map(NonZeroU64::get), bytes: bytes.map(NonZeroU64::get) }
    }
}

/// The `[cluster]` section of `node.toml`. `unibus-node plan` writes it, and it is the same on all nodes.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub struct ClusterSection {
    /// The cluster's id.
    pub id: String,
    /// Number of shards.
    pub shards: u32,
    /// All nodes of the plan, including this one.
    pub node: Vec<NodeSection>,
}

/// One `[[cluster.node]]` entry of `node.toml`: a node's id, name, addresses and public signing key.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
#[allow(missing_docs)]
pub struct NodeSection {
    pub id: u64,
    pub name: String,
    pub peer: String,
    pub client: String,
    pub sign_key: String,
}

impl From<&PlanNode> for NodeSection {
    fn from(node: &PlanNode) -> Self {
        Self {
            id: node.id.0,
            name: node.name.clone(),
            peer: node.peer_address.clone(),
            client: node.client_address.clone(),
            sign_key: hex::encode(node.sign_key),
        }
    }
}

/// Reads `node.toml` and applies the overrides. Fails if it, or a file that it names, exceeds the size limit.
pub fn load(path: &Path, overrides: &[Override]) -> Result<NodeFile, ConfigError> {
    let text = read_text(path)?;
    let mut file: NodeFile = parse(&text, path, &NODE_KEYS, overrides)?;
    file.limits.user_connections()?;
    let admin_files = [file.admin.token_file.clone(), file.admin.client_ca.clone()].into_iter().flatten();
    for name in file.tls.all().into_iter().chain(admin_files) {
        let named = path.parent().unwrap_or(Path::new("")).join(name);
        bundle::check_file_size(&named).map_err(|cause| ConfigError::Read { path: named.clone(), cause })?;
    }
    // A bundle cannot hold the data, so a relative directory is beside it. `resolve` refuses one that begins with ~.
    if let Some(bundle) = bundle::containing(path).filter(|_| !file.data_dir.starts_with("~")) {
        let beside = std::path::absolute(bundle.with_file_name(&file.data_dir));
        file.data_dir = beside.map_err(|cause| ConfigError::Read { path: path.into(), cause })?;
    }
    Ok(file)
}

/// Reads a text file in any encoding that editors commonly save.
pub fn read_text(path: &Path) -> Result<zeroize::Zeroizing<String>, ConfigError> {
    let read = || Ok(text::decode(&bundle::read(path)?)?);
    read().map_err(|cause| ConfigError::Read { path: path.into(), cause })
}

impl NodeFile {
    /// Formats the configuration as TOML, with a comment that names the node.
    pub fn to_toml(&self) -> String {
        let body = toml::to_string(self).expect("plain tables of strings and numbers");
        format!("# unibus node {} ({}). Written by `unibus-node plan`.\n{body}", self.node_id, self.name)
    }

    /// Validates the `[cluster]` section, and returns it as a [`Plan`].
    pub fn plan(&self) -> Result<Plan, ConfigError> {
        let value = |key: &str, found: String, expected: &str| ConfigError::Value {
            key: key.into(),
            found,
            expected: expected.into(),
        };
        let cluster: ClusterId = self
            .cluster
            .id
            .parse()
            .map_err(|_| value("cluster.id", format!("{:?}", self.cluster.id), "32 hexadecimal digits"))?;
        let mut nodes = Vec::new();
        for node in &self.cluster.node {
            nodes.push(plan_node(node)?);
        }
        nodes.sort_by_key(|node| node.id);
        if nodes.first().is_none_or(|node| node.id.0 == 0) || nodes.windows(2).any(|pair| pair[0].id == pair[1].id) {
            return Err(value(
                "cluster.node.id",
                "no node, an id of 0 or a duplicate id".into(),
                "a unique number above 0 for each node",
            ));
        }
        if !(1..=SHARDS_MAX).contains(&self.cluster.shards) {
            return Err(value("cluster.shards", self.cluster.shards.to_string(), &format!("1 to {SHARDS_MAX}")));
        }
        if !nodes.iter().any(|node| node.id.0 == self.node_id) {
            return Err(value("node_id", self.node_id.to_string(), "the id of a node listed in [[cluster.node]]"));
        }
        Ok(Plan { cluster, shards: self.cluster.shards, nodes })
    }

    /// Parses the listening address that `key` names: `listen.peer`, `listen.client` or `listen.admin`.
    pub fn listen_address(&self, key: &str) -> Result<SocketAddr, ConfigError> {
        let text = match key {
            "listen.peer" => &self.listen.peer,
            "listen.client" => &self.listen.client,
            _ => &self.listen.admin,
        };
        text.parse().map_err(|_| ConfigError::Value {
            key: key.into(),
            found: format!("{text:?}"),
            expected: "address:port, e.g. 0.0.0.0:7401".into(),
        })
    }

    /// Returns `quic.initial_mtu` in bytes, or an error if it is out of range.
    pub fn initial_mtu(&self) -> Result<Option<u16>, ConfigError> {
        let found = self.quic.as_ref().and_then(|quic| quic.initial_mtu);
        match found.filter(|mtu| !(MTU_MIN..=MTU_MAX).contains(mtu)) {
            None => Ok(found),
            Some(wrong) => Err(ConfigError::Value {
                key: "quic.initial_mtu".into(),
                found: wrong.to_string(),
                expected: format!("{MTU_MIN} to {MTU_MAX} bytes (or leave the key out)"),
            }),
        }
    }

    /// Validates and returns the heartbeat interval and the minimum and maximum election timeouts; `None` if the file
    /// has no `[timing]` section.
    pub fn timing(&self) -> Result<Option<[Duration; 3]>, ConfigError> {
        let Some(timing) = &self.timing else { return Ok(None) };
        let heartbeat = timing.heartbeat_ms.unwrap_or(RaftTiming::default().heartbeat.as_millis() as u64);
        let min = timing.election_min_ms.unwrap_or(2 * heartbeat);
        let max = timing.election_max_ms.unwrap_or(min + heartbeat);
        if heartbeat == 0 || min < 2 * heartbeat || max <= min {
            return Err(ConfigError::Value {
                key: "timing".into(),
                found: format!("heartbeat {heartbeat} ms, election {min} to {max} ms"),
                expected: "election_min_ms at least twice heartbeat_ms, and election_max_ms above it".into(),
            });
        }
        Ok(Some([heartbeat, min, max].map(Duration::from_millis)))
    }
}

/// Converts a `[[cluster.node]]` entry to a [`PlanNode`]. Fails if its signing key is not 64 hexadecimal digits.
pub fn plan_node(node: &NodeSection) -> Result<PlanNode, ConfigError> {
    let mut sign_key = [0; 32];
    hex::decode_to_slice(&node.sign_key, &mut sign_key).map_err(|_| ConfigError::Value {
        key: "cluster.node.sign_key".into(),
        found: format!("{:?}", node.sign_key),
        expected: "64 hexadecimal digits".into(),
    })?;
    Ok(PlanNode {
        id: NodeId(node.id),
        name: node.name.clone(),
        peer_address: node.peer.clone(),
        client_address: node.client.clone(),
        sign_key,
    })
}

/// Reads a node's signing key.
pub fn read_sign_key(path: &Path) -> Result<SigningKey, tls::TlsError> {
    let text = tls::read_private_text(path)?;
    let mut seed = zeroize::Zeroizing::new([0; 32]);
    hex::decode_to_slice(text.trim(), &mut *seed).map_err(|_| tls::TlsError::Pem {
        path: path.into(),
        expected: "64 hexadecimal digits, not a certificate or key",
        cause: "the file has different content".into(),
    })?;
    Ok(SigningKey::from_bytes(&seed))
}
