//! Keys, locks and schedules.

use bytes::Bytes;
use prost::Message;
use unibus_machine::Event;
use unibus_machine::key::ordinal;
use unibus_proto::limits::{ROOM_STATE_BYTES_MAX, ROOM_STATE_HISTORY_BYTES_MAX, STATE_VALUE_BYTES_MAX};
use unibus_proto::log::proposal::Command;
use unibus_proto::log::reply::Reply;
use unibus_proto::log::{
    AccessChanged, FeatureLevel, LockRenew, LocksOrphaned, Recovery, RoomCreate, StateTick, StateWrite,
};
use unibus_proto::v1::timetable::Times;
use unibus_proto::v1::*;

use crate::common::{CLUSTER, Log, PLAIN, Person, copy_of, room_id, rows_of};

const ROOM: &str = "ops.state";
const SECOND: u64 = 1_000;
const MINUTE: u64 = 60 * SECOND;
const HOUR: u64 = 3_600 * SECOND;

/// A room of Alice, with Bob as a member.
struct Scene {
    log: Log,
    alice: Person,
    bob: Person,
}

fn delete(kind: StateKind, name: &str) -> WriteStateRequest {
    WriteStateRequest { room_id: room_id(ROOM).to_bytes(), kind: kind.into(), name: name.into(), ..Default::default() }
}

fn with(kind: StateKind, name: &str, terms: StateTerms, body: impl Into<Bytes>) -> WriteStateRequest {
    let content = StateContent { terms: Some(terms), body: body.into(), ..Default::default() };
    WriteStateRequest { content: Some(content), ..delete(kind, name) }
}

fn put(name: &str, body: impl Into<Bytes>) -> WriteStateRequest {
    with(StateKind::Key, name, StateTerms::default(), body)
}

fn lasting(kind: StateKind, name: &str, ttl_ms: u64) -> WriteStateRequest {
    with(kind, name, StateTerms { ttl_ms, ..Default::default() }, "")
}

fn schedule(name: &str, times: Times) -> WriteStateRequest {
    let terms = StateTerms { timetable: Some(Timetable { times: Some(times) }), ..Default::default() };
    with(StateKind::Schedule, name, terms, "go")
}

fn numbered(number: u64, request: WriteStateRequest) -> WriteStateRequest {
    WriteStateRequest { writer_id: vec![1; 8].into(), number, ..request }
}

fn keeping(request: WriteStateRequest) -> WriteStateRequest {
    WriteStateRequest { keep_expiry: true, ..request }
}

fn fence(token: u64) -> Option<Fence> {
    Some(Fence { lock: "job".into(), token })
}

impl Scene {
    fn new() -> Self {
        Self::with_policy(PLAIN)
    }

    fn with_policy(policy: RoomPolicy) -> Self {
        Self::in_shard(Log::newest_shard(), policy)
    }

    fn in_shard(mut log: Log, policy: RoomPolicy) -> Self {
        let alice = Person::new("alice");
        let bob = Person::new("bob");
        let event = RosterEvent { keyrings: policy.encrypt.then_some(true), ..alice.create_event(ROOM, policy) };
        let create = RoomCreate {
            event: Some(alice.sign(&event)),
            actor: Some(alice.proof()),
            until_acked: true,
            ..Default::default()
        };
        log.answer(Command::RoomCreate(create));
        log.add_member(&alice, ROOM, &bob, RoomRole::Member);
        Self { log, alice, bob }
    }

    fn command(&self, by: &Person, request: WriteStateRequest) -> Command {
        let user = by.handle.to_string();
        Command::StateWrite(StateWrite {
            request: Some(request),
            user,
            device_id: by.device().to_bytes(),
            agreed_ms: self.log.at_ms,
            lag_ms: 0,
        })
    }

    /// Writes as Bob.
    fn write(&mut self, request: WriteStateRequest) -> WriteStateResponse {
        match self.log.answer(self.command(&self.bob, request)) {
            Reply::State(answer) => answer,
            other => panic!("{other:?}"),
        }
    }

    fn refused(&mut self, request: WriteStateRequest) -> String {
        self.log.refused(self.command(&self.bob, request)).code
    }

    fn entry(&self, kind: StateKind, name: &str) -> Option<StateEntry> {
        self.log.machine.state_entry(room_id(ROOM), kind, name).entry
    }

    fn changes(&self, after: u64) -> WatchStateResponse {
        self.log.machine.state_changes(room_id(ROOM), StateKind::Key, "", after)
    }

    fn renew(&mut self, token: u64) -> bool {
        let request = Some(RenewLockRequest { room_id: room_id(ROOM).to_bytes(), fence: fence(token) });
        self.log.answer(Command::LockRenew(LockRenew { request, user: "bob".into() }))
            == Reply::Lock(RenewLockResponse { is_held: true })
    }

    /// Lets time pass and ticks once. Returns the values of the headers of each message that was published.
    fn tick(&mut self, ms: u64) -> Vec<String> {
        self.log.at_ms += ms;
        self.tick_at(self.log.at_ms)
    }

    /// Sets all clocks to a time, which may be in the past, and ticks once.
    fn tick_at(&mut self, agreed_ms: u64) -> Vec<String> {
        self.log.at_ms = agreed_ms;
        let tick = StateTick { log_ms: agreed_ms, agreed_ms, ceiling_ms: agreed_ms, ..Default::default() };
        let mut published = Vec::new();
        for event in self.log.apply(Command::StateTick(tick)).events {
            let Event::Appended { deliveries, .. } = event else { continue };
            let Some(delivery::Entry::Message(message)) = Delivery::decode(deliveries[0].bytes.clone()).unwrap().entry
            else {
                panic!("not a message")
            };
            published.push(message.headers.iter().map(|header| &*header.value).collect::<Vec<_>>().join(" "));
        }
        published
    }

    /// Asks for a lock of a minute, and returns the time for which it is paused.
    fn acquire(&mut self, name: &str) -> u64 {
        let answer = self.write(lasting(StateKind::Lock, name, MINUTE));
        assert_eq!(answer.outcome(), if answer.paused_ms > 0 { WriteOutcome::LocksPaused } else { WriteOutcome::Done });
        answer.paused_ms
    }

