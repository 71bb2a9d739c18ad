//! Figures for operators, taken anew for each scrape of `/metrics`: the largest backlogs of consumers, and the silence
//! of the rooms that `node.toml` names.
//!
//! The leader of a shard reports its rooms and consumers, so that each of them has one series in the cluster. However
//! many there are, a scrape reads a bounded number of rows and entries: where there are more consumers, each goes on
//! where the last one stopped, and the worst of a whole round are shown until the next one is complete.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::OnceLock;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::Mutex;
use unibus_machine::is_ephemeral;
use unibus_proto::id::{GroupId, RoomId};
use unibus_proto::row::RoomRow;
use unibus_proto::subject::SubjectFilter;
use unibus_proto::v1::Consumer;
use unibus_raft_store::Group;
use unibus_raft_store::env::{Env, Instant, now, timeout};

use super::Service;
use super::rooms::consumers::{ToDo, is_message};

/// Maximum number of consumers that are reported for their backlogs, and again for their losses.
const CONSUMERS_SHOWN: usize = 100;
/// Most rooms that are reported.
const ROOMS_SHOWN: usize = 100;
/// Consumers read at a time: `apply` waits meanwhile.
const PAGE: usize = 100;
/// Most pages that one scrape reads in a shard.
const PAGES: usize = 10;
/// Most subjects that one scrape examines for a filter.
const SUBJECTS_LOOKED_AT: usize = 20_000;
/// Most entries at the end of a room that are searched for its last message; the others are changes of the roster.
const TAIL: u64 = 32;
/// Time for reading entries from the segments, which may be under repair.
const PATIENCE: Duration = Duration::from_secs(2);

/// Figures of the shards that this node leads.
#[derive(Clone, Debug, Default)]
pub struct Figures {
    /// The consumers with the largest backlogs, the worst first.
    pub consumers: Vec<ConsumerFigures>,
    /// The rooms that are watched.
    pub rooms: Vec<RoomFigures>,
    /// Each filter of watched rooms, with the number of rooms that it selects in the whole cluster.
    pub filters: Vec<(SubjectFilter, u64)>,
}

/// A consumer.
#[derive(Clone, Debug)]
pub struct ConsumerFigures {
    /// The consumer, as lists show it.
    pub consumer: Consumer,
    /// Time since its oldest entry that is not done was stored; 0 if all are done, `None` if the entry could not be
    /// read.
    pub oldest_ms: Option<u64>,
}

/// A watched room.
#[derive(Clone, Debug)]
pub struct RoomFigures {
    /// Its subject.
    pub subject: String,
    /// Time since its last message, or since the room was made.
    pub silent_ms: u64,
}

/// State that one scrape leaves for the next.
#[derive(Default)]
pub(super) struct Watched {
    filters: OnceLock<Vec<SubjectFilter>>,
    seen: Mutex<Seen>,
}

#[derive(Default)]
struct Seen {
    /// The shards that this node leads.
    rounds: BTreeMap<GroupId, Round>,
    /// Log times of the entries for which consumers were reported.
    times: BTreeMap<(RoomId, u64), u64>,
}

/// The way through the consumers of a shard.
#[derive(Default)]
struct Round {
    /// The last consumer that was read, unless the next round begins.
    read_to: Option<Bytes>,
    /// The worst of this round so far.
    worst: Vec<ToDo>,
    /// The worst of the last complete round.
    complete: Vec<ToDo>,
}

/// Keeps the largest backlogs, and as many of the latest losses: retention shrinks a backlog by deleting it.
fn keep_worst(found: &mut Vec<ToDo>) {
    found.sort_by_key(|todo| Reverse(todo.count()));
    let mut others = found.split_off(found.len().min(CONSUMERS_SHOWN));
    others.retain(|todo| todo.consumer.missed_ms > 0);
    others.sort_by_key(|todo| Reverse(todo.consumer.missed_ms));
    found.extend(others.into_iter().take(CONSUMERS_SHOWN));
}

impl<E: Env> Service<E> {
    /// Sets the rooms whose silence is reported; only the first call counts.
    pub fn set_watched_rooms(&self, filters: Vec<SubjectFilter>) {
        drop(self.inner.watched.filters.set(filters));
    }

    /// Takes the figures. Concurrent calls wait for each other.
    pub async fn figures(&self) -> Figures {
        let mut seen = self.inner.watched.seen.lock().await;
        let ends = now::<E>() + PATIENCE;
        let (mut consumers, mut times) = (Vec::new(), BTreeMap::new());
        for mut todo in self.worst_consumers(&mut seen.rounds) {
            self.skip_to_job(&mut todo);
            let oldest = (todo.room, todo.left.start);
            let at_ms = match seen.times.get(&oldest) {
                Some(known) => Some(Some(*known)),
                None => {
                    let patience = ends.saturating_duration_since(now::<E>());
                    timeout::<E, _>(patience, self.first_message_ms(&mut todo)).await.and_then(Result::ok)
                }
            };
            times.extend(at_ms.flatten().map(|at_ms| (oldest, at_ms)));
            let age = |at_ms| self.shards().log_time_now(todo.shard).saturating_sub(at_ms);
            let oldest_ms = at_ms.map(|at_ms| at_ms.map_or(0, age));
            consumers.push(ConsumerFigures { consumer: todo.consumer, oldest_ms });
        }
        seen.times = times;
        let (rooms, filters) = timeout::<E, _>(PATIENCE, self.watched_rooms()).await.unwrap_or_default();
        Figures { consumers, rooms, filters }
    }

