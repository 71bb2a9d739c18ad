//! The loop that follows the page tokens of a listing.

use std::collections::BTreeSet;

use unibus_proto::limits::PAGE_MAX;

use crate::Error;

/// Fetches all pages of a listing. `fetch` gets a page's token, which is empty for the first page, and returns the
/// page's items with the token of the next page.
pub(crate) async fn list_all<T, F>(mut fetch: impl FnMut(String) -> F) -> Result<Vec<T>, Error>
where
    F: Future<Output = Result<(Vec<T>, String), Error>>,
{
    Ok(list_up_to(usize::MAX, String::new(), |token, _| fetch(token)).await?.0)
}

/// Fetches pages from `token` on, until they have `limit` items or the listing ends. `fetch` gets a page's token and the
/// size that the page should have. Returns the items, and the token of the next page, which is empty at the end.
pub async fn list_up_to<T, F>(
    limit: usize,
    mut token: String,
    mut fetch: impl FnMut(String, u32) -> F,
) -> Result<(Vec<T>, String), Error>
where
    F: Future<Output = Result<(Vec<T>, String), Error>>,
{
    let mut items = Vec::new();
    let mut followed = BTreeSet::new();
    loop {
        let page_size = (limit - items.len()).clamp(1, PAGE_MAX as usize) as u32;
        followed.insert(token.clone());
        let (page, next) = fetch(token, page_size).await?;
        items.extend(page);

        // A faulty node that names an earlier page again must not keep the caller in a circle.
        if next.is_empty() || followed.contains(&next) {
            return Ok((items, String::new()));
        }
        if items.len() >= limit {
            return Ok((items, next));
        }
        token = next;
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    /// Lists from a node whose pages have at most two items, and name the tokens `nexts` in turn.
    fn list(limit: usize, nexts: &[&str]) -> (usize, String) {
        let mut nexts = nexts.iter();
        let fetch =
            |_, size: u32| std::future::ready(Ok((vec![(); size.min(2) as usize], nexts.next().unwrap().to_string())));
        let (items, token) = list_up_to(limit, String::new(), fetch).now_or_never().unwrap().unwrap();
        (items.len(), token)
    }

    #[test]
    fn a_listing_ends_at_its_last_page_at_the_limit_or_in_a_circle() {
        assert_eq!(list(usize::MAX, &["9", "10", ""]), (6, String::new()));
        assert_eq!(list(3, &["a", "b"]), (3, "b".into()));
        assert_eq!(list(usize::MAX, &["a", "b", "a"]), (6, String::new()));
    }
}
