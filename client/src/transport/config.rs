//! Settings of a client: the nodes of its cluster, and time limits.

use std::time::Duration;

use unibus_proto::id::ClusterId;

/// The nodes of a cluster, and the time limits of calls.
///
/// The three timeouts limit silence, not duration: they restart whenever bytes arrive, and grow with the measured round
/// trip. A node reports progress twice a second while it receives a request or works on it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClientConfig {
    /// Addresses (host:port) of nodes' gRPC listeners. One that answers is enough: the client learns the others from
    /// it.
    pub nodes: Vec<String>,
    /// The expected cluster; a node of another one is refused before anything is signed for it.
    pub cluster_id: Option<ClusterId>,
    /// Use only this node, by its name ("n2") or address; no failover.
    pub pin: Option<String>,
    /// Time limit of a call with all its attempts; every call is safe to repeat. An attempt that has lasted for
    /// `answer_timeout` by then, and still makes progress, may finish.
    pub patience: Duration,
    /// Silence after which an attempt fails, also at an older node that reports no progress.
    pub attempt_timeout: Duration,
    /// Silence after which a publish is sent again through another node. If the node reports progress, this holds for
    /// all calls and subscriptions.
    pub answer_timeout: Duration,
    /// Time without any message, heartbeats included, after which a subscription moves to another node.
    pub silence_timeout: Duration,
}

impl ClientConfig {
    /// The defaults, for these nodes.
    pub fn new(nodes: impl IntoIterator<Item = impl Into<String>>) -> Self {
        Self { nodes: nodes.into_iter().map(Into::into).collect(), ..Self::default() }
    }

    /// Restricts the client to one node, by name or address.
    pub fn pinned(mut self, node: Option<String>) -> Self {
        self.pin = node;
        self
    }

    /// Sets the time limit of calls.
    pub fn patience(mut self, patience: Duration) -> Self {
        self.patience = patience;
        self
    }
}

impl Default for ClientConfig {
    fn default() -> Self {
        Self {
            nodes: Vec::new(),
            cluster_id: None,
            pin: None,
            patience: Duration::from_secs(30),
            attempt_timeout: Duration::from_secs(5),
            answer_timeout: Duration::from_millis(2_500),
            silence_timeout: Duration::from_secs(30),
        }
    }
}
