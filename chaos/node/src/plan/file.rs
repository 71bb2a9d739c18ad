//! Plans as files: `sim --shrink` writes them, and `chaos/regressions/` keeps those that `.ci/full seeds` repeats.

use std::fs;
use std::path::Path;

use serde::{Deserialize, Serialize};
use unibus_raft_store::space::SpaceMarks;

use super::Plan;
pub use crate::history::file::NodeIdOf;

/// Serialized form of [`SpaceMarks`].
#[derive(Serialize, Deserialize)]
#[serde(remote = "SpaceMarks")]
pub struct SpaceMarksOf {
    low_bytes: u64,
    reserve_bytes: u64,
}

impl Plan {
    /// Reads a plan. The error names the file and the cause.
    pub fn read(path: &Path) -> Result<Self, String> {
        let text = fs::read_to_string(path).map_err(|error| format!("plan {}: {error}", path.display()))?;
        toml::from_str(&text).map_err(|error| format!("plan {}: {error}", path.display()))
    }

    /// Writes the plan to a file that begins with `about` as a comment.
    pub fn write(&self, path: &Path, about: &str) -> Result<(), String> {
        let failed = |error: String| format!("plan {}: {error}", path.display());
        let text = toml::to_string(self).map_err(|error| failed(error.to_string()))?;
        let about: String = about.lines().map(|line| format!("# {line}\n")).collect();
        fs::write(path, about + &text).map_err(|error| failed(error.to_string()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_written_is_read_again() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("plan.toml");
        for seed in 0..200 {
            let plan = Plan::of_seed(seed);
            plan.write(&path, "Two lines\nof comment").unwrap();
            assert_eq!(Plan::read(&path).unwrap(), plan, "seed {seed}");
        }
        fs::write(&path, "seed = 1").unwrap();
        assert!(Plan::read(&path).unwrap_err().contains("missing field"));
    }
}
