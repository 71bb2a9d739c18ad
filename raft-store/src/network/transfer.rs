//! Sends a snapshot to a follower. The receiver gets the manifest, requests each file that it lacks from the first
//! missing block on, and finally answers with its vote. The transfer times out only if it makes no progress.

use std::time::Duration;

use prost::Message;
use unibus_proto::peer;
use unibus_proto::peer::raft_response::Response;
use unibus_proto::peer::snapshot_request::Request;

use super::control::response_or_error;
use crate::codec::{decode_vote, encode_vote};
use crate::env::{Disk, DiskFile, Duplex, Env, FrameRx, FrameTx, Net, OpenMode, timeout};
use crate::file_hash::{BLOCK_BYTES, FileHasher};
use crate::pace::RateLimiter;
use crate::replica::Replica;
use crate::snapshot::SnapshotData;
use crate::stream::decode;
use crate::types::Vote;

/// Bytes per chunk of a file: small enough not to block a shared connection, large enough to need few chunks.
const CHUNK_BYTES: u64 = 256 << 10;
/// Time without a frame from the receiver after which the transfer of a snapshot fails.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// Sends a snapshot and returns the receiver's vote. If a file turns out to be damaged, the transfer fails and the file
/// is reported for repair.
pub async fn send_snapshot<E: Env>(
    env: &E,
    replica: &Replica<E>,
    rate_limiter: &RateLimiter<E>,
    mut duplex: Duplex<E::Net>,
    vote: &Vote,
    data: &SnapshotData,
) -> Result<Vote, String> {
    let offer = peer::SnapshotOffer { vote: Some(encode_vote(vote)), manifest: data.encoded.clone() };
    send_frame::<E>(&mut duplex, offer.encode_to_vec()).await?;
    loop {
        match next_request::<E>(&mut duplex.1).await? {
            Some(Request::Want(want)) => send_file::<E>(env, replica, rate_limiter, &mut duplex, data, want).await?,
            Some(Request::Busy(_)) => {}
            Some(Request::Answer(answer)) => match response_or_error(answer)? {
                Response::Snapshot(vote) => return Ok(decode_vote(&vote)),
                _ => return Err("a response of an unexpected type, expected a response to a snapshot".into()),
            },
            None => return Err("an empty request on a snapshot stream".into()),
        }
    }
}

async fn send_file<E: Env>(
    env: &E,
    replica: &Replica<E>,
    rate_limiter: &RateLimiter<E>,
    duplex: &mut Duplex<E::Net>,
    data: &SnapshotData,
    want: peer::SnapshotWant,
) -> Result<(), String> {
    let (path, sum) =
        data.files().nth(want.file as usize).ok_or_else(|| format!("file {} is not in the snapshot", want.file))?;
    let failed = |error: std::io::Error| {
        replica.report_damaged_snapshot_file(data, path);
        format!("read {}: {error}", path.display())
    };
    let source = env.disk().open(path, OpenMode::Read).await.map_err(failed)?;
    let (mut at, mut hasher) = (0, FileHasher::default());
    for block in want.blocks.chunks_exact(32) {
        let length = BLOCK_BYTES.min(sum.length.saturating_sub(at));
        let own = source.read_at(at, length as usize).await.map_err(failed)?;
        if length < BLOCK_BYTES || blake3::hash(&own).as_bytes() != block {
            break;
        }
        hasher.update(&own);
        at += length;
    }
    loop {
        let piece = CHUNK_BYTES.min(sum.length - at);
        let data = source.read_at(at, piece as usize).await.map_err(failed)?;
        hasher.update(&data);
        rate_limiter.wait(piece).await;
        send_frame::<E>(duplex, peer::SnapshotChunk { offset: at, data }.encode_to_vec()).await?;
        at += piece;
        if at == sum.length {
            break;
        }
    }
    if hasher.sum() == sum {
        return Ok(());
    }
    replica.report_damaged_snapshot_file(data, path);
    Err(format!("{} is damaged on this node", path.display()))
}

async fn next_request<E: Env>(rx: &mut <E::Net as Net>::Rx) -> Result<Option<Request>, String> {
    let frame = timeout::<E, _>(IDLE_TIMEOUT, rx.recv()).await.ok_or("the receiver does not respond")?;
    frame.and_then(decode::<peer::SnapshotRequest>).map(|frame| frame.request).map_err(|e| e.to_string())
}

/// Sends a frame. Keeps waiting for flow control as long as the receiver reports that it is still working.
async fn send_frame<E: Env>((tx, rx): &mut Duplex<E::Net>, frame: Vec<u8>) -> Result<(), String> {
    let mut sending = std::pin::pin!(tx.send(vec![frame.into()]));
    loop {
        tokio::select! {
            biased;
            sent = &mut sending => return sent.map_err(|e| e.to_string()),
            request = next_request::<E>(rx) => match request? {
                Some(Request::Busy(_)) => {}
                Some(Request::Answer(answer)) => return Err(format!("the receiver gave up: {}", answer.error)),
                _ => return Err("a request before the end of the previous file".into()),
            },
        }
    }
}
