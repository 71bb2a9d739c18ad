//! Searches the local replica of the directory of rooms.

use unibus_proto::id::RoomId;
use unibus_proto::subject::{Subject, SubjectFilter};
use unibus_raft_store::env::Env;

use crate::service::Service;

/// Number of subjects that are read at a time from the cluster's list of rooms.
const SCAN_BATCH_SIZE: usize = 1_000;

impl<E: Env> Service<E> {
    /// Iterates over the subjects that start with the literal prefix of a wildcard filter, in ascending order and with
    /// their room ids. The caller must still match each subject against the filter. The directory is read lazily.
    pub(in crate::service) fn subjects_with_prefix<'a>(
        &'a self,
        filter: &'a SubjectFilter,
    ) -> impl Iterator<Item = (Subject, RoomId)> + 'a {
        let prefix = literal_prefix(filter);
        // Subjects below the prefix come before it; a subject that is the prefix itself does not match.
        let mut after: Option<Subject> = prefix.trim_end_matches('.').parse().ok();
        let mut is_last = false;
        let pages = std::iter::from_fn(move || {
            if is_last {
                return None;
            }
            let page = self.shards().meta().view(|machine| machine.directory_page(after.as_ref(), SCAN_BATCH_SIZE));
            is_last = page.len() < SCAN_BATCH_SIZE;
            after = page.last().map(|(subject, _)| subject.clone());
            Some(page)
        });
        let is_near = move |subject: &str| subject <= prefix || subject.starts_with(prefix);
        pages.flatten().take_while(move |(subject, _)| is_near(subject.as_str()))
    }
}

/// Returns the part of a filter before its first wildcard, including the trailing dot.
fn literal_prefix(filter: &SubjectFilter) -> &str {
    let text = filter.as_str();
    match text.find(['*', '>']) {
        Some(wildcard) => &text[..wildcard],
        None => text,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_directory_is_searched_from_the_literal_prefix() {
        let prefix = |filter: &str| literal_prefix(&filter.parse().expect("a filter")).to_string();
        assert_eq!(prefix("ops.>"), "ops.");
        assert_eq!(prefix("agent.*.in"), "agent.");
        assert_eq!(prefix(">"), "");
        assert_eq!(prefix("*.in"), "");
    }
}
