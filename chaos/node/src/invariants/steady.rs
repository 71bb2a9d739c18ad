//! I20: once faults end, leaders stay and every request finishes within a bounded number of round trips.

use std::time::Duration;

use super::Violation;

const INVARIANT: &str = "I20 a healed cluster is steady";
/// Round trips of a request: to the leader and to a majority, each with a lost packet, and two to spare.
const ROUND_TRIPS_MAX: u32 = 8;
/// Time for disks, queues and the client's own link.
const LOCAL_TIME: Duration = Duration::from_secs(1);

/// The record of a period without faults.
#[derive(Debug, Default)]
pub struct Period {
    /// The longest round trip between two nodes.
    pub round_trip: Duration,
    /// The most elections that one replica took part in; hand-overs do not count.
    pub elections: usize,
    /// The number of replicas whose term changed.
    pub new_terms: usize,
    /// The requests that were made in it.
    pub requests: Vec<Request>,
}

/// A request of that period.
#[derive(Debug)]
pub struct Request {
    /// What was asked, and of which node.
    pub name: String,
    /// The time until it succeeded; `None` if it failed.
    pub took: Option<Duration>,
    /// The time that the thinnest route needs for the bulk data in flight.
    pub transfer: Duration,
}

/// Fails if a leader changed, or a request failed or took too long.
pub fn check(period: &Period) -> Result<(), Violation> {
    let broken = |what| Err(Violation { invariant: INVARIANT, what });
    if period.elections + period.new_terms > 0 {
        return broken(format!(
            "{} elections, and new terms on {} replicas; expected none",
            period.elections, period.new_terms
        ));
    }
    for Request { name, took, transfer } in &period.requests {
        let limit = ROUND_TRIPS_MAX * period.round_trip + LOCAL_TIME + *transfer;
        match took {
            None => return broken(format!("{name} failed")),
            Some(took) if *took > limit => return broken(format!("{name} took {took:?}, expected at most {limit:?}")),
            Some(_) => {}
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn period(took_ms: Option<u64>) -> Period {
        let request =
            Request { name: "a read".into(), took: took_ms.map(Duration::from_millis), transfer: Duration::ZERO };
        Period { round_trip: Duration::from_millis(100), requests: vec![request], ..Period::default() }
    }

    #[test]
    fn catches_new_leaders_and_slow_or_failed_requests() {
        assert_eq!(check(&period(Some(1_800))), Ok(()));
        assert!(check(&period(Some(1_801))).is_err());
        assert!(check(&period(None)).is_err());
        assert!(check(&Period { new_terms: 1, ..period(Some(1)) }).is_err());
    }
}
