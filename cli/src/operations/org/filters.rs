//! Models filter consumers, which create a consumer in every room that matches their filter. The rules follow those of
//! the nodes (`machine/src/consumer/filter.rs`), so that a plan can predict each room's consumers after a change.

use std::collections::{BTreeMap, BTreeSet};

use unibus_proto::subject::SubjectFilter;

use super::file::{Consumer, Org, entries, get};

/// A consumer together with its name and the filter or room subject that it belongs to.
#[derive(Clone, Copy)]
pub struct ScopedConsumer<'a> {
    /// The rooms that the consumer is defined for: a subject filter, or the subject of a single room.
    pub filter: &'a str,
    /// The consumer's name.
    pub name: &'a str,
    /// The consumer's settings.
    pub consumer: &'a Consumer,
}

/// Iterates over the consumers that are defined for a subject filter and not for a single room, ordered by filter and
/// name.
pub fn all_filter_consumers(org: &Org) -> impl Iterator<Item = ScopedConsumer<'_>> {
    entries(&org.consumers)
        .flat_map(|(filter, named)| named.iter().map(move |(name, consumer)| ScopedConsumer { filter, name, consumer }))
}

/// Returns the consumers that are defined for a subject filter, wider filters first. They must be applied in this
/// order, because a wider filter overwrites the settings of narrower ones.
pub fn widest_first(org: &Org) -> Vec<ScopedConsumer<'_>> {
    let mut found: Vec<_> = all_filter_consumers(org).collect();
    found.sort_by_cached_key(|one| all_filter_consumers(org).filter(|other| covers(other.filter, one.filter)).count());
    found
}

/// Iterates over all consumers called `name`, whether they are defined for a subject filter or for a single room.
pub fn consumers_named<'a>(org: &'a Org, name: &'a str) -> impl Iterator<Item = ScopedConsumer<'a>> {
    let in_rooms = entries(&org.rooms)
        .filter_map(move |(filter, room)| Some(ScopedConsumer { filter, name, consumer: get(&room.consumers, name)? }));
    all_filter_consumers(org).filter(move |found| found.name == name).chain(in_rooms)
}

/// Returns the consumer `name` that is defined for exactly the subject filter `filter`, if there is one.
pub fn find_filter_consumer<'a>(org: &'a Org, filter: &str, name: &str) -> Option<&'a Consumer> {
    get(&org.consumers, filter)?.get(name)
}

/// Returns whether `filter` matches every subject that `other` matches. `other` is a subject or another filter.
pub fn covers(filter: &str, other: &str) -> bool {
    filter.parse().is_ok_and(|filter: SubjectFilter| other.parse().is_ok_and(|other| filter.covers(&other)))
}

/// Returns whether two filters select a common subject.
pub fn overlap(one: &str, other: &str) -> bool {
    matches!((one.parse::<SubjectFilter>(), other.parse()), (Ok(one), Ok(other)) if one.overlaps(&other))
}

/// Returns, by name, the consumers that the room `subject` gets because they are defined for a filter that matches it.
/// If several filters match, the narrowest one provides the settings.
pub fn consumers_inherited_by(org: &Org, subject: &str) -> BTreeMap<String, Consumer> {
    let mut narrowest = BTreeMap::new();
    for found in all_filter_consumers(org).filter(|found| covers(found.filter, subject)) {
        let best = narrowest.entry(found.name).or_insert(found);
        if covers(best.filter, found.filter) {
            *best = found;
        }
    }
    narrowest.into_iter().map(|(name, found)| (name.into(), found.consumer.clone())).collect()
}

/// Simulates creating or updating a consumer for a subject filter in `state`, an in-memory copy of the cluster. As in
/// the cluster, this also updates the consumers of that name in all matching rooms and narrower filters.
pub fn put_filter_consumer(state: &mut Org, ScopedConsumer { filter, name, consumer }: ScopedConsumer<'_>) {
    let is_new = find_filter_consumer(state, filter, name).is_none();
    let filters = state.consumers.get_or_insert_default();
    filters.entry(filter.into()).or_default().entry(name.into()).or_insert_with(|| consumer.clone());
    for (_, named) in filters.iter_mut().filter(|(other, _)| covers(filter, other)) {
        named.entry(name.into()).and_modify(|known| known.update(consumer));
    }

    let mut rooms = state.rooms.take();
    for (subject, room) in rooms.iter_mut().flatten().filter(|(subject, _)| covers(filter, subject)) {
        let is_given = is_new && room.policy().persist;
        let named = room.consumers.get_or_insert_default();
        match named.get_mut(name) {
            Some(known) => known.update(consumer),
            None if is_given => named.extend(consumers_inherited_by(state, subject).remove_entry(name)),
            None => {}
        }
    }
    state.rooms = rooms;
}

/// Removes from an export each room's consumer that only repeats the consumer of a matching subject filter, so that
/// each setting appears once.
pub fn omit_inherited_consumers(org: &mut Org) {
    let mut rooms = org.rooms.take();
    for (subject, room) in rooms.iter_mut().flatten() {
        let given = consumers_inherited_by(org, subject);
        let is_given = |name: &str, own: &Consumer| {
            given.get(name).is_some_and(|given| {
                given.key == own.key && given.settings() == own.settings() && given.rate == own.rate
            })
        };
        room.consumers.get_or_insert_default().retain(|name, own| !is_given(name, own));
    }
    org.rooms = rooms;
    omit_unlimited_rates(org);
}

/// Removes the redundant setting `rate = "none"` from an export's consumers. It stays if a consumer of the same name
/// has a rate limit for some subject filter, which the setting may override.
fn omit_unlimited_rates(org: &mut Org) {
    let limited = all_filter_consumers(org).filter(|found| found.consumer.rate.is_some_and(|rate| rate.count > 0));
    let limited: BTreeSet<String> = limited.map(|found| found.name.into()).collect();
    let in_rooms = org.rooms.iter_mut().flatten().filter_map(|(_, room)| room.consumers.as_mut());
    for (name, consumer) in org.consumers.iter_mut().flat_map(BTreeMap::values_mut).chain(in_rooms).flatten() {
        consumer.rate.take_if(|rate| rate.count == 0 && !limited.contains(name));
    }
}
