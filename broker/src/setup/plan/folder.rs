//! Writes a node's folder: its configuration, certificates and keys.

use std::fs::{DirBuilder, OpenOptions};
use std::io::Write;
use std::net::{IpAddr, Ipv4Addr};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use ed25519_dalek::SigningKey;
use rcgen::PublicKeyData;
use unibus_broker_core::certificates::certs::{self, Authority, Validity};
use unibus_broker_core::cluster::plan::{Plan, PlanNode};
use unibus_host::files::{PRIVATE_MODE, rewrite};
use unibus_host::input::address;
use unibus_proto::id::{ClusterId, NodeId};
use zeroize::Zeroizing;

use super::error::PlanError;
use super::hosts::Host;
use crate::setup::config::{self, ClusterSection, Listen, NodeFile, NodeSection, SharedSettings, TlsFiles};
/// The directory in which systemd creates the state directories of services.
pub(crate) const SYSTEMD_STATE_DIR: &str = "/var/lib";
/// Name of the subfolder that holds a restored node's data until the operator moves it. It is used if the node's
/// `data_dir` is outside its folder.
pub(crate) const RESTORED_DIR: &str = "restored";
/// The wildcard address that listens on all IPv4 and IPv6 addresses of a host.
const WILDCARD_ADDRESS: &str = "::";

/// A node whose folder is to be written.
pub(super) struct NewNode<'a> {
    pub plan: &'a Plan,
    pub host: &'a Host,
    pub node: &'a PlanNode,
    /// The way in which the node becomes part of its cluster.
    pub start: StartMode,
    pub settings: &'a SharedSettings,
}

/// The way in which a new node becomes part of its cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum StartMode {
    /// The nodes of the plan form the cluster together.
    Form,
    /// The cluster already exists, and the node asks to join it.
    Join,
    /// The nodes continue from a backup, which each of them has in its data directory.
    Restore,
}

/// Returns the directory inside a node's `folder` to which `restore` writes that node's data.
pub(crate) fn restored_dir(folder: &Path, host: &Host) -> PathBuf {
    folder.join(if host.data_dir.is_absolute() { Path::new(RESTORED_DIR) } else { &host.data_dir })
}

impl NewNode<'_> {
    /// Creates the node's folder in `out`, with new keys and certificates, and returns its path. The folder must not
    /// exist yet.
    pub fn write(
        &self,
        out: &Path,
        sign_key: &SigningKey,
        aliases: &[String],
        authorities: &[Authority; 2],
        now: SystemTime,
        tuning: &Tuning,
    ) -> Result<PathBuf, PlanError> {
        let folder = out.join(&self.host.name);
        if folder.symlink_metadata().is_ok() {
            return Err(PlanError::OutputExists(folder));
        }
        create_dir(&folder)?;
        let certificates = generate_host_keys_and_certificates(
            self.plan.cluster,
            self.node.id,
            &self.host.host,
            aliases,
            authorities,
            now,
        )?;
        certificates.iter().try_for_each(|(name, bytes)| write_file(&folder.join(name), bytes))?;
        write_file(&folder.join("sign.key"), encode_sign_key(sign_key).as_bytes())?;
        // This file comes last, because its presence marks the folder as complete.
        let config = self.settings.apply(&self.build_node_config(tuning).to_toml(), &SharedSettings::default());
        write_file(&folder.join("node.toml"), config.as_bytes())?;
        Ok(folder)
    }

    fn build_node_config(&self, tuning: &Tuning) -> NodeFile {
        let host = self.host;
        NodeFile {
            node_id: self.node.id.0,
            name: host.name.clone(),
            // A restored node without its data must wait, and not form an empty cluster.
            join: self.start != StartMode::Form,
            data_dir: host.data_dir.clone(),
            log: None,
            log_format: None,
            listen: listen_addresses(host),
            tls: TlsFiles::default(),
            timing: None,
            quic: tuning.initial_mtu.map(|initial_mtu| config::QuicSection { initial_mtu: Some(initial_mtu) }),
            limits: config::LimitsSection::default(),
            admin: config::AdminSection::default(),
            metrics: config::MetricsSection::default(),
            store: config::StoreSection { segment_bytes: tuning.segment_bytes, ..config::StoreSection::default() },
            cluster: ClusterSection {
                id: self.plan.cluster.to_string(),
                shards: self.plan.shards,
                node: self.plan.nodes.iter().map(NodeSection::from).collect(),
            },
        }
    }
}

/// Returns the addresses on which the node of `host` listens.
pub(super) fn listen_addresses(host: &Host) -> Listen {
    // If peers have an address of their own, that for clients may be one that a router forwards.
    let client = if host.peer_host.is_some() { WILDCARD_ADDRESS.into() } else { listen_ip(&host.host) };
    // An address on a private network is on an interface, and keeps the peer port off the other networks.
    let private = host.peer_host.clone().filter(|peer_host| peer_host.parse::<IpAddr>().is_ok());
    let peer = private.unwrap_or_else(|| listen_ip(host.peer_host_or_host()));
    Listen {
        peer: address::join(&peer, host.peer_port),
        client: address::join(&client, host.client_port),
        admin: address::join("127.0.0.1", host.admin_port),
    }
}

