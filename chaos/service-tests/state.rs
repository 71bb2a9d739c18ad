//! Locks in rooms that are created again, and schedules under clocks that are corrected.

use std::collections::BTreeSet;
use std::time::Duration;

use unibus_proto::id::NodeId;
use unibus_proto::log::RosterAppend;
use unibus_proto::log::proposal::Command;
use unibus_proto::v1::timetable::Times;
use unibus_proto::v1::*;
use unibus_raft_store::env::sleep;
use unibus_sim_node::sim::env::SimEnv;

use crate::cluster::{Cluster, User, eventually, id_of, shard_of};
use crate::simulation::{now_ms, simulate};

const SUBJECT: &str = "ops.state";
const TTL_MS: u64 = 30_000;
const HOUR_MS: u64 = 3_600_000;

pub async fn put(user: &User, room: &Room, kind: StateKind, name: &str, terms: StateTerms) -> WriteStateResponse {
    let request = WriteStateRequest {
        room_id: room.room_id.clone(),
        kind: kind.into(),
        name: name.into(),
        content: Some(StateContent { terms: Some(terms), ..StateContent::default() }),
        ..WriteStateRequest::default()
    };
    user.service.write_state(&user.caller, request).await.unwrap()
}

async fn acquire(user: &User, room: &Room, name: &str) -> WriteStateResponse {
    put(user, room, StateKind::Lock, name, StateTerms { ttl_ms: TTL_MS, ..StateTerms::default() }).await
}

#[test]
fn later_rooms_in_any_shard_grant_a_lock_only_after_it_would_have_expired() {
    simulate(async {
        let cluster = Cluster::start(3).await;
        let alice = cluster.user("alice", 1).await;
        let mut room = alice.create(SUBJECT).await;
        let old = acquire(&alice, &room, "job").await;

        let mut shards = BTreeSet::new();
        while shards.len() < 2 {
            alice.service.append_roster(&alice.caller, alice.close_request(&room).await).await.unwrap();
            room = alice.create(SUBJECT).await;
            shards.insert(shard_of(&room));
            assert_eq!(acquire(&alice, &room, "job").await.outcome(), WriteOutcome::LocksPaused);
        }
        assert_eq!(acquire(&alice, &room, "other").await.outcome(), WriteOutcome::Done);

        sleep::<SimEnv>(Duration::from_millis(old.due_ms - now_ms())).await;
        let paused_ms = acquire(&alice, &room, "job").await.paused_ms;
        assert!((1..3_000).contains(&paused_ms), "{paused_ms}");
        sleep::<SimEnv>(Duration::from_millis(paused_ms)).await;
        let new = acquire(&alice, &room, "job").await;
        assert_eq!(new.outcome(), WriteOutcome::Done);
        assert!(new.revision > old.revision);
    });
}

#[test]
fn an_interrupted_removal_pauses_its_locks_too() {
    simulate(async {
        let cluster = Cluster::start(3).await;
        let alice = cluster.user("alice", 1).await;
        let room = alice.create(SUBJECT).await;
        acquire(&alice, &room, "job").await;

        let AppendRosterRequest { event, actor } = alice.close_request(&room).await;
        let shards = alice.service.shards();
        let close = Command::RosterAppend(RosterAppend { event, actor, ..RosterAppend::default() });
        shards.propose(shard_of(&room), close).await.unwrap();
        eventually("the subject is free", || shards.meta().view(|meta| meta.directory(id_of(&room)).is_none())).await;

        let room = alice.create(SUBJECT).await;
        assert_eq!(acquire(&alice, &room, "job").await.outcome(), WriteOutcome::LocksPaused);
    });
}

#[test]
fn a_schedule_goes_on_once_most_clocks_are_corrected() {
    simulate(async {
        let cluster = Cluster::start(3).await;
        let alice = cluster.user("alice", 1).await;
        let room = alice.create(SUBJECT).await;
        let timetable = Some(Timetable { times: Some(Times::EveryMs(1_000)) });
        put(&alice, &room, StateKind::Schedule, "beat", StateTerms { timetable, ..StateTerms::default() }).await;
        let replica = alice.service.shards().group(shard_of(&room)).unwrap();
        let beat = || replica.view(|machine| machine.state_entries(id_of(&room)).pop().unwrap_or_default());
        let set_clock = |node, error_ms: u64| cluster.hosts.clock(NodeId(node)).set_error(error_ms as i64);

        (1..=3).for_each(|node| set_clock(node, 2 * HOUR_MS));
        eventually("the schedule runs ahead", || beat().due_ms > now_ms() + HOUR_MS).await;
        set_clock(1, 0);
        sleep::<SimEnv>(Duration::from_secs(10)).await;
        assert!(beat().due_ms > now_ms() + HOUR_MS, "one clock decides nothing");

        set_clock(2, 0);
        eventually("the schedule is back", || beat().due_ms <= now_ms() + 1_000).await;
        let firings = beat().firings;
        eventually("the schedule fires", || beat().firings >= firings + 5).await;
    });
}

#[test]
fn deadlines_that_are_close_together_share_a_commit() {
    const COUNT: u64 = 300;

    simulate(async {
        let cluster = Cluster::start(3).await;
        let alice = cluster.user("alice", 1).await;
        let room = alice.create(SUBJECT).await;
        let first_ms = now_ms() + 60_000;
        for number in 0..COUNT {
            let timetable = Some(Timetable { times: Some(Times::AtMs(first_ms + number)) });
            let terms = StateTerms { timetable, ..StateTerms::default() };
            put(&alice, &room, StateKind::Schedule, &format!("s{number}"), terms).await;
        }
        let replica = alice.service.shards().group(shard_of(&room)).unwrap();
        sleep::<SimEnv>(Duration::from_millis(first_ms - 100 - now_ms())).await;
        let before = replica.applied_index();

        sleep::<SimEnv>(Duration::from_millis(COUNT + 300)).await;

        assert_eq!(alice.get(&room).await.unwrap().head, COUNT);
        let commits = replica.applied_index() - before;
        assert!(commits <= COUNT / 10 + 5, "{commits} commits");
    });
}
