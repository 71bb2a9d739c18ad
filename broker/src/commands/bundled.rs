//! Selects a node from a node bundle (the secret file with all nodes' settings and keys). Also determines whether the
//! node runs under its original id, or under a spare id because it has lost its disk.

use std::path::{Path, PathBuf};

use jiff::{SignedDuration, Timestamp};
use unibus_host::files::{Exposure, holds_secret};
use unibus_proto::id::{ClusterId, NodeId};
use unibus_raft_store::Identity;
use unibus_raft_store::identity::IdentityError;

use crate::cluster::healing::{FirstAdmin, Provisions};
use crate::env::OfflineEnv;
use crate::setup::bundle::{self, Bundle};
use crate::setup::config::{self, NodeFile, NodeSection};
use crate::setup::plan::{EDITION_FILE, Ledger, Plan, PlanNode};

/// The bundle of the node on this host, unless an option names another.
pub(super) const INSTALLED_BUNDLE: &str = "/etc/unibus/nodes.bundle";
/// The configuration of the node on a host that has no bundle.
pub(super) const INSTALLED_CONFIG: &str = "/etc/unibus/node.toml";

/// Maximum time by which `--form-until`, the deadline for forming a new cluster, may be in the future. A deadline that
/// is left in a deployment must expire before the cluster holds valuable data.
const FORM_UNTIL_AHEAD_MAX: SignedDuration = SignedDuration::from_hours(24);

/// Maximum length in bytes of a path on Linux. A longer `--bundle` value is probably the secret bundle itself instead
/// of its path, so no error message may quote it.
const PATH_BYTES_MAX: usize = 4_096;

/// Returns the path of `node.toml` inside `bundle` for the node `name`. Without a name, it uses the bundle's only node,
/// or else the node named after this host.
pub(super) fn select_node_config_path(bundle: &Path, name: Option<&str>) -> Result<PathBuf, String> {
    if bundle.as_os_str().len() > PATH_BYTES_MAX || holds_secret(&bundle.to_string_lossy()) {
        return Err(
            "--bundle or UNIBUS_NODE_BUNDLE: found a file's content, which is not shown; expected its path".into()
        );
    }
    let failed = |why: String| format!("--bundle {}: {why}", bundle.display());
    if bundle.exists() && !bundle.is_file() {
        return Err(failed("found a folder or a pipe, expected a regular file".into()));
    }
    let content = Bundle::load(bundle).map_err(|error| failed(error.to_string()))?;
    if let Some(exposure) = Exposure::of(bundle).filter(Exposure::is_refused) {
        return Err(format!("--bundle {exposure}"));
    }

    let names = content.names();
    let host = rustix::system::uname().nodename().to_string_lossy().to_lowercase();
    let (what, name) = match (name, &names[..]) {
        (Some(name), _) | (None, &[name]) => ("name", name),
        (None, _) => ("host name", host.split('.').next().unwrap_or_default()),
    };
    if !names.contains(&name) {
        return Err(failed(format!("no node has the {what} {name:?}; pass --name with one of: {}", names.join(", "))));
    }
    Ok(bundle.join(name).join("node.toml"))
}

/// Parses `--form-until` into milliseconds since the Unix epoch; 0 if it is empty.
pub(super) fn parse_form_until_ms(written: &str) -> Result<u64, String> {
    if written.trim().is_empty() {
        return Ok(0);
    }
    let now = Timestamp::now();
    let refused = |expected: &str| {
        let example = now + SignedDuration::from_hours(1);
        format!("--form-until: found {written:?}, expected {expected}; in an hour it is {example:.0}")
    };
    let until: Timestamp = written.trim().parse().map_err(|_| refused("a date and time with Z or an offset"))?;
    if until > now + FORM_UNTIL_AHEAD_MAX {
        return Err(refused(
            "a time at most a day ahead, because until then, nodes that have all lost their disks form an \
             empty cluster",
        ));
    }
    Ok(u64::try_from(until.as_millisecond()).unwrap_or(0))
}

/// The parts of a node bundle that are not secret: the list of nodes, their spare identities and the first admin.
pub(super) struct BundleContents {
    ledger: Ledger,
    /// The cluster's nodes at the time when the bundle was written, under their planned ids. A node's own `node.toml`
    /// lacks the nodes that were added after it.
    pub plan: Plan,
}

impl BundleContents {
    /// Reads the nodes and spares from the bundle that contains the path `config`.
    pub fn load(config: &Path) -> Result<Self, String> {
        let bundle = bundle::on_disk(config);
        let ledger = Ledger::load(bundle).map_err(|error| error.to_string())?;
        let plan = ledger.plan(bundle).map_err(|error| error.to_string())?;
        Ok(Self { ledger, plan })
    }

    /// Returns what a node needs to form or rejoin the cluster: the first admin, the spare identities of all nodes, and
    /// `form_until_ms`, the deadline for forming a new cluster.
    pub fn provisions(&self, form_until_ms: u64) -> Result<Provisions, String> {
        let mut spares = Vec::new();
        for node in &self.plan.nodes {
            for spare in self.ledger.spares_of(&node.name) {
                let section = NodeSection { id: spare.id, sign_key: spare.sign_key.clone(), ..node.into() };
                spares.push(config::plan_node(&section).map_err(|error| error.to_string())?);
            }
        }
        spares.sort_by_key(|spare| spare.id);

        let mut provisions = Provisions { spares, admin: None, form_until_ms };
        if let Some(admin) = &self.ledger.admin {
            let user_key = hex::FromHex::from_hex(&admin.user_key)
                .map_err(|_| "the first admin's key in the bundle is not 64 hexadecimal digits; pass --admin again")?;
            provisions.admin = Some(FirstAdmin { handle: admin.handle.clone(), user_key });
        }
        Ok(provisions)
    }