    fn remove_room(&mut self) -> Option<LocksOrphaned> {
        self.log.roster(&self.alice, ROOM, |event| event.set_op(RosterOp::Close));
        self.log.machine.orphaned_locks(room_id(ROOM))
    }

    fn due_ms(&self, name: &str) -> u64 {
        self.entry(StateKind::Schedule, name).unwrap().due_ms
    }

    fn remove_bob(&mut self) {
        self.log.roster(&self.alice, ROOM, |event| {
            event.set_op(RosterOp::Remove);
            event.subject_user = "bob".into();
        });
    }

    /// Stores a keyring of Bob for the room as it is now.
    fn keyring(&mut self, is_for_state: bool) -> [u8; 32] {
        let room = self.log.machine.room(room_id(ROOM)).unwrap();
        let terms = KeyringTerms {
            room_id: room_id(ROOM).to_bytes(),
            user: "bob".into(),
            device_id: self.bob.device().to_bytes(),
            epoch: room.epoch,
            roster_hash: room.roster_hash,
            is_for_state,
            ..Default::default()
        };
        let signed = Signed::sign(
            CLUSTER,
            &Keyring { terms: Some(terms), check: vec![1; 32].into(), client_level: 0 },
            &[&self.bob.device_key],
        );
        let id = signed.payload_hash();
        let put = PutKeyringRequest { keyring: Some(signed), actor: Some(self.bob.proof()), ..Default::default() };
        assert!(matches!(self.log.answer(Command::KeyringPut(put)), Reply::Done(_)));
        id
    }
}

fn sealed(keyring: [u8; 32], basis: u64) -> WriteStateRequest {
    let mut request = with(
        StateKind::Key,
        "secret",
        StateTerms { keyring_id: keyring.to_vec().into(), basis, ..Default::default() },
        "?",
    );
    request.content.as_mut().unwrap().signature = vec![1; 64].into();
    request
}

#[test]
fn a_failed_condition_changes_nothing_and_names_the_revision() {
    let mut scene = Scene::new();
    let first = scene.write(WriteStateRequest { if_revision: Some(0), ..put("a", "1") }).revision;

    for wrong in [0, first + 1] {
        let answer = scene.write(WriteStateRequest { if_revision: Some(wrong), ..put("a", "2") });
        assert_eq!((answer.outcome(), answer.revision), (WriteOutcome::ConditionFailed, first));
    }
    assert_eq!(scene.entry(StateKind::Key, "a").unwrap().content.unwrap().body, "1");

    assert!(
        scene.write(WriteStateRequest { if_revision: Some(first), ..delete(StateKind::Key, "a") }).revision > first
    );
    assert_eq!(scene.write(delete(StateKind::Key, "a")).revision, 0);
}

#[test]
fn a_retry_gets_its_first_answer_and_a_late_copy_is_refused() {
    let mut scene = Scene::new();
    scene.write(put("a", "taken"));
    let create = numbered(1, WriteStateRequest { if_revision: Some(0), ..put("a", "mine") });
    let failed = scene.write(create.clone());
    scene.write(delete(StateKind::Key, "a"));

    // One jump of the clocks does not make the shard forget the writer.
    scene.tick(HOUR);
    assert_eq!(scene.write(create.clone()), failed);
    assert_eq!(scene.refused(numbered(1, put("a", "other"))), "ID_REUSED");
    scene.write(numbered(2, put("b", "")));
    assert_eq!(scene.refused(create), "OUT_OF_ORDER");
    assert_eq!(scene.entry(StateKind::Key, "a"), None);

    for _ in 0..2 {
        scene.tick(HOUR);
    }
    assert_eq!(scene.log.machine.state_deadlines(), Default::default());
}

#[test]
fn watchers_see_an_expiry_and_are_reset_once_the_changes_are_gone() {
    let mut scene = Scene::new();
    let put = scene.write(lasting(StateKind::Key, "ban", 5 * SECOND)).revision;
    scene.tick(5 * SECOND - 1);
    assert!(scene.entry(StateKind::Key, "ban").is_some());

    scene.tick(1);
    let changes = scene.changes(put).changes;
    assert!(matches!(&changes[..], [gone] if gone.name == "ban" && gone.content.is_none() && gone.user.is_empty()));

    scene.tick(HOUR);
    assert!(scene.changes(put).is_reset && !scene.changes(changes[0].revision).is_reset);
    assert!(scene.changes(u64::MAX).is_reset);
}

#[test]
fn a_put_can_keep_the_expiry_and_then_revives_no_key() {
    let mut scene = Scene::new();
    let due_ms = scene.write(lasting(StateKind::Key, "ban", 5 * SECOND)).due_ms;
    scene.tick(3 * SECOND);
    assert_eq!(scene.write(keeping(put("ban", "changed"))).due_ms, due_ms);
    scene.tick(2 * SECOND - 1);
    let kept = scene.entry(StateKind::Key, "ban").unwrap();
    assert_eq!((kept.due_ms, kept.terms().unwrap().ttl_ms), (due_ms, 5 * SECOND));
    assert_eq!(kept.content.unwrap().body, "changed");

    scene.log.at_ms += 1;
    let late = scene.write(keeping(put("ban", "late")));
    assert_eq!((late.outcome(), late.revision), (WriteOutcome::ConditionFailed, 0));
    assert_eq!(scene.entry(StateKind::Key, "ban"), None);

    scene.write(lasting(StateKind::Key, "ban", HOUR));
    let plain = scene.write(put("ban", "for ever"));
    assert_eq!((plain.due_ms, plain.previous_ttl_ms), (0, HOUR));
    let permanent = scene.write(keeping(put("ban", "still")));
    assert_eq!((permanent.outcome(), permanent.due_ms, permanent.previous_ttl_ms), (WriteOutcome::Done, 0, 0));

    let lock = lasting(StateKind::Lock, "job", MINUTE);
    for other in [delete(StateKind::Key, "ban"), lock, schedule("beat", Times::EveryMs(MINUTE))] {
        assert_eq!(scene.refused(keeping(other)), "INVALID");
    }
}

