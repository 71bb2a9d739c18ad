//! Conversions between openraft's requests and responses and the messages of the peer protocol.

use bytes::{BufMut, Bytes, BytesMut};
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, TransferLeaderError, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use prost::Message;
use prost::encoding::{WireType, encode_key, encode_varint, encoded_len_varint, key_len};
use unibus_proto::peer::append_response::Result as Outcome;
use unibus_proto::peer::raft_response::Response;
use unibus_proto::{id::NodeId, peer};

use crate::codec::{
    CodecError, decode_entry, decode_log_id, decode_vote, encode_entry, encode_log_id, encode_vote, required,
};
use crate::env::Env;
use crate::types::{Entry, LogId, Payload, TypeConfig, Vote};

type C<E> = TypeConfig<E>;

/// Minimum size in bytes of a payload that is sent without being copied. For a smaller payload, copying it into the
/// frame is cheaper.
const ZERO_COPY_BYTES_MIN: usize = 1024;
/// Field numbers from `peer.proto`, for the append request, which is encoded by hand instead of by prost.
const REQUEST_APPEND_FIELD_NUMBER: u32 = 1;
const APPEND_ENTRIES_FIELD_NUMBER: u32 = 3;
const ENTRY_LOG_ID_FIELD_NUMBER: u32 = 1;
const ENTRY_PROPOSAL_FIELD_NUMBER: u32 = 3;

/// Encodes an append request into the parts of one frame, with the same bytes as prost would produce. Large proposals
/// are not copied but become separate parts.
pub fn encode_append_frame<E: Env>(rpc: &AppendEntriesRequest<C<E>>, silent: bool, sent_ms: u64) -> Vec<Bytes> {
    let (vote, previous) = (Some(encode_vote(&rpc.vote)), rpc.prev_log_id.as_ref().map(encode_log_id));
    let opening = peer::AppendRequest { vote, previous, ..peer::AppendRequest::default() };
    let committed = rpc.leader_commit.as_ref().map(encode_log_id);
    let closing = peer::AppendRequest { committed, silent, sent_ms: Some(sent_ms), ..peer::AppendRequest::default() };
    let lengths: Vec<usize> = rpc.entries.iter().map(encoded_entry_len).collect();
    let entries: usize = lengths.iter().map(|length| encoded_field_len(APPEND_ENTRIES_FIELD_NUMBER, *length)).sum();
    let mut frame = FrameBuilder::default();
    frame.put_field_header(REQUEST_APPEND_FIELD_NUMBER, opening.encoded_len() + entries + closing.encoded_len());
    opening.encode_raw(&mut frame.current_part);
    for (entry, length) in rpc.entries.iter().zip(lengths) {
        frame.put_field_header(APPEND_ENTRIES_FIELD_NUMBER, length);
        frame.put_entry(entry);
    }
    closing.encode_raw(&mut frame.current_part);
    frame.finish()
}

fn encoded_entry_len(entry: &Entry) -> usize {
    match &entry.payload {
        Payload::Normal(proposal) => {
            encoded_field_len(ENTRY_LOG_ID_FIELD_NUMBER, encode_log_id(&entry.log_id).encoded_len())
                + encoded_field_len(ENTRY_PROPOSAL_FIELD_NUMBER, proposal.0.len())
        }
        Payload::Blank | Payload::Membership(_) => encode_entry(entry).encoded_len(),
    }
}

/// Returns the encoded size of a length-delimited protobuf field, including its key and length prefix.
fn encoded_field_len(number: u32, length: usize) -> usize {
    key_len(number) + encoded_len_varint(length as u64) + length
}

/// Builds a frame as a list of buffers, so that large payloads need not be copied.
#[derive(Default)]
struct FrameBuilder {
    finished_parts: Vec<Bytes>,
    current_part: BytesMut,
}

impl FrameBuilder {
    fn put_field_header(&mut self, number: u32, length: usize) {
        encode_key(number, WireType::LengthDelimited, &mut self.current_part);
        encode_varint(length as u64, &mut self.current_part);
    }

