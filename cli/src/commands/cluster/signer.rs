//! Signing of node keys: the cluster's authorities are in the plan, and `unibus-node` has the program that signs with
//! them.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use prost::Message;
use tokio::io::AsyncWriteExt;
use tokio::process::Command;
use unibus_proto::v1::{NodeAdmission, NodeApplication};

use crate::exit::{Failure, Result};

const SIGNER: &str = "unibus-node";

/// Refuses a folder without a plan before anything is requested from the cluster.
pub fn check_plan(plan: &Path) -> Result<()> {
    if plan.join("ca/nodes.toml").exists() {
        return Ok(());
    }
    Err(Failure::local(format!(
        "--plan: {} is not a plan folder: it lacks the certificate authorities that sign the nodes' keys",
        plan.display()
    ))
    .remedy(
        "run this command in the directory where you ran `unibus-node plan`, or give the plan folder with --plan DIR",
    ))
}

/// Signs the host's keys with the plan's authorities.
pub async fn sign(plan: &Path, options: &[&str], application: &NodeApplication) -> Result<NodeAdmission> {
    let program = signer();
    let failed = |error: std::io::Error| {
        let failure = Failure::local(format!("sign the keys: run {}: {error}", program.display()));
        match error.kind() {
            ErrorKind::NotFound => failure.remedy("install unibus-node in the same directory as unibusctl"),
            _ => failure,
        }
    };
    let mut command = Command::new(&program);
    command.arg("admit").arg("--plan").arg(plan).args(options);
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
    let mut signer = command.spawn().map_err(failed)?;
    if let Some(mut input) = signer.stdin.take() {
        input.write_all(&application.encode_to_vec()).await.map_err(failed)?;
    }
    let output = signer.wait_with_output().await.map_err(failed)?;
    if !output.status.success() {
        let why = String::from_utf8_lossy(&output.stderr);
        let why = why.trim().trim_start_matches(SIGNER).trim_start_matches(": ");
        return Err(Failure::local(format!("sign the keys: {why}")));
    }
    NodeAdmission::decode(&*output.stdout).map_err(|_| {
        Failure::local(format!("{}: its version differs from the version of unibusctl", program.display()))
    })
}

/// The program that is installed beside this one, or else the one on the path.
fn signer() -> PathBuf {
    let beside = std::env::current_exe().ok().map(|own| own.with_file_name(SIGNER));
    beside.filter(|path| path.exists()).unwrap_or_else(|| SIGNER.into())
}
