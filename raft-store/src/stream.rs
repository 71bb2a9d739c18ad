//! The handshake that opens a stream between two nodes. The opener states its identity and the stream's purpose. The
//! other node checks the cluster, node and directory ids before it reads anything else.

use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use unibus_proto::id::{ClusterId, DirectoryId, NodeId};
use unibus_proto::peer::{self, stream_open::Purpose};

use crate::env::{Duplex, Env, FrameRx, FrameTx, Lane, Net, NetError, timeout};
use crate::identity::{Agreed, Differing, Identity};
pub use crate::obstacle::SETTINGS;
use crate::obstacle::UNKNOWN_PURPOSE;

/// The version of the peer protocol.
pub const PEER_VERSION: u32 = 1;
/// Timeout for the handshake of a stream, after which the peer counts as unreachable.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

/// The reason why a stream was not opened.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StreamError {
    /// The network failed.
    #[error(transparent)]
    Net(#[from] NetError),
    /// The peer refused the stream.
    #[error("node {peer} refused the stream: {why}")]
    Refused {
        /// The peer that refused the stream.
        peer: NodeId,
        /// The reason that the peer gave.
        why: String,
    },
    /// This node refused the stream.
    #[error("stream of node {peer} refused: {why}")]
    Rejected {
        /// The peer whose stream this node refused.
        peer: NodeId,
        /// The reason that the peer was given.
        why: String,
    },
}

/// An incoming stream whose handshake has succeeded.
pub struct Accepted<E: Env> {
    /// Id of the peer's data directory.
    pub directory: DirectoryId,
    /// The purpose of the stream.
    pub purpose: Purpose,
    /// The sending and receiving halves of the stream.
    pub duplex: Duplex<E::Net>,
}

/// Opens a stream to `peer` for `purpose`, and waits until the peer has accepted it.
pub async fn open_stream<E: Env>(
    env: &E,
    identity: &Identity,
    peer: NodeId,
    purpose: Purpose,
    lane: Lane,
) -> Result<Duplex<E::Net>, StreamError> {
    open_and_await_accept(env, identity, (peer, None), purpose, lane).await
}

/// Opens a stream to `peer`, and fails unless its data directory has the id `expected`. A node with the same id but
/// another disk has forgotten its votes.
pub async fn open_stream_to<E: Env>(
    env: &E,
    identity: &Identity,
    (peer, expected): (NodeId, DirectoryId),
    purpose: Purpose,
    lane: Lane,
) -> Result<Duplex<E::Net>, StreamError> {
    open_and_await_accept(env, identity, (peer, Some(expected)), purpose, lane).await
}

async fn open_and_await_accept<E: Env>(
    env: &E,
    identity: &Identity,
    (peer, expected): (NodeId, Option<DirectoryId>),
    purpose: Purpose,
    lane: Lane,
) -> Result<Duplex<E::Net>, StreamError> {
    let handshake = async {
        let (tx, mut rx) = open_eagerly(env, identity, (peer, expected), purpose, lane).await?;
        rx.wait_until_accepted().await?;
        Ok((tx, rx.rx))
    };
    let silent =
        || NetError::Unreachable(format!("node {peer} did not answer within {} s", HANDSHAKE_TIMEOUT.as_secs()));
    timeout::<E, _>(HANDSHAKE_TIMEOUT, handshake).await.ok_or_else(silent)?
}

/// A stream that the peer may not have accepted yet.
pub(crate) type EagerDuplex<E> = (<<E as Env>::Net as Net>::Tx, EagerRx<E>);

/// Opens a stream without waiting for the peer to accept it, so that the first request takes one round trip. The
/// caller sets the timeout.
pub(crate) async fn open_eagerly<E: Env>(
    env: &E,
    identity: &Identity,
    (peer, expected): (NodeId, Option<DirectoryId>),
    purpose: Purpose,
    lane: Lane,
) -> Result<EagerDuplex<E>, StreamError> {
    let open = peer::StreamOpen {
        cluster_id: identity.cluster.to_bytes(),
        node_id: identity.node.0,
        directory_id: identity.directory.to_bytes(),
        version: PEER_VERSION,
        agreed: identity.agreed.map(Into::into),
        expected_directory_id: expected.map(|directory| directory.to_bytes()).unwrap_or_default(),
        purpose: Some(purpose),
    };
    let (mut tx, rx) = env.net().connect(peer, lane).await?;
    tx.send(vec![open.encode_to_vec().into()]).await?;

    Ok((tx, EagerRx { rx, unconfirmed: Some((peer, expected)) }))
}

/// The receiving half of a stream that was opened without waiting for the peer to accept it ([`open_eagerly`]). If the
/// peer refuses the stream, the first `recv` fails.
pub(crate) struct EagerRx<E: Env> {
    rx: <E::Net as Net>::Rx,
    /// The peer and its expected directory id. `None` once the peer has accepted the stream.
    unconfirmed: Option<(NodeId, Option<DirectoryId>)>,
}

