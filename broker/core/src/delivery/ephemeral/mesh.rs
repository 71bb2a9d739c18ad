//! The streams that carry ephemeral messages between nodes. This node opens one stream to each peer, and sends its
//! messages there. Each peer also opens a stream to this node, on which the peer learns which rooms have subscribers
//! here.

use std::sync::Arc;
use std::time::Duration;

use prost::Message;
use tokio::sync::mpsc;
use unibus_proto::id::{NodeId, RoomId};
use unibus_proto::peer::{EphemeralFrame, EphemeralStream, InterestFrame};
use unibus_proto::peer::{ephemeral_frame::Frame, stream_open::Purpose};
use unibus_raft_store::distance::peer_timeout;
use unibus_raft_store::env::{Duplex, Env, FrameRx, FrameTx, Lane, Received, sleep, spawn, timeout};
use unibus_raft_store::stream::open_stream;

use super::Ephemeral;
use super::listeners::Feed;
use super::outbox::Outbox;
use crate::delivery::fanout::Burst;

/// Interval at which the list of peers is checked.
const PEER_CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// Time limit for one attempt to connect.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Pause between two attempts to connect.
const RECONNECT_PAUSE: Duration = Duration::from_millis(250);
/// Interval between two heartbeats on a stream. Earlier versions close a stream after 3 s of silence.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(2);
/// A stream ends when its peer has been silent for this long, which means that two heartbeats are missing.
const SILENCE_MAX: Duration = Duration::from_secs(6);

impl<E: Env> Ephemeral<E> {
    /// Keeps a stream open to each peer until the node stops, as peers are added and removed.
    pub(super) async fn keep_streams_open(self) {
        while !self.inner.stop_signal.is_closed() {
            self.sync_outboxes_with_peers();
            let stopped = self.inner.stop_signal.acquire();
            drop(timeout::<E, _>(PEER_CHECK_INTERVAL, stopped).await);
        }
        self.outboxes().values().for_each(|outbox| outbox.close());
    }

    fn sync_outboxes_with_peers(&self) {
        let peers = self.inner.shards.peers().ids();
        let mut outboxes = self.outboxes();
        outboxes.retain(|peer, outbox| {
            let stays = peers.contains(peer);
            if !stays {
                outbox.close();
            }
            stays
        });
        for peer in peers {
            outboxes.entry(peer).or_insert_with(|| {
                let (outbox, woken) = Outbox::new();
                spawn::<E>(self.clone().keep_stream_open(peer, Arc::clone(&outbox), woken));
                outbox
            });
        }
    }

    async fn keep_stream_open(self, peer: NodeId, outbox: Arc<Outbox>, mut woken: mpsc::Receiver<()>) {
        while !outbox.is_closed() {
            let purpose = Purpose::Ephemeral(EphemeralStream {});
            let opening = open_stream::<E>(&self.inner.env, &self.inner.identity, peer, purpose, Lane::Log);
            let why = match peer_timeout(&self.inner.env, peer, CONNECT_TIMEOUT, opening).await {
                Some(Ok(stream)) => run_outgoing_stream::<E>(&outbox, stream, &mut woken).await,
                Some(Err(error)) => error.to_string(),
                None => format!("no connection within {CONNECT_TIMEOUT:?}"),
            };
            tracing::debug!(%peer, why, "ephemeral stream to peer is down");
            self.inner.counters.ephemeral_dropped(outbox.went_down());
            sleep::<E>(RECONNECT_PAUSE).await;
        }
    }

    /// Serves a stream that a peer opened, until it ends.
    pub async fn serve(&self, peer: NodeId, (tx, rx): Duplex<E::Net>) {
        let (feed, mut woken) = self.inner.listeners.feed();
        let why = tokio::select! {
            biased;
            _ = self.inner.stop_signal.acquire() => "the node is stopping".into(),
            why = self.receive_messages(rx, &feed) => why,
            why = send_room_updates::<E>(tx, &feed, &mut woken) => why,
        };
        tracing::debug!(%peer, why, "ephemeral stream of peer ended");
    }

    async fn receive_messages(&self, mut rx: impl FrameRx, feed: &Feed) -> String {
        loop {
            match receive_frame::<E, EphemeralFrame>(&mut rx).await.map(|frame| frame.frame) {
                Ok(Some(Frame::Confirmed(version))) => feed.confirm(version),
                Ok(Some(Frame::Batch(batch))) => {
                    let Ok(room) = RoomId::from_bytes(&batch.room_id) else { return "a bad room id".into() };
                    self.deliver_locally(&Burst::new(room, batch.count, batch.entries), batch.is_only_copy);
                }
                Ok(Some(Frame::Undelivered(batch))) => {
                    let Ok(room) = RoomId::from_bytes(&batch.room_id) else { return "a bad room id".into() };
                    self.inner.listeners.deliver_notices(&Burst::new(room, batch.count, batch.entries));
                }
                Ok(None) => {}
                Err(why) => return why,
            }
        }
    }
}

/// Sends the outbox's messages to a peer, and records which rooms the peer subscribes to. Returns the reason why the
/// stream has ended.
async fn run_outgoing_stream<E: Env>(
    outbox: &Outbox,
    (tx, rx): Duplex<E::Net>,
    woken: &mut mpsc::Receiver<()>,
) -> String {
    tokio::select! {
        biased;
        () = outbox.closed() => "the peer is no longer a member".into(),
        why = receive_room_updates::<E>(outbox, rx) => why,
        why = send_outbox_frames(outbox, tx, woken) => why,
    }
}

async fn receive_room_updates<E: Env>(outbox: &Outbox, mut rx: impl FrameRx) -> String {
    loop {
        match receive_frame::<E, InterestFrame>(&mut rx).await {
            Ok(said) => {
                if !outbox.learn(said) {
                    return "the peer subscribes to more ephemeral rooms than the limit per node".into();
                }
            }
            Err(why) => return why,
        }
    }
}

/// Receives the peer's next frame; the error is the reason why the stream ends.
async fn receive_frame<E: Env, M: Message + Default>(rx: &mut impl FrameRx) -> Result<M, String> {
    loop {
        let received = timeout::<E, _>(SILENCE_MAX, rx.recv_or_progress()).await;
        let received = received.ok_or_else(|| format!("the peer was silent for {SILENCE_MAX:?}"))?;
        if let Received::Frame(frame) = received.map_err(|error| error.to_string())? {
            return M::decode(frame.ok_or("closed by the peer")?)
                .map_err(|error| format!("a frame cannot be decoded: {error}"));
        }
    }
}

async fn send_outbox_frames(outbox: &Outbox, mut tx: impl FrameTx, woken: &mut mpsc::Receiver<()>) -> String {
    loop {
        while let Some(frame) = outbox.next() {
            if let Err(error) = tx.send(vec![frame]).await {
                return error.to_string();
            }
        }
        if woken.recv().await.is_none() {
            return "the node is stopping".into();
        }
    }
}

/// Sends a peer the updates about which rooms have subscribers here, and heartbeats. Returns the reason why the stream
/// has ended.
async fn send_room_updates<E: Env>(mut tx: impl FrameTx, feed: &Feed, woken: &mut mpsc::Receiver<()>) -> String {
    loop {
        let frame = feed.frame().encode_to_vec();
        if let Err(error) = tx.send(vec![frame.into()]).await {
            return error.to_string();
        }
        timeout::<E, _>(HEARTBEAT_INTERVAL, woken.recv()).await;
    }
}
