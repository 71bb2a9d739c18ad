//! The `cert` commands, which show and renew the nodes' TLS certificates.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use std::{fs, io};

use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject as _;
use serde_json::{Value, json};
use unibus_client::Client;
use unibus_proto::files::{PUBLIC_MODE, rewrite};
use unibus_proto::id::ClusterId;
use unibus_proto::input::{address, text};
use unibus_proto::v1::{NodeApplication, NodeCertificate, NodeInfo, NodeStatus, RenewCertificatesResponse};

use super::signer;
use crate::base::exit::{Exit, Failure, Result};
use crate::base::output::{Output, hex};
use crate::base::time::rfc3339;
use crate::base::warning::WarningCode;
use crate::operations::cluster::node::is_member;
use crate::operations::cluster::status::days_left;
use crate::session::profile::ProfileStore;
use crate::session::{During, Session, uses_environment};
use crate::terminal::args::{CertCommand, CertRotateArgs, Global};

/// `cert status` asks for a renewal once a certificate has fewer days left than this. That leaves time to notice a
/// forgotten renewal.
const RENEWAL_DAYS: u64 = 21;
/// Maximum time to wait for a node to load its new certificates. A node checks for new files every two seconds.
const RELOAD_TIMEOUT: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Runs a `cert` command, and returns the exit code.
pub async fn run(command: &CertCommand, global: &Global, out: Output) -> Result<u8> {
    if let CertCommand::SignRestore(args) = command {
        return super::restore_notice::sign_restore_notice(args, global, out).await.map(|()| Exit::Done.number());
    }
    if let CertCommand::Rotate(args) = command {
        signer::require_plan_folder(&args.plan)?;
        if uses_environment(global) {
            let message = "cert rotate: the command updates the certificate authority file of a profile, but the \
                           credentials come from the environment";
            return Err(Failure::local(message).remedy("name a profile with --profile"));
        }
        let profile = ProfileStore::of_user()?.choose(global.profile.as_deref())?.profile;
        trust_new_authorities(&args.plan, &profile.ca, out)?;
        let client = Session::open(global, out)?.client;
        let code = rotate_certificates(args, &client, out).await?;
        // A node that was left out may still have a certificate from a retired authority.
        if code == Exit::Done.number() && args.nodes.is_empty() {
            drop_retired_authorities(&args.plan, &profile.ca, client.cluster_id(), out).map_err(Failure::partly)?;
        }
        return Ok(code);
    }
    let nodes = Session::open(global, out)?.client.status(None).await.during("cert status")?.nodes;
    let all = nodes.iter().flat_map(|node| node.certificates.iter().map(move |certificate| (node, certificate)));
    let soon = all.clone().any(|(_, certificate)| days_left(certificate) < RENEWAL_DAYS);
    if out.json {
        out.object(
            "cert_status",
            json!({ "certificates": all.map(certificate_json).collect::<Vec<_>>(), "renew": soon }),
        )?;
    } else {
        let rows: Vec<_> = all.map(certificate_row).collect();
        out.table(&[("node", 0), ("port", 0), ("ends", 1), ("days left", 0), ("fingerprint", 2)], &rows)?;
    }
    for node in nodes.iter().filter(|node| node.certificates.is_empty()) {
        out.notify(format!(
            "{} has not reported its certificates: the node is down, or runs an earlier version of unibus",
            node.name
        ));
    }
    if soon {
        out.notify(format!(
            "a certificate expires in less than {RENEWAL_DAYS} days\nnext: run `unibusctl cert rotate` on the machine \
             that has the folder from `unibus-node plan`; if the nodes run from a bundle, run `unibus-node plan --out \
             plan --renew certificates --bundle FILE` there, and deploy the bundle"
        ));
    }
    Ok(if soon { Exit::Failed } else { Exit::Done }.number())
}