#[test]
fn a_signed_put_that_keeps_the_expiry_must_sign_the_same_time_to_live() {
    let mut scene = Scene::with_policy(RoomPolicy { encrypt: true, ..PLAIN });
    let keyring = scene.keyring(true);
    let signed = |basis, ttl_ms| {
        let mut request = sealed(keyring, basis);
        request.content.as_mut().unwrap().terms.as_mut().unwrap().ttl_ms = ttl_ms;
        request
    };
    let first = scene.write(signed(0, HOUR));
    scene.tick(MINUTE);

    for wrong_ms in [0, 2 * HOUR] {
        let stale = scene.write(keeping(signed(first.revision, wrong_ms)));
        assert_eq!((stale.outcome(), stale.previous_ttl_ms), (WriteOutcome::BasisStale, HOUR));
    }
    let request = keeping(signed(first.revision, HOUR));
    assert_eq!(scene.write(request.clone()).outcome(), WriteOutcome::Done);
    let kept = scene.entry(StateKind::Key, "secret").unwrap();
    assert_eq!((kept.due_ms, kept.content), (first.due_ms, request.content));
}

#[test]
fn an_expiry_is_kept_and_reported_only_from_level_14() {
    let mut log = Log::shard();
    log.answer(Command::FeatureLevel(FeatureLevel { level: 13 }));
    let mut scene = Scene::in_shard(log, PLAIN);
    scene.write(lasting(StateKind::Key, "ban", HOUR));

    assert_eq!(scene.refused(keeping(put("ban", "changed"))), "VERSION_SKEW");
    assert_eq!(scene.write(put("ban", "for ever")).previous_ttl_ms, 0);
}

#[test]
fn an_expiry_that_a_refused_write_finds_is_shown_once_and_keeps_its_revision() {
    let mut scene = Scene::new();
    let first = scene.write(lasting(StateKind::Key, "ban", 5 * SECOND)).revision;
    scene.log.at_ms += 5 * SECOND;
    let mut signed = put("ban", "again");
    signed.content.as_mut().unwrap().signature = vec![1; 64].into();
    assert!(matches!(scene.log.answer(scene.command(&scene.bob, signed)), Reply::Rejected(_)));

    let seen = scene.changes(first);
    assert!(matches!(&seen.changes[..], [gone] if gone.content.is_none() && gone.revision == seen.position));
    let next = scene.write(put("other", "in the same millisecond")).revision;
    let later: Vec<_> = scene.changes(seen.position).changes.iter().map(|change| change.revision).collect();
    assert_eq!(later, [next]);
}

#[test]
fn a_watch_goes_on_from_every_position_while_changes_of_any_size_come_and_go() {
    let mut scene = Scene::new();
    // Revisions that are ahead of the clock are adjacent, so changes of different ages share rows.
    let history = scene.log.at_ms;
    scene.log.answer(Command::Recovery(Recovery { history, revisions_from: 1 << 52, ..Default::default() }));
    scene.log.at_ms += SECOND;
    let mut revisions = vec![scene.log.machine.state_position()];

    for (kept, count) in [(2, 20), (20, 40), (1, 20)] {
        let mut oldest = revisions.len() - 1;
        for written in 1..=count {
            let size = if revisions.len() % 11 == 0 { 5_000 } else { 10 };
            revisions.push(scene.write(put("a", vec![0; size])).revision);
            if written > kept {
                oldest += 1;
                assert!(scene.changes(revisions[oldest - 1]).is_reset);
            }
            for at in oldest..revisions.len() {
                let found: Vec<_> = scene.changes(revisions[at]).changes.iter().map(|it| it.revision).collect();
                assert_eq!(found, revisions[at + 1..]);
            }
            scene.tick(HOUR / kept);
        }
        scene.tick(HOUR);
    }
}

#[test]
fn a_position_from_an_earlier_room_of_the_subject_is_reset() {
    let mut scene = Scene::new();
    let earlier = scene.write(put("a", "")).revision;
    scene.log.at_ms += SECOND;
    scene.log.answer(scene.alice.create("ops.later"));

    let later = room_id("ops.later");
    let changes = |after| scene.log.machine.state_changes(later, StateKind::Key, "", after);
    assert!(changes(earlier).is_reset);
    assert!(!changes(scene.log.machine.state_page(later, StateKind::Key, "", "").position).is_reset);
}

/// Returns the number of changes of keys that `person` gets after a position, or `None` for a reset.
fn watched_by(scene: &Scene, person: &Person, after: u64) -> Option<usize> {
    let answer = scene.log.machine.state_changes_for(room_id(ROOM), &person.handle, StateKind::Key, "", after);
    assert!(!answer.is_reset || answer.changes.is_empty());
    (!answer.is_reset).then_some(answer.changes.len())
}

/// Replaces the sealed value of a key, and returns the new revision.
fn rotate_secret(scene: &mut Scene, keyring: [u8; 32]) -> u64 {
    let answer = scene.write(sealed(keyring, scene.log.machine.state_position()));
    assert_eq!(answer.outcome(), WriteOutcome::Done);
    answer.revision
}

/// Returns an encrypted room in which a secret was put and replaced before Carol joined, with Carol and both revisions.
fn joined_after_rotation(log: Log, share_history: bool) -> (Scene, Person, [u64; 2]) {
    let mut scene = Scene::in_shard(log, RoomPolicy { encrypt: true, share_history, ..PLAIN });
    let keyring = scene.keyring(true);
    let revisions = [rotate_secret(&mut scene, keyring), rotate_secret(&mut scene, keyring)];
    let carol = Person::new("carol");
    scene.log.add_member(&scene.alice, ROOM, &carol, RoomRole::Reader);
    (scene, carol, revisions)
}