impl<E: Env> EagerRx<E> {
    #[cfg(test)]
    pub fn of_accepted(rx: <E::Net as Net>::Rx) -> Self {
        Self { rx, unconfirmed: None }
    }

    async fn wait_until_accepted(&mut self) -> Result<(), StreamError> {
        let Some((peer, expected)) = self.unconfirmed else { return Ok(()) };
        let accept: peer::StreamAccept = decode(self.rx.recv().await?)?;
        let found = DirectoryId::from_bytes(&accept.directory_id).map_err(malformed)?;
        if let Some(expected) = expected.filter(|expected| *expected != found) {
            let why = format!(
                "directory: node {peer} has directory {found}, expected {expected}; the node runs with \
                               a different data directory than the cluster has recorded"
            );
            return Err(StreamError::Rejected { peer, why });
        }
        if !accept.refused.is_empty() {
            return Err(StreamError::Refused { peer, why: accept.refused });
        }
        self.unconfirmed = None;
        Ok(())
    }
}

impl<E: Env> FrameRx for EagerRx<E> {
    async fn recv(&mut self) -> Result<Option<Bytes>, NetError> {
        self.wait_until_accepted().await.map_err(|error| NetError::Closed(error.to_string()))?;
        self.rx.recv().await
    }
}

/// Reads the handshake of an incoming stream, and accepts or refuses it. `peer` is the authenticated node id. `check`
/// may refuse the peer's directory id or the stream's purpose; its error must begin with a stable lower-case word and
/// ": ".
pub async fn accept_stream<E: Env>(
    identity: &Identity,
    peer: NodeId,
    (mut tx, mut rx): Duplex<E::Net>,
    check: impl FnOnce(DirectoryId, &Purpose) -> Result<(), String> + Send,
) -> Result<Accepted<E>, StreamError> {
    let handshake = async {
        let open: peer::StreamOpen = decode(rx.recv().await?)?;
        let checked = validate_stream_open(identity, peer, open).and_then(|(directory, purpose)| {
            check(directory, &purpose)?;
            Ok((directory, purpose))
        });
        let refused = checked.as_ref().err().cloned().unwrap_or_default();
        let accept = peer::StreamAccept { refused, directory_id: identity.directory.to_bytes() };
        tx.send(vec![accept.encode_to_vec().into()]).await?;
        if checked.is_err() {
            // The reason must arrive before the stream is closed.
            tx.finish().await?;
        }
        checked.map_err(|why| StreamError::Rejected { peer, why })
    };
    let silent = || NetError::Closed(format!("node {peer} opened a stream but sent nothing"));
    let (directory, purpose) = timeout::<E, _>(HANDSHAKE_TIMEOUT, handshake).await.ok_or_else(silent)??;
    Ok(Accepted { directory, purpose, duplex: (tx, rx) })
}

fn validate_stream_open(
    own: &Identity,
    peer: NodeId,
    open: peer::StreamOpen,
) -> Result<(DirectoryId, Purpose), String> {
    let cluster = ClusterId::from_bytes(&open.cluster_id).map_err(|e| format!("cluster: {e}"))?;
    if open.version != PEER_VERSION {
        return Err(format!("version: the peer uses protocol {}, but this node speaks {PEER_VERSION}", open.version));
    }
    if cluster != own.cluster {
        return Err(format!("cluster: this node belongs to {}, not to {cluster}", own.cluster));
    }
    if open.node_id != peer.0 || peer == own.node {
        return Err(format!(
            "node: the certificate says node {peer}, but the stream claims to come from node {}",
            open.node_id
        ));
    }
    // An earlier version does not send it.
    let theirs = open.agreed.map(Agreed::from);
    if let Some(Differing { key, one, other }) = own.agreed.zip(theirs).and_then(|(own, theirs)| own.differs(theirs)) {
        return Err(format!(
            "{SETTINGS}{key} is {other} on node {peer}, {one} on node {}; this setting must be the same on all nodes \
             and can never change, so correct it in the node.toml of the misconfigured node",
            own.node
        ));
    }
    if !open.expected_directory_id.is_empty() && open.expected_directory_id != own.directory.to_bytes() {
        return Err(format!(
            "directory: this node has directory {}, but the stream is meant for a different data directory",
            own.directory
        ));
    }
    let directory = DirectoryId::from_bytes(&open.directory_id).map_err(|e| format!("directory: {e}"))?;
    let purpose = open.purpose.ok_or_else(|| format!("{UNKNOWN_PURPOSE}the stream does not state its purpose"))?;
    Ok((directory, purpose))
}

/// Decodes a frame as a protobuf message. `None` means that the stream has ended, which is an error.
pub(crate) fn decode<M: Message + Default>(frame: Option<Bytes>) -> Result<M, NetError> {
    let frame = frame.ok_or_else(|| NetError::Closed("the peer ended the stream".into()))?;
    M::decode(frame).map_err(malformed)
}

/// The error for a frame with invalid contents.
pub(crate) fn malformed(why: impl std::fmt::Display) -> NetError {
    NetError::Malformed(why.to_string())
}
