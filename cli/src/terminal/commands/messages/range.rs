//! Resolves the options of `sub` that select which of a room's messages to show.

use std::collections::BTreeMap;
use std::time::Duration;

use unibus_client::{Client, Messages, Start};
use unibus_proto::id::RoomId;
use unibus_proto::subject::SubjectFilter;
use unibus_proto::v1::RoomRole;

use crate::base::exit::{Failure, Result};
use crate::base::output::Output;
use crate::base::parse::StartAt;
use crate::base::time::{Disambiguation, Moment, rfc3339};
use crate::base::warning::WarningCode;
use crate::terminal::args::SubArgs;

/// Maximum time by which the timestamps of messages are expected to lag behind a node's clock. `--until` waits this
/// much longer.
const LOG_TIME_LAG_MAX: Duration = Duration::from_secs(1);

/// The range of messages that `sub` shows.
pub struct MessageRange {
    /// Where to start in each room, unless `--last` or a position is given.
    pub start: Start,
    /// Whether to stop at the newest message that is already stored, instead of waiting for new ones.
    pub until_end: bool,
    /// If set, messages stored at this time or later are omitted. In milliseconds since the Unix epoch.
    pub until_ms: Option<u64>,
    /// If set, the command runs this long, and then ends once it has printed its [`Backlog`].
    pub stop_after: Option<Duration>,
}

impl MessageRange {
    /// Resolves the arguments of `sub` to a range. Relative times count from a node's clock, because this machine's
    /// clock may be wrong.
    pub async fn of(args: &SubArgs, client: &Client, out: Output) -> Result<Self> {
        let start = args.from.map_or(Start::Latest, StartAt::unchecked);
        let until_end = args.until_end || args.source.backup.is_some();
        let mut range = Self { start, until_end, until_ms: None, stop_after: None };
        if args.since.is_none() && args.until.is_none() {
            return Ok(range);
        }
        let now_ms = client.node_time_ms().await?;
        let resolve = |option: &str, moment: Moment, twice| {
            let (ms, note) =
                moment.resolve(now_ms, twice).map_err(|error| Failure::usage(format!("{option}: {error}")))?;
            out.warn_or_refuse(note.map(|note| WarningCode::TimeAmbiguous.with(format!("{option}: {note}"))))?;
            Ok::<_, Failure>(ms)
        };
        if let Some(since) = args.since {
            let ms = resolve("--since", since, Disambiguation::First)?;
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
            let ms = resolve("--until", until, Disambiguation::Second)?;
            range.until_ms = Some(ms);
            range.until_end |= ms <= now_ms;
            range.stop_after = (!range.until_end).then(|| Duration::from_millis(ms - now_ms) + LOG_TIME_LAG_MAX);
        }
        Ok(range)
    }
}

/// The entries that a live subscription must still deliver after the time of `--until` has passed.
#[derive(Default)]
pub struct Backlog {
    /// The last sequence to deliver in each stored room. `None` until the first update.
    heads: Option<BTreeMap<RoomId, u64>>,
}

impl Backlog {
    /// Looks up the rooms that `filter` selects. The first call fixes the end of each room. Later calls give up the
    /// entries that can no longer be read, for example because their room was removed.
    pub async fn update(&mut self, client: &Client, filter: &SubjectFilter) -> Result<()> {
        let rooms = match filter.as_subject() {
            Some(subject) => vec![client.room(subject).await?],
            None => {
                // The list also has rooms to which the caller may only publish.
                let listed = client.list_rooms(Some(filter)).await?;
                listed.into_iter().filter(|room| room.own_role() != RoomRole::Unspecified).collect()
            }
        };

        let mut heads = BTreeMap::new();
        for room in rooms {
            let Ok(id) = RoomId::from_bytes(&room.room_id) else { continue };
            let head = match &self.heads {
                Some(earlier) => earlier.get(&id).map_or(0, |head| room.head.min(*head)),
                None => room.head,
            };
            if head > 0 && room.head >= room.floor && room.policy.is_none_or(|policy| policy.persist) {
                heads.insert(id, head);
            }
        }
        self.heads = Some(heads);
        Ok(())
    }

    /// Gives up the rooms in which the idle subscription `messages` has no position. The user got access to such a room
    /// after the subscription began, and all its entries lie before the start.
    pub fn skip_rooms_without_position(&mut self, messages: &Messages) {
        if let Some(heads) = &mut self.heads
            && !messages.is_decrypting()
        {
            heads.retain(|room, _| messages.position(*room).is_some());
        }
    }

    /// Returns whether `messages` has returned the whole backlog. The result is false before the first update.
    pub fn is_delivered_by(&self, messages: &Messages) -> bool {
        let Some(heads) = &self.heads else { return false };
        heads.iter().all(|(room, head)| messages.position(*room).is_some_and(|next| next.0 > *head))
    }
}