#[test]
fn a_later_member_watches_only_from_the_join() {
    let (mut scene, carol, [old, current]) = joined_after_rotation(Log::newest_shard(), false);
    let keyring = scene.keyring(true);
    rotate_secret(&mut scene, keyring);

    for before_join in [0, old - 1, old] {
        assert_eq!(watched_by(&scene, &carol, before_join), None);
    }
    assert_eq!(watched_by(&scene, &carol, current), Some(1));
    assert_eq!(watched_by(&scene, &scene.bob, 0), Some(3));
}

#[test]
fn a_later_member_watches_earlier_changes_if_history_is_shared_or_the_log_is_old() {
    for (log, share_history) in [(Log::newest_shard(), true), (Log::shard_at(14), false)] {
        let (scene, carol, _) = joined_after_rotation(log, share_history);
        assert_eq!(watched_by(&scene, &carol, 0), Some(2));
    }
}

#[test]
fn a_later_member_keeps_the_place_through_a_new_role_or_key_but_not_a_removal() {
    let (mut scene, carol, [old, current]) = joined_after_rotation(Log::newest_shard(), false);
    let keyring = scene.keyring(true);
    rotate_secret(&mut scene, keyring);
    let rekeyed = Person { handle: carol.handle.clone(), ..Person::new("carol-rekeyed") };
    let watched = |scene: &Scene| [old, current].map(|after| watched_by(scene, &carol, after));
    let remove_and_add = |scene: &mut Scene, returning_key: Bytes| {
        scene.log.roster(&scene.alice, ROOM, |event| {
            event.set_op(RosterOp::Remove);
            event.subject_user = "carol".into();
            event.returning_key = returning_key;
        });
        assert!(scene.log.machine.member(room_id(ROOM), &carol.handle).is_none());
        scene.log.add_member(&scene.alice, ROOM, &rekeyed, RoomRole::Member);
        assert!(scene.log.machine.member(room_id(ROOM), &carol.handle).is_some());
    };

    scene.log.roster(&scene.alice, ROOM, |event| {
        event.set_op(RosterOp::Role);
        event.subject_user = "carol".into();
        event.set_role(RoomRole::Member);
    });
    assert_eq!(scene.log.machine.member(room_id(ROOM), &carol.handle).unwrap().role(), RoomRole::Member);
    assert_eq!(watched(&scene), [None, Some(1)]);

    remove_and_add(&mut scene, rekeyed.fingerprint());
    assert_eq!(watched(&scene), [None, Some(1)]);

    remove_and_add(&mut scene, Bytes::new());
    assert_eq!(watched(&scene), [None, None]);
}

#[test]
fn pages_have_every_key_of_a_prefix_once() {
    let mut scene = Scene::new();
    let names: Vec<_> = (0..70).map(|number| format!("big/{number:02}")).collect();
    for name in names.iter().map(String::as_str).chain(["big", "big0", "a"]) {
        scene.write(put(name, vec![0; STATE_VALUE_BYTES_MAX]));
    }

    let mut listed: Vec<String> = Vec::new();
    for has_more in [true, true, false] {
        let page =
            scene.log.machine.state_page(room_id(ROOM), StateKind::Key, "big/", listed.last().map_or("", |it| it));
        assert_eq!(page.has_more, has_more);
        listed.extend(page.entries.into_iter().map(|entry| entry.name));
    }
    assert_eq!(listed, names);
}

#[test]
fn a_full_room_refuses_growth_and_keeps_few_changes() {
    let mut scene = Scene::new();
    let large = |number: u64| put(&number.to_string(), vec![0; STATE_VALUE_BYTES_MAX]);
    let fitting = ROOM_STATE_BYTES_MAX / STATE_VALUE_BYTES_MAX as u64 - 1;
    for number in 0..fitting {
        assert!(matches!(scene.log.apply_unchecked(scene.command(&scene.bob, large(number))), Reply::State(_)));
    }

    assert_eq!(scene.refused(large(fitting)), "QUOTA_EXCEEDED");
    assert_eq!(scene.write(large(0)).outcome(), WriteOutcome::Done);
    let size = scene.log.machine.group_row().state.unwrap().size.unwrap();
    assert!((ROOM_STATE_HISTORY_BYTES_MAX / 2..=ROOM_STATE_HISTORY_BYTES_MAX).contains(&size.history_bytes));
}

#[test]
fn bad_writes_are_refused() {
    let mut scene = Scene::new();
    let never = Calendar { minutes: 1, hours: 1, days: 1 << 30, months: 1 << 2, weekdays: 0x7f, ..Default::default() };
    for bad in [
        put("", ""),
        put(&"n".repeat(256), ""),
        put("a\nb", ""),
        put("a", vec![0; STATE_VALUE_BYTES_MAX + 1]),
        delete(StateKind::Unspecified, "a"),
        lasting(StateKind::Key, "a", u64::MAX),
        lasting(StateKind::Lock, "job", 9 * SECOND),
        lasting(StateKind::Lock, "job", 301 * SECOND),
        lasting(StateKind::Schedule, "s", 0),
        schedule("s", Times::EveryMs(999)),
        schedule("s", Times::AtMs(u64::MAX)),
        schedule("s", Times::Calendar(never)),
    ] {
        assert_eq!(scene.refused(bad), "INVALID");
    }
    scene.remove_bob();
    assert_eq!(scene.refused(put("a", "")), "ROOM_NOT_FOUND");
    assert_eq!(Scene::with_policy(RoomPolicy { persist: false, ..PLAIN }).refused(put("a", "")), "INVALID");
}

#[test]
fn a_lock_has_one_holder_and_its_fence_ends_with_it() {
    let mut scene = Scene::new();
    let acquire = lasting(StateKind::Lock, "job", 10 * SECOND);
    let token = scene.write(acquire.clone()).revision;
    let fenced = |token| WriteStateRequest { fence: fence(token), ..put("a", "") };

    scene.tick(9 * SECOND);
    assert!(scene.renew(token) && !scene.renew(token + 1));
    scene.tick(9 * SECOND);
    assert_eq!(scene.write(acquire.clone()).outcome(), WriteOutcome::ConditionFailed);
    assert_eq!(scene.write(fenced(token)).outcome(), WriteOutcome::Done);

    // No tick has removed the lock yet.
    scene.log.at_ms += SECOND;
    assert_eq!(scene.write(fenced(token)).outcome(), WriteOutcome::LockLost);
    assert!(!scene.renew(token));
    assert!(scene.write(acquire).revision > token);
    assert_eq!(scene.write(fenced(token)).outcome(), WriteOutcome::LockLost);
}

