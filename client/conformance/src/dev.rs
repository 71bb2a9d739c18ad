//! The process `unibus-node dev`, which runs the nodes. `docs/guides/test-clusters.md` describes its lines.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::Stdio;

use serde::Deserialize;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::process::{Child, ChildStdout, Command};
use tokio::time::timeout;

use crate::check::{Checked, TIMEOUT};

/// A node as `dev` describes it.
#[derive(Clone, Deserialize)]
pub struct Node {
    pub name: String,
    /// The process id, unless the node is down.
    pub pid: Option<i32>,
    pub client: SocketAddr,
    pub peer: SocketAddr,
    pub admin: SocketAddr,
    pub dir: PathBuf,
}

#[derive(Deserialize)]
#[serde(untagged)]
enum Answer {
    Done { nodes: Vec<Node> },
    Failed { error: String },
}

/// A running `dev`.
pub struct Dev {
    process: Child,
    answers: Lines<BufReader<ChildStdout>>,
}

impl Dev {
    /// Starts `command`, which is `unibus-node dev` with its options, and waits until the nodes are ready.
    pub async fn start(mut command: Command) -> Checked<(Self, Vec<Node>)> {
        let mut process = command.args(["--json", "--control"]).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
        let answers = BufReader::new(process.stdout.take().expect("a pipe")).lines();
        let mut dev = Self { process, answers };
        let nodes = dev.answer("start the cluster").await?;
        Ok((dev, nodes))
    }

    /// Runs a command such as `kill n1`, and returns the nodes when it is done. It is not cancel safe.
    pub async fn run(&mut self, command: &str) -> Checked<Vec<Node>> {
        self.process.stdin.as_mut().expect("a pipe").write_all(format!("{command}\n").as_bytes()).await?;
        self.answer(command).await
    }

    async fn answer(&mut self, step: &str) -> Checked<Vec<Node>> {
        let line = timeout(TIMEOUT, self.answers.next_line()).await;
        let line = line.map_err(|_| format!("{step}: no end in {TIMEOUT:?}"))??;
        match serde_json::from_str(&line.ok_or_else(|| format!("{step}: unibus-node dev has ended"))?)? {
            Answer::Done { nodes } => Ok(nodes),
            Answer::Failed { error } => Err(format!("{step}: {error}").into()),
        }
    }
}
