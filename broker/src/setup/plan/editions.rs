//! Records a hash, called the edition, of each bundle that a plan has written. An outdated copy of the plan lacks the
//! editions of later bundles, so it can detect that such a bundle is not its own, whatever has changed.

use std::io;
use std::path::Path;

use unibus_broker_core::certificates::bundle::{self, Bundle};
use unibus_proto::signed::sha256;

use super::error::PlanError;
use super::folder::replace_file;
use super::ledger::Ledger;

/// Path of the file in a bundle that holds its edition: the SHA-256 of the bundle's other files. Bundles of version 0.3
/// lack this file.
pub(crate) const EDITION_FILE: &str = "ca/edition";
/// Name of the file in a plan's `ca` folder that lists the hashes of all bundles that the plan has written, one per
/// line.
const PLAN_EDITIONS_FILE: &str = "editions";

/// Adds the edition (a hash of the content) to a complete bundle, and records that edition in the plan in `out`.
pub(super) fn record_edition(bundle: &mut Bundle, out: &Path) -> Result<(), PlanError> {
    let edition = hex::encode(sha256(bundle.to_line().as_bytes()));
    let ca = out.join("ca");
    let mut editions = read_editions(&ca)?;
    bundle.insert(EDITION_FILE.into(), &edition);
    if editions.contains(&edition) {
        return Ok(());
    }
    editions.push(edition);
    replace_file(&ca.join(PLAN_EDITIONS_FILE), (editions.join("\n") + "\n").as_bytes())
}

/// Describes what `bundle` has that a plan lacks, which is then an outdated copy. The plan is given by its `ledger` and
/// its folder `ca`. Returns `None` if the plan has written the bundle, or was restored from the bundle's cluster.
pub(crate) fn describe_lag(ledger: &Ledger, ca: &Path, bundle: &Bundle) -> Result<Option<String>, PlanError> {
    let Some(bundled) = Ledger::of_bundle(bundle).filter(|bundled| !ledger.is_restored_from(bundled)) else {
        return Ok(None);
    };
    let editions = read_editions(ca)?;
    let is_unknown = bundle.get(Path::new(EDITION_FILE)).is_some_and(|found| editions.iter().all(|it| it != found));
    Ok(ledger.describe_missing_from(&bundled).or_else(|| is_unknown.then(|| "later changes".into())))
}

fn read_editions(ca: &Path) -> Result<Vec<String>, PlanError> {
    let path = ca.join(PLAN_EDITIONS_FILE);
    match bundle::read(&path) {
        Ok(bytes) => Ok(String::from_utf8_lossy(&bytes).split_whitespace().map(String::from).collect()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        Err(error) => Err(PlanError::Ledger { path, cause: error.to_string() }),
    }
}
