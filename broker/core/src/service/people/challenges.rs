//! Challenges issued by this node: single-use nonces, bounded in number, each valid for a minute.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use unibus_proto::limits::{CHALLENGE_LIFETIME, CHALLENGES_MAX};
use unibus_raft_store::env::{Env, Instant, InstantOf};

/// A nonce of 32 random bytes.
pub(in crate::service) type Nonce = [u8; 32];

/// Maximum number of unused challenges per source address. A source that asks for more loses its own oldest challenge,
/// and affects no other source.
const CHALLENGES_PER_SOURCE_MAX: usize = CHALLENGES_MAX / 10;

struct IssuedChallenge<E: Env> {
    issued_at: InstantOf<E>,
    nonce: Nonce,
    source: Option<IpAddr>,
}

/// The unused sign-in nonces that this node has issued. When the table is full, the oldest is dropped, so a flood from
/// many sources harms only slow clients.
pub(in crate::service) struct Challenges<E: Env> {
    last_number: u64,
    by_number: BTreeMap<u64, IssuedChallenge<E>>,
    number_by_nonce: BTreeMap<Nonce, u64>,
    by_source: BTreeMap<IpAddr, BTreeSet<u64>>,
}

impl<E: Env> Default for Challenges<E> {
    fn default() -> Self {
        Self {
            last_number: 0,
            by_number: BTreeMap::new(),
            number_by_nonce: BTreeMap::new(),
            by_source: BTreeMap::new(),
        }
    }
}

impl<E: Env> Challenges<E> {
    /// Stores a new nonce that `source` requested; in-process calls have no source.
    pub(in crate::service) fn issue(&mut self, now: InstantOf<E>, nonce: Nonce, source: Option<IpAddr>) {
        self.remove_expired(now);
        let own =
            source.and_then(|source| self.by_source.get(&source)).filter(|own| own.len() >= CHALLENGES_PER_SOURCE_MAX);
        if let Some(oldest) = own.and_then(|own| own.first().copied()) {
            self.remove(oldest);
        } else if self.by_number.len() >= CHALLENGES_MAX
            && let Some((&oldest, _)) = self.by_number.first_key_value()
        {
            self.remove(oldest);
        }
        self.last_number += 1;
        self.by_number.insert(self.last_number, IssuedChallenge { issued_at: now, nonce, source });
        self.number_by_nonce.insert(nonce, self.last_number);
        if let Some(source) = source {
            self.by_source.entry(source).or_default().insert(self.last_number);
        }
    }

    /// Consumes a nonce. Returns true if this node had issued it, and it was neither used nor expired.
    pub(in crate::service) fn take(&mut self, now: InstantOf<E>, nonce: &[u8]) -> bool {
        self.remove_expired(now);
        let number = Nonce::try_from(nonce).ok().and_then(|nonce| self.number_by_nonce.get(&nonce).copied());
        number.is_some_and(|number| self.remove(number))
    }

    fn remove(&mut self, number: u64) -> bool {
        let Some(IssuedChallenge { nonce, source, .. }) = self.by_number.remove(&number) else { return false };
        self.number_by_nonce.remove(&nonce);
        if let Some(source) = source
            && let Some(own) = self.by_source.get_mut(&source)
        {
            own.remove(&number);
            if own.is_empty() {
                self.by_source.remove(&source);
            }
        }
        true
    }

    fn remove_expired(&mut self, now: InstantOf<E>) {
        while let Some((&number, IssuedChallenge { issued_at, .. })) = self.by_number.first_key_value()
            && now.saturating_duration_since(*issued_at) >= CHALLENGE_LIFETIME
        {
            self.remove(number);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use unibus_raft_store::env::now;
    use unibus_raft_store::testing::TestEnv;

    use super::*;

    fn nonce(n: usize) -> Nonce {
        unibus_proto::signed::sha256(&n.to_le_bytes())
    }

    #[test]
    fn a_nonce_is_good_once_and_for_a_minute() {
        let mut challenges = Challenges::<TestEnv>::default();
        let start = now::<TestEnv>();
        challenges.issue(start, nonce(1), None);
        challenges.issue(start, nonce(2), None);
        assert!(!challenges.take(start, &nonce(3)));
        assert!(!challenges.take(start, b"short"));
        assert!(challenges.take(start, &nonce(1)));
        assert!(!challenges.take(start, &nonce(1)), "a replay");
        assert!(!challenges.take(start + CHALLENGE_LIFETIME, &nonce(2)), "too late");
    }

    #[test]
    fn the_table_is_bounded_and_the_oldest_goes() {
        let mut challenges = Challenges::<TestEnv>::default();
        let start = now::<TestEnv>();
        (0..=CHALLENGES_MAX).for_each(|n| challenges.issue(start, nonce(n), None));
        assert_eq!(challenges.number_by_nonce.len(), CHALLENGES_MAX);
        assert!(!challenges.take(start, &nonce(0)));
        assert!(challenges.take(start + Duration::from_secs(1), &nonce(CHALLENGES_MAX)));
    }

    #[test]
    fn a_source_that_asks_for_many_pushes_out_only_its_own() {
        let mut challenges = Challenges::<TestEnv>::default();
        let start = now::<TestEnv>();
        let [flood, honest] = ["10.0.0.1", "10.0.0.2"].map(|text| text.parse().ok());
        challenges.issue(start, nonce(0), honest);
        (1..=2 * CHALLENGES_MAX).for_each(|n| challenges.issue(start, nonce(n), flood));
        assert_eq!(challenges.by_number.len(), CHALLENGES_PER_SOURCE_MAX + 1);
        assert!(challenges.take(start, &nonce(0)));
        assert!(!challenges.take(start, &nonce(1)), "its own oldest went");
        assert!(challenges.take(start, &nonce(2 * CHALLENGES_MAX)));
        challenges.remove_expired(start + CHALLENGE_LIFETIME);
        assert!(
            challenges.number_by_nonce.is_empty() && challenges.by_source.is_empty() && challenges.by_number.is_empty()
        );
    }
}