    fn put_entry(&mut self, entry: &Entry) {
        let Payload::Normal(proposal) = &entry.payload else {
            return encode_entry(entry).encode_raw(&mut self.current_part);
        };
        let log_id = encode_log_id(&entry.log_id);
        self.put_field_header(ENTRY_LOG_ID_FIELD_NUMBER, log_id.encoded_len());
        log_id.encode_raw(&mut self.current_part);
        self.put_field_header(ENTRY_PROPOSAL_FIELD_NUMBER, proposal.0.len());
        if proposal.0.len() < ZERO_COPY_BYTES_MIN {
            return self.current_part.put_slice(&proposal.0);
        }
        self.finished_parts.push(self.current_part.split().freeze());
        self.finished_parts.push(proposal.0.clone());
    }

    fn finish(mut self) -> Vec<Bytes> {
        if !self.current_part.is_empty() {
            self.finished_parts.push(self.current_part.freeze());
        }
        self.finished_parts
    }
}

pub fn encode_append<E: Env>(rpc: &AppendEntriesRequest<C<E>>) -> peer::AppendRequest {
    peer::AppendRequest {
        vote: Some(encode_vote(&rpc.vote)),
        previous: rpc.prev_log_id.as_ref().map(encode_log_id),
        entries: rpc.entries.iter().map(encode_entry).collect(),
        committed: rpc.leader_commit.as_ref().map(encode_log_id),
        silent: false,
        sent_ms: None,
    }
}

pub fn decode_append<E: Env>(rpc: peer::AppendRequest) -> Result<AppendEntriesRequest<C<E>>, CodecError> {
    let vote = decode_vote(required(rpc.vote.as_ref(), "vote of an append")?);
    // A deposed leader of an earlier release may send its successor's commit index under its own vote. The follower
    // would then apply entries that the successor has overwritten.
    let leader_commit = rpc.committed.as_ref().map(decode_log_id).filter(|id| id.leader_id <= vote.leader_id);
    Ok(AppendEntriesRequest {
        vote,
        prev_log_id: rpc.previous.as_ref().map(decode_log_id),
        entries: rpc.entries.into_iter().map(decode_entry).collect::<Result<_, _>>()?,
        leader_commit,
    })
}

/// Encodes the answer to a heartbeat. A successful answer names no log entry, so it can be reused for a later
/// heartbeat.
pub fn encode_append_response<E: Env>(result: &AppendResult<C<E>>) -> Response {
    Response::Append(build_append_response::<E>(result))
}

/// Encodes an answer on an append stream. A successful answer names the last entry that is on disk. `awaited` tells the
/// leader that a reader on this node waits for commits.
pub fn encode_stream_result<E: Env>(result: &AppendResult<C<E>>, awaited: bool) -> Response {
    let mut answer = peer::AppendResponse { awaited: Some(awaited), ..build_append_response::<E>(result) };
    if let Ok(upto) = result {
        answer.set_result(Outcome::Partial);
        answer.log_id = upto.as_ref().map(encode_log_id);
    }
    Response::Append(answer)
}

fn build_append_response<E: Env>(result: &AppendResult<C<E>>) -> peer::AppendResponse {
    let answer = |result: Outcome| peer::AppendResponse { result: result.into(), ..peer::AppendResponse::default() };
    match result {
        Ok(_) => answer(Outcome::Success),
        // The leader needs no hint, because it asks for the follower's position (`position.rs`).
        Err(AppendError::Conflict { log_id: _, hint: _ }) => answer(Outcome::Conflict),
        Err(AppendError::HigherVote(vote)) => {
            peer::AppendResponse { vote: Some(encode_vote(vote)), ..answer(Outcome::HigherVote) }
        }
    }
}

/// Decodes the answer to an append request that carried the entries after `previous`, up to and including `last`.
pub fn decode_append_response<E: Env>(
    response: Response,
    previous: Option<LogId>,
    last: Option<LogId>,
) -> Result<AppendResult<C<E>>, String> {
    let Response::Append(answer) = response else { return Err(unexpected_response_error("an append")) };
    Ok(match answer.result() {
        Outcome::Success => Ok(last),
        Outcome::Partial => Ok(answer.log_id.as_ref().map(decode_log_id)),
        Outcome::Conflict => {
            let log_id = previous.ok_or("a conflict with nothing before the entries")?;
            Err(AppendError::Conflict { log_id, hint: None })
        }
        Outcome::HigherVote => {
            Err(AppendError::HigherVote(decode_vote(answer.vote.as_ref().ok_or("a higher vote that is not set")?)))
        }
        Outcome::Unspecified => return Err("an append response without a result".into()),
    })
}

