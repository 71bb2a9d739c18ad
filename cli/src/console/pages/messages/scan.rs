//! Reads the stored messages of a room in slices that are bounded in time and memory. Nothing is written or indexed.

use std::time::{Duration, Instant};

use maud::Markup;
use unibus_client::e2e::Opened;
use unibus_client::{PageStart, Start, Unibus};

use super::ViewedRoom;
use crate::base::exit::Result;
use crate::session::During;

/// Maximum number of rows on a page.
pub const ROWS_MAX: usize = 50;
/// Time limit for scanning a room during one page request. A search then returns the rows that it has found so far, so
/// that the user sees progress.
const SCAN_TIME_LIMIT: Duration = Duration::from_secs(1);
/// Maximum number of messages that a search fetches from the cluster at a time. Larger batches would not be noticeably
/// faster.
const READ_BATCH_MAX: usize = 4_096;

/// The table rows for the messages whose sequences lie in `from..to`.
pub struct ScannedRange {
    /// The rendered messages, newest first.
    pub rows: Vec<Markup>,
    pub from: u64,
    pub to: u64,
    /// Whether the room has entries before `from`.
    pub has_older: bool,
    /// Number of messages among these sequences that this device cannot read.
    pub unreadable: u64,
}

/// Reads one page of messages backwards, from the sequence `before` or from the room's end. Messages for which `render`
/// returns `None` are left out. Stops early at [`SCAN_TIME_LIMIT`].
pub async fn read_backwards(
    bus: &Unibus,
    room: &ViewedRoom,
    before: Option<u64>,
    render: impl Fn(&Opened) -> Option<Markup>,
) -> Result<ScannedRange> {
    let step = format!("read {}", room.subject);
    let reader = bus.reader();
    let to = before.unwrap_or(u64::MAX).min(room.info.head + 1);
    let mut slice = ScannedRange { rows: Vec::new(), from: to, to, has_older: true, unreadable: 0 };
    let mut start = PageStart::Before(to.into());
    // Reading one more message than a page holds shows whether there are older ones.
    let mut count = ROWS_MAX + 1;
    let begun = Instant::now();

    while slice.has_older && slice.rows.len() < ROWS_MAX && begun.elapsed() < SCAN_TIME_LIMIT {
        let page = reader.page(room.subject.as_str(), start, count).await.during(&step)?;
        for opened in page.messages.iter().rev() {
            if slice.rows.len() == ROWS_MAX {
                return Ok(slice);
            }
            slice.rows.extend(render(opened));
            slice.unreadable += u64::from(opened.refusal.is_some());
            slice.from = opened.message.sequence.0;
        }
        // Sequence 0 is the room's creation.
        slice.from = page.first.sequence.0.max(1).min(to);
        slice.has_older = !page.at_end && slice.from > 1;
        start = page.earlier();
        count = (count * 4).min(READ_BATCH_MAX);
    }
    Ok(slice)
}

/// Reads and renders one page of messages, beginning at `start`.
pub async fn read_forwards(
    bus: &Unibus,
    room: &ViewedRoom,
    start: Start,
    render: impl Fn(&Opened) -> Markup,
) -> Result<ScannedRange> {
    let reader = bus.reader();
    let end = room.info.head + 1;
    let is_earliest = start == Start::Earliest;
    let mut slice = ScannedRange { rows: Vec::new(), from: end, to: end, has_older: false, unreadable: 0 };
    let mut start = PageStart::From(start);
    while slice.rows.len() < ROWS_MAX {
        let page = reader.page(room.subject.as_str(), start, ROWS_MAX - slice.rows.len()).await;
        let page = page.during(format!("read {}", room.subject))?;
        let Some(first) = page.messages.first() else {
            slice.to = slice.to.max(end);
            break;
        };
        if slice.rows.is_empty() {
            slice.from = first.message.sequence.0;
        }
        slice.rows.extend(page.messages.iter().map(&render));
        slice.unreadable += page.messages.iter().filter(|opened| opened.refusal.is_some()).count() as u64;
        slice.to = page.next.0;
        start = page.later();
    }

    slice.rows.reverse();
    Ok(ScannedRange { has_older: !is_earliest && slice.from > room.info.floor.max(1), ..slice })
}
