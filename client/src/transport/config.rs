//! Settings of a client: the nodes of its cluster, and time limits.

use std::time::Duration;

use unibus_proto::id::ClusterId;

/// The nodes of a cluster, and the time limits of calls.
///
/// The three timeouts limit how long a node may be silent, and not how long a call takes: they restart whenever bytes
/// arrive, and grow with the measured round-trip time. A node reports progress twice a second while it receives a
/// request or works on it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClientConfig {
    /// Addresses (host:port) of nodes' gRPC listeners. One that answers is enough: the client learns the others from
    /// it.
    pub nodes: Vec<String>,
    /// The id of the expected cluster. The client refuses a node of another cluster before it signs anything for that
    /// node.
    pub cluster_id: Option<ClusterId>,
    /// The name ("n2") or address of the only node to use. If set, the client does not fail over.
    pub pin: Option<String>,
    /// The time limit of a call, including all its retries. Every call is safe to repeat. A slow attempt may exceed
    /// this limit while it still makes progress, provided that it has already lasted for `answer_timeout`.
    pub patience: Duration,
    /// The time for which a node may be silent before an attempt of a call fails.
    pub attempt_timeout: Duration,
    /// The time for which a node may be silent before a publish is resent through another node. For a node that sends
    /// progress reports while it works, the same limit applies to all calls and subscriptions.
    pub answer_timeout: Duration,
    /// Time without any message, heartbeats included, after which a subscription moves to another node.
    pub silence_timeout: Duration,
}

impl ClientConfig {
    /// Creates the default configuration for the nodes at these addresses (host:port).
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
