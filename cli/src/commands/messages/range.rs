//! The part of a timeline that the options of `sub` select.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use jiff::tz::TimeZone;
use unibus_client::{Client, Item, Start, SubscribeOptions};
use unibus_proto::id::RoomId;
use unibus_proto::position::Sequence;
use unibus_proto::subject::SubjectFilter;
use unibus_proto::v1::Room;

use crate::args::SubArgs;
use crate::exit::{Failure, Result};
use crate::output::Output;
use crate::parse::StartAt;
use crate::time::{Moment, Twice, rfc3339};

/// Largest lag of the log time behind the clock of a node.
const CLOCKS_APART: Duration = Duration::from_secs(1);

/// The part of a timeline to show.
pub struct Range {
    /// Start in rooms without a position in `resume`.
    pub start: Start,
    /// Start positions of single rooms.
    pub resume: BTreeMap<RoomId, Sequence>,
    /// Ends at the newest message that is stored now.
    pub until_end: bool,
    /// Omits messages that were stored at this log time or later.
    pub until_ms: Option<u64>,
    /// Ends after this time.
    pub ends: Option<Duration>,
}

impl Range {
    /// The range that the arguments select. Times are relative to the clock of a node, as that of this machine may be
    /// wrong.
    pub async fn of(args: &SubArgs, client: &Client, out: Output) -> Result<Self> {
        let start = args.from.map_or(Start::Latest, start_at);
        let mut range = Self { start, resume: BTreeMap::new(), until_end: args.until_end, until_ms: None, ends: None };
        if let Some(count) = args.last {
            (range.start, range.resume) = last(client, &args.filter, count).await?;
        }
        if args.since.is_none() && args.until.is_none() {
            return Ok(range);
        }
        let now_ms = client.node_time_ms().await?;
        let resolve = |option: &str, moment: Moment, twice| {
            let (ms, note) = moment
                .resolve(now_ms, &TimeZone::system(), twice)
                .map_err(|error| Failure::usage(format!("{option}: {error}")))?;
            note.into_iter().for_each(|note| out.hint(format!("{option}: {note}")));
            Ok::<_, Failure>(ms)
        };
        if let Some(since) = args.since {
            let ms = resolve("--since", since, Twice::First)?;
            if ms > now_ms {
                let (found, now) = (rfc3339(ms), rfc3339(now_ms));
                let message = format!(
                    "--since: {found} is in the future; expected a time before {now}, which is the current time on \
                     the cluster's nodes"
                );
                return Err(
                    Failure::usage(message).remedy("for a time on the previous day, write it like 'yesterday 14:00'")
                );
            }
            range.start = Start::TimeMs(ms);
        }
        if let Some(until) = args.until {
            let ms = resolve("--until", until, Twice::Second)?;
            range.until_ms = Some(ms);
            range.until_end |= ms <= now_ms;
            range.ends = ms.checked_sub(now_ms).map(|left| Duration::from_millis(left) + CLOCKS_APART);
        }
        Ok(range)
    }
}

/// The position that an option names.
pub fn start_at(from: StartAt) -> Start {
    from.into()
}

/// The start of the last `count` messages of each room.
async fn last(client: &Client, filter: &SubjectFilter, count: u64) -> Result<(Start, BTreeMap<RoomId, Sequence>)> {
    let rooms = match filter.as_subject() {
        Some(subject) => vec![client.room(subject).await?],
        None => client.list_rooms(Some(filter)).await?,
    };
    let mut places = BTreeMap::new();
    for room in rooms.iter().filter(|room| room.policy.is_some_and(|policy| policy.persist)) {
        let id =
            RoomId::from_bytes(&room.room_id).map_err(|error| Failure::local(format!("{}: {error}", room.subject)))?;
        let first = last_of(client, room, count).await?;
        // Unlike a sequence, this start holds while retention moves.
        if first.0 == room.floor && filter.as_subject().is_some() {
            return Ok((Start::Earliest, places));
        }
        places.insert(id, first);
    }
    Ok((Start::Latest, places))
}

/// The start of the last `count` messages of a room.
async fn last_of(client: &Client, room: &Room, count: u64) -> Result<Sequence> {
    let last = newest(client, room, count).await?;
    let first = last.front().filter(|_| last.len() as u64 == count);
    Ok(first.map_or(Sequence(room.floor), |(sequence, _)| *sequence))
}

/// Sequence and time of the last `count` messages of a room, or of all if there are fewer. Other entries lie between
/// them, so the search goes back in growing steps.
pub async fn newest(client: &Client, room: &Room, count: u64) -> Result<VecDeque<(Sequence, u64)>> {
    let subject = room.subject.parse().map_err(|error| Failure::local(format!("{}: {error}", room.subject)))?;
    let mut span = count;
    loop {
        let from = (room.head + 1).saturating_sub(span).max(room.floor);
        let options = SubscribeOptions { until_end: true, ..SubscribeOptions::default() };
        let start = if from == room.floor { Start::Earliest } else { Start::Sequence(Sequence(from)) };
        let mut found = client.subscribe(&subject, start, options).await?;
        let mut last = VecDeque::new();
        while let Some(item) = found.next().await {
            if let Item::Message(message) = item? {
                last.push_back((message.sequence, message.time_ms));
                if last.len() as u64 > count {
                    last.pop_front();
                }
            }
        }
        if last.len() as u64 == count || from == room.floor {
            return Ok(last);
        }
        span = span.saturating_mul(4);
    }
}