#[test]
fn only_an_admin_breaks_a_lock() {
    let mut scene = Scene::new();
    let token = scene.write(lasting(StateKind::Lock, "job", 10 * SECOND)).revision;
    assert_eq!(scene.refused(delete(StateKind::Lock, "job")), "FORBIDDEN");
    scene.log.answer(scene.command(&scene.alice, delete(StateKind::Lock, "job")));
    assert!(!scene.renew(token));
}

#[test]
fn a_restore_ends_locks_and_watches_and_tokens_rise_above_the_lost_ones() {
    for lost_token in [0, 1 << 52] {
        let mut scene = Scene::new();
        let acquire = lasting(StateKind::Lock, "job", 300 * SECOND);
        let token = scene.write(acquire.clone()).revision;
        scene.log.at_ms += SECOND;
        let history = scene.log.at_ms;
        scene.log.answer(Command::Recovery(Recovery { history, revisions_from: lost_token, ..Default::default() }));

        assert!(!scene.renew(token) && scene.changes(token).is_reset);
        let paused = scene.write(acquire.clone());
        assert_eq!((paused.outcome(), paused.paused_ms), (WriteOutcome::LocksPaused, 300 * SECOND));
        assert!(paused.position > lost_token.max(history * 1_000));
        scene.tick(301 * SECOND);
        assert!(scene.write(acquire).revision > paused.position);
    }
}

#[test]
fn a_closed_shard_fires_no_schedule_until_it_is_opened() {
    let mut scene = Scene::new();
    scene.write(schedule("later", Times::AfterMs(SECOND)));
    let history = crate::opening::close(&mut scene.log);

    assert_eq!(scene.log.machine.state_deadlines(), unibus_machine::StateDeadlines::default());
    assert!(scene.tick(MINUTE).is_empty());
    scene.log.answer(crate::opening::open_unsigned(history));
    assert_eq!(scene.tick(SECOND).len(), 1);
}

#[test]
fn a_restore_counts_from_the_start_of_the_new_nodes() {
    let mut scene = Scene::new();
    let acquire = lasting(StateKind::Lock, "job", 300 * SECOND);
    scene.write(acquire.clone());
    let history = scene.log.at_ms;
    scene.log.answer(Command::Recovery(Recovery { history, ..Default::default() }));

    // The old cluster goes on for an hour, and gives out this revision.
    scene.log.at_ms += HOUR;
    let lost = (scene.log.at_ms - SECOND) * 1_000;
    assert!(scene.changes(lost).is_reset);
    let paused = scene.write(acquire.clone());
    assert_eq!((paused.outcome(), paused.paused_ms), (WriteOutcome::LocksPaused, 300 * SECOND));

    scene.tick(300 * SECOND);
    assert!(scene.write(acquire).revision > lost);
    assert!(scene.changes(lost).is_reset && !scene.changes(paused.position).is_reset);
}

#[test]
fn each_occurrence_fires_once_and_missed_ones_are_counted() {
    let mut scene = Scene::new();
    assert_eq!(scene.write(schedule("beat", Times::EveryMs(10 * SECOND))).due_ms, 10 * SECOND);
    scene.write(schedule("later", Times::AfterMs(2 * SECOND)));

    assert_eq!(scene.tick(2 * SECOND - 1), [""; 0]);
    assert_eq!(scene.tick(1), ["later 3000"]);
    assert_eq!(scene.entry(StateKind::Schedule, "later"), None);

    // Putting it again does not skip the occurrence that is due.
    scene.log.at_ms = 10 * SECOND;
    scene.write(schedule("beat", Times::EveryMs(10 * SECOND)));
    assert_eq!(scene.tick(0), ["beat 10000"]);
    assert_eq!(scene.tick(0), [""; 0]);
    assert_eq!(scene.tick(35 * SECOND), ["beat 40000 2"]);

    scene.write(delete(StateKind::Schedule, "beat"));
    assert_eq!(scene.tick(HOUR), [""; 0]);
}

#[test]
fn a_schedule_is_suspended_when_its_author_or_device_loses_access() {
    let mut scene = Scene::new();
    scene.write(schedule("stolen", Times::EveryMs(SECOND)));
    scene.write(schedule("left", Times::EveryMs(HOUR)));
    let revoked_devices = vec![scene.bob.device().to_bytes()];
    let tick = StateTick { agreed_ms: 2 * SECOND, revoked_devices, ..Default::default() };
    assert_eq!(scene.log.apply(Command::StateTick(tick)).events, []);
    scene.remove_bob();

    assert_eq!(scene.tick(HOUR), [""; 0]);
    assert!(scene.entry(StateKind::Schedule, "stolen").unwrap().suspended.contains("revoked"));
    assert!(scene.entry(StateKind::Schedule, "left").unwrap().suspended.contains("may no longer publish"));

    scene.log.answer(scene.command(&scene.alice, schedule("left", Times::EveryMs(HOUR))));
    assert_eq!(scene.tick(HOUR), ["left 7200000"]);
}

/// Tells the shard of Bob's status.
fn set_status(scene: &mut Scene, version: u64, status: UserStatus) {
    let told = AccessChanged { principal: "bob".into(), version, status: status.into(), ..Default::default() };
    scene.log.answer(Command::AccessChanged(told));
}

