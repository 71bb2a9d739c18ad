//! Targets for the codecs of messages, logs and files.

use std::fmt::Debug;

use bytes::Bytes;
use prost::Message;
use unibus_broker::cluster::peer::frame::FrameDecoder;
use unibus_proto::delivery::{ChunkWriter, cut_chunk, entry_at, sequence_of};
use unibus_proto::v1::{
    AppendRosterRequest, CreateRoomRequest, Delivery, DeliveryBatch, DeviceBundle, DeviceList, GetCertificatesResponse,
    PublishRequest, ReadAccessResponse, RosterEvent, Signed, SubscribeRequest, TokenClaims,
};
use unibus_proto::{log, peer};
use unibus_raft_store::codec;
use unibus_raft_store::wal::frame;
use unibus_trust::access::{AccessLog, Memory, Seals};
use unibus_trust::verify_certificates;

use super::CLUSTER;

/// A stream gives the same frames however it is cut. The first byte is the length of the pieces.
pub fn peer_frame(bytes: &[u8]) {
    let Some((piece, stream)) = bytes.split_first() else { return };
    let read = |piece: usize| {
        let (mut decoder, mut frames) = (FrameDecoder::default(), Vec::new());
        for chunk in stream.chunks(piece) {
            decoder.push(chunk);
            loop {
                match decoder.poll_frame() {
                    Ok(Some(frame)) => frames.push(frame),
                    Ok(None) => break,
                    Err(error) => return (frames, Some(error)),
                }
            }
        }
        (frames, None)
    };
    let frames = read(usize::from(*piece).max(1));
    assert_eq!(frames, read(stream.len().max(1)));
    for frame in frames.0 {
        same_again::<peer::RaftRequest>(&frame);
        same_again::<peer::NodeRequest>(&frame);
    }
}

/// Log entries and memberships that decode survive a round trip.
pub fn raft_codec(bytes: &[u8]) {
    if let Ok(message) = peer::LogEntry::decode(bytes)
        && let Ok(entry) = codec::decode_entry(message)
    {
        let again = codec::decode_entry(codec::encode_entry(&entry)).expect("an entry encoded here decodes");
        assert_eq!(codec::encode_entry(&entry), codec::encode_entry(&again));
    }
    if let Ok(message) = peer::StoredMembership::decode(bytes)
        && let Ok(stored) = codec::decode_stored_membership(&message)
    {
        let again = codec::decode_stored_membership(&codec::encode_stored_membership(&stored));
        assert_eq!(again.as_ref(), Ok(&stored));
    }
    same_again::<log::Proposal>(bytes);
}

/// The head of a WAL frame that decodes survives a round trip, with its checksum.
pub fn wal_frame(bytes: &[u8]) {
    if let Ok(head) = frame::decode_head(bytes) {
        let (again, crc) = frame::encode_head(&head.header, &head.rows);
        assert_eq!((frame::decode_head(&again).as_ref(), crc), (Ok(&head), head.crc));
    }
}

/// Batches of deliveries: entries cut out by hand equal those that prost decodes.
pub fn deliveries(bytes: &[u8]) {
    let Ok(batch) = DeliveryBatch::decode(bytes) else { return };
    let decoded = batch.deliveries();
    let mut found = Vec::new();
    for chunk in batch.into_chunks() {
        let mut at = 0;
        let mut whole = ChunkWriter::default();
        while at < chunk.len() {
            let Ok(entry) = entry_at(&chunk, at) else { panic!("a chunk of a batch is cut off") };
            drop(sequence_of(&chunk[entry.clone()]));
            found.push(Delivery::decode(&chunk[entry.clone()]));
            whole.push(&chunk[entry.clone()]);
            at = entry.end;
        }
        assert_eq!(cut_chunk(&chunk, 0, 0..u64::MAX).expect("all of it"), whole.finish());
        drop(cut_chunk(&chunk, 0, 1..3));
    }
    assert_eq!(decoded.ok(), found.into_iter().collect::<Result<Vec<_>, _>>().ok());
}

/// Requests and signed documents of clients.
pub fn signed(bytes: &[u8]) {
    same_again::<PublishRequest>(bytes);
    same_again::<SubscribeRequest>(bytes);
    same_again::<CreateRoomRequest>(bytes);
    same_again::<AppendRosterRequest>(bytes);
    let Ok(signed) = Signed::decode(bytes) else { return };
    let key = [1; 32];
    drop(signed.verify::<TokenClaims>(CLUSTER, &[&key]));
    drop(signed.verify::<DeviceBundle>(CLUSTER, &[&key, &key]));
    drop(signed.verify::<DeviceList>(CLUSTER, &[&bytes[..bytes.len().min(32)]]));
    drop(signed.decode_unverified::<RosterEvent>());
}

/// The fingerprints of a root and a key, then a node's answer. Paths that verify do so for no other root or key.
pub fn certificate_paths(bytes: &[u8]) {
    let Some((root, rest)) = bytes.split_first_chunk::<32>() else { return };
    let Some((key, answer)) = rest.split_first_chunk::<32>() else { return };
    let Ok(GetCertificatesResponse { paths, .. }) = GetCertificatesResponse::decode(answer) else { return };
    if verify_certificates(CLUSTER, root, key, &paths).is_ok() {
        assert!(verify_certificates(CLUSTER, &root.map(|byte| !byte), key, &paths).is_err());
        assert!(verify_certificates(CLUSTER, root, &key.map(|byte| !byte), &paths).is_err());
    }
}

/// The fingerprint of an anchor, then a brief page of the access log. A refused page changes nothing, and a taken one can
/// be applied again. Seals before the anchor are not checked, so the input reaches every rule.
pub fn access_page(bytes: &[u8]) {
    let Some((anchor, answer)) = bytes.split_first_chunk::<32>() else { return };
    let Ok(ReadAccessResponse { records, .. }) = ReadAccessResponse::decode(answer) else { return };
    let empty = AccessLog::new(CLUSTER, Some(*anchor), Memory::default());
    let mut log = empty.clone();
    match log.take(records, Seals::Brief) {
        Ok(()) => assert_eq!(log.history().last().map(|step| step.head).unwrap_or_default(), log.head()),
        Err(_) => assert_eq!(log.head(), empty.head()),
    }
    let begun = log.prefix(1);
    begun.repeat(&log.losses(&begun));
}

/// Asserts that a message that decodes survives a round trip.
fn same_again<M: Message + Default + PartialEq + Debug>(bytes: &[u8]) {
    if let Ok(message) = M::decode(Bytes::copy_from_slice(bytes)) {
        assert_eq!(M::decode(&*message.encode_to_vec()).as_ref(), Ok(&message));
    }
}
