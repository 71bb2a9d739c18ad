//! The option `--bundle` of `plan` and `restore`.

use std::fs;
use std::path::Path;

use rustix::fs::Access;
use unibus_proto::files::{Exposure, warn_if_exposed};
use unibus_proto::id::ClusterId;

use crate::env::SystemRng;
use crate::setup::plan::{self, Ledger, Packing};

/// Checks that the bundle of the plan in `out` can be written to `path`, which may hold nothing but an earlier bundle
/// of `cluster`.
pub(super) fn check(path: &Path, out: &Path, cluster: Option<ClusterId>) -> Result<(), String> {
    let refused = |why: &str| Err(format!("--bundle {}: {why}", path.display()));
    let folder = path.with_file_name(".");
    if let Err(error) = rustix::fs::access(&folder, Access::WRITE_OK)
        && folder != out
    {
        return refused(&format!("{error}; expected a file in a folder that exists and that you can write to"));
    }
    let Ok(found) = fs::metadata(path) else { return Ok(()) };
    let earlier = || Ledger::load(path).and_then(|ledger| ledger.cluster_id(path));
    if !found.is_file() || (found.len() > 0 && !earlier().is_ok_and(|earlier| Some(earlier) == cluster)) {
        return refused("it exists and is not a node bundle of this cluster; choose another file, or remove this one");
    }
    // A file that is replaced keeps its mode.
    Exposure::of(path).filter(Exposure::is_refused).map_or(Ok(()), |exposure| Err(format!("--bundle {exposure}")))
}

/// Checks that the plan in `out`, whose ledger is `plan`, is not older than a bundle at `path`. Nodes would not start
/// from a bundle that lacks their identities, and an older one brings back retired keys and authorities.
pub(super) fn check_current(path: &Path, out: &Path, plan: &Ledger) -> Result<(), String> {
    let Some(bundled) = Ledger::load(path).ok().filter(|bundled| !plan.is_restored_from(bundled)) else {
        return Ok(());
    };
    let is_unknown = plan::has_unknown_edition(path, out).map_err(|error| error.to_string())?;
    let Some(missing) = plan.lacks(&bundled).or_else(|| is_unknown.then(|| "later changes".into())) else {
        return Ok(());
    };
    Err(format!(
        "--bundle {}: it has {missing}, which the plan in {} lacks; expected the plan that wrote this bundle, or a \
         later one. Nothing was changed. Pass the newest plan with --out: after a restore, that is the folder that \
         `restore` wrote. If that plan is lost, or no node runs from this bundle, remove the file",
        path.display(),
        out.display()
    ))
}

/// Writes the bundle of the plan in `out` to `path`, and describes it.
pub(super) fn run(path: &Path, out: &Path, packing: &Packing) -> Result<(), String> {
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
