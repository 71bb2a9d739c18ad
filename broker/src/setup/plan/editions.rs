//! Records a hash, called the edition, of each bundle that a plan has written. An outdated copy of the plan lacks the
//! editions of later bundles, so it can detect that such a bundle is not its own, whatever has changed.

use std::io;
use std::path::Path;

use unibus_proto::signed::sha256;

use super::PlanError;
use super::folder::replace_file;
use crate::setup::bundle::Bundle;
use crate::setup::config;

/// Path of the file in a bundle that holds its edition: the SHA-256 of the bundle's other files. Bundles of version 0.3
/// lack this file.
const BUNDLE_EDITION_FILE: &str = "ca/edition";
/// Name of the file in a plan's `ca` folder that lists the hashes of all bundles that the plan has written, one per
/// line.
const PLAN_EDITIONS_FILE: &str = "editions";

/// Adds the edition (a hash of the content) to a complete bundle, and records that edition in the plan in `out`.
pub(super) fn record_edition(bundle: &mut Bundle, out: &Path) -> Result<(), PlanError> {
    let edition = hex::encode(sha256(bundle.to_line().as_bytes()));
    let ca = out.join("ca");
    let mut editions = read_editions(&ca)?;
    bundle.insert(BUNDLE_EDITION_FILE.into(), &edition);
    if editions.contains(&edition) {
        return Ok(());
    }
    editions.push(edition);
    replace_file(&ca.join(PLAN_EDITIONS_FILE), (editions.join("\n") + "\n").as_bytes())
}

/// Returns true if the node bundle at `path` was not written by the plan whose `ca` folder is given, because the plan
/// has no record of the bundle's content hash (its edition). Returns false for an old bundle without that hash.
pub(crate) fn has_unknown_edition(path: &Path, ca: &Path) -> Result<bool, PlanError> {
    let Ok(edition) = config::read_text(&path.join(BUNDLE_EDITION_FILE)) else { return Ok(false) };
    Ok(!read_editions(ca)?.contains(&edition))
}

fn read_editions(ca: &Path) -> Result<Vec<String>, PlanError> {
    let path = ca.join(PLAN_EDITIONS_FILE);
    match std::fs::read_to_string(&path) {
        Ok(text) => Ok(text.split_whitespace().map(String::from).collect()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        Err(error) => Err(PlanError::Ledger { path, cause: error.to_string() }),
    }
}
