//! Examples of keys, locks and schedules.

use unibus_proto::id::RoomId;
use unibus_proto::log::proposal::Command;
use unibus_proto::log::reply::Reply;
use unibus_proto::log::{LockRenew, LocksOrphaned, OrphanedLock, StateTick, StateWrite};
use unibus_proto::state::Place;
use unibus_proto::v1::timetable::Times;
use unibus_proto::v1::*;

use super::{AT, CLUSTER, hash, id, signing_key};

/// A schedule with every term, signed for the room `[2; 16]`.
fn content() -> StateContent {
    let calendar = Calendar {
        expression: "30 2 * * 1".into(),
        zone: "America/Lima".into(),
        minutes: 1 << 30,
        hours: 1 << 2,
        days: !1,
        months: 0x1ffe,
        weekdays: 1 << 1,
        either_day: true,
        offsets: vec![ZoneOffset { from_ms: AT, seconds: -18_000 }],
    };
    let terms = StateTerms {
        ttl_ms: 1,
        timetable: Some(Timetable { times: Some(Times::Calendar(calendar)) }),
        headers: vec![Header { name: "kind".into(), value: "digest".into() }],
        basis: 2,
        signed_ms: AT,
        keyring_id: hash(3),
        roster_hash: hash(4),
        ..Default::default()
    };
    let mut content = StateContent { terms: Some(terms), body: "body".into(), ..StateContent::default() };
    let place = Place { cluster: CLUSTER, room: RoomId([2; 16]), kind: StateKind::Schedule, name: "weekly" };
    content.sign(place, &signing_key());
    content
}

pub fn entry() -> StateEntry {
    StateEntry {
        kind: StateKind::Schedule.into(),
        name: "weekly".into(),
        revision: 5,
        user: "alice".into(),
        device_id: id(1),
        time_ms: AT,
        content: Some(content()),
        due_ms: AT + 1,
        firings: 6,
        suspended: "why".into(),
    }
}

pub fn answer() -> WriteStateResponse {
    WriteStateResponse {
        outcome: WriteOutcome::Done.into(),
        revision: 1,
        position: 2,
        due_ms: AT,
        paused_ms: 3,
        leader: 0,
        duplicate: None,
        previous_ttl_ms: 0,
    }
}

pub fn commands() -> Vec<Command> {
    let fence = Some(Fence { lock: "nightly".into(), token: 7 });
    let write = WriteStateRequest {
        room_id: id(2),
        kind: StateKind::Schedule.into(),
        name: "weekly".into(),
        content: Some(content()),
        if_revision: Some(0),
        fence: fence.clone(),
        writer_id: vec![8; 8].into(),
        number: 9,
        id: None,
        keep_expiry: false,
    };
    vec![
        Command::StateWrite(StateWrite {
            request: Some(write),
            user: "alice".into(),
            device_id: id(1),
            agreed_ms: AT,
            lag_ms: 0,
        }),
        Command::LockRenew(LockRenew {
            request: Some(RenewLockRequest { room_id: id(2), fence }),
            user: "alice".into(),
        }),
        Command::StateTick(StateTick {
            log_ms: AT,
            agreed_ms: AT + 1,
            revoked_devices: vec![id(1)],
            ..StateTick::default()
        }),
        Command::LocksOrphaned(LocksOrphaned {
            subject: "a.b".into(),
            locks: vec![OrphanedLock { name_hash: 7, remaining_ms: 15_000 }],
        }),
    ]
}

pub fn replies() -> Vec<Reply> {
    vec![Reply::State(answer()), Reply::Lock(RenewLockResponse { is_held: true })]
}
