//! The openraft types of unibus, for any [`Env`].
//!
//! openraft serialises none of these: disk and wire formats are in [`crate::codec`].

use std::cmp::Ordering;
use std::fmt;
use std::marker::PhantomData;

use bytes::Bytes;
use openraft::impls::{self, BoxedErrorSource, ChangeMembers, InlineBatch, ProgressResponder, leader_id_adv};
use openraft::{OptionalSend, RaftTypeConfig};
use unibus_proto::id::{DirectoryId, NodeId};
use unibus_proto::log;

use crate::env::Env;

/// Selects the types that openraft uses in the environment `E`.
pub struct TypeConfig<E>(PhantomData<fn() -> E>);

impl<E> fmt::Debug for TypeConfig<E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("TypeConfig")
    }
}

impl<E> Clone for TypeConfig<E> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<E> Copy for TypeConfig<E> {}

impl<E> Default for TypeConfig<E> {
    fn default() -> Self {
        Self(PhantomData)
    }
}

impl<E> PartialEq for TypeConfig<E> {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl<E> Eq for TypeConfig<E> {}

impl<E> PartialOrd for TypeConfig<E> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl<E> Ord for TypeConfig<E> {
    fn cmp(&self, _: &Self) -> Ordering {
        Ordering::Equal
    }
}

impl<E: Env> RaftTypeConfig for TypeConfig<E> {
    type D = Proposal;
    type R = ProposalReply;
    type NodeId = NodeId;
    type Node = Member;
    type Term = u64;
    type LeaderId = LeaderId;
    type Vote = Vote;
    type Membership = Membership;
    type MembershipEdit = ChangeMembers<NodeId, Member>;
    type Payload = Payload;
    type Entry = Entry;
    type AsyncRuntime = E::Rt;
    type Responder<T>
        = ProgressResponder<Self, T>
    where
        T: OptionalSend + 'static;
    type Batch<T>
        = InlineBatch<T>
    where
        T: OptionalSend + 'static;
    type ErrorSource = BoxedErrorSource;
}

/// Term and node of a leader. The node is part of it because openraft allows several leaders in one term.
pub type LeaderId = leader_id_adv::LeaderId<u64, NodeId>;
/// Identifies a log entry by its index and the leader that wrote it.
pub type LogId = impls::LogId<LeaderId>;
/// A Raft vote: a term and a candidate, and whether a majority has granted it.
pub type Vote = impls::Vote<LeaderId>;
/// The payload of a log entry.
pub type Payload = impls::EntryPayload<Proposal, Membership>;
/// A Raft log entry: its log id and its payload.
pub type Entry = impls::Entry<LeaderId, Payload>;
/// Voters and learners of a group.
pub type Membership = impls::Membership<NodeId, Member>;
/// A membership, with the log id of the entry that set it.
pub type StoredMembership = openraft::StoredMembership<LeaderId, Membership>;
/// The log id of a snapshot's last entry, and the membership at that entry.
pub type SnapshotMeta = openraft::SnapshotMeta<LeaderId, Membership>;
/// The handle of a group's openraft instance, whose state machine has the type `SM`.
pub type Raft<E, SM> = openraft::Raft<TypeConfig<E>, SM>;

/// Builds the log id of the entry at `index` that the leader `node` wrote in `term`.
pub fn log_id(term: u64, node: NodeId, index: u64) -> LogId {
    LogId { leader_id: LeaderId { term, node_id: node }, index }
}

/// An encoded [`log::Proposal`], the payload of a normal entry.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Proposal(pub Bytes);

impl fmt::Display for Proposal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "proposal of {} bytes", self.0.len())
    }
}

impl fmt::Debug for Proposal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// The state machine's reply to an applied entry. It is empty for an entry without a proposal.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ProposalReply(pub log::Reply);

/// What a group's membership records about each member: the id of its data directory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Member {
    /// The id that the node created for its data directory.
    pub directory: DirectoryId,
}