    /// The consumers with the most to do in the shards that this node leads, the worst first.
    fn worst_consumers(&self, rounds: &mut BTreeMap<GroupId, Round>) -> Vec<ToDo> {
        let mut before = std::mem::take(rounds);
        for (shard, replica) in self.led_shards() {
            let mut round = before.remove(&shard).unwrap_or_default();
            for _ in 0..PAGES {
                let (page, read_to) = replica.view(|machine| {
                    let (page, read_to) = machine.consumer_page(round.read_to.as_ref(), PAGE);
                    let found = |(room, consumer): (RoomId, Consumer)| {
                        Some(ToDo::of(shard, room, &machine.room(room)?, consumer))
                    };
                    (page.into_iter().filter_map(found).collect::<Vec<_>>(), read_to)
                });
                round.read_to = read_to;
                round.worst.extend(page);
                keep_worst(&mut round.worst);
                if round.read_to.is_none() {
                    round.complete = std::mem::take(&mut round.worst);
                    break;
                }
            }
            rounds.insert(shard, round);
        }
        let mut worst = rounds.values().flat_map(|round| round.complete.iter().cloned()).collect();
        keep_worst(&mut worst);
        worst
    }

    fn led_shards(&self) -> impl Iterator<Item = (GroupId, &Group<E>)> {
        let shards = self.shards().ids().filter(|group| !group.is_meta());
        let replicas = shards.filter_map(|shard| Some((shard, self.shards().group(shard).ok()?)));
        replicas.filter(|(_, replica)| self.leader_heard(replica) == Some(self.node()))
    }

    async fn watched_rooms(&self) -> (Vec<RoomFigures>, Vec<(SubjectFilter, u64)>) {
        let (mut rooms, mut filters) = (BTreeMap::new(), Vec::new());
        for filter in self.inner.watched.filters.get().into_iter().flatten() {
            let stored: Vec<_> =
                self.selected_by(filter).into_iter().filter_map(|room| self.stored_room(room)).collect();
            filters.push((filter.clone(), stored.len() as u64));
            rooms.extend(stored.into_iter().map(|(shard, room, row)| (room, (shard, row))));
        }
        let mut figures = Vec::new();
        for (shard, replica) in self.led_shards() {
            for (room, (_, row)) in rooms.iter().filter(|(_, (of, _))| *of == shard).take(ROOMS_SHOWN) {
                let at_ms = self.last_message_ms(replica, *room, row).await;
                let silent_ms = self.shards().log_time_now(shard).saturating_sub(at_ms);
                figures.push(RoomFigures { subject: row.subject.clone(), silent_ms });
            }
        }
        figures.truncate(ROOMS_SHOWN);
        (figures, filters)
    }

    fn selected_by(&self, filter: &SubjectFilter) -> Vec<RoomId> {
        if let Some(subject) = filter.as_subject() {
            return self.shards().meta().view(|machine| machine.room_of(&subject)).into_iter().collect();
        }
        let examined = self.subjects_below(filter).take(SUBJECTS_LOOKED_AT);
        examined.filter(|(subject, _)| filter.matches(subject)).map(|(_, room)| room).take(ROOMS_SHOWN).collect()
    }

    /// A room with its shard, unless it is ephemeral and stores no messages.
    fn stored_room(&self, room: RoomId) -> Option<(GroupId, RoomId, RoomRow)> {
        let shard = GroupId(self.shards().meta().view(|machine| machine.directory(room))?.shard);
        let row = self.shards().group(shard).ok()?.view(|machine| machine.room(room))?;
        (!is_ephemeral(&row)).then_some((shard, room, row))
    }

    /// Log time of a room's last message. If the end of its timeline has none, the time of the first entry there, or of
    /// the room's creation: the last message is at least as old.
    async fn last_message_ms(&self, replica: &Group<E>, room: RoomId, row: &RoomRow) -> u64 {
        let mut last_ms = row.created_ms;
        for sequence in (row.floor..row.next_sequence).rev().take(TAIL as usize) {
            let Ok(read) = self.read_timeline(replica.id(), room, sequence, 1, 1).await else { break };
            let Some(entry) = read.first() else { break };
            last_ms = entry.at_ms;
            if is_message(entry).unwrap_or(true) {
                break;
            }
        }
        last_ms
    }
}