/// Renews the certificates of one node after another, and returns the exit code. If a node fails, the others are still
/// renewed.
async fn rotate_certificates(args: &CertRotateArgs, client: &Client, out: Output) -> Result<u8> {
    let nodes = client.list_nodes().await.during("cert rotate")?.nodes;
    let present: Vec<&str> = nodes.iter().filter(|node| is_member(node)).map(|node| node.name.as_str()).collect();
    if let Some(unknown) = args.nodes.iter().find(|node| !present.contains(&node.as_str())) {
        return Err(Failure::usage(format!("there is no node {unknown:?}; the cluster has {}", present.join(", "))));
    }
    let chosen = |name: &&&str| args.nodes.is_empty() || args.nodes.iter().any(|node| node == **name);
    require_current_hosts(&args.plan, nodes.iter().filter(|node| is_member(node) && chosen(&&node.name.as_str())))?;
    let (mut done, mut failed) = (Vec::new(), None);
    for name in present.iter().filter(chosen) {
        match renew_node_certificates(name, args, client, out).await {
            Ok(certificates) => done.extend(certificates.into_iter().map(|it| (*name, it))),
            Err(failure) => {
                out.notify(format!("{name}: {}", failure.message));
                failed = Some(failure);
            }
        }
    }
    let told =
        |(node, it): &(&str, NodeCertificate)| json!({ "node": node, "port": it.port, "ends": rfc3339(it.expires_ms) });
    if out.json {
        out.object("cert_rotate", json!({ "certificates": done.iter().map(told).collect::<Vec<_>>() }))?;
    } else {
        let row = |(node, it): &(&str, NodeCertificate)| vec![(*node).into(), it.port.clone(), rfc3339(it.expires_ms)];
        out.table(&[("node", 0), ("port", 0), ("new, ends", 0)], &done.iter().map(row).collect::<Vec<_>>())?;
    }
    match failed {
        Some(failure) if done.is_empty() => Err(failure),
        Some(_) => {
            out.notify("the nodes that failed may keep their old keys; run this command again when they are ready");
            Ok(Exit::Partly.number())
        }
        None => Ok(Exit::Done.number()),
    }
}

/// Fails if a node's host in the folder `plan` (written by `unibus-node plan`) differs from the host that the cluster
/// reports. Clients would reject a certificate that is issued for the outdated host.
fn require_current_hosts<'a>(plan: &Path, nodes: impl Iterator<Item = &'a NodeInfo>) -> Result<()> {
    let planned = signer::read_inventory(plan)?.nodes;
    let host = |address| address::split(address).map(|(host, _)| host);
    for node in nodes {
        let Some(planned) = planned.iter().find(|planned| planned.has_id(node.node_id)) else { continue };
        if host(&planned.client) != host(&node.client_address) {
            let message = format!(
                "cert rotate: the cluster has {} at {}, but {} has it at {}; nothing was changed",
                node.name,
                node.client_address,
                plan.display(),
                planned.client
            );
            return Err(
                Failure::local(message).remedy("use the copy of the plan that `unibusctl node move` has updated")
            );
        }
    }
    Ok(())
}

/// Adds new certificate authorities from the folder `plan` to the client's CA file `ca`, so that this program accepts
/// the nodes' renewed certificates. Does nothing unless the file already has one of the folder's authorities.
fn trust_new_authorities(plan: &Path, ca: &Path, out: Output) -> Result<()> {
    let trusted = read_pem(ca)?;
    let (known, new): (Vec<String>, Vec<String>) =
        read_client_authorities(plan)?.into_iter().partition(|authority| trusted.contains(authority.trim()));
    if known.is_empty() || new.is_empty() {
        return Ok(());
    }
    rewrite(ca, format!("{trusted}{}", new.concat()).as_bytes(), PUBLIC_MODE).map_err(|error| {
        file_error(ca, error).remedy(
            "the plan's new certificate authorities must be added to this file; run this command as the file's owner",
        )
    })?;
    out.hint(format!("added the new certificate authority to {}", ca.display()));
    Ok(())
}

/// Removes from the client's CA file `ca` those of the cluster's certificate authorities that the folder `plan` no
/// longer lists. New credential bundles and invitations would otherwise inherit them. Unrelated certificates stay.
fn drop_retired_authorities(plan: &Path, ca: &Path, cluster: ClusterId, out: Output) -> Result<()> {
    let decode = |pem: &str| CertificateDer::from_pem_slice(pem.as_bytes()).ok();
    let current: Vec<_> = read_client_authorities(plan)?.iter().filter_map(|pem| decode(pem)).collect();
    let name = format!("unibus client CA {cluster}");
    let is_retired = |pem: &&str| {
        decode(pem).is_some_and(|found| String::from_utf8_lossy(&found).contains(&name) && !current.contains(&found))
    };
    let trusted = read_pem(ca)?;
    let (retired, kept): (Vec<&str>, Vec<&str>) =
        trusted.split_inclusive("-----END CERTIFICATE-----").partition(is_retired);
    if retired.is_empty() || !kept.iter().filter_map(|pem| decode(pem)).any(|found| current.contains(&found)) {
        return Ok(());
    }
    rewrite(ca, kept.concat().trim_start().as_bytes(), PUBLIC_MODE).map_err(|error| {
        file_error(ca, error)
            .remedy("this file still trusts a retired certificate authority; run this command as its owner")
    })?;
    out.notify(format!(
        "removed the retired certificate authority from {}; give this file to all users, and update bundles with \
         `unibusctl service refresh`",
        ca.display()
    ));
    Ok(())
}

