//! The registry of subscriptions on this node.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use unibus_proto::code::ErrorCode;
use unibus_proto::id::{Handle, RoomId};
use unibus_proto::limits::SUBSCRIPTIONS_MAX;
use unibus_proto::subject::{Subject, SubjectFilter};
use unibus_raft_store::waits::{Waiter, Waits};

use super::mailbox::{Item, Mailbox};
use super::{Entries, Watchers};
use crate::failure::Failure;

/// Retry hint when the node has too many subscriptions.
const FULL_RETRY_DELAY: Duration = Duration::from_secs(5);

type Mailboxes = BTreeMap<u64, Arc<Mailbox>>;

/// The subscriptions of this node, by room and by user.
#[derive(Default)]
pub struct Registry {
    waits: Waits,
    state: Mutex<RegistryState>,
    watchers: Watchers,
}

#[derive(Default)]
struct RegistryState {
    last_id: u64,
    count: usize,
    by_room: BTreeMap<RoomId, Mailboxes>,
    by_user: BTreeMap<Handle, Mailboxes>,
    /// The subscriptions with a wildcard filter, which may match rooms that are created later.
    by_filter: BTreeMap<u64, (SubjectFilter, Handle, Arc<Mailbox>)>,
}

/// A subscription's entry in the registry. Dropping it unregisters the subscription.
pub struct Registration {
    registry: Arc<Registry>,
    id: u64,
    user: Handle,
    mailbox: Arc<Mailbox>,
    rooms: std::collections::BTreeSet<RoomId>,
    _waiter: Waiter,
}

impl Registry {
    /// Creates an empty registry of subscriptions. `waits` counts each subscription for as long as it is registered.
    pub fn new(waits: Waits) -> Self {
        Self { waits, ..Self::default() }
    }

    /// Returns the table of the watch calls on this node, which wait for changes of keys, locks and schedules.
    pub fn watchers(&self) -> &Watchers {
        &self.watchers
    }

    /// Registers a new subscription of `user`, which receives no room until `follow` is called. Fails if the node has
    /// too many subscriptions.
    pub fn register(
        self: &Arc<Self>,
        user: &Handle,
        filter: &SubjectFilter,
        mailbox: Arc<Mailbox>,
    ) -> Result<Registration, Failure> {
        let mut state = self.state();
        if state.count >= SUBSCRIPTIONS_MAX {
            let message = format!(
                "subscribe: this node has reached its limit of {SUBSCRIPTIONS_MAX} subscriptions; use another node"
            );
            return Err(Failure::new(ErrorCode::Overloaded, message).after(FULL_RETRY_DELAY));
        }
        state.count += 1;
        state.last_id += 1;
        let id = state.last_id;
        state.by_user.entry(user.clone()).or_default().insert(id, Arc::clone(&mailbox));
        if filter.as_subject().is_none() {
            state.by_filter.insert(id, (filter.clone(), user.clone(), Arc::clone(&mailbox)));
        }
        let (rooms, _waiter) = (Default::default(), self.waits.enter());
        Ok(Registration { registry: Arc::clone(self), id, user: user.clone(), mailbox, rooms, _waiter })
    }

    /// Number of open subscriptions.
    pub fn count(&self) -> usize {
        self.state().count
    }

    /// Returns the number of open subscriptions of each user who has any.
    pub fn users(&self) -> BTreeMap<Handle, usize> {
        self.state().by_user.iter().map(|(user, mailboxes)| (user.clone(), mailboxes.len())).collect()
    }

    /// Returns true if any subscription follows the room.
    pub fn is_followed(&self, room: RoomId) -> bool {
        self.state().by_room.contains_key(&room)
    }

    /// Puts entries into the queue of each subscription that receives their room.
    pub fn to_room(&self, entries: &Entries) {
        if let Some(mailboxes) = self.state().by_room.get(&entries.room) {
            mailboxes.values().for_each(|mailbox| mailbox.push(Item::Entries(entries.clone())));
        }
    }

