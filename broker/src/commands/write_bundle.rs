//! Checks and writes the node bundle for the option `--bundle` of `plan` and `restore`.

use std::fs;
use std::path::Path;

use rustix::fs::Access;
use unibus_host::files::{Exposure, warn_if_exposed};
use unibus_proto::id::ClusterId;

use super::ctl::Ctl;
use crate::env::SystemRng;
use crate::setup::bundle::{self, Bundle};
use crate::setup::plan::{self, Ledger, PackOptions};

/// The origin of the keys and certificate authorities of a bundle that is about to be written.
#[derive(Clone, Copy)]
pub(super) enum BundleSource<'a> {
    /// A plan for a new cluster, which is about to be created.
    New,
    /// The existing plan in the output folder, given by its record of all nodes that were ever created.
    Plan(&'a Ledger),
    /// A restore of `cluster`. If `ca` is given, the restore keeps the clients' certificate authority from that folder.
    Restore { cluster: ClusterId, ca: Option<&'a Path> },
}

/// Checks that the bundle of the plan in `out` can be written to `path`. An existing file there must be a bundle of the
/// same cluster that is not newer than `source`, and `source` must not be a rehearsal of that cluster's restore. Every
/// command calls this before it changes anything.
pub(super) fn check_bundle_destination(path: &Path, out: &Path, source: BundleSource<'_>) -> Result<(), String> {
    match source {
        BundleSource::New => check_file_replaceable(path, out, None),
        BundleSource::Plan(ledger) => {
            check_file_replaceable(path, out, Some(ledger.cluster_id(out).map_err(|error| error.to_string())?))?;
            let remedy = "Pass the newest plan with --out: after a restore, that is the folder that `restore` wrote. \
                          If that plan is lost, or no node runs from this bundle, remove the file";
            check_plan_not_outdated(path, out, &out.join("ca"), ledger, remedy)
        }
        BundleSource::Restore { cluster, ca } => {
            check_file_replaceable(path, out, Some(cluster))?;
            if fs::metadata(path).map_or(0, |found| found.len()) == 0 {
                return Ok(());
            }
            let ca = ca.ok_or_else(|| describe_other_authority(path, "a restore without --ca"))?;
            let ledger = Ledger::of_authorities(ca).map_err(|error| error.to_string())?;
            let remedy = "Pass the folder `ca` of the newest plan with --ca: after an earlier restore, that is in the \
                          folder that `restore` wrote. If that plan is lost, pass a new file to --bundle; and if the \
                          certificate authorities were replaced since this copy was made, also leave out --ca, which \
                          would bring back the old one";
            check_plan_not_outdated(path, ca, ca, &ledger, remedy)?;
            check_cluster_not_running(path, &ca.join(".."))
        }
    }
}

/// Returns the refusal to replace the bundle at `path` with that of `restore`, which has another client authority. Such
/// a restore may be a rehearsal, beside a cluster that still runs from the bundle.
fn describe_other_authority(path: &Path, restore: &str) -> String {
    format!(
        "--bundle {}: found the bundle of a cluster that may still be running, and {restore} has other certificate \
         authorities; nothing was changed. For a rehearsal, name another file. If that cluster is lost for good, move \
         this file away",
        path.display()
    )
}

/// Returns the refusal to write the bundle at `path` from the plan in `out`, whose cluster has not answered. An outdated
/// copy of a plan would bring back removed nodes and retired keys.
pub(super) fn describe_uncompared_plan(path: &Path, out: &Path) -> String {
    format!(
        "--bundle {}: the plan in {} may be an outdated copy, because it could not be compared with its cluster; no \
         bundle was written. Run this command where an admin's profile reaches the cluster. If the cluster is down or has \
         not started yet, and this is its newest plan, add --cluster-is-down",
        path.display(),
        out.display()
    )
}

/// Checks that the cluster of `lost_plan` does not answer, because its nodes still need the bundle at `path` if it does.
fn check_cluster_not_running(path: &Path, lost_plan: &Path) -> Result<(), String> {
    let ctl = Ctl::for_plan(lost_plan).map_err(|_| {
        format!(
            "--bundle {}: found the bundle of a cluster that may still be running, and no admin's profile with which \
             unibusctl could ask it; nothing was changed. For a rehearsal, name another file. If that cluster is lost \
             for good, move this file away",
            path.display()
        )
    })?;
    // A cluster that refuses the profile is running too.
    if ctl.view().is_err() && ctl.find_refusal().is_none() {
        return Ok(());
    }
    Err(format!(
        "--bundle {}: found the bundle of a cluster that is running, expected that of a lost one; nothing was changed. \
         For a rehearsal, name another file, and leave out --ca. To replace that cluster, first stop its nodes",
        path.display()
    ))
}

/// Checks that `path` can be written, and that any existing file there is empty, a bundle of `cluster`, or a damaged
/// bundle.
fn check_file_replaceable(path: &Path, out: &Path, cluster: Option<ClusterId>) -> Result<(), String> {
    let refused = |why: &str| Err(format!("--bundle {}: {why}", path.display()));
    let folder = path.with_file_name(".");
    if let Err(error) = rustix::fs::access(&folder, Access::WRITE_OK)
        && folder != out
    {
        return refused(&format!("{error}; expected a file in a folder that exists and that you can write to"));
    }
    let Ok(found) = fs::metadata(path) else { return Ok(()) };
    // No node starts from a damaged bundle, and its error advises writing it again.
    let is_replaceable = |cluster| bundle::cluster_id(path) == Some(cluster) || bundle::is_damaged(path);
    if !found.is_file() || (found.len() > 0 && !cluster.is_some_and(is_replaceable)) {
        return refused("it exists and is not a node bundle of this cluster; choose another file, or remove this one");
    }
    // A file that is replaced keeps its mode.
    Exposure::of(path).filter(Exposure::is_refused).map_or(Ok(()), |exposure| Err(format!("--bundle {exposure}")))
}

/// Checks that the plan in `folder`, with its authorities in `ca`, is not older than an existing bundle at `path`.
/// Nodes would not start from a bundle that lacks their identities, and an older plan would bring back retired keys and
/// authorities. A restored plan is newer than the bundles of the former cluster only if it has kept their client authority.
fn check_plan_not_outdated(path: &Path, folder: &Path, ca: &Path, plan: &Ledger, remedy: &str) -> Result<(), String> {
    if bundle::is_damaged(path) {
        eprintln!(
            "warning: {} is damaged, and cannot be compared with the plan in {}; deploy the new bundle only if that \
             plan is the newest",
            path.display(),
            folder.display()
        );
        return Ok(());
    }
    let Ok(bundle) = Bundle::load(path) else { return Ok(()) };
    let is_restored = Ledger::of_bundle(&bundle).is_some_and(|bundled| plan.is_restored_from(&bundled));
    if is_restored && !plan::shares_client_authority(ca, path, &bundle) {
        return Err(describe_other_authority(path, &format!("the restored plan in {}", folder.display())));
    }
    let Some(missing) = plan::describe_lag(plan, ca, &bundle).map_err(|error| error.to_string())? else {
        return Ok(());
    };
    Err(format!(
        "--bundle {}: it has {missing}, which the plan in {} lacks; expected the plan that wrote this bundle, or a \
         later one. Nothing was changed. {remedy}",
        path.display(),
        folder.display()
    ))
}

/// Writes the bundle of the plan in `out` to `path`, and prints a summary of its content.
pub(super) fn write_node_bundle(path: &Path, out: &Path, packing: &PackOptions) -> Result<(), String> {
    let bundle = plan::pack(out, packing, &SystemRng::default()).map_err(|error| error.to_string())?;
    plan::replace_file(path, bundle.to_line().as_bytes()).map_err(|error| error.to_string())?;
    warn_if_exposed(path);

    let ledger = Ledger::load(out).map_err(|error| error.to_string())?;
    let names = bundle.names();
    let spares: usize = names.iter().map(|name| ledger.spares_of(name).count()).sum();
    let admin = ledger.admin.as_ref().map_or("none", |admin| admin.handle.as_str());
    println!("{}: the secrets of {}; spares: {spares}; first admin: {admin}", path.display(), names.join(", "));
    for (name, ..) in ledger.hosts().filter(|(name, ..)| packing.only.is_none() && !names.contains(name)) {
        eprintln!(
            "warning: {name} is not in the bundle, because the plan lacks its folder. To include it, copy /etc/unibus \
             from its host to {}",
            out.join(name).display()
        );
    }
    Ok(())
}
