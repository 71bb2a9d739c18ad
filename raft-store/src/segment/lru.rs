//! A least-recently-used cache with a limit on the total weight of its values.

use std::collections::BTreeMap;

/// Keeps values up to a total weight. The least recently used one is dropped first.
pub struct Lru<K, V> {
    values: BTreeMap<K, (u64, usize, V)>,
    keys_by_last_use: BTreeMap<u64, K>,
    use_counter: u64,
    weight: usize,
    weight_max: usize,
}

impl<K: Ord + Clone, V: Clone> Lru<K, V> {
    /// Creates a cache for a total weight of at most `weight_max`.
    pub fn new(weight_max: usize) -> Self {
        Self { values: BTreeMap::new(), keys_by_last_use: BTreeMap::new(), use_counter: 0, weight: 0, weight_max }
    }

    /// Returns a value and counts it as used now.
    pub fn get(&mut self, key: &K) -> Option<V> {
        self.use_counter += 1;
        let (used, _, value) = self.values.get_mut(key)?;
        self.keys_by_last_use.remove(used);
        *used = self.use_counter;
        self.keys_by_last_use.insert(self.use_counter, key.clone());
        Some(value.clone())
    }

    /// Inserts a value, replacing any earlier one for `key`. Then evicts the least recently used values until the total
    /// weight is within the limit.
    pub fn put(&mut self, key: K, weight: usize, value: V) {
        self.use_counter += 1;
        if let Some((used, before, _)) = self.values.insert(key.clone(), (self.use_counter, weight, value)) {
            self.keys_by_last_use.remove(&used);
            self.weight -= before;
        }
        self.keys_by_last_use.insert(self.use_counter, key);
        self.weight += weight;
        while self.weight > self.weight_max {
            let Some((_, oldest)) = self.keys_by_last_use.pop_first() else { break };
            let (_, weight, _) = self.values.remove(&oldest).expect("both maps hold the same keys");
            self.weight -= weight;
        }
    }

    /// Removes all values.
    pub fn clear(&mut self) {
        self.values.clear();
        self.keys_by_last_use.clear();
        self.weight = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_least_recently_used_goes_first_and_the_bound_holds() {
        let mut lru = Lru::new(10);
        lru.put('a', 4, 1);
        lru.put('b', 4, 2);
        assert_eq!(lru.get(&'a'), Some(1));
        lru.put('c', 4, 3);
        assert_eq!((lru.get(&'a'), lru.get(&'b'), lru.get(&'c')), (Some(1), None, Some(3)));
        lru.put('a', 1, 9);
        lru.put('d', 5, 4);
        assert_eq!((lru.get(&'a'), lru.get(&'c'), lru.get(&'d')), (Some(9), Some(3), Some(4)));
        lru.put('e', 11, 5);
        assert_eq!(lru.get(&'e'), None, "larger than all that may be kept");
        assert_eq!(lru.weight, 0);
    }
}
