use proptest::prelude::*;
use unibus_proto::id::{DirectoryId, NodeId};
use unibus_proto::peer::raft_request::Request;

use super::*;
use crate::testing::TestEnv;
use crate::types::{Member, Membership, Proposal, log_id};

fn ids() -> impl Strategy<Value = LogId> {
    (any::<u64>(), any::<u64>(), any::<u64>()).prop_map(|(term, node, index)| log_id(term, NodeId(node), index))
}

fn entries() -> impl Strategy<Value = Entry> {
    let payload = prop_oneof![
        Just(Payload::Blank),
        (0..3 * ZERO_COPY_BYTES_MIN).prop_map(|bytes| Payload::Normal(Proposal(vec![7; bytes].into()))),
        any::<[u8; 16]>().prop_map(|uuid| {
            let nodes = std::collections::BTreeMap::from([(NodeId(3), Member { directory: DirectoryId(uuid) })]);
            Payload::Membership(Membership::new(vec![nodes.keys().copied().collect()], nodes).expect("a voter"))
        }),
    ];
    (ids(), payload).prop_map(|(log_id, payload)| Entry { log_id, payload })
}

proptest! {
    #[test]
    fn a_frame_is_what_prost_makes_of_it(
        id in ids(),
        committed: bool,
        silent: bool,
        sent_ms: u64,
        previous in proptest::option::of(ids()),
        leader_commit in proptest::option::of(ids()),
        entries in proptest::collection::vec(entries(), 0..6),
    ) {
        let vote = Vote { leader_id: id.leader_id, committed };
        let rpc = AppendEntriesRequest::<C<TestEnv>> { vote, prev_log_id: previous, entries, leader_commit };
        let append = peer::AppendRequest { silent, sent_ms: Some(sent_ms), ..encode_append::<TestEnv>(&rpc) };
        let request = peer::RaftRequest { request: Some(Request::Append(append)) };
        prop_assert_eq!(encode_append_frame::<TestEnv>(&rpc, silent, sent_ms).concat(), request.encode_to_vec());
    }
}

#[test]
fn p1_the_commit_index_of_a_later_leader_is_ignored() {
    let commit_of = |term| {
        let vote = Some(encode_vote(&Vote::new_committed(2, NodeId(1))));
        let committed = Some(encode_log_id(&log_id(term, NodeId(1), 7)));
        decode_append::<TestEnv>(peer::AppendRequest { vote, committed, ..Default::default() }).unwrap().leader_commit
    };
    assert_eq!(commit_of(2), Some(log_id(2, NodeId(1), 7)));
    assert_eq!(commit_of(3), None);
}

#[test]
fn only_a_hand_over_to_a_later_term_overrides_the_lease() {
    let own = Some(Vote::new_committed(2, NodeId(1)));
    let overridden = |term, leadership_transfer| {
        let vote = Some(encode_vote(&Vote::new(term, NodeId(3))));
        let request = peer::VoteRequest { vote, last: None, leadership_transfer };
        decode_vote_request::<TestEnv>(&request, own).unwrap().leadership_transfer_from
    };
    assert_eq!([overridden(3, true), overridden(3, false), overridden(2, true)], [own, None, None]);
}
