//! Tracks the connections that other nodes have opened to this node: those of cluster members, and of a few guests.
//!
//! A guest is a node that has a certificate of the cluster but is not a member. It gets a few streams, on which it may
//! ask to be admitted or learn why it is refused. The code that accepts its streams ensures that it does nothing else.

use parking_lot::RwLock;
use quinn::Connection;
use unibus_proto::id::NodeId;

use super::quic::CLOSE_CODE_REFUSED;

/// Maximum number of connections from guests, which are nodes with a valid certificate that are not members.
pub(super) const GUESTS_MAX: usize = 16;
/// Maximum number of concurrent streams on the connection of a node that is not a member.
pub(super) const GUEST_STREAMS_MAX: u32 = 4;

pub(super) const REASON_LEFT_CLUSTER: &[u8] = b"no longer a member";
const REASON_BECAME_MEMBER: &[u8] = b"now a member: connect again";

/// The open incoming connections, each with its node's id and whether that node was a member when it connected.
pub(super) struct IncomingConnections {
    open: RwLock<Vec<(NodeId, bool, Connection)>>,
    member_streams_max: u32,
    member_window_bytes: u32,
}

impl IncomingConnections {
    /// Creates an empty set of connections. A member's connection may have `member_streams_max` concurrent streams, and
    /// `member_window_bytes` unread bytes in total.
    pub fn new(member_streams_max: u32, member_window_bytes: u32) -> Self {
        Self { open: RwLock::default(), member_streams_max, member_window_bytes }
    }

    /// Adds a connection, and raises its limits if `peer` is a cluster member. Returns false, and adds nothing, if
    /// `peer` is not a member and too many non-members are connected already.
    pub fn admit(&self, peer: NodeId, connection: &Connection, is_member: impl FnOnce(NodeId) -> bool) -> bool {
        let mut open = self.open.write();
        // Checked under the lock: otherwise a node that is removed meanwhile would stay connected.
        let is_member = is_member(peer);
        if is_member {
            connection.set_max_concurrent_bi_streams(self.member_streams_max.into());
            connection.set_receive_window(self.member_window_bytes.into());
        } else if open.iter().filter(|(_, was_member, _)| !was_member).count() >= GUESTS_MAX {
            return false;
        }
        open.push((peer, is_member, connection.clone()));
        true
    }

    /// Returns the open connections that other nodes have made to this node.
    pub fn connections(&self) -> Vec<Connection> {
        self.open.read().iter().map(|(_, _, connection)| connection.clone()).collect()
    }

    /// Removes a connection that has ended.
    pub fn remove_connection(&self, connection: &Connection) {
        let mut open = self.open.write();
        open.retain(|(_, _, other)| other.stable_id() != connection.stable_id());
    }

    /// Closes the connections of nodes that have left the cluster. Also closes those of nodes that have become members
    /// since they connected, so that they reconnect with a member's higher limits.
    pub fn close_if_membership_changed(&self, is_member: impl Fn(NodeId) -> bool) {
        let mut open = self.open.write();
        open.retain(|(peer, was_member, connection)| {
            let stays = *was_member == is_member(*peer);
            if !stays {
                connection
                    .close(CLOSE_CODE_REFUSED, if *was_member { REASON_LEFT_CLUSTER } else { REASON_BECAME_MEMBER });
            }
            stays
        });
    }
}
