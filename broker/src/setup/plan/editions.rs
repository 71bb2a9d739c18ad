//! The bundles that a plan has written. A copy of the plan knows only those from before it was taken, so it can tell
//! that a later bundle is not its own, whatever has changed in between.

use std::io;
use std::path::Path;

use unibus_proto::signed::sha256;

use super::PlanError;
use super::folder::replace_file;
use crate::setup::bundle::Bundle;
use crate::setup::config;

/// The file in a bundle that has its edition: the SHA-256 of its other files. Bundles of 0.3 lack it.
const EDITION: &str = "ca/edition";
/// The file in a plan's folder `ca` that lists the editions of its bundles, one per line.
const EDITIONS: &str = "editions";

/// Adds its edition to a complete bundle, and records that edition in the plan in `out`.
pub(super) fn record(bundle: &mut Bundle, out: &Path) -> Result<(), PlanError> {
    let edition = hex::encode(sha256(bundle.to_line().as_bytes()));
    let ca = out.join("ca");
    let mut editions = read(&ca)?;
    bundle.insert(EDITION.into(), &edition);
    if editions.contains(&edition) {
        return Ok(());
    }
    editions.push(edition);
    replace_file(&ca.join(EDITIONS), (editions.join("\n") + "\n").as_bytes())
}

/// Returns true if the bundle at `path` has an edition that the plan with the folder `ca` has not written.
pub(crate) fn has_unknown_edition(path: &Path, ca: &Path) -> Result<bool, PlanError> {
    let Ok(edition) = config::read_text(&path.join(EDITION)) else { return Ok(false) };
    Ok(!read(ca)?.contains(&edition))
}

fn read(ca: &Path) -> Result<Vec<String>, PlanError> {
    let path = ca.join(EDITIONS);
    match std::fs::read_to_string(&path) {
        Ok(text) => Ok(text.split_whitespace().map(String::from).collect()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        Err(error) => Err(PlanError::Ledger { path, cause: error.to_string() }),
    }
}
