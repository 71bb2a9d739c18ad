//! The client side of a repair stream, on which this node asks a peer for intact data.

use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use unibus_proto::id::NodeId;
use unibus_proto::peer::repair_request::Want;
use unibus_proto::peer::stream_open::Purpose;
use unibus_proto::peer::{RepairRequest, RepairResponse, RepairStream};

use crate::env::{Env, FrameRx, FrameTx, Lane, Net, NetError, timeout};
use crate::identity::Identity;
use crate::stream::{StreamError, decode, open_stream};

/// Timeout for a peer's answer. It is long, because the peer may have to read a whole segment first.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// An open repair stream to a peer.
pub(super) struct Peer<E: Env> {
    /// The peer's node id.
    pub node: NodeId,
    tx: <E::Net as Net>::Tx,
    rx: <E::Net as Net>::Rx,
}

impl<E: Env> Peer<E> {
    /// Opens a stream to `node`, on which this node can request intact copies of damaged data.
    pub async fn connect(env: &E, identity: &Identity, node: NodeId) -> Result<Self, StreamError> {
        let purpose = Purpose::Repair(RepairStream {});
        let (tx, rx) = open_stream(env, identity, node, purpose, Lane::Bulk).await?;
        Ok(Self { node, tx, rx })
    }

    /// Asks the peer for one piece of data. Returns `None` if the peer does not have it.
    pub async fn fetch_piece(&mut self, want: Want) -> Result<Option<Bytes>, NetError> {
        Ok(self.fetch_pieces(vec![want]).await?.pop().flatten())
    }

    /// Asks for several pieces in one round trip, and returns the answers in the same order.
    pub async fn fetch_pieces(&mut self, wants: Vec<Want>) -> Result<Vec<Option<Bytes>>, NetError> {
        let node = self.node;
        let silent = || NetError::Unreachable(format!("node {node} did not answer in time"));
        let count = wants.len();
        for want in wants {
            let request = RepairRequest { want: Some(want) }.encode_to_vec().into();
            timeout::<E, _>(REQUEST_TIMEOUT, self.tx.send(vec![request])).await.ok_or_else(silent)??;
        }
        let mut answers = Vec::with_capacity(count);
        while answers.len() < count {
            let frame = timeout::<E, _>(REQUEST_TIMEOUT, self.rx.recv()).await.ok_or_else(silent)??;
            let response: RepairResponse = decode(frame)?;
            answers.push(response.found.then_some(response.data));
        }
        Ok(answers)
    }
}
