//! Computes metrics for each scrape of `/metrics`: the largest backlogs of consumers, and the time since the last
//! message in the rooms that `node.toml` names.
//!
//! The leader of a shard reports its rooms and consumers, so that each of them has one series in the cluster. A scrape
//! reads a bounded number of rows and entries. If there are more consumers, each scrape continues where the last one
//! stopped, and the worst consumers of a complete pass are shown until the next pass is complete.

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
use super::rooms::consumers::{ConsumerBacklog, is_job};

/// `/metrics` reports at most this many consumers with the largest backlogs. It also reports up to this many consumers
/// whose jobs were deleted before they were finished.
const REPORTED_CONSUMERS_MAX: usize = 100;
/// Maximum number of watched rooms that a scrape reports.
const REPORTED_ROOMS_MAX: usize = 100;
/// Number of consumers that are read in one page. The state machine cannot apply entries during such a read.
const SCAN_BATCH_SIZE: usize = 100;
/// Maximum number of pages of consumers that one scrape reads in a shard.
const BATCHES_PER_SCRAPE_MAX: usize = 10;
/// Maximum number of room names that one scrape of `/metrics` examines to find the rooms that match a filter.
const SCANNED_SUBJECTS_MAX: usize = 20_000;
/// Maximum number of entries at the end of a room that are searched for its last message, skipping other entries such
/// as roster changes.
const LAST_MESSAGE_SCAN_ENTRIES_MAX: u64 = 32;
/// Timeout for reading entries from the segments, which may be under repair.
const READ_TIMEOUT: Duration = Duration::from_secs(2);

/// Metrics about the consumers and watched rooms in the shards that this node leads.
#[derive(Clone, Debug, Default)]
pub struct Figures {
    /// The consumers with the largest backlogs, the worst first.
    pub consumers: Vec<ConsumerFigures>,
    /// The metrics of the rooms that the node's configuration lists for monitoring.
    pub rooms: Vec<RoomFigures>,
    /// Each filter of watched rooms, with the number of rooms that it selects in the whole cluster.
    pub filters: Vec<(SubjectFilter, u64)>,
}

/// The metrics of one consumer.
#[derive(Clone, Debug)]
pub struct ConsumerFigures {
    /// The consumer's settings and counts, as a listing of consumers returns them.
    pub consumer: Consumer,
    /// Age of the consumer's oldest unfinished entry in milliseconds; 0 if all are finished, and `None` if the entry
    /// could not be read.
    pub oldest_ms: Option<u64>,
}

/// The metrics of one room that the node's configuration lists for monitoring.
#[derive(Clone, Debug)]
pub struct RoomFigures {
    /// The room's subject.
    pub subject: String,
    /// Milliseconds since the room's last message, or since its creation if it has none.
    pub silent_ms: u64,
}

/// The filters of the watched rooms, and the state that one scrape of `/metrics` leaves for the next.
#[derive(Default)]
pub(super) struct ScrapeState {
    filters: OnceLock<Vec<SubjectFilter>>,
    cache: Mutex<ScrapeCache>,
}

#[derive(Default)]
struct ScrapeCache {
    /// The progress of the scan through the consumers, for each shard that this node leads.
    scans: BTreeMap<GroupId, ConsumerScan>,
    /// Cached timestamps, in Unix milliseconds, of the oldest unfinished job of each reported consumer, by room and
    /// sequence.
    oldest_entry_times: BTreeMap<(RoomId, u64), u64>,
}

/// A scan through all consumers of a shard, which may take several scrapes.
#[derive(Default)]
struct ConsumerScan {
    /// The key of the last consumer that was read; `None` at the start of a pass.
    cursor: Option<Bytes>,
    /// The consumers that the running scan has selected so far: those with the largest backlogs, and those that most
    /// recently lost unfinished jobs to deletion.
    worst_of_this_pass: Vec<ConsumerBacklog>,
    /// The consumers that the last complete scan has selected: those with the largest backlogs, and those that most
    /// recently lost unfinished jobs to deletion.
    worst_of_last_pass: Vec<ConsumerBacklog>,
}

/// Reduces `found` to the consumers with the largest backlogs, plus equally many that most recently lost unfinished
/// jobs to deletion. The second kind needs its own places, because deleting jobs shrinks a backlog.
fn keep_worst_consumers(found: &mut Vec<ConsumerBacklog>) {
    found.sort_by_key(|todo| Reverse(todo.count()));
    let mut others = found.split_off(found.len().min(REPORTED_CONSUMERS_MAX));
    others.retain(|todo| todo.consumer.missed_ms > 0);
    others.sort_by_key(|todo| Reverse(todo.consumer.missed_ms));
    found.extend(others.into_iter().take(REPORTED_CONSUMERS_MAX));
}

impl<E: Env> Service<E> {
    /// Sets the filters of the rooms for which `/metrics` reports the time since the last message. Later calls are
    /// ignored.
    pub fn set_watched_rooms(&self, filters: Vec<SubjectFilter>) {
        drop(self.inner.scrape_state.filters.set(filters));
    }

