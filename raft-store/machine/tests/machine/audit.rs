//! The audit log keeps its newest entries, and ordinary users cannot displace those of admins.

use unibus_machine::Limits;
use unibus_machine::level::AUDIT_MEMBERS_LEVEL;
use unibus_proto::log::RoomForget;
use unibus_proto::log::proposal::Command;

use crate::common::{Log, room_id};
use crate::plaintext::meta_at;
use crate::quotas::create;

/// Returns a meta group whose audit log keeps three entries. It has those that added the admin alice and the member bob.
fn short_log(level: u32) -> Log {
    let mut log = meta_at(level);
    let mut limits = Limits::default();
    limits.audit_entries = 3;
    log.machine = log.machine.with_limits(limits);
    log
}

fn remove_rooms(log: &mut Log, user: &str, subjects: &[&str]) {
    for subject in subjects {
        assert_eq!(create(log, user, subject), None);
        let forget = RoomForget { room_id: room_id(subject).to_bytes(), actor: user.into(), origin: String::new() };
        log.apply(Command::RoomForget(forget));
    }
}

fn objects(log: &Log) -> Vec<String> {
    log.machine.audit(0, usize::MAX).into_iter().map(|entry| entry.object).collect()
}

#[test]
fn removals_by_an_ordinary_user_displace_only_their_like() {
    let mut log = short_log(AUDIT_MEMBERS_LEVEL);
    remove_rooms(&mut log, "bob", &["b1", "b2", "b3", "b4"]);
    assert_eq!(objects(&log), ["alice admin", "bob member", "b1", "b2", "b3"]);

    remove_rooms(&mut log, "alice", &["a1"]);
    assert_eq!(objects(&log), ["alice admin", "bob member", "b1", "b2", "b3", "a1"]);
    remove_rooms(&mut log, "alice", &["a2", "a3"]);
    remove_rooms(&mut log, "bob", &["b5"]);
    assert_eq!(objects(&log), ["b2", "b3", "a1", "a2", "a3", "b5"]);

    remove_rooms(&mut log, "alice", &["a4", "a5"]);
    assert_eq!(objects(&log), ["a3", "b5", "a4", "a5"], "the log returns to its limit");
}

#[test]
fn old_logs_count_all_entries_together() {
    let mut log = short_log(AUDIT_MEMBERS_LEVEL - 1);
    remove_rooms(&mut log, "bob", &["b1", "b2", "b3", "b4"]);
    assert_eq!(objects(&log), ["b2", "b3", "b4"]);
}
