use crate::history::History;
use crate::history::state::{
    Action, Answer, Call, Change, End, Firing, Hold, KEYS, Restore, Room, State, Timing, Watch, Watched,
};
use crate::invariants;

const KEY: &str = "key/a";
const LOCK: &str = "lock/a";
const SCHEDULE: &str = "schedule/a";

fn call(name: &str, action: Action, began: u64, answer: Answer) -> Call {
    Call { name: name.into(), action, if_revision: None, fence: None, began, ended: began + 5, answer }
}

fn put(value: &str) -> Action {
    Action::Put(value.into())
}

fn get(began: u64, found: Option<(u64, &str)>) -> Call {
    call(KEY, Action::Get, began, Answer::Found(found.map(|(revision, value)| (revision, value.into()))))
}

fn change(revision: u64, name: &str, value: Option<&str>, timing: Option<Timing>) -> Change {
    let value = value.map(String::from);
    Change { revision, name: name.into(), value, timing, time_ms: revision * 1_000, ..Change::default() }
}

fn firing(sequence: u64, due_ms: u64, missed: u64) -> Firing {
    Firing { sequence, name: SCHEDULE.into(), revision: 6, body: "tick".into(), time_ms: due_ms, due_ms, missed }
}

/// A key is written, and written again under a lock without an answer. It expires, and a schedule runs for a while.
fn honest() -> Room {
    let fence = Some((LOCK.into(), 2));
    let calls = vec![
        call(KEY, put("one"), 10, Answer::Done(1)),
        Call { if_revision: Some(1), fence, ended: u64::MAX, ..call(KEY, put("two"), 30, Answer::Unknown) },
        get(40, Some((1, "one"))),
        get(50, Some((3, "two"))),
        get(70, None),
        call(SCHEDULE, put("tick"), 80, Answer::Done(6)),
        call(SCHEDULE, Action::Delete, 90, Answer::Done(20)),
    ];
    let changes = vec![
        change(1, KEY, Some("one"), None),
        change(2, LOCK, Some(""), Some(Timing::After(10_000))),
        change(3, KEY, Some("two"), Some(Timing::After(2_000))),
        change(4, LOCK, None, None),
        Change { is_expiry: true, ..change(5, KEY, None, None) },
        Change { due_ms: 7_000, ..change(6, SCHEDULE, Some("tick"), Some(Timing::Every(1_000))) },
        change(20, SCHEDULE, None, None),
    ];
    let items = vec![
        Watched::Snapshot(2, [(KEY.into(), (1, "one".into()))].into()),
        Watched::Change(3, KEY.into(), Some("two".into())),
        Watched::Change(5, KEY.into(), None),
    ];
    let firings = vec![firing(1, 7_000, 0), firing(2, 10_000, 2)];
    Room {
        calls,
        watches: vec![Watch { prefix: KEYS, items, is_complete: true }],
        holds: vec![Hold { name: LOCK, token: 2, asked: 20, acquired: 25, until: 60 }],
        end: Some(End { changes, rows: [("n1".into(), [].into())].into(), firings }),
        ..Room::default()
    }
}

/// The numbers of the invariants that a history breaks.
fn broken(state: State) -> Vec<&'static str> {
    let violations = invariants::check(&History { state, ..History::default() });
    violations.iter().filter_map(|violation| violation.invariant.split(' ').next()).collect()
}

fn judge(alter: impl Fn(&mut Room)) -> Vec<&'static str> {
    let mut room = honest();
    alter(&mut room);
    broken(State { rooms: [("room", room)].into(), ..State::default() })
}

fn end(room: &mut Room) -> &mut End {
    room.end.as_mut().expect("the honest room has one")
}

#[test]
fn an_honest_room_passes() {
    assert!(judge(|_| ()).is_empty());
}

#[test]
fn catches_calls_that_are_not_linearizable() {
    assert_eq!(judge(|room| room.calls.push(get(60, Some((1, "one"))))), ["I28"], "an old value");
    assert_eq!(judge(|room| room.calls.push(get(20, None))), ["I28"], "an acknowledged write is missing");
    assert_eq!(judge(|room| room.calls.push(get(20, Some((3, "two"))))), ["I28"], "a value before its write");
    assert_eq!(judge(|room| room.calls[1].answer = Answer::ConditionFailed(3)), ["I28"], "a retry is judged again");
    assert_eq!(judge(|room| room.calls[1].answer = Answer::Refused), ["I28"], "a refused write is applied");
    assert_eq!(judge(|room| room.calls[1].if_revision = Some(0)), ["I28"], "a condition is ignored");
    assert_eq!(judge(|room| room.calls.push(call(KEY, put("three"), 99, Answer::Done(30)))), ["I28"], "a lost write");
}

#[test]
fn catches_watches_that_differ_from_the_rows() {
    assert_eq!(judge(|room| drop(room.watches[0].items.remove(1))), ["I29"], "a skipped change");
    assert_eq!(judge(|room| drop(room.watches[0].items.pop())), ["I29"], "the last change never comes");
    assert_eq!(judge(|room| room.watches[0].items[0] = Watched::Snapshot(2, [].into())), ["I29"], "a wrong snapshot");
    assert_eq!(judge(|room| end(room).changes[4].time_ms = 4_999), ["I29"], "an early expiry");
    assert_eq!(judge(|room| drop(end(room).rows.insert("n2".into(), [(KEY.into(), 3)].into()))), ["I29"]);
}

#[test]
fn catches_locks_that_protect_nothing() {
    assert_eq!(judge(|room| room.calls[1].fence = Some((LOCK.into(), 1))), ["I30"], "a stale fence");
    assert_eq!(judge(|room| room.overdue.push(LOCK.into())), ["I30"], "an abandoned lock stays");
    let successor = |token, acquired| {
        judge(|room| {
            room.end = None;
            room.holds.push(Hold { name: LOCK, token, asked: acquired - 1, acquired, until: 99 });
        })
    };
    assert!(successor(9, 61).is_empty());
    assert_eq!(successor(9, 59), ["I30"], "two holders");
    assert_eq!(successor(1, 61), ["I30"], "a lower token");

    let restore = Restore { highest: 7, revisions: vec![7], is_watch_reset: true, ..Restore::default() };
    assert_eq!(broken(State { restores: vec![restore], ..State::default() }), ["I30"], "a token repeats");
}

#[test]
fn catches_occurrences_that_fire_twice_never_early_or_late() {
    assert_eq!(judge(|room| end(room).firings.push(firing(3, 10_000, 0))), ["I31"], "twice");
    assert_eq!(judge(|room| end(room).firings[1].missed = 1), ["I31"], "never");
    assert_eq!(judge(|room| room.received_ms = [(2, 7_000)].into()), ["I31"], "early");
    assert_eq!(judge(|room| end(room).firings.push(firing(3, 21_000, 10))), ["I31"], "after the removal");
}

#[test]
fn catches_values_that_reach_a_node_or_a_removed_member() {
    assert_eq!(broken(State { exposed: vec!["a file".into()], ..State::default() }), ["I12"]);
    assert_eq!(judge(|room| room.reads_after_removal = 1), ["I6"]);
}
