//! Builds pages from subscriptions, for nodes of version 0.2 and earlier, which cannot find pages themselves.

use bytes::Bytes;
use unibus_proto::position::Sequence;
use unibus_proto::v1::Room;

use super::{PageQuery, PageStart, StoredPage};
use crate::read::subscription::malformed_error;
use crate::{Client, Error, ErrorCode, Item, Platform, RoomKey, Start};

/// Minimum and maximum number of entries that a backward page reads at a time. All of them are downloaded, even those
/// that do not fit on the page.
const BACKWARD_ENTRIES_MIN: u64 = 16;
const BACKWARD_ENTRIES_MAX: u64 = 256;

impl<P: Platform> Client<P> {
    /// Reads a part of a page like [`scan`](Self::scan), but through a subscription.
    pub(super) async fn scan_by_subscription(&self, room: &RoomKey, query: PageQuery) -> Result<StoredPage, Error> {
        let room = self.room(room.clone()).await?;
        if let Some(position) = query.start.position() {
            self.check_position(&room, position.previous()).await?;
        }
        let boundary = match query.start.unchecked() {
            Start::Sequence(sequence) if matches!(query.start, PageStart::FromKept(_)) => {
                sequence.max(Sequence(room.floor))
            }
            Start::Sequence(sequence) => sequence,
            Start::Earliest => Sequence(room.floor),
            Start::Latest | Start::TimeMs(_) => Sequence(room.head.saturating_add(1)),
        };
        let is_backward = query.start.is_backward();
        let at_end = room.policy.is_none_or(|policy| !policy.persist) || (is_backward && boundary.0 <= room.floor);
        // A start outside the room is left to the node, which refuses it.
        if at_end || (query.count == 0 && (room.floor..=room.head.saturating_add(1)).contains(&boundary.0)) {
            return Ok(StoredPage { at_end, ..StoredPage::empty(room, boundary)? });
        }

        let window =
            query.count.clamp(BACKWARD_ENTRIES_MIN, if query.count_only { u64::MAX } else { BACKWARD_ENTRIES_MAX });
        let start = match boundary.0.saturating_sub(window) {
            _ if !is_backward => query.start.unchecked(),
            first if first > room.floor => Start::Sequence(Sequence(first)),
            _ => Start::Earliest,
        };
        let may_skip = is_backward || matches!(query.start, PageStart::FromKept(_));
        match self.read_page_from_subscription(&room, query, start, boundary).await {
            Err(Error { code: ErrorCode::OutOfRange, range: Some((floor, _)), .. })
                if may_skip && matches!(start, Start::Sequence(first) if first.0 < floor) =>
            {
                self.read_page_from_subscription(&room, query, Start::Earliest, boundary).await
            }
            page => page,
        }
    }

    /// Reads a page of messages through a subscription that begins at `start`. A forward query reads until the page is
    /// full, and a backward query reads up to the sequence `boundary`.
    async fn read_page_from_subscription(
        &self,
        room: &Room,
        query: PageQuery,
        start: Start,
        boundary: Sequence,
    ) -> Result<StoredPage, Error> {
        let is_backward = query.start.is_backward();
        let mut page = StoredPage::empty(room.clone(), boundary)?;
        let mut demand = query.count;
        if is_backward {
            page.first.sequence = if let Start::Sequence(first) = start { first } else { Sequence(room.floor) };
            page.at_end = start == Start::Earliest;
            demand = boundary.0.saturating_sub(page.first.sequence.0).saturating_add(1);
        }

        let filter = room.subject.parse().map_err(malformed_error)?;
        let mut items = self.subscribe_to_page(&filter, start, demand as usize).await?;
        while is_backward || !page.is_full(query) {
            let Some(mut item) = items.next().await.transpose()? else {
                page.at_end |= !is_backward;
                break;
            };
            let (room_id, sequence) = match &item {
                Item::Message(message) => (message.room_id, message.sequence),
                Item::Roster(change) => (change.room_id, change.sequence),
                Item::CaughtUp => continue,
            };
            if room_id != page.first.room_id {
                let message =
                    format!("room {}: it was removed during the read, and another has its subject", room.subject);
                return Err(Error::new(ErrorCode::RoomClosed, message));
            }
            if is_backward && sequence >= boundary {
                break;
            }
            if let (Item::Message(message), true) = (&mut item, query.count_only) {
                message.body = Bytes::new();
            }
            page.first.sequence = page.first.sequence.min(sequence);
            page.push(item);
            page.trim_to_limits(query);
        }

        if !is_backward {
            page.next = items.positions().remove(&page.first.room_id).unwrap_or(page.next);
        }
        Ok(page)
    }
}
