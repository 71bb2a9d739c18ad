//! Delivers applied entries to the subscribers of this node.
//!
//! One task per group takes the group's events in log order and puts them into the [`Mailbox`]es of the subscriptions
//! that they concern. Entries are encoded once and shared, and waiting ones are joined. A full mailbox drops entries
//! and remembers their rooms, and the subscription reads those from the segments. A slow subscriber therefore costs a
//! node one bounded mailbox, and loses nothing.

mod entries;
mod mailbox;
mod registry;
mod returns;
mod watchers;

use std::sync::Arc;

use unibus_machine::Event;
use unibus_proto::id::{GroupId, RoomId};
use unibus_proto::principal::Principal;
use unibus_raft_store::AppliedEntry;
use unibus_raft_store::env::{Env, spawn};
use unibus_raft_store::mutants;

use crate::shard::Shards;
pub use entries::{Burst, CHUNK_BYTES, Entries, Joiner};
pub use mailbox::{Item, Mailbox};
pub use registry::{Registration, Registry};
pub use returns::{Notices, Returnable, Unwritten};
pub use watchers::Watchers;

/// Maximum number of applied log entries that the fan-out handles in one batch.
const APPLIED_BATCH_SIZE: usize = 64;

/// Starts one task per Raft group, which passes the group's applied entries to the subscriptions in `registry`.
pub fn start<E: Env>(shards: &Shards<E>, registry: &Arc<Registry>) {
    for group in shards.ids() {
        spawn::<E>(run(shards.clone(), Arc::clone(registry), group));
    }
}

async fn run<E: Env>(shards: Shards<E>, registry: Arc<Registry>, group: GroupId) {
    let Ok(replica) = shards.group(group) else { return };
    let mut events = replica.subscribe_events();
    let mut applied = Vec::with_capacity(APPLIED_BATCH_SIZE);
    while events.recv_many(&mut applied, APPLIED_BATCH_SIZE).await > 0 {
        let joiner = Joiner::of_committed(shards.since_boot());
        dispatch_applied_entries(&registry, joiner, &applied, |event| notify(&shards, &registry, group, event));
        applied.clear();
    }
}

/// Passes applied log entries to the subscriptions that they concern, in log order.
fn dispatch_applied_entries<'a>(
    registry: &Registry,
    mut joiner: Joiner<'a>,
    applied: &'a [Arc<AppliedEntry>],
    notify: impl Fn(&Event),
) {
    for entry in applied {
        if entry.reset {
            deliver_to_room_subscribers(registry, joiner.finish());
            registry.to_all(|| Item::Reset);
            registry.watchers().wake_all();
        }
        for event in &entry.events {
            match event {
                Event::Appended { room, deliveries, .. } => {
                    // A subscriber that follows the room from now on reads the segments first, which have these
                    // entries.
                    if registry.is_followed(*room) {
                        deliveries
                            .iter()
                            .for_each(|delivery| deliver_to_room_subscribers(registry, joiner.add(*room, delivery)));
                    }
                }
                event => {
                    deliver_to_room_subscribers(registry, joiner.finish());
                    notify(event);
                }
            }
        }
    }
    deliver_to_room_subscribers(registry, joiner.finish());
}

fn deliver_to_room_subscribers(registry: &Registry, entries: Option<Entries>) {
    if let Some(entries) = entries {
        registry.to_room(&entries);
    }
}

fn notify<E: Env>(shards: &Shards<E>, registry: &Registry, group: GroupId, event: &Event) {
    match event {
        Event::RoomCreated { room } => announce_new_room(shards, registry, group, *room),
        // Meta may be behind the shard: a subscriber that came in between found the room in neither.
        Event::DirectoryChanged { room, shard, .. } => announce_new_room(shards, registry, *shard, *room),
        Event::MemberChanged { room, user, .. } => registry.to_user(user, || Item::Member(*room)),
        // Its last event is on its way to them already.
        Event::RoomClosed { room } => registry.to_followers(*room, || Item::Member(*room)),
        Event::StateChanged { room, kind, name, revision } => {
            registry.watchers().notify_of_change(*room, *kind, name, *revision)
        }
        Event::AccessChanged { .. } if mutants::is("fence-unnoticed") => {}
        Event::AccessChanged { principal: Principal::User(user) } => registry.to_user(user, || Item::Rights),
        Event::AccessChanged { principal: Principal::Role(_) } => registry.to_all(|| Item::Rights),
        Event::UserChanged { user } | Event::DevicesChanged { user } => registry.to_user(user, || Item::Access),
        Event::Appended { .. }
        | Event::SegmentCut { .. }
        | Event::SegmentSealed { .. }
        | Event::SegmentsRewritten(_)
        | Event::SegmentsRewrittenWithGaps(..)
        | Event::SegmentDropped { .. } => {}
    }
}

