//! Scans a key range across the overlays and the tree. For each key, the newest layer that has it wins.

use std::io;
use std::iter::Peekable;

use bytes::Bytes;

use super::checked::CheckedRows;
use super::overlay::Overlay;
use crate::tree::TreeRow;

/// Minimum and maximum number of rows per read of the tree. The first read asks for the caller's limit, clamped to this
/// range, and each further one for twice as many.
const ROWS_PER_READ_BOUNDS: (usize, usize) = (4, 512);

/// The rows of the tree in a range, page by page.
struct TreeRange<'a> {
    tree: &'a CheckedRows,
    from: Vec<u8>,
    to: &'a [u8],
    page: std::vec::IntoIter<TreeRow>,
    page_rows: usize,
    has_more_pages: bool,
}

impl TreeRange<'_> {
    fn next(&mut self) -> io::Result<Option<TreeRow>> {
        if self.page.len() == 0 && self.has_more_pages {
            let page = self.tree.scan(&self.from, Some(self.to), self.page_rows)?;
            self.has_more_pages = page.len() == self.page_rows;
            if let Some((last, _)) = page.last() {
                self.from = [last, &[0][..]].concat();
            }
            self.page_rows = (2 * self.page_rows).min(ROWS_PER_READ_BOUNDS.1);
            self.page = page.into_iter();
        }
        Ok(self.page.next())
    }
}

/// The result of a scan.
pub(super) struct Scanned {
    pub rows: Vec<TreeRow>,
    /// Number of deleted rows that the scan has passed before its first row.
    pub leading_deletions: usize,
}

/// Returns the first `limit` rows of a non-empty key range. The in-memory changes in `layers`, newest first, override
/// the rows in `tree`.
pub(super) fn merge_layers(
    tree: &CheckedRows,
    layers: [Option<&Overlay>; 2],
    (from, to): (&[u8], &[u8]),
    limit: usize,
) -> io::Result<Scanned> {
    let page_rows = limit.clamp(ROWS_PER_READ_BOUNDS.0, ROWS_PER_READ_BOUNDS.1);
    let mut range =
        TreeRange { tree, from: from.to_vec(), to, page: vec![].into_iter(), page_rows, has_more_pages: true };
    let [mut newest, mut older] =
        layers.map(|layer| layer.into_iter().flat_map(|layer| layer.range(from, to)).peekable());
    let mut stored: Option<TreeRow> = None;
    let mut rows = vec![];
    let mut leading_deletions = 0;
    while rows.len() < limit {
        // The tree is not read ahead, because the row after the last wanted one may cost another page.
        if stored.is_none() {
            stored = range.next()?;
        }
        let keys = [newest.peek().map(|row| row.0), older.peek().map(|row| row.0), stored.as_ref().map(|row| &row.0)];
        let Some(key) = keys.into_iter().flatten().min().cloned() else { break };
        let in_tree = stored.take_if(|row| row.0 == key).map(|(_, value)| value);
        let (in_older, in_newest) = (take_change_for_key(&mut older, &key), take_change_for_key(&mut newest, &key));
        match in_newest.or(in_older).unwrap_or(in_tree) {
            Some(value) => rows.push((key, value)),
            None => leading_deletions += usize::from(rows.is_empty()),
        }
    }
    Ok(Scanned { rows, leading_deletions })
}

/// Consumes and returns the next in-memory change of `layer` if it is for `key`. `Some(None)` means that the row was
/// deleted.
fn take_change_for_key<'a>(
    layer: &mut Peekable<impl Iterator<Item = (&'a Bytes, Option<&'a Bytes>)>>,
    key: &Bytes,
) -> Option<Option<Bytes>> {
    layer.next_if(|row| row.0 == key).map(|(_, value)| value.cloned())
}
