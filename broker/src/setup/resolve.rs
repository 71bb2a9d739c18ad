//! Validates a node's configuration, and loads the keys and certificates that it refers to. `run` and `check-config`
//! share this code, so that a configuration that passes the check also starts.
#![allow(clippy::disallowed_methods)] // Production only: sockets, names, the date.

use std::fs;
use std::net::SocketAddr;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

use ed25519_dalek::SigningKey;
use rustix::fs::Access;
use unibus_host::files::is_own_group;
use unibus_proto::id::NodeId;
use unibus_proto::subject::SubjectFilter;
use unibus_proto::v1::ConfigValue;
use unibus_raft_store::StoreConfig;
use unibus_raft_store::identity::LOCK;

use super::config::{self, AdminAccess, NodeFile, Quota};
use super::plan::{Plan, SYSTEMD_STATE_DIR};
use super::renewal::{CertificateSource, Certificates};
use crate::cluster::peer::quic::{QuicError, QuicNet, QuicSettings};
use crate::env::listen::{self, SOCKET_NAME, SOCKET_PATH_MAX};
use crate::env::telemetry::{self, LogFormat};

/// A node's validated configuration, with its keys and certificates loaded.
pub struct Resolved {
    /// The id of this node.
    pub node: NodeId,
    /// The name of this node.
    pub name: String,
    /// The cluster's id, number of shards and nodes, which are the same on all nodes.
    pub plan: Plan,
    /// True if the cluster already exists and this node asks to be admitted.
    pub join: bool,
    /// The node's data directory.
    pub data_dir: PathBuf,
    /// Address of the QUIC listener.
    pub listen_peer: SocketAddr,
    /// Address of the gRPC listener.
    pub listen_client: SocketAddr,
    /// Address of the listener for health and metrics.
    pub listen_admin: SocketAddr,
    /// The credentials that callers of the admin port must present. `None` if the port is on loopback and requires
    /// none.
    pub admin_access: Option<AdminAccess>,
    /// Certificates of the peer port and the client port.
    pub certificates: Certificates,
    /// The certificate files, which are watched for changes.
    pub certificate_source: CertificateSource,
    /// The private key with which the node countersigns sign-in tokens.
    pub sign_key: SigningKey,
    /// The heartbeat interval and the minimum and maximum election timeouts; `None` means the defaults.
    pub timing: Option<[std::time::Duration; 3]>,
    /// Initial size in bytes of the datagrams to other nodes; `None` means QUIC's default.
    pub initial_mtu: Option<u16>,
    /// Limits on how fast each user may publish through this node.
    pub quota: Quota,
    /// Filters of the rooms for which `/metrics` reports the time since the last message.
    pub watched_rooms: Vec<SubjectFilter>,
    /// The settings of the node's storage. The data directory and the Raft timing are not filled in here, but come from
    /// `data_dir` and `timing`.
    pub store: StoreConfig,
    /// Every configuration key with its value and origin, for `GetConfig`. [`resolve`] leaves it empty for the caller
    /// to fill.
    pub effective: Vec<ConfigValue>,
}

impl Resolved {
    /// Binds the UDP port for QUIC between the nodes, and returns that network with a copy of the plan.
    ///
    /// # Errors
    /// When the port's address is in use, or does not belong to this host.
    pub fn bind_peer_port(&self) -> Result<(QuicNet, Plan), String> {
        let plan = self.plan.clone();
        let others = plan.nodes.iter().filter(|node| node.id != self.node);
        let peers = others.map(|node| (node.id, node.peer_address.clone())).collect();
        let settings = QuicSettings {
            listen: self.listen_peer,
            cluster: plan.cluster,
            node: self.node,
            peers,
            tls: self.certificates.peer.share(),
            groups: plan.groups(),
            initial_mtu: self.initial_mtu,
        };
        let net = QuicNet::bind(settings).map_err(|error| match &error {
            QuicError::Bind { cause, .. } => format!("{error}; {}", listen::remedy(cause)),
            _ => error.to_string(),
        })?;
        Ok((net, plan))
    }
}