/// Returns the PEM certificates of the certificate authorities that clients should trust. They are read from the folder
/// `plan`, which `unibus-node plan` has written.
fn read_client_authorities(plan: &Path) -> Result<Vec<String>> {
    let dir = plan.join("ca");
    let names = fs::read_dir(&dir).map_err(|error| file_error(&dir, error))?;
    let is_authority = |name: &str| name.starts_with("client-ca.") && name.ends_with(".crt");
    let mut files: Vec<PathBuf> = names.filter_map(|entry| Some(entry.ok()?.path())).collect();
    files.retain(|path| path.file_name().and_then(|name| name.to_str()).is_some_and(is_authority));
    files.sort();
    files.iter().map(|path| read_pem(path)).collect()
}

fn read_pem(path: &Path) -> Result<String> {
    let text = fs::read(path).and_then(|bytes| Ok(text::decode(&bytes)?)).map_err(|error| file_error(path, error))?;
    // The files are concatenated, so each must end its last line.
    Ok(format!("{}\n", text.trim_end()))
}

fn file_error(path: &Path, error: io::Error) -> Failure {
    Failure::local(format!("{}: {error}", path.display()))
}

/// Renews the certificates of the node `name`, with new keys unless `--keep-keys` is set. Waits until the node uses the
/// new certificates, and returns them.
async fn renew_node_certificates(
    name: &str,
    args: &CertRotateArgs,
    client: &Client,
    out: Output,
) -> Result<Vec<NodeCertificate>> {
    let step = format!("renew the certificates of {name}");
    let old = fetch_node_certificates(name, client).await?;
    let send = |files| async move {
        if args.keep_keys { client.renew_certificates(name, files).await } else { client.renew_keys(name, files).await }
    };
    let RenewCertificatesResponse { peer_request, client_request, .. } = send(Vec::new()).await.during(&step)?;
    let keys = NodeApplication { peer_request, client_request, ..NodeApplication::default() };
    let signed = signer::sign_node_keys(&args.plan, &["--renew", name], &keys).await?;
    if !send(signed.files).await.during(&step)?.has_new_keys && !args.keep_keys {
        out.warn(WarningCode::StepFailed.with(format!(
            "{name} has not replaced all its keys, because a node runs an earlier version of unibus; upgrade \
             all nodes, and run this command again"
        )));
    }
    let begun = Instant::now();
    loop {
        let new = fetch_node_certificates(name, client).await?;
        if new.iter().all(|certificate| !old.contains(certificate)) {
            return Ok(new);
        }
        if begun.elapsed() > RELOAD_TIMEOUT {
            return Err(Failure::local(format!(
                "{step}: the node received the certificates but is not using them; see the node's log for the reason"
            )));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn fetch_node_certificates(name: &str, client: &Client) -> Result<Vec<NodeCertificate>> {
    let status = client.status(Some(name)).await.during(format!("ask {name} for its certificates"))?;
    let own = status.nodes.into_iter().find(|node| node.name == name);
    Ok(own.map(|node| node.certificates).unwrap_or_default())
}

fn certificate_row((node, certificate): (&NodeStatus, &NodeCertificate)) -> Vec<String> {
    let (ends, left) = (rfc3339(certificate.expires_ms), days_left(certificate).to_string());
    vec![node.name.clone(), certificate.port.clone(), ends, left, hex(&certificate.fingerprint)]
}

fn certificate_json((node, certificate): (&NodeStatus, &NodeCertificate)) -> Value {
    json!({
        "node": node.name,
        "port": certificate.port,
        "ends": rfc3339(certificate.expires_ms),
        "days_left": days_left(certificate),
        "fingerprint": hex(&certificate.fingerprint),
    })
}
