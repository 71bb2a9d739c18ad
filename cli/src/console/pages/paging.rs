//! Paginates a list that the cluster returns in one piece.

use maud::Markup;

use crate::base::exit::Result;
use crate::console::page::Page;
use crate::console::ui;

/// Name of the query parameter that holds the number of list items to skip before the first one shown.
const SKIP_PARAMETER: &str = "skip";

/// Returns the items of the requested page, and the Previous and Next links. If the list has shrunk below the requested
/// page, returns its last page.
pub fn paginate<'a, T>(page: &Page, items: &'a [T], size: usize) -> Result<(&'a [T], Markup)> {
    let last_start = items.len().saturating_sub(1) / size * size;
    let start = page.parse_query(SKIP_PARAMETER)?.unwrap_or(0).min(last_start);
    let end = items.len().min(start + size);

    let link = |skip: usize| page.url_with(&[(SKIP_PARAMETER, &skip.to_string())]);
    let previous = (start > 0).then(|| link(start.saturating_sub(size)));
    let next = (end < items.len()).then(|| link(end));
    Ok((&items[start..end], ui::pager(&[("Previous", previous), ("Next", next)])))
}
