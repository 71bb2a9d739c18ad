//! Keeps a replier from running a repeated request whose id it no longer remembers.
//!
//! The second half of a request id is a big-endian counter of its requester. So one number for each requester covers
//! all forgotten requests, at any rate of requests.

use std::collections::BTreeMap;
use std::mem::take;

use unibus_proto::id::{RequestId, RequesterId};

/// Maximum number of requesters in each of the two maps, a newer and an older one, that summarize a replier's old
/// requests. Both together take a few MiB.
const REQUESTERS_PER_MAP_MAX: usize = 65_536;
/// Highest value in a request id that is treated as the requester's request counter. A larger value must come from a
/// random id, since counting that far takes three years at 10,000 requests a second.
const REQUEST_COUNTER_MAX: u64 = 1 << 40;

/// A summary of the requests that a replier has finished but no longer remembers one by one. Request ids count up, so
/// it keeps only the highest such counter of each recent requester.
#[derive(Default)]
pub(crate) struct ForgottenRequests {
    current: BTreeMap<RequesterId, u64>,
    previous: BTreeMap<RequesterId, u64>,
}

impl ForgottenRequests {
    pub fn insert(&mut self, id: RequestId) {
        if request_counter(id) > REQUEST_COUNTER_MAX || self.may_contain(id) {
            return;
        }
        self.current.insert(RequesterId::of(id), request_counter(id));
        if self.current.len() == REQUESTERS_PER_MAP_MAX {
            self.previous = take(&mut self.current);
        }
    }

    /// Returns whether the request may have been answered or refused. If so, it must neither run nor be refused.
    pub fn may_contain(&self, id: RequestId) -> bool {
        let requester = RequesterId::of(id);
        let highest = self.current.get(&requester).or_else(|| self.previous.get(&requester));
        highest.is_some_and(|&highest| request_counter(id) <= highest)
    }
}

fn request_counter(id: RequestId) -> u64 {
    u64::from_be_bytes(*id.0.last_chunk().expect("a request id is longer"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(requester: usize, counter: u64) -> RequestId {
        RequesterId((requester as u64).to_be_bytes()).request(counter.to_be_bytes())
    }

    #[test]
    fn covers_only_the_earlier_requests_of_a_requester_that_counts() {
        let mut forgotten = ForgottenRequests::default();
        for old in [id(1, 7), id(1, 5), id(2, u64::MAX)] {
            forgotten.insert(old);
        }
        let covered = [id(1, 6), id(1, 7), id(1, 8), id(2, 1)].map(|id| forgotten.may_contain(id));
        assert_eq!(covered, [true, true, false, false]);
    }

    #[test]
    fn keeps_only_the_latest_requesters() {
        let mut forgotten = ForgottenRequests::default();
        for requester in 0..2 * REQUESTERS_PER_MAP_MAX {
            forgotten.insert(id(requester, 1));
        }
        assert!(forgotten.may_contain(id(REQUESTERS_PER_MAP_MAX, 1)));
        assert!(!forgotten.may_contain(id(REQUESTERS_PER_MAP_MAX - 1, 1)));
    }
}
