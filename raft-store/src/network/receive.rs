//! Receives a snapshot from a leader. Only missing files are requested, and received files are kept if the stream
//! breaks.

use std::collections::BTreeSet;
use std::future::Future;
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use futures::future::Either;
use prost::Message;
use unibus_proto::peer;
use unibus_proto::peer::raft_response::Response;
use unibus_proto::peer::snapshot_request::Request;

use super::serve::{error_response, success_response};
use crate::codec::{decode_vote, encode_vote, required};
use crate::env::{
    Duplex, Env, FrameRx, FrameTx, Instant, InstantOf, Net, NetError, Received, WatchReceiver, now, sleep, timeout,
};
use crate::error::StoreError;
use crate::file_hash::FileSum;
use crate::group::GroupInner;
use crate::replica::Replica;
use crate::snapshot::{SnapshotData, StagedFile, Staging};
use crate::space::Space;
use crate::state::Snapshot;
use crate::stream::{decode, malformed};
use crate::types::Vote;

/// Time without data after which the transfer of a snapshot fails.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// Interval at which this node tells the snapshot's sender that it is still working.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(5);

/// Estimated bytes of disk space needed for each byte of a snapshot's rows, once they are loaded into the on-disk
/// key-value map. `TREE_BYTES_MIN` is added to the total.
const TREE_BYTES_PER_ROW_BYTE: u64 = 3;
const TREE_BYTES_MIN: u64 = 16 << 20;

/// The stream to the node that sends the snapshot.
struct SenderStream<E: Env> {
    tx: <E::Net as Net>::Tx,
    rx: <E::Net as Net>::Rx,
    /// The time at which this node last sent a frame to the snapshot's sender.
    last_sent_at: InstantOf<E>,
}

/// Receives and installs one snapshot from a stream.
pub async fn serve<E: Env>(group: &GroupInner<E>, (tx, mut rx): Duplex<E::Net>) -> Result<(), NetError> {
    let replica = &group.replica;
    let offer: peer::SnapshotOffer = decode(rx.recv().await?)?;
    let mut sender = SenderStream::<E> { tx, rx, last_sent_at: now::<E>() };
    let (mut offers, turn) = replica.snapshots.begin_receiving().await;
    let vote = decode_vote(required(offer.vote.as_ref(), "vote of a snapshot").map_err(malformed)?);
    let received = {
        let receive = std::pin::pin!(stage_and_receive_snapshot(group, &mut sender, offer.manifest));
        let superseded = std::pin::pin!(offers.changed());
        match futures::future::select(receive, superseded).await {
            Either::Left((received, _)) => received,
            Either::Right(_) => Err("another snapshot is offered".into()),
        }
    };
    let response = match received {
        Ok(data) => Box::pin(install_received_snapshot(group, &mut sender, (vote, data))).await?,
        Err(why) => error_response(why),
    };
    // Held until here, since staged files must not change while they are installed.
    drop(turn);
    sender.send_request(Request::Answer(response)).await?;
    sender.tx.finish().await
}

async fn install_received_snapshot<E: Env>(
    GroupInner { raft, replica, .. }: &GroupInner<E>,
    sender: &mut SenderStream<E>,
    (vote, data): (Vote, SnapshotData),
) -> Result<peer::RaftResponse, NetError> {
    let snapshot = Snapshot { meta: data.meta().clone(), snapshot: data.clone() };
    let installed = raft.install_full_snapshot(vote, snapshot);
    let answer = Box::pin(sender.with_keep_alive(installed)).await?;
    replica.snapshots.release(data).await;
    Ok(answer.map_or_else(error_response, |answer| success_response(Response::Snapshot(encode_vote(&answer.vote)))))
}