/// Loads and checks everything that `file`, read from `path`, refers to. Returns all problems at once.
pub fn resolve(path: &Path, file: &NodeFile) -> Result<Resolved, Vec<String>> {
    let mut problems = Problems::default();
    let base = path.parent().unwrap_or(Path::new("."));
    let at = |name: &Path| base.join(name);
    let plan = problems.ok_or_record(file.plan());
    let [listen_peer, listen_client, listen_admin] =
        ["listen.peer", "listen.client", "listen.admin"].map(|key| problems.ok_or_record(file.listen_address(key)));
    let admin_access = problems.ok_or_record(file.admin.access(base));
    if let Some(address) = listen_admin.filter(|address| !address.ip().is_loopback() && admin_access == Some(None)) {
        problems.add(format!(
            "listen.admin: found {address}, expected a loopback address, because the port has no access control; to \
             serve other hosts, set admin.token_file or admin.client_ca"
        ));
    }
    let timing = problems.ok_or_record(file.timing());
    let store = problems.ok_or_record(file.store.config());
    problems.ok_or_record(log_format(file));
    problems.ok_or_record(telemetry::check_filter(file.log.as_deref()));
    let initial_mtu = problems.ok_or_record(file.initial_mtu());
    let watched_rooms = problems.ok_or_record(file.metrics.rooms());
    let sign_key = problems.ok_or_record(config::read_sign_key(&at(&file.tls.sign_key)));
    problems.ok_or_record(check_data_dir(&file.data_dir, &at(&file.data_dir)));
    let source = CertificateSource { dir: base.into(), files: file.tls.clone(), node: NodeId(file.node_id) };
    problems.ok_or_record(source.finish_interrupted());
    let certificates = match source.load(plan.as_ref().map(|plan| plan.cluster)) {
        Ok(certificates) => Some(certificates),
        Err(found) => {
            problems.0.extend(found);
            None
        }
    };
    if let (Some(plan), Some(key)) = (&plan, &sign_key) {
        problems.ok_or_record(check_sign_key_matches_plan(plan, file.node_id, key));
    }
    let resolved = || {
        Some(Resolved {
            node: NodeId(file.node_id),
            name: file.name.clone(),
            plan: plan?,
            join: file.join,
            data_dir: at(&file.data_dir),
            listen_peer: listen_peer?,
            listen_client: listen_client?,
            listen_admin: listen_admin?,
            admin_access: admin_access?,
            certificates: certificates?,
            certificate_source: source,
            sign_key: sign_key?,
            timing: timing?,
            initial_mtu: initial_mtu?,
            quota: file.limits.quota(),
            watched_rooms: watched_rooms?,
            store: store?,
            effective: Vec::new(),
        })
    };
    if problems.0.is_empty() { resolved().ok_or(problems.0) } else { Err(problems.0) }
}

/// Parses the key `log_format` of the configuration; the default is text.
pub fn log_format(file: &NodeFile) -> Result<LogFormat, String> {
    match file.log_format.as_deref() {
        None | Some("text") => Ok(LogFormat::Text),
        Some("json") => Ok(LogFormat::Json),
        Some(other) => Err(format!("log_format: found {other:?}, expected \"text\" or \"json\"")),
    }
}