/// Announces a new room to the subscriptions whose filter matches it and whose user may read it. Does nothing until the
/// room exists in the local replica of its shard.
fn announce_new_room<E: Env>(shards: &Shards<E>, registry: &Registry, group: GroupId, room: RoomId) {
    // A subscription that registers later reads the applied state, which has the room.
    if registry.count() == 0 {
        return;
    }
    let Ok(replica) = shards.group(group) else { return };
    let subject = replica.view(|machine| machine.room(room)).and_then(|row| row.subject.parse().ok());
    for (user, mailbox) in subject.map(|subject| registry.that_select(&subject)).unwrap_or_default() {
        if replica.view(|machine| machine.room_access(room, &user)).is_some_and(|(_, may)| may.subscribe) {
            mailbox.push(Item::Member(room));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use bytes::Bytes;
    use unibus_machine::StoredDelivery;
    use unibus_proto::position::Sequence;

    use super::*;

    const QUIET: RoomId = RoomId([1; 16]);
    const BUSY: RoomId = RoomId([2; 16]);

    fn appended(room: RoomId, sequence: u64, body: Bytes) -> Event {
        let delivery = StoredDelivery { sequence: Sequence(sequence), at_ms: 1, bytes: body };
        Event::Appended { segment: 0, room, deliveries: vec![delivery] }
    }

    fn applied(events: Vec<Event>) -> Arc<AppliedEntry> {
        Arc::new(AppliedEntry { group: GroupId(1), index: 1, events, reset: false })
    }

    /// The items that a subscriber of the quiet room received.
    fn received(send: impl FnOnce(&Registry)) -> VecDeque<Item> {
        let registry = Arc::new(Registry::default());
        let (mailbox, _woken) = Mailbox::new();
        let user = "alice".parse().expect("a handle");
        let filter = ">".parse().expect("a filter");
        let mut registration = registry.register(&user, &filter, Arc::clone(&mailbox)).expect("there is room");
        registration.follow(QUIET);
        mailbox.set_live(QUIET);
        send(&registry);
        let mut items = VecDeque::new();
        mailbox.take(&mut items, usize::MAX);
        items
    }

    #[test]
    fn a_subscriber_holds_on_to_nothing_but_his_rooms() {
        let body = Bytes::from(vec![0; 1 << 20]);
        let events = vec![appended(QUIET, 1, vec![1].into()), appended(BUSY, 1, body.clone())];
        let items =
            received(|registry| dispatch_applied_entries(registry, Joiner::default(), &[applied(events)], |_| {}));
        assert!(body.is_unique(), "the other room's body is still held");
        assert_eq!(items.len(), 1);
    }

    #[test]
    fn what_waits_together_is_joined_and_nothing_is_overtaken() {
        let entry = |sequence| appended(QUIET, sequence, vec![1].into());
        let user: unibus_proto::id::Handle = "alice".parse().expect("a handle");
        let change = Event::UserChanged { user: user.clone() };
        let log = [applied(vec![entry(1)]), applied(vec![entry(2), change, entry(3)]), applied(vec![entry(4)])];
        let items = received(|registry| {
            dispatch_applied_entries(registry, Joiner::default(), &log, |_| registry.to_user(&user, || Item::Access));
        });
        let words = items.iter().map(|item| match item {
            Item::Entries(entries) => format!("{}..{}", entries.first, entries.end()),
            other => format!("{other:?}"),
        });
        assert_eq!(words.collect::<Vec<_>>(), ["1..3", "Access", "3..5"]);
    }
}