async fn stage_and_receive_snapshot<E: Env>(
    GroupInner { replica, space, ballast, .. }: &GroupInner<E>,
    sender: &mut SenderStream<E>,
    manifest: Bytes,
) -> Result<SnapshotData, String> {
    let staging = Box::pin(sender.with_keep_alive(replica.snapshots.stage(manifest, &replica.segments))).await;
    let staging = staging.map_err(error_text)?;
    if staging.as_ref().is_err_and(StoreError::is_disk_full) {
        // Not even the manifest fits, and a purge can reach this node only in a snapshot.
        ballast.release().await;
    }
    let staging = staging.map_err(error_text)?;

    let (missing, tree) = (staging.missing_bytes().await.map_err(error_text)?, estimate_tree_bytes(staging.data()));
    let snapshot_bytes = missing.saturating_add(tree);
    let superseded = superseded_bytes(replica, staging.data());
    let reserve = reserve_during_snapshot(space, snapshot_bytes, superseded);
    let needed = snapshot_bytes.saturating_add(reserve);
    if let Err(refusal) =
        space.require_free_bytes("a snapshot and its tables, in addition to the reserve", needed).await
    {
        if superseded > 0 {
            // The leader offers the snapshot again.
            ballast.release().await;
        }
        return Err(refusal);
    }

    let data = Box::pin(receive_missing_files(replica, &staging, sender, (space, reserve))).await?;
    // The rows become a tree before the snapshot counts, and Raft ends if that fails. So the space for it
    // must be there before Raft hears of the snapshot.
    space.require_free_bytes("the tables of a snapshot", tree).await?;
    Ok(data)
}

/// Returns how many bytes must stay free while this node receives a snapshot that needs `snapshot_bytes`, and that
/// makes `superseded` bytes of the node's files unnecessary.
///
/// After a purge, a full node that has fallen behind catches up only by a snapshot. A snapshot may therefore borrow
/// from the reserve what it gives back, and a small one may use the reserve even if it gives nothing back.
fn reserve_during_snapshot<E: Env>(space: &Space<E>, snapshot_bytes: u64, superseded: u64) -> u64 {
    let reserve = space.marks().reserve_bytes.saturating_sub(superseded);
    let small_bytes = space.small_snapshot_bytes().saturating_add(TREE_BYTES_MIN);
    if snapshot_bytes <= small_bytes { reserve.min(space.free_bytes().saturating_sub(small_bytes)) } else { reserve }
}

/// Returns the total size of this node's segment files that the snapshot no longer lists.
fn superseded_bytes<E: Env>(replica: &Replica<E>, data: &SnapshotData) -> u64 {
    let listed: BTreeSet<u64> = data.segments.iter().map(|(entry, _)| entry.id).collect();
    replica.segments.manifest().iter().filter(|entry| !listed.contains(&entry.id)).map(|entry| entry.length).sum()
}

/// Fails if an allocation has failed, or if fewer than `reserve` bytes were free at the last measurement.
fn require_reserve<E: Env>(space: &Space<E>, reserve: u64) -> Result<(), String> {
    let refusal = space.refuses_entries().filter(|_| space.has_failed() || space.free_bytes() < reserve);
    refusal.map_or(Ok(()), |why| Err(format!("no space for a snapshot: {why}")))
}

/// Estimates the disk space in bytes that a tree with the snapshot's rows needs.
fn estimate_tree_bytes(data: &SnapshotData) -> u64 {
    let rows: u64 = data.rows.iter().map(|(file, _)| file.sum.length).sum();
    rows.saturating_mul(TREE_BYTES_PER_ROW_BYTE).saturating_add(TREE_BYTES_MIN)
}