#[test]
fn schedules_resume_when_their_author_is_added_again() {
    let mut scene = Scene::new();
    let due_ms = scene.write(schedule("delayed", Times::AfterMs(MINUTE))).due_ms;
    scene.write(schedule("hourly", Times::EveryMs(HOUR)));
    scene.remove_bob();
    assert_eq!(scene.tick(2 * HOUR), [""; 0]);

    scene.log.add_member(&scene.alice, ROOM, &scene.bob, RoomRole::Reader);
    assert_eq!(scene.due_ms("delayed"), 0);
    scene.log.roster(&scene.alice, ROOM, |event| {
        event.set_op(RosterOp::Role);
        event.set_role(RoomRole::Member);
        event.subject_user = "bob".into();
    });

    assert_eq!(scene.tick(SECOND), [format!("delayed {due_ms}")]);
    assert_eq!(scene.tick(HOUR), [format!("hourly {}", 3 * HOUR)]);
}

#[test]
fn more_schedules_than_one_entry_handles_resume_after_a_reinstatement() {
    let mut scene = Scene::new();
    let mut limits = unibus_machine::Limits::default();
    limits.tick_rows = 2;
    scene.log.machine = copy_of(&scene.log.machine).with_limits(limits);
    for number in 0..7 {
        scene.write(schedule(&number.to_string(), Times::AtMs(MINUTE)));
    }
    set_status(&mut scene, 1, UserStatus::Revoked);
    assert_eq!((0..10).flat_map(|_| scene.tick(MINUTE)).count(), 0);

    set_status(&mut scene, 2, UserStatus::Active);

    let published: Vec<_> = (0..10).flat_map(|_| scene.tick(SECOND)).collect();
    assert_eq!(published, (0..7).map(|number| format!("{number} {MINUTE}")).collect::<Vec<_>>());
}

#[test]
fn a_resumed_schedule_waits_for_a_tick_that_has_checked_its_device() {
    let mut scene = Scene::new();
    scene.write(schedule("stolen", Times::AtMs(MINUTE)));
    set_status(&mut scene, 1, UserStatus::Revoked);
    scene.tick(HOUR);
    set_status(&mut scene, 2, UserStatus::Active);

    let tick = StateTick { agreed_ms: HOUR, lists_all_devices: true, ..Default::default() };
    assert_eq!(scene.log.apply(Command::StateTick(tick.clone())).events, []);
    assert_eq!(scene.due_ms("stolen"), MINUTE);

    scene.log.apply(Command::StateTick(StateTick { revoked_devices: vec![scene.bob.device().to_bytes()], ..tick }));
    set_status(&mut scene, 3, UserStatus::Active);
    assert!(scene.entry(StateKind::Schedule, "stolen").unwrap().suspended.contains("revoked"));
}

#[test]
fn an_encrypted_room_takes_values_under_its_current_keyring_with_rising_bases() {
    let mut scene = Scene::with_policy(RoomPolicy { encrypt: true, ..PLAIN });
    assert_eq!(scene.refused(put("secret", "clear")), "NOT_ENCRYPTED");
    let of_messages = scene.keyring(false);
    assert_eq!(scene.refused(sealed(of_messages, 0)), "EPOCH_STALE");

    let keyring = scene.keyring(true);
    let first = scene.write(sealed(keyring, 0)).revision;
    for stale in [0, first - 1, first + 1] {
        assert_eq!(scene.write(sealed(keyring, stale)).outcome(), WriteOutcome::BasisStale);
    }
    scene.write(delete(StateKind::Key, "secret"));
    let refused = scene.write(sealed(keyring, first));
    assert_eq!(refused.outcome(), WriteOutcome::BasisStale);
    assert_eq!(scene.write(sealed(keyring, refused.position)).outcome(), WriteOutcome::Done);

    scene.log.add_member(&scene.alice, ROOM, &Person::new("carol"), RoomRole::Reader);
    assert_eq!(scene.refused(sealed(keyring, scene.log.machine.state_position())), "EPOCH_STALE");
}

#[test]
fn a_value_after_an_outage_has_a_higher_basis_than_any_that_a_rollback_may_have_lost() {
    let mut scene = Scene::with_policy(RoomPolicy { encrypt: true, ..PLAIN });
    let keyring = scene.keyring(true);
    let kept = scene.write(sealed(keyring, 0)).revision;
    let lost = kept + 1_000 * (MINUTE - 1);
    scene.log.restart_after(MINUTE);

    let refused = scene.write(sealed(keyring, kept));
    assert_eq!(refused.outcome(), WriteOutcome::BasisStale);
    assert!(refused.position > lost);
    assert!(scene.write(sealed(keyring, refused.position)).revision > refused.position);
}

#[test]
fn a_reader_who_may_publish_as_a_guest_changes_no_state_and_fires_no_schedule() {
    let policy = RoomPolicy { encrypt: true, ..PLAIN };
    let mut scene = Scene::with_policy(policy);
    scene.log.answer(Command::AccessChanged(AccessChanged {
        principal: "@member".into(),
        version: 1,
        status: UserStatus::Active.into(),
        role: UserRole::Member.into(),
        grants: vec![Grant { filter: ROOM.into(), rights: vec![Right::Publish.into()] }],
        ..AccessChanged::default()
    }));
    scene.log.roster(&scene.alice, ROOM, |event| {
        event.set_op(RosterOp::Policy);
        event.policy = Some(policy);
        event.guests = Some(true);
    });
    let keyring = scene.keyring(true);
    let revision = scene.write(sealed(keyring, 0)).revision;
    let mut hourly = WriteStateRequest { kind: StateKind::Schedule.into(), ..sealed(keyring, revision) };
    let terms = hourly.content.as_mut().unwrap().terms.as_mut().unwrap();
    terms.timetable = Some(Timetable { times: Some(Times::EveryMs(HOUR)) });
    assert_eq!(scene.write(hourly).outcome(), WriteOutcome::Done);

    scene.remove_bob();
    scene.log.add_member(&scene.alice, ROOM, &scene.bob, RoomRole::Reader);

    assert!(scene.log.machine.room_access(room_id(ROOM), &scene.bob.handle).unwrap().1.publish);
    assert_eq!(scene.refused(delete(StateKind::Key, "secret")), "FORBIDDEN");
    assert_eq!(scene.refused(delete(StateKind::Schedule, "secret")), "FORBIDDEN");
    assert_eq!(scene.tick(HOUR), [""; 0]);
    assert!(scene.entry(StateKind::Schedule, "secret").unwrap().suspended.contains("may no longer publish"));
}