    /// Returns the configuration of the node `planned` for running under the node id `id`. That id must be the node's
    /// original one, or that of a spare identity that it takes after losing its disk.
    pub fn config_for_identity(&self, planned: &NodeFile, id: NodeId) -> Result<NodeFile, String> {
        if id.0 == planned.node_id {
            return Ok(planned.clone());
        }
        let Some(spare) = self.ledger.spares_of(&planned.name).find(|spare| spare.id == id.0) else {
            return Err(format!(
                "data directory {}: it belongs to node {id}, expected node {} ({}) or one of its spares in the \
                 bundle; {}",
                planned.data_dir.display(),
                planned.node_id,
                planned.name,
                self.remedy_for_unexpected_id(id)
            ));
        };
        let mut file = NodeFile { node_id: id.0, tls: spare.files(planned.tls.clone()), ..planned.clone() };
        file.cluster.node = self.plan.nodes.iter().map(NodeSection::from).collect();
        for own in file.cluster.node.iter_mut().filter(|node| node.id == planned.node_id) {
            own.id = spare.id;
            own.sign_key.clone_from(&spare.sign_key);
        }
        Ok(file)
    }

    /// Returns advice for the operator when the data directory belongs to the unexpected node `id`. The advice is never
    /// to delete data: if the wrong node bundle was deployed, every node would give that advice.
    fn remedy_for_unexpected_id(&self, id: NodeId) -> String {
        match self.ledger.name_of(id) {
            Some(name) if !self.ledger.is_id_of(name, id.0) => {
                format!("it is the directory of an earlier node {name}, which has left the cluster; move it aside")
            }
            Some(name) => format!("it is the directory of {name}, so check --name and the data directory"),
            None if self.ledger.is_before_restore(id) => {
                "the bundle is from a later restore than the directory. If that restore is to replace this cluster, \
                 move the directory aside and fill a blank one with `unibus-node restore --fill`; otherwise deploy \
                 the bundle with which the node last ran"
                    .into()
            }
            None => "the bundle is older than the directory. Keep the directory, and deploy a bundle from the newest \
                     plan: after a restore, that is the folder that `restore` wrote"
                .into(),
        }
    }
}

/// Returns the edition of the bundle at `path`, and all its nodes and spares; `None` if the bundle is damaged.
pub(super) fn read_edition_and_identities(path: &Path) -> Option<(String, Vec<PlanNode>)> {
    let bundle = Bundle::load(path).ok()?;
    let ledger = Ledger::of_bundle(&bundle)?;
    let contents = BundleContents { plan: ledger.plan(path).ok()?, ledger };
    let identities = [contents.provisions(0).ok()?.spares, contents.plan.nodes].concat();
    Some((bundle.get(Path::new(EDITION_FILE)).unwrap_or_default().into(), identities))
}

/// Reads the cluster id and node id stored in a data directory; `None` if the directory is blank.
pub(super) async fn read_stored_identity(data_dir: &Path) -> Result<Option<Identity>, String> {
    let env = OfflineEnv::new().map_err(|error| format!("start the I/O threads: {error}"))?;
    Identity::load(&env, data_dir).await.map_err(|error| match error {
        IdentityError::WithoutWal { node, .. } => format!(
            "data directory {}: it has an identity (node {node}) but no write-ahead log, expected both; if the other \
             nodes are running, start this one with an empty directory or volume, and it rejoins as a spare",
            data_dir.display()
        ),
        error => error.to_string(),
    })
}

/// Returns the node id of the identity that was `found` in `data_dir`. Fails if that identity belongs to a cluster
/// other than `cluster`.
pub(super) fn require_node_of_cluster(found: Identity, data_dir: &Path, cluster: ClusterId) -> Result<NodeId, String> {
    if found.cluster == cluster {
        return Ok(found.node);
    }
    Err(format!(
        "data directory {}: it belongs to cluster {}, but the bundle is of another cluster, {cluster}; keep the \
         directory, and deploy the bundle of its cluster",
        data_dir.display(),
        found.cluster
    ))
}

/// Returns the configuration `file` with the node id and keys of the identity that is stored in the node's data
/// directory. After a disk loss, that may be a spare identity. If the path `config` is not in a node bundle, returns
/// `file` unchanged.
pub(super) async fn with_stored_identity(config: &Path, file: NodeFile) -> Result<NodeFile, String> {
    if bundle::containing(config).is_none() {
        return Ok(file);
    }
    match read_stored_identity(&file.data_dir).await {
        Ok(Some(found)) => {
            let roster = BundleContents::load(config)?;
            roster.config_for_identity(&file, require_node_of_cluster(found, &file.data_dir, roster.plan.cluster)?)
        }
        // The command's own checks report a directory that cannot be used.
        Ok(None) | Err(_) => Ok(file),
    }
}
