//! Reads the stored messages of a room in slices that are bounded in time and memory. Nothing is written or indexed.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use maud::Markup;
use unibus_client::e2e::Opened;
use unibus_client::{ErrorCode, Start, Unibus};
use unibus_proto::position::Sequence;

use super::OpenRoom;
use crate::exit::Result;
use crate::session::During;

/// Maximum number of rows on a page.
pub const ROWS_MAX: usize = 50;
/// Time after which a slice ends with the rows that it has, so that a search shows its progress.
const SLICE_TIME: Duration = Duration::from_secs(1);
/// Number of sequences in the first window: a page of messages, with some other entries between them.
const FIRST_WINDOW: u64 = 64;
/// Maximum number of sequences in a window, beyond which the round trips of a window no longer matter.
const WINDOW_MAX: u64 = 8_192;

/// The rows of the sequences from `from` up to, but not including, `to`.
pub struct Slice {
    /// Newest first.
    pub rows: Vec<Markup>,
    pub from: u64,
    pub to: u64,
    /// The room has entries before `from`.
    pub has_older: bool,
    /// Number of messages among these sequences that this device cannot read.
    pub unreadable: u64,
}

/// Reads from the sequence `before`, or from the room's end, towards its beginning. `render` selects and renders rows.
pub async fn backwards(
    bus: &Unibus,
    room: &OpenRoom,
    before: Option<u64>,
    render: impl Fn(&Opened) -> Option<Markup>,
) -> Result<Slice> {
    let step = format!("read {}", room.subject);
    let reader = bus.reader();
    let to = before.unwrap_or(u64::MAX).min(room.info.head + 1);
    // Sequence 0 is the room's creation.
    let mut floor = room.info.floor.max(1);
    let mut slice = Slice { rows: Vec::new(), from: to, to, has_older: false, unreadable: 0 };
    let mut window = FIRST_WINDOW;
    let begun = Instant::now();

    // Nodes read forwards only, so the slice goes back in windows and keeps the newest rows of each.
    'windows: while slice.from > floor && slice.rows.len() < ROWS_MAX && begun.elapsed() < SLICE_TIME {
        let end = slice.from;
        let mut start = end.saturating_sub(window).max(floor);
        let mut next = start;
        let mut rows = VecDeque::new();
        let mut unreadable = Vec::new();
        let window_begun = Instant::now();
        while next < end {
            // A wide window has met large messages. The next slice reads them in narrow ones.
            if window > FIRST_WINDOW && begun.elapsed() > SLICE_TIME * 3 {
                break 'windows;
            }
            let from = Start::Sequence(Sequence(next));
            let page = match reader.read(room.subject.as_str(), from, (end - next) as usize).await {
                // Retention has deleted these entries since the room was looked up.
                Err(error) if error.code == ErrorCode::OutOfRange => {
                    floor = end;
                    reader.read(room.subject.as_str(), Start::Earliest, (end - next) as usize).await
                }
                page => page,
            };
            let page = page.during(&step)?;
            for opened in page.messages.iter().filter(|opened| (next..end).contains(&opened.message.sequence.0)) {
                let sequence = opened.message.sequence.0;
                unreadable.extend(opened.refusal.map(|_| sequence));
                rows.extend(render(opened).map(|row| (sequence, row)));
                if slice.rows.len() + rows.len() > ROWS_MAX
                    && let Some((dropped, _)) = rows.pop_front()
                {
                    start = dropped + 1;
                    floor = floor.min(dropped);
                }
            }
            next = if page.messages.is_empty() || page.next.0 <= next { end } else { page.next.0 };
        }

        slice.rows.extend(rows.into_iter().rev().map(|(_, row)| row));
        slice.unreadable += unreadable.iter().filter(|sequence| **sequence >= start).count() as u64;
        slice.from = start;
        if window_begun.elapsed() < SLICE_TIME / 2 {
            window = (window * 4).min(WINDOW_MAX);
        }
    }
    Ok(Slice { has_older: slice.from > floor, ..slice })
}

/// Reads one page of messages from a start on.
pub async fn forwards(
    bus: &Unibus,
    room: &OpenRoom,
    mut start: Start,
    render: impl Fn(&Opened) -> Markup,
) -> Result<Slice> {
    let reader = bus.reader();
    let end = room.info.head + 1;
    let is_earliest = start == Start::Earliest;
    let mut slice = Slice { rows: Vec::new(), from: end, to: end, has_older: false, unreadable: 0 };
    while slice.rows.len() < ROWS_MAX {
        let page = reader.read(room.subject.as_str(), start, ROWS_MAX - slice.rows.len()).await;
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
        start = Start::Sequence(page.next);
    }

    slice.rows.reverse();
    Ok(Slice { has_older: !is_earliest && slice.from > room.info.floor.max(1), ..slice })
}