#[test]
fn a_keyring_stays_as_long_as_a_value_needs_it() {
    let mut scene = Scene::with_policy(RoomPolicy { encrypt: true, ..PLAIN });
    let keyring = scene.keyring(true);
    scene.write(sealed(keyring, 0));
    let is_kept_for_days = |scene: &mut Scene| {
        (0..4).for_each(|_| scene.log.pass(25 * HOUR));
        scene.log.machine.keyring(room_id(ROOM), &keyring, &[]).is_some()
    };

    assert!(is_kept_for_days(&mut scene));
    scene.write(delete(StateKind::Key, "secret"));
    assert!(!is_kept_for_days(&mut scene));
}

#[test]
fn a_removed_room_leaves_no_state() {
    let mut scene = Scene::new();
    for number in 0..1_500 {
        scene.log.apply_unchecked(
            scene.command(&scene.bob, numbered(number, lasting(StateKind::Key, &number.to_string(), HOUR))),
        );
    }
    scene.write(schedule("beat", Times::EveryMs(SECOND)));

    scene.log.roster(&scene.alice, ROOM, |event| event.set_op(RosterOp::Close));
    assert_eq!(scene.tick(SECOND), [""; 0]);
    scene.log.pass(SECOND);

    assert_eq!(scene.log.machine.group_row().state.unwrap().size, Some(Default::default()));
    for _ in 0..2 {
        scene.tick(HOUR);
    }
    assert!(rows_of(&scene.log.machine).iter().all(|(key, _)| key[0] < 70));
}

/// Removes a room 20 s after these locks were acquired in it.
fn orphan(names: impl IntoIterator<Item = impl ToString>) -> Command {
    let mut scene = Scene::new();
    for name in names {
        scene.log.apply_unchecked(scene.command(&scene.bob, lasting(StateKind::Lock, &name.to_string(), MINUTE)));
    }
    scene.log.at_ms += 20 * SECOND;
    Command::LocksOrphaned(scene.remove_room().unwrap())
}

#[test]
fn the_held_locks_of_removed_rooms_are_paused_in_a_shard_with_another_log_time() {
    let mut scene = Scene::new();
    scene.tick(HOUR);
    scene.log.answer(orphan(["first"]));
    scene.tick(10 * SECOND);
    scene.log.answer(orphan(["second"]));

    assert_eq!(["first", "second", "other"].map(|name| scene.acquire(name)), [32 * SECOND, 42 * SECOND, 0]);
    scene.tick(32 * SECOND);
    assert_eq!(["first", "second"].map(|name| scene.acquire(name)), [0, 10 * SECOND]);
    scene.tick(10 * SECOND);
    assert_eq!(scene.acquire("second"), 0);
    assert!(rows_of(&scene.log.machine).iter().all(|(key, _)| key[0] != ordinal::LOCK_PAUSES));
}

#[test]
fn released_and_expired_locks_are_not_orphaned() {
    let mut scene = Scene::new();
    scene.write(lasting(StateKind::Lock, "expired", 10 * SECOND));
    let token = scene.write(lasting(StateKind::Lock, "released", MINUTE)).revision;
    scene.write(WriteStateRequest { if_revision: Some(token), ..delete(StateKind::Lock, "released") });
    scene.log.at_ms += 10 * SECOND;

    assert_eq!(scene.remove_room(), None);
}

#[test]
fn more_than_a_thousand_orphaned_locks_pause_all_names() {
    let mut scene = Scene::new();
    scene.log.answer(orphan(0..1_000));
    assert_eq!(["999", "free"].map(|name| scene.acquire(name)), [42 * SECOND, 0]);

    scene.log.answer(orphan([1_000]));
    assert_eq!(scene.acquire("other"), 42 * SECOND);
    scene.log.answer(orphan(0..=1_000));
    assert_eq!(scene.acquire("other"), 302 * SECOND);
}

#[test]
fn a_schedule_follows_corrected_clocks_and_fires_no_occurrence_twice() {
    let calendar = Calendar { minutes: !0, hours: !0, days: !0, months: !0, weekdays: !0, ..Default::default() };
    for times in [Times::EveryMs(MINUTE), Times::Calendar(calendar)] {
        let mut scene = Scene::new();
        scene.write(schedule("beat", times.clone()));
        assert_eq!(scene.tick_at(MINUTE), ["beat 60000"]);
        assert_eq!(scene.tick_at(10 * MINUTE), ["beat 600000 8"]);
        assert_eq!(scene.tick(MINUTE), ["beat 660000"]);

        assert_eq!(scene.tick_at(MINUTE), [""; 0]);
        assert!(!scene.log.machine.has_schedules_ahead(MINUTE));
        scene.write(schedule("beat", times));
        let fired: Vec<_> = (2..=13).flat_map(|_| scene.tick(MINUTE)).collect();
        assert_eq!(fired, [2, 3, 4, 5, 6, 7, 8, 9, 12, 13].map(|minute| format!("beat {}", minute * MINUTE)));

        // This jump is longer than a calendar counts.
        assert_eq!(scene.tick_at(9_000 * HOUR).len(), 1);
        scene.tick_at(13 * MINUTE);
        assert_eq!(scene.tick(MINUTE), ["beat 840000"]);
        scene.tick_at(100 * HOUR);
        assert_eq!(scene.due_ms("beat"), 100 * HOUR + MINUTE);
    }
}

#[test]
fn clocks_that_are_behind_for_a_moment_repeat_nothing_after_many_outages() {
    let mut scene = Scene::new();
    scene.write(schedule("beat", Times::EveryMs(MINUTE)));
    for hour in 1..=20 {
        assert_eq!(scene.tick_at(hour * HOUR), [format!("beat {} 59", hour * HOUR)]);
    }

    for hour in 1..=20 {
        assert_eq!(scene.tick_at(hour * HOUR - 1), [""; 0]);
        assert_eq!(scene.tick(1), [""; 0]);
        assert_eq!(scene.tick_at(20 * HOUR), [""; 0]);
    }
    assert_eq!(scene.tick(MINUTE), ["beat 72060000"]);
}