/// Returns the IP address on which a node listens if others reach it as `host`. Unless `host` is a loopback address,
/// the result is the wildcard address, because behind NAT `host` may belong to none of the node's interfaces.
fn listen_ip(host: &str) -> String {
    match host.parse::<IpAddr>() {
        Ok(address) if address.is_loopback() => address.to_string(),
        Ok(IpAddr::V4(_)) => Ipv4Addr::UNSPECIFIED.to_string(),
        Err(_) if host == "localhost" => "127.0.0.1".into(),
        _ => WILDCARD_ADDRESS.into(),
    }
}

/// Returns true if `host` is a name or an address that always means this machine.
pub(crate) fn is_loopback(host: &str) -> bool {
    host == "localhost" || host.parse::<IpAddr>().is_ok_and(|address| address.is_loopback())
}

/// Creates a directory that only its owner may enter.
pub(crate) fn create_dir(path: &Path) -> Result<(), PlanError> {
    DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(path)
        .map_err(|cause| PlanError::Write { path: path.into(), cause })
}

/// The name and content of a file that only its owner may read.
type PrivateFile = (&'static str, Zeroizing<Vec<u8>>);

/// Encodes a node's signing key for its file.
pub(crate) fn encode_sign_key(key: &SigningKey) -> Zeroizing<String> {
    Zeroizing::new(format!("{}\n", hex::encode(key.as_bytes())))
}

/// Generates the keys of a node's peer port and client port, and returns the files with those keys and their
/// certificates.
pub(super) fn generate_host_keys_and_certificates(
    cluster: ClusterId,
    node: NodeId,
    host: &str,
    aliases: &[String],
    authorities: &[Authority; 2],
    now: SystemTime,
) -> Result<Vec<PrivateFile>, PlanError> {
    let (peer, client) = (certs::new_key()?, certs::new_key()?);
    let certificates = certify_host(cluster, node, host, aliases, authorities, now, [&peer, &client])?;
    let keys = [("peer.key", peer.serialize_pem()), ("client.key", client.serialize_pem())];
    let private = |(name, text): (_, String)| (name, Zeroizing::new(text.into_bytes()));
    Ok(certificates.into_iter().chain(keys).map(private).collect())
}

/// Issues certificates for the keys of a node's peer port and client port. Returns their files, and those of the
/// trusted authorities.
pub(super) fn certify_host(
    cluster: ClusterId,
    node: NodeId,
    host: &str,
    aliases: &[String],
    [peer_ca, client_ca]: &[Authority; 2],
    now: SystemTime,
    [peer_key, client_key]: [&impl PublicKeyData; 2],
) -> Result<[(&'static str, String); 4], PlanError> {
    let mut names = vec![host.to_owned()];
    if is_loopback(host) {
        let more = ["localhost", "127.0.0.1", "::1"].map(String::from).into_iter();
        names.extend(more.filter(|name| name != host));
    }
    for alias in aliases {
        if !names.contains(alias) {
            names.push(alias.clone());
        }
    }
    let validity = Validity::leaf(now);
    // The authorities first: a node that loads the files one by one must trust a new authority before others see its
    // certificates.
    Ok([
        ("peer-ca.crt", peer_ca.trusted_pem().into()),
        ("client-ca.crt", client_ca.trusted_pem().into()),
        ("peer.crt", peer_ca.certify_peer(cluster, node, validity, peer_key)?),
        ("client.crt", client_ca.certify_server(&names, validity, client_key)?),
    ])
}

/// Replaces a private file atomically.
pub(crate) fn replace_file(path: &Path, bytes: &[u8]) -> Result<(), PlanError> {
    rewrite(path, bytes, PRIVATE_MODE).map_err(|cause| PlanError::Write { path: path.into(), cause })
}

/// Writes a new file that only its owner may read.
pub(crate) fn write_file(path: &Path, bytes: &[u8]) -> Result<(), PlanError> {
    let write = || {
        let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path)?;
        file.write_all(bytes)?;
        file.sync_all()
    };
    write().map_err(|cause| PlanError::Write { path: path.into(), cause })
}

/// Non-default settings that are written into the `node.toml` of each new node. `dev` and `restore` use them.
#[derive(Clone, Debug, Default)]
pub struct Tuning {
    /// Size in bytes of the largest datagram that the path between the nodes is known to carry.
    pub initial_mtu: Option<u16>,
    /// Size in bytes at which a shard closes a segment file, which holds messages, and starts the next one.
    pub segment_bytes: Option<u64>,
}
