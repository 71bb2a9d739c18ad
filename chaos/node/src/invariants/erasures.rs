//! I24: compaction keeps every message that was not deleted. I25: an erased message is not read again, and after a wipe
//! no file has the bytes of a deleted one.

use crate::history::History;
use crate::history::erasures::{Erasures, Reading, Remains};
use crate::invariants::Violation;

const KEPT: &str = "I24 compaction keeps what is not deleted";
const GONE: &str = "I25 deleted means gone";

/// Fails if a kept message is missing or altered, or if a deleted one was found.
pub fn check(history: &History) -> Result<(), Violation> {
    check_room(&history.erasures).and_then(|()| check_room(&history.records))
}

fn check_room(erasures: &Erasures) -> Result<(), Violation> {
    for Reading { node, asked, start, end, messages } in &erasures.readings {
        if let Some((sequence, body)) =
            erasures.kept.range(start.min(end)..end).find(|(at, body)| messages.get(at) != Some(body))
        {
            let what = format!("{node} has {:?} at sequence {sequence}, expected {body:?}", messages.get(sequence));
            return Err(Violation { invariant: KEPT, what });
        }
        if let Some(body) = messages.values().find(|body| erasures.erased.get(*body).is_some_and(|at| at < asked)) {
            return Err(Violation { invariant: GONE, what: format!("{node} returned {body:?} after it was erased") });
        }
    }
    match erasures.remains.first() {
        Some(Remains { node, file, body }) => {
            Err(Violation { invariant: GONE, what: format!("{node} has completed a wipe, but {file} has {body:?}") })
        }
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(asked: u64, messages: &[(u64, &str)]) -> Result<(), &'static str> {
        let mut history = History::default();
        history.erasures.kept.extend([(1, "kept".into()), (3, "later".into())]);
        history.erasures.erased.insert("secret".into(), 10);
        let messages = messages.iter().map(|(sequence, body)| (*sequence, (*body).into())).collect();
        history.erasures.readings.push(Reading { node: "n1".into(), asked, start: 0, end: 3, messages });
        check(&history).map_err(|violation| violation.invariant)
    }

    #[test]
    fn catches_a_kept_message_that_is_missing_or_altered() {
        assert_eq!(read(11, &[(1, "kept")]), Ok(()));
        assert_eq!(read(11, &[]), Err(KEPT));
        assert_eq!(read(11, &[(1, "other")]), Err(KEPT));
    }

    #[test]
    fn catches_an_erased_message_that_is_read_or_on_a_disk() {
        assert_eq!(read(9, &[(1, "kept"), (2, "secret")]), Ok(()));
        assert_eq!(read(11, &[(1, "kept"), (2, "secret")]), Err(GONE));
        let mut history = History::default();
        history.erasures.remains.push(Remains { node: "n1".into(), file: "wal/spare-1".into(), body: "secret".into() });
        assert_eq!(check(&history).map_err(|violation| violation.invariant), Err(GONE));
    }
}