/// Receives the missing files while `reserve` bytes stay free, and verifies the whole snapshot.
async fn receive_missing_files<E: Env>(
    replica: &Replica<E>,
    staging: &Staging<E>,
    sender: &mut SenderStream<E>,
    (space, reserve): (&Space<E>, u64),
) -> Result<SnapshotData, String> {
    require_reserve(space, reserve)?;
    let data = staging.data().clone();
    for (number, (path, sum)) in data.files().enumerate() {
        let has = sender.with_keep_alive(staging.has_complete_file(path, sum)).await.map_err(error_text)?;
        if !has.map_err(error_text)? {
            let file = (number, path, sum);
            Box::pin(receive_file((replica, space, reserve), staging, sender, file)).await?;
        }
    }
    // Segments of this node that belong to the snapshot may never have been synced.
    sender.with_keep_alive(replica.segments.sync()).await.map_err(error_text)?.map_err(error_text)?;
    sender.with_keep_alive(staging.complete()).await.map_err(error_text)?.map_err(error_text)
}

async fn receive_file<E: Env>(
    (replica, space, reserve): (&Replica<E>, &Space<E>, u64),
    staging: &Staging<E>,
    sender: &mut SenderStream<E>,
    (number, path, sum): (usize, &Path, FileSum),
) -> Result<(), String> {
    let seed = replica.snapshots.installed_segment_path(path);
    let file = sender.with_keep_alive(staging.file(path, sum, seed.as_deref())).await.map_err(error_text)?;
    let mut file: StagedFile<E> = file.map_err(error_text)?;
    if file.is_complete_and_valid() {
        return sender.with_keep_alive(file.finish()).await.map_err(error_text)?.map_err(error_text);
    }
    let want = peer::SnapshotWant { file: number as u32, blocks: file.blocks().concat().into() };
    sender.send_request(Request::Want(want)).await.map_err(error_text)?;
    let mut begun = false;
    while !(begun && file.has_expected_length()) {
        require_reserve(space, reserve)?;
        let chunk = sender.receive_chunk().await.map_err(error_text)?;
        if !begun && chunk.offset <= file.length() {
            file.cut(chunk.offset)?;
            begun = true;
        }
        if chunk.offset != file.length() || chunk.data.is_empty() {
            return Err(format!("a chunk for byte {}, expected {} of {}", chunk.offset, file.length(), path.display()));
        }
        file.write(chunk.data).await.map_err(error_text)?;
    }
    sender.with_keep_alive(file.finish()).await.map_err(error_text)?.map_err(error_text)
}

fn error_text(error: impl std::fmt::Display) -> String {
    error.to_string()
}

impl<E: Env> SenderStream<E> {
    async fn send_request(&mut self, request: Request) -> Result<(), NetError> {
        let frame = peer::SnapshotRequest { request: Some(request) };
        self.last_sent_at = now::<E>();
        self.tx.send(vec![frame.encode_to_vec().into()]).await
    }

    /// Waits for the next chunk of a snapshot file. While the chunk is arriving, sends keep-alives, because on a slow
    /// link the sender finishes writing long before the data arrives, and might time out.
    async fn receive_chunk(&mut self) -> Result<peer::SnapshotChunk, NetError> {
        loop {
            let received = timeout::<E, _>(IDLE_TIMEOUT, self.rx.recv_or_progress()).await;
            let received = received.ok_or_else(|| NetError::Closed("no data from the sender".into()))??;
            if self.last_sent_at.elapsed() >= KEEP_ALIVE_INTERVAL {
                self.send_request(Request::Busy(peer::SnapshotBusy {})).await?;
            }
            if let Received::Frame(frame) = received {
                return decode(frame);
            }
        }
    }

    /// Runs `work`, and meanwhile sends keep-alives so that the sender does not time out.
    async fn with_keep_alive<T>(&mut self, work: impl Future<Output = T>) -> Result<T, NetError> {
        let mut work = std::pin::pin!(work);
        loop {
            let pause = std::pin::pin!(sleep::<E>(KEEP_ALIVE_INTERVAL));
            match futures::future::select(work.as_mut(), pause).await {
                Either::Left((done, _)) => return Ok(done),
                Either::Right(_) => self.send_request(Request::Busy(peer::SnapshotBusy {})).await?,
            }
        }
    }
}