/// Checks that the node can use or create the data directory, and that only this process's user and groups can access
/// it, because it holds messages. The local socket in it additionally checks each caller's user. A missing directory is
/// later created with the right mode.
fn check_data_dir(written: &Path, path: &Path) -> Result<(), String> {
    if written.starts_with("~") && !path.exists() {
        return Err(format!(
            "data_dir: found {:?}, expected an absolute path; ~ is not expanded in a file",
            written.display()
        ));
    }
    match fs::metadata(path) {
        Ok(found) if !found.is_dir() => Err(format!("data_dir: {} is not a directory", path.display())),
        Ok(found) if is_open_to_others(&found) => {
            let mode = found.permissions().mode() & 0o777;
            Err(format!(
                "data_dir: mode of {path} is {mode:o}, expected access only for the node's user and group, because the \
                 directory holds messages; run chmod 700 {path} or, on a new volume whose mode you cannot change, set \
                 data_dir to {path}/data",
                path = path.display()
            ))
        }
        _ if path.join(SOCKET_NAME).as_os_str().len() > SOCKET_PATH_MAX => Err(format!(
            "data_dir: {} is too long, expected at most {} bytes, because the node creates a socket in it and socket \
             paths are limited to {SOCKET_PATH_MAX} bytes",
            path.display(),
            SOCKET_PATH_MAX - SOCKET_NAME.len() - 1
        )),
        Ok(_) => check_dir_usable(path),
        Err(error) if error.kind() == std::io::ErrorKind::PermissionDenied => Err(wrong_owner_error(path)),
        Err(_) => check_dir_creatable(path),
    }
}

fn is_open_to_others(dir: &fs::Metadata) -> bool {
    let strangers = if is_own_group(dir.gid()) { 0o007 } else { 0o077 };
    dir.permissions().mode() & strangers != 0
}

/// Checks that this user can lock the directory and write to it.
fn check_dir_usable(path: &Path) -> Result<(), String> {
    let lock = path.join(LOCK);
    let is_writable = rustix::fs::access(path, Access::WRITE_OK | Access::EXEC_OK).is_ok();
    let is_lockable = !lock.exists() || fs::File::options().write(true).open(&lock).is_ok();
    if is_writable && is_lockable { Ok(()) } else { Err(wrong_owner_error(if is_writable { &lock } else { path })) }
}

fn wrong_owner_error(path: &Path) -> String {
    let user = rustix::process::geteuid().as_raw();
    let owner = fs::metadata(path).map_or_else(|_| "another one".into(), |found| format!("user {}", found.uid()));
    let dir = if path.ends_with(LOCK) { path.parent().unwrap_or(path) } else { path };
    format!(
        "data_dir: {} belongs to {owner}, but the node runs as user {user}; as root, run chown -R {user} {}",
        path.display(),
        dir.display()
    )
}

/// Checks that the node or systemd can create the directory.
fn check_dir_creatable(path: &Path) -> Result<(), String> {
    let there = path.ancestors().skip(1).find(|above| above.exists()).unwrap_or(Path::new("."));
    if path.starts_with(SYSTEMD_STATE_DIR) || rustix::fs::access(there, Access::WRITE_OK | Access::EXEC_OK).is_ok() {
        return Ok(());
    }
    let user = rustix::process::geteuid().as_raw();
    Err(format!(
        "data_dir: {path} does not exist, and user {user} cannot create it; as root, run install -d -m 700 -o {user} \
         {path}",
        path = path.display()
    ))
}

fn check_sign_key_matches_plan(plan: &Plan, node: u64, key: &SigningKey) -> Result<(), String> {
    let planned = plan.node(NodeId(node)).map(|node| node.sign_key);
    if planned == Some(key.verifying_key().to_bytes()) {
        return Ok(());
    }
    Err("tls.sign_key: the private key in this file does not match this node's public key (cluster.node.sign_key \
             in node.toml); copy this node's own folder from the output of `unibus-node plan` to this host"
        .into())
}

/// Formats the problems of a configuration as one error message: the file's path, followed by a list.
pub fn listed(path: &Path, problems: &[String]) -> String {
    let all: Vec<String> = problems.iter().map(|problem| format!("\n  - {problem}")).collect();
    format!("{} would keep the node from working:{}", path.display(), all.concat())
}

#[derive(Default)]
struct Problems(Vec<String>);

impl Problems {
    fn add(&mut self, problem: String) {
        self.0.push(problem);
    }

    fn ok_or_record<T, E: std::fmt::Display>(&mut self, result: Result<T, E>) -> Option<T> {
        result.map_err(|error| self.add(error.to_string())).ok()
    }
}