pub fn encode_vote_request<E: Env>(rpc: &VoteRequest<C<E>>) -> peer::VoteRequest {
    peer::VoteRequest {
        vote: Some(encode_vote(&rpc.vote)),
        last: rpc.last_log_id.as_ref().map(encode_log_id),
        leadership_transfer: rpc.leadership_transfer_from.is_some(),
    }
}

/// Decodes a vote request. `own` is the vote that this node currently holds.
///
/// A request that belongs to a leadership transfer does not name the old leader, so it overrides the lease of any
/// leader of an earlier term. That is safe, because no read relies on a lease.
pub fn decode_vote_request<E: Env>(
    rpc: &peer::VoteRequest,
    own: Option<Vote>,
) -> Result<VoteRequest<C<E>>, CodecError> {
    let vote = decode_vote(required(rpc.vote.as_ref(), "vote of a vote request")?);
    let mut request = VoteRequest::new(vote, rpc.last.as_ref().map(decode_log_id));
    request.leadership_transfer_from =
        own.filter(|own| rpc.leadership_transfer && own.leader_id.term < vote.leader_id.term);
    Ok(request)
}

pub fn encode_vote_response<E: Env>(response: &VoteResponse<C<E>>) -> peer::VoteResponse {
    peer::VoteResponse {
        vote: Some(encode_vote(&response.vote)),
        granted: response.vote_granted,
        last: response.last_log_id.as_ref().map(encode_log_id),
    }
}

pub fn decode_vote_response<E: Env>(response: Response) -> Result<VoteResponse<C<E>>, String> {
    let Response::Vote(answer) = response else { return Err(unexpected_response_error("a vote")) };
    let vote = decode_vote(answer.vote.as_ref().ok_or("a vote that is not set")?);
    Ok(VoteResponse::new(vote, answer.last.as_ref().map(decode_log_id), answer.granted))
}

pub fn encode_transfer<E: Env>(rpc: &TransferLeaderRequest<C<E>>) -> peer::TransferRequest {
    peer::TransferRequest {
        vote: Some(encode_vote(rpc.from_leader())),
        to: rpc.to_node_id().0,
        last: rpc.last_log_id().map(encode_log_id),
    }
}

pub fn decode_transfer<E: Env>(rpc: &peer::TransferRequest) -> Result<TransferLeaderRequest<C<E>>, CodecError> {
    let vote = decode_vote(required(rpc.vote.as_ref(), "vote of a hand-over")?);
    Ok(TransferLeaderRequest::new(vote, NodeId(rpc.to), rpc.last.as_ref().map(decode_log_id)))
}

pub fn encode_transfer_response<E: Env>(response: &TransferLeaderResponse<C<E>>) -> peer::TransferResponse {
    let vote = match response {
        Err(TransferLeaderError::VoteChanged { actual, .. }) => Some(encode_vote(actual)),
        _ => None,
    };
    peer::TransferResponse { accepted: response.is_ok(), vote }
}

pub fn decode_transfer_response<E: Env>(
    request: &TransferLeaderRequest<C<E>>,
    response: Response,
) -> Result<TransferLeaderResponse<C<E>>, String> {
    let Response::Transfer(answer) = response else { return Err(unexpected_response_error("a hand-over")) };
    let expected = *request.from_leader();
    Ok(match answer.vote.as_ref().map(decode_vote) {
        _ if answer.accepted => Ok(()),
        Some(actual) => Err(TransferLeaderError::VoteChanged { expected, actual }),
        None => Err(TransferLeaderError::LogNotFlushed { expected: request.last_log_id().copied(), actual: None }),
    })
}

fn unexpected_response_error(expected: &str) -> String {
    format!("a response of an unexpected type, expected a response to {expected}")
}

#[cfg(test)]
#[path = "message_tests.rs"]
mod tests;