    /// Puts an item into the queue of each subscription that receives `room`.
    pub fn to_followers(&self, room: RoomId, item: impl Fn() -> Item) {
        if let Some(mailboxes) = self.state().by_room.get(&room) {
            mailboxes.values().for_each(|mailbox| mailbox.push(item()));
        }
    }

    /// Returns the user and mailbox of each subscription whose wildcard filter matches `subject`.
    pub fn that_select(&self, subject: &Subject) -> Vec<(Handle, Arc<Mailbox>)> {
        let state = self.state();
        let matching = state.by_filter.values().filter(|(filter, ..)| filter.matches(subject));
        matching.map(|(_, user, mailbox)| (user.clone(), Arc::clone(mailbox))).collect()
    }

    /// Puts an item into the queue of each subscription of `user`.
    pub fn to_user(&self, user: &Handle, item: impl Fn() -> Item) {
        if let Some(mailboxes) = self.state().by_user.get(user) {
            mailboxes.values().for_each(|mailbox| mailbox.push(item()));
        }
    }

    /// Puts an item into the queue of every subscription on this node.
    pub fn to_all(&self, item: impl Fn() -> Item) {
        self.state().by_user.values().flat_map(Mailboxes::values).for_each(|mailbox| mailbox.push(item()));
    }

    fn state(&self) -> MutexGuard<'_, RegistryState> {
        self.state.lock()
    }
}

impl Registration {
    /// Offers the room's new entries to the subscription's mailbox from now on.
    pub fn follow(&mut self, room: RoomId) {
        self.rooms.insert(room);
        let mut state = self.registry.state();
        state.by_room.entry(room).or_default().insert(self.id, Arc::clone(&self.mailbox));
    }

    /// Stops delivering entries of the room.
    pub fn unfollow(&mut self, room: RoomId) {
        self.rooms.remove(&room);
        remove_mailbox(&mut self.registry.state().by_room, &room, self.id);
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        let mut state = self.registry.state();
        state.count -= 1;
        remove_mailbox(&mut state.by_user, &self.user, self.id);
        state.by_filter.remove(&self.id);
        for room in &self.rooms {
            remove_mailbox(&mut state.by_room, room, self.id);
        }
    }
}

fn remove_mailbox<K: Ord>(map: &mut BTreeMap<K, Mailboxes>, key: &K, id: u64) {
    if let Some(mailboxes) = map.get_mut(key) {
        mailboxes.remove(&id);
        if mailboxes.is_empty() {
            map.remove(key);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_dropped_registration_leaves_nothing_behind() {
        let registry = Arc::new(Registry::default());
        let alice: Handle = "alice".parse().expect("a handle");
        let room = RoomId([1; 16]);
        let (mailbox, _woken) = Mailbox::new();
        let filter = "a.*".parse().expect("a filter");
        let mut registration = registry.register(&alice, &filter, Arc::clone(&mailbox)).expect("there is room");
        assert_eq!(registry.that_select(&"a.b".parse().expect("a subject")).len(), 1);
        assert_eq!(registry.that_select(&"b".parse().expect("a subject")).len(), 0);
        registration.follow(room);
        registry.to_user(&alice, || Item::Access);
        assert!(registry.is_followed(room));
        assert_eq!(registry.users(), [(alice.clone(), 1)].into());
        drop(registration);
        assert_eq!(registry.count(), 0);
        let state = registry.state();
        assert!(state.by_room.is_empty() && state.by_user.is_empty() && state.by_filter.is_empty());
    }

    #[test]
    fn the_number_of_subscriptions_is_bounded() {
        let registry = Arc::new(Registry::default());
        let alice: Handle = "alice".parse().expect("a handle");
        let (mailbox, _woken) = Mailbox::new();
        let filter = ">".parse().expect("a filter");
        let add = || registry.register(&alice, &filter, Arc::clone(&mailbox));
        let all: Vec<_> = (0..SUBSCRIPTIONS_MAX).map(|_| add().expect("there is room")).collect();
        assert_eq!(add().err().expect("it is full").code, ErrorCode::Overloaded);
        drop(all);
        assert!(add().is_ok());
    }
}