    /// Computes the metrics of consumers and watched rooms for one scrape. Concurrent calls wait for each other.
    pub async fn figures(&self) -> Figures {
        let mut cache = self.inner.scrape_state.cache.lock().await;
        let ends = now::<E>() + READ_TIMEOUT;
        let (mut consumers, mut oldest_entry_times) = (Vec::new(), BTreeMap::new());
        for mut todo in self.worst_consumers(&mut cache.scans) {
            self.skip_leading_non_jobs(&mut todo);
            let oldest = (todo.room, todo.unfinished.start);
            let at_ms = match cache.oldest_entry_times.get(&oldest) {
                Some(known) => Some(Some(*known)),
                None => {
                    let patience = ends.saturating_duration_since(now::<E>());
                    timeout::<E, _>(patience, self.oldest_unfinished_job_ms(&mut todo)).await.and_then(Result::ok)
                }
            };
            oldest_entry_times.extend(at_ms.flatten().map(|at_ms| (oldest, at_ms)));
            let age = |at_ms| self.shards().log_time_now(todo.shard).saturating_sub(at_ms);
            let oldest_ms = at_ms.map(|at_ms| at_ms.map_or(0, age));
            consumers.push(ConsumerFigures { consumer: todo.consumer, oldest_ms });
        }
        cache.oldest_entry_times = oldest_entry_times;
        let (rooms, filters) = timeout::<E, _>(READ_TIMEOUT, self.watched_room_figures()).await.unwrap_or_default();
        Figures { consumers, rooms, filters }
    }

    /// Returns the consumers that `/metrics` reports for the shards that this node leads, the worst first: those with
    /// the largest backlogs, and those that most recently lost unfinished jobs to deletion.
    fn worst_consumers(&self, scans: &mut BTreeMap<GroupId, ConsumerScan>) -> Vec<ConsumerBacklog> {
        let mut before = std::mem::take(scans);
        for (shard, replica) in self.led_shards() {
            let mut round = before.remove(&shard).unwrap_or_default();
            for _ in 0..BATCHES_PER_SCRAPE_MAX {
                let (page, cursor) = replica.view(|machine| {
                    let (page, cursor) = machine.consumer_page(round.cursor.as_ref(), SCAN_BATCH_SIZE);
                    let found = |(room, consumer): (RoomId, Consumer)| {
                        Some(ConsumerBacklog::of(shard, room, &machine.room(room)?, consumer))
                    };
                    (page.into_iter().filter_map(found).collect::<Vec<_>>(), cursor)
                });
                round.cursor = cursor;
                round.worst_of_this_pass.extend(page);
                keep_worst_consumers(&mut round.worst_of_this_pass);
                if round.cursor.is_none() {
                    round.worst_of_last_pass = std::mem::take(&mut round.worst_of_this_pass);
                    break;
                }
            }
            scans.insert(shard, round);
        }
        let mut worst = scans.values().flat_map(|round| round.worst_of_last_pass.iter().cloned()).collect();
        keep_worst_consumers(&mut worst);
        worst
    }

    fn led_shards(&self) -> impl Iterator<Item = (GroupId, &Group<E>)> {
        let shards = self.shards().ids().filter(|group| !group.is_meta());
        let replicas = shards.filter_map(|shard| Some((shard, self.shards().group(shard).ok()?)));
        replicas.filter(|(_, replica)| self.working_leader(replica) == Some(self.node()))
    }

    async fn watched_room_figures(&self) -> (Vec<RoomFigures>, Vec<(SubjectFilter, u64)>) {
        let (mut rooms, mut filters) = (BTreeMap::new(), Vec::new());
        for filter in self.inner.scrape_state.filters.get().into_iter().flatten() {
            let stored: Vec<_> =
                self.rooms_matching(filter).into_iter().filter_map(|room| self.stored_room(room)).collect();
            filters.push((filter.clone(), stored.len() as u64));
            rooms.extend(stored.into_iter().map(|(shard, room, row)| (room, (shard, row))));
        }
        let mut figures = Vec::new();
        for (shard, replica) in self.led_shards() {
            for (room, (_, row)) in rooms.iter().filter(|(_, (of, _))| *of == shard).take(REPORTED_ROOMS_MAX) {
                let at_ms = self.last_message_ms(replica, *room, row).await;
                let silent_ms = self.shards().log_time_now(shard).saturating_sub(at_ms);
                figures.push(RoomFigures { subject: row.subject.clone(), silent_ms });
            }
        }
        figures.truncate(REPORTED_ROOMS_MAX);
        (figures, filters)
    }

    fn rooms_matching(&self, filter: &SubjectFilter) -> Vec<RoomId> {
        if let Some(subject) = filter.as_subject() {
            return self.shards().meta().view(|machine| machine.room_of(&subject)).into_iter().collect();
        }
        let examined = self.subjects_with_prefix(filter).take(SCANNED_SUBJECTS_MAX);
        examined.filter(|(subject, _)| filter.matches(subject)).map(|(_, room)| room).take(REPORTED_ROOMS_MAX).collect()
    }

    /// Returns a room's shard, id and row; `None` if the room is unknown, or is ephemeral and so stores no messages.
    fn stored_room(&self, room: RoomId) -> Option<(GroupId, RoomId, RoomRow)> {
        let shard = GroupId(self.shards().meta().view(|machine| machine.directory(room))?.shard);
        let row = self.shards().group(shard).ok()?.view(|machine| machine.room(room))?;
        (!is_ephemeral(&row)).then_some((shard, room, row))
    }

    /// Returns the timestamp of a room's last message, in Unix milliseconds. Only the last few entries are examined. If
    /// none is a message, returns an upper bound instead: the time of the oldest examined entry, or else of the room's
    /// creation.
    async fn last_message_ms(&self, replica: &Group<E>, room: RoomId, row: &RoomRow) -> u64 {
        let mut last_ms = row.created_ms;
        for sequence in (row.floor..row.next_sequence).rev().take(LAST_MESSAGE_SCAN_ENTRIES_MAX as usize) {
            let Ok(read) = self.read_timeline(replica.id(), room, sequence, 1, 1).await else { break };
            let Some(entry) = read.first() else { break };
            last_ms = entry.at_ms;
            if is_job(entry).unwrap_or(true) {
                break;
            }
        }
        last_ms
    }
}
