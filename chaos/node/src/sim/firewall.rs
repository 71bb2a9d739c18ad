//! [`Firewall`]: rules that reject chosen traffic between nodes.

use std::collections::{BTreeMap, BTreeSet};

use parking_lot::Mutex;
use prost::Message;
use unibus_proto::id::{GroupId, NodeId};
use unibus_proto::peer::stream_open::Purpose;
use unibus_proto::peer::{GroupStream, StreamOpen};

use super::net::NodeStream;

/// Rejects traffic between nodes by its kind. The sender gets an error at once, whereas a link that is
/// [cut](super::hub::Hub::cut) stays silent until a timeout. Frames that are already in flight arrive.
#[derive(Default)]
pub struct Firewall {
    rules: Mutex<Rules>,
}

#[derive(Default)]
struct Rules {
    cut: BTreeSet<NodeId>,
    held: BTreeSet<(NodeId, GroupId)>,
    without_requests: BTreeSet<NodeId>,
    /// The muted nodes, each with the streams that stay open and unanswered.
    muted: BTreeMap<NodeId, Vec<NodeStream>>,
}

impl Firewall {
    /// Rejects all traffic to and from a node.
    pub fn cut(&self, node: NodeId) {
        self.rules.lock().cut.insert(node);
    }

    /// Reconnects a node after [`cut`](Self::cut).
    pub fn heal(&self, node: NodeId) {
        self.rules.lock().cut.remove(&node);
    }

    /// Rejects the entries and snapshots of one group to a node. All other traffic passes.
    pub fn hold(&self, node: NodeId, group: GroupId) {
        self.rules.lock().held.insert((node, group));
    }

    /// Ends a [`hold`](Self::hold).
    pub fn release(&self, node: NodeId, group: GroupId) {
        self.rules.lock().held.remove(&(node, group));
    }

    /// Rejects the requests between a node and the others. Raft's traffic passes.
    pub fn reject_requests(&self, node: NodeId) {
        self.rules.lock().without_requests.insert(node);
    }

    /// Accepts new streams to a node without passing them on, so that they get no answer.
    pub fn mute(&self, node: NodeId) {
        self.rules.lock().muted.entry(node).or_default();
    }

    pub(super) fn rejects(&self, (from, to): (NodeId, NodeId), traffic: Traffic) -> bool {
        let rules = self.rules.lock();
        let has_either = |nodes: &BTreeSet<NodeId>| nodes.contains(&from) || nodes.contains(&to);
        has_either(&rules.cut)
            || match traffic {
                Traffic::Entries(group) => rules.held.contains(&(to, group)),
                Traffic::Requests => has_either(&rules.without_requests),
                Traffic::Other => false,
            }
    }

    /// Returns a new stream to a node, unless the node is muted.
    pub(super) fn pass(&self, to: NodeId, stream: NodeStream) -> Option<NodeStream> {
        let mut rules = self.rules.lock();
        let Some(unanswered) = rules.muted.get_mut(&to) else { return Some(stream) };
        unanswered.push(stream);
        None
    }
}

/// The kind of traffic in one direction of a stream.
#[derive(Clone, Copy)]
pub(super) enum Traffic {
    /// The log or a snapshot of a group.
    Entries(GroupId),
    /// Requests between nodes outside Raft.
    Requests,
    /// Anything else.
    Other,
}

impl Traffic {
    /// Classifies a direction of a stream by its first frame.
    pub(super) fn of(first_frame: &[u8]) -> Self {
        match StreamOpen::decode(first_frame).ok().and_then(|open| open.purpose) {
            Some(Purpose::Append(GroupStream { group }) | Purpose::Snapshot(GroupStream { group })) => {
                Self::Entries(GroupId(group))
            }
            Some(Purpose::Node(_)) => Self::Requests,
            _ => Self::Other,
        }
    }
}
