//! Admits a host that joins with a token. The host generates its own keys, and receives all other files of a node's
//! folder.

use std::path::Path;
use std::time::SystemTime;

use unibus_proto::id::NodeId;
use unibus_proto::v1::{FolderFile, NodeAdmission, NodeApplication};

use super::folder::{NewNode, StartMode, certify_host};
use super::ledger::Ledger;
use super::staging::Staging;
use super::{Host, PlanError, Tuning, invalid_value_error, plan_node, renew, settings};
use crate::setup::certs;

/// Adds a joining host to the plan in `out`, and returns the files of its folder. It replaces the node named
/// `replaces`, if given. Without a `name`, the host gets the next free one of "n1", "n2" and so on.
pub fn admit(
    application: &NodeApplication,
    name: Option<&str>,
    replaces: Option<&str>,
    out: &Path,
    tuning: &Tuning,
) -> Result<NodeAdmission, PlanError> {
    admit_with_spares(&[], application, name, replaces, out, tuning)
}

/// Adds a joining host to the plan, as [`admit`] does. `healed` lists the spare ids under which nodes run after losing
/// their disks. The host's configuration gets those ids, because the host must dial them.
pub(crate) fn admit_with_spares(
    healed: &[u64],
    application: &NodeApplication,
    name: Option<&str>,
    replaces: Option<&str>,
    out: &Path,
    tuning: &Tuning,
) -> Result<NodeAdmission, PlanError> {
    let _staging = Staging::within(out)?;
    let mut ledger = Ledger::load(out)?;
    let settings = &settings::load(out)?;
    let id = ledger.next_id();
    // Spares use up ids, but no names.
    let number = id.0 - ledger.spare.len() as u64;
    let host = host_of_application(application, name.map_or_else(|| format!("n{number}"), String::from))?;
    ledger.check_new_host_name(&host, replaces)?;
    let found = application.sign_key.len();
    let Ok(sign_key) = application.sign_key[..].try_into() else {
        return invalid_value_error("the host's signing key", format!("{found} bytes"), "32");
    };
    let certificates = issue_certificates(application, &ledger, id, &host.host, out)?;
    let node = plan_node(&host, id, sign_key);
    ledger.add_node(&node, &host, replaces);
    let plan = ledger.with_spares_in_use(healed).plan(out)?;
    // The id is used up before any file that contains it exists.
    ledger.save(out)?;
    let described = NewNode { plan: &plan, host: &host, node: &node, start: StartMode::Join, settings }.files(tuning);
    let files = certificates.into_iter().chain(described);
    Ok(NodeAdmission {
        node_id: id.0,
        name: host.name.clone(),
        files: files.map(to_folder_file).collect(),
        ..Default::default()
    })
}

/// Issues new certificates for the keys in the `application` of the existing node `name`, and returns them with the
/// certificate authorities to trust. The certificates are valid for the host name in the application or, if it has
/// none, for the one in the plan in `out`.
pub fn certify(application: &NodeApplication, name: &str, out: &Path) -> Result<NodeAdmission, PlanError> {
    let ledger = Ledger::load(out)?;
    let Some((_, id, host)) = ledger.hosts().find(|(known, ..)| *known == name) else {
        let names: Vec<&str> = ledger.hosts().map(|(name, ..)| name).collect();
        return invalid_value_error(
            "the node",
            format!("{name:?}"),
            &format!("a node of the plan: {}", names.join(", ")),
        );
    };
    let host = if application.host.is_empty() { host } else { &application.host };
    let certificates = issue_certificates(application, &ledger, NodeId(id), host, out)?;
    let files = certificates.into_iter().map(to_folder_file).collect();
    Ok(NodeAdmission { node_id: id, name: name.into(), files, ..Default::default() })
}

fn issue_certificates(
    application: &NodeApplication,
    ledger: &Ledger,
    id: NodeId,
    host: &str,
    out: &Path,
) -> Result<[(&'static str, String); 4], PlanError> {
    let keys = (certs::requested_key(&application.peer_request)?, certs::requested_key(&application.client_request)?);
    let cluster = ledger.cluster_id(out)?;
    let authorities = renew::load_authorities(cluster, &out.join("ca"), ledger.authority)?;
    #[allow(clippy::disallowed_methods)] // A tool for operators; simulations do not mint certificates.
    let now = SystemTime::now();
    certify_host(cluster, id, host, &ledger.also_known_as, &authorities, now, [&keys.0, &keys.1])
}

fn to_folder_file((name, text): (&str, String)) -> FolderFile {
    FolderFile { name: name.into(), content: text.into_bytes().into() }
}

fn host_of_application(application: &NodeApplication, name: String) -> Result<Host, PlanError> {
    let port = |what: &str, port: u32| match u16::try_from(port) {
        Ok(port @ 1..) => Ok(port),
        _ => invalid_value_error(what, port.to_string(), "1 to 65535"),
    };
    let peer_host = Some(application.peer_host.clone()).filter(|host| !host.is_empty());
    let host = Host {
        name,
        host: application.host.clone(),
        peer_host,
        peer_port: port("the host's peer port", application.peer_port)?,
        client_port: port("the host's client port", application.client_port)?,
        admin_port: port("the host's admin port", application.admin_port)?,
        data_dir: application.data_dir.clone().into(),
    };
    host.checked()
}