#[test]
fn a_schedule_that_was_put_under_wrong_clocks_goes_back_as_far_as_its_signing() {
    let signed = |name, signed_ms| {
        let timetable = Some(Timetable { times: Some(Times::EveryMs(MINUTE)) });
        with(StateKind::Schedule, name, StateTerms { timetable, signed_ms, ..Default::default() }, "go")
    };
    let mut scene = Scene::new();
    scene.tick_at(3 * HOUR);
    scene.write(signed("right", HOUR));
    scene.write(signed("wrong", 3 * HOUR));

    scene.tick_at(HOUR);
    assert_eq!(["right", "wrong"].map(|name| scene.due_ms(name)), [HOUR + MINUTE, 3 * HOUR + MINUTE]);
    scene.write(signed("wrong", HOUR));
    scene.tick(0);
    assert_eq!(scene.tick(MINUTE), ["right 3660000", "wrong 3660000"]);
}

#[test]
fn locks_are_orphaned_and_schedules_rewound_only_from_level_13() {
    let at_level_12 = || {
        let mut log = Log::shard();
        log.answer(Command::FeatureLevel(FeatureLevel { level: 12 }));
        Scene::in_shard(log, PLAIN)
    };
    let mut scene = at_level_12();
    scene.acquire("job");
    assert_eq!(scene.remove_room(), None);

    let mut scene = at_level_12();
    scene.write(schedule("beat", Times::EveryMs(MINUTE)));
    assert_eq!(scene.tick_at(MINUTE), ["beat 60000"]);
    assert!(rows_of(&scene.log.machine).iter().all(|(key, _)| key[0] != ordinal::FIRED));

    scene.log.answer(Command::FeatureLevel(FeatureLevel { level: 13 }));
    scene.tick_at(HOUR);
    scene.tick_at(SECOND);
    assert_eq!(scene.due_ms("beat"), 2 * MINUTE);
}

#[test]
fn a_removed_room_has_values_until_its_last_tick_which_needs_another_wipe() {
    let mut scene = Scene::new();
    // The removal deletes all keys, but only a part of their history.
    for number in 0..700 {
        scene.log.apply_unchecked(scene.command(&scene.bob, put(&number.to_string(), "secret")));
    }
    scene.log.roster(&scene.alice, ROOM, |event| event.set_op(RosterOp::Close));
    scene.log.answer(Command::WipeBegin(Default::default()));
    assert!(scene.log.machine.has_values(room_id(ROOM)));

    scene.log.pass(SECOND);

    assert!(!scene.log.machine.has_values(room_id(ROOM)));
    assert!(scene.log.machine.needs_wipe(scene.log.at_ms));
}

#[test]
fn a_schedule_fires_in_a_full_room_but_cannot_fill_the_disks() {
    let mut scene = Scene::new();
    let terms = StateTerms { timetable: Some(Timetable { times: Some(Times::EveryMs(SECOND)) }), ..Default::default() };
    scene.write(with(StateKind::Schedule, "flood", terms, vec![0; 60_000]));
    let quotas = Quotas { rooms: vec![RoomQuota { filter: ">".into(), size_bytes: 1 << 20 }], rooms_per_user: 0 };

    for second in 2..500 {
        let tick = StateTick { agreed_ms: second * SECOND, quotas: Some(quotas.clone()), ..Default::default() };
        scene.log.apply_unchecked(Command::StateTick(tick));
    }

    assert_eq!(scene.log.machine.room(room_id(ROOM)).unwrap().size_bytes >> 20, 18);
    assert!(scene.entry(StateKind::Schedule, "flood").unwrap().suspended.contains("quota"));
}

/// Writes a key a second after the last entry, and returns the revision.
fn write_later(scene: &mut Scene, name: &str) -> u64 {
    scene.log.at_ms += SECOND;
    scene.write(put(name, "1"));
    scene.entry(StateKind::Key, name).unwrap().revision
}

#[test]
fn a_watch_begins_again_only_if_a_rollback_has_lost_its_revision() {
    let mut scene = Scene::new();
    let kept = write_later(&mut scene, "kept");
    let copy = copy_of(&scene.log.machine);
    let lost = write_later(&mut scene, "lost");

    scene.log.machine = copy;
    scene.log.restart_after(MINUTE);
    assert!(scene.changes(lost).is_reset);
    let new = write_later(&mut scene, "new");
    scene.log.restart_after(MINUTE);
    write_later(&mut scene, "newest");

    assert!(scene.changes(lost).is_reset);
    let names_after = |after: u64| {
        let answer = scene.changes(after);
        assert!(!answer.is_reset, "after {after}");
        answer.changes.into_iter().map(|change| change.name).collect::<Vec<_>>()
    };
    assert_eq!(names_after(kept), ["new", "newest"]);
    assert_eq!(names_after(new), ["newest"]);
    assert_eq!(names_after(lost - 1), ["new", "newest"], "a start at a time within the outage");
}

#[test]
fn a_duration_begins_at_the_latest_clock() {
    for (log, added_ms) in [(Log::newest_shard(), HOUR), (Log::shard_at(13), 0)] {
        let mut scene = Scene::in_shard(log, PLAIN);
        for request in [lasting(StateKind::Key, "a", MINUTE), schedule("a", Times::AfterMs(MINUTE))] {
            let kind = request.kind();
            let Command::StateWrite(write) = scene.command(&scene.bob, request) else { unreachable!() };

            scene.log.answer(Command::StateWrite(StateWrite { lag_ms: HOUR, ..write }));

            assert_eq!(scene.entry(kind, "a").unwrap().due_ms, scene.log.at_ms + MINUTE + added_ms, "{kind:?}");
        }
    }
}
