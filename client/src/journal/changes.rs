//! The journal's device lists, roster events and gifts. They expire, and their number is limited.

use std::collections::BTreeMap;

use prost::Message as _;
use unibus_proto::v1::{self, DeviceList, JournalDevices, JournalEvent, JournalGift};

use super::file::Content;

/// The time for which a change is kept, in milliseconds. A restore from an older backup cannot replay it.
pub(crate) const RETENTION_MS: u64 = 90 * 24 * 3_600_000;
/// Maximum number of events, of gifts, and of users with device lists. An event takes about 700 bytes.
const ITEMS_MAX: usize = 100_000;
/// The same limit for a program without a disk. It can hand in no more than about this many.
pub(super) const ITEMS_IN_MEMORY_MAX: usize = 1_000;
/// Maximum number of one user's lists. After a restore, the list with the highest version need not be the newest.
const LISTS_PER_USER_MAX: usize = 3;

#[derive(Default)]
pub(super) struct Changes {
    /// The events, by the hash of their payload.
    events: BTreeMap<[u8; 32], JournalEvent>,
    lists: BTreeMap<String, Vec<JournalDevices>>,
    /// The gifts, oldest first.
    gifts: Vec<JournalGift>,
}

impl Changes {
    /// Returns the part of `new` that is not known yet, if there is any.
    pub fn lacking(&self, new: &v1::Journal) -> Option<v1::Journal> {
        let is_new_event = |event: &&JournalEvent| {
            self.events.get(&event_hash(event)).is_none_or(|known| event.is_own && !known.is_own)
        };
        let is_new_list = |list: &&JournalDevices| {
            self.lists.get(&list.user).is_none_or(|known| known.iter().all(|known| signed(known) != signed(list)))
        };
        let lacking = v1::Journal {
            events: new.events.iter().filter(is_new_event).cloned().collect(),
            devices: new.devices.iter().filter(is_new_list).cloned().collect(),
            gifts: new.gifts.clone(),
            ..v1::Journal::default()
        };
        // The copy lets go of the nodes' answers, into which the documents point.
        v1::Journal::decode(&lacking.encode_to_vec()[..]).ok().filter(|lacking| *lacking != v1::Journal::default())
    }

    pub fn unexpired(&self, now_ms: u64) -> v1::Journal {
        let from_ms = now_ms.saturating_sub(RETENTION_MS);
        v1::Journal {
            events: self.events.values().filter(|event| event.learnt_ms >= from_ms).cloned().collect(),
            devices: self.lists.values().flatten().filter(|list| list.learnt_ms >= from_ms).cloned().collect(),
            gifts: self.gifts.iter().filter(|gift| gift.given_ms >= from_ms).cloned().collect(),
            ..v1::Journal::default()
        }
    }
}

impl Content for Changes {
    const NAME: &'static str = "changes";

    fn apply(&mut self, frame: v1::Journal) {
        self.events.extend(frame.events.into_iter().map(|event| (event_hash(&event), event)));
        for list in frame.devices {
            let known = self.lists.entry(list.user.clone()).or_default();
            // The lists of a replaced key go first.
            known.sort_by_cached_key(|known| (user_key(known) == user_key(&list), list_version(known)));
            known.drain(..known.len().saturating_sub(LISTS_PER_USER_MAX - 1));
            known.push(list);
        }
        self.gifts.extend(frame.gifts);
    }

    fn frames(&self, now_ms: u64) -> Vec<v1::Journal> {
        vec![self.unexpired(now_ms)]
    }

    fn trim(&mut self, is_on_disk: bool) {
        let limit = if is_on_disk { ITEMS_MAX } else { ITEMS_IN_MEMORY_MAX };
        // The events of others, which any room's admin can cause, never push out the machine's own.
        keep_highest(&mut self.events, limit, |event| (event.is_own, event.learnt_ms));
        keep_highest(&mut self.lists, limit, |lists| lists.iter().map(|list| list.learnt_ms).max());
        self.gifts.drain(..self.gifts.len().saturating_sub(limit));
    }
}

/// Drops the values of the lowest rank if there are more than `limit`. A tenth more goes, so that this is rare.
fn keep_highest<K: Ord, V, R: Ord>(map: &mut BTreeMap<K, V>, limit: usize, rank: impl Fn(&V) -> R) {
    if map.len() > limit {
        let mut entries: Vec<(K, V)> = std::mem::take(map).into_iter().collect();
        entries.sort_by_key(|(_, value)| rank(value));
        map.extend(entries.into_iter().rev().take(limit - limit / 10));
    }
}

fn event_hash(event: &JournalEvent) -> [u8; 32] {
    event.entry.as_ref().and_then(|entry| entry.event.as_ref()).map_or([0; 32], v1::Signed::payload_hash)
}

fn signed(list: &JournalDevices) -> Option<&v1::Signed> {
    list.list.as_ref()?.device_list.as_ref()
}

fn user_key(list: &JournalDevices) -> Option<&[u8]> {
    list.list.as_ref().map(|list| &list.user_key[..])
}

fn list_version(list: &JournalDevices) -> Option<u64> {
    signed(list)?.decode_unverified().ok().map(|list: DeviceList| list.version)
}
