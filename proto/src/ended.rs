//! The set of ended keys. It only grows, so two sets merge in any order. Clients keep it in memory and in their key
//! store, so that a node cannot hide an end that they have learnt.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use sha2::{Digest, Sha256};

use crate::signed::sha256;
use crate::v1::{KeyEnd, KeyEndExtent};

/// Identifies a user's key, an invitation's key or a device, by the first 16 bytes of a SHA-256.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize), serde(transparent))]
pub struct KeyId(#[cfg_attr(feature = "serde", serde(with = "hex"))] pub [u8; 16]);

impl KeyId {
    /// Returns the id of the key with this fingerprint, or decodes an id. Too few bytes give an id that no key has.
    pub fn of(fingerprint: &[u8]) -> Self {
        Self(fingerprint.first_chunk().copied().unwrap_or_default())
    }

    /// Returns the id of a device of the user key with this fingerprint. A user's list can name any bytes as a revoked
    /// device, and must not end another user's key with them.
    pub fn of_device(fingerprint: &[u8], device: &[u8]) -> Self {
        Self::of(&Sha256::new_with_prefix(fingerprint).chain_update(device).finalize())
    }

    /// Encodes the id for a request or a signed document.
    pub fn to_bytes(self) -> bytes::Bytes {
        bytes::Bytes::copy_from_slice(&self.0)
    }
}

impl Ord for KeyId {
    /// Gives the order of the bytes, without the call of `memcmp` that a derived comparison makes.
    #[inline]
    fn cmp(&self, other: &Self) -> Ordering {
        u128::from_be_bytes(self.0).cmp(&u128::from_be_bytes(other.0))
    }
}

impl PartialOrd for KeyId {
    #[inline]
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

/// The part of a [`KeyEnd`] that clients remember. In JSON, it is the pair of the extent's number and the time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[cfg_attr(feature = "serde", serde(from = "(i32, u64)", into = "(i32, u64)"))]
pub struct End {
    /// The extent to which the key has ended.
    pub extent: KeyEndExtent,
    /// The time of the end by its signer's clock, in milliseconds since the Unix epoch.
    pub created_ms: u64,
}

impl From<(i32, u64)> for End {
    /// An extent of a later version counts as the widest one.
    fn from((extent, created_ms): (i32, u64)) -> Self {
        Self { extent: extent.try_into().unwrap_or(KeyEndExtent::Permanent), created_ms }
    }
}

impl From<End> for (i32, u64) {
    fn from(end: End) -> Self {
        (end.extent.into(), end.created_ms)
    }
}

impl End {
    /// An end that voids every certificate of its key.
    pub const PERMANENT: Self = Self { extent: KeyEndExtent::Permanent, created_ms: 0 };

    /// Extracts the extent and the time from a signed end.
    pub fn of(end: &KeyEnd) -> Self {
        (end.extent, end.created_ms).into()
    }

    /// Returns whether no later end can undo this one.
    pub fn is_permanent(self) -> bool {
        self.extent == KeyEndExtent::Permanent
    }

    /// Returns whether the key itself is refused, and not only its earlier certificates.
    pub fn ends_access(self) -> bool {
        self.extent >= KeyEndExtent::Access
    }

    /// Returns whether a certificate of the key that was signed at `signed_ms` is void.
    pub fn voids(self, signed_ms: u64) -> bool {
        self.ends_access() || signed_ms <= self.created_ms
    }

    /// Returns whether this end takes the place of `other`: a permanent end outranks all others, and otherwise the
    /// later one counts.
    pub fn outranks(self, other: Self) -> bool {
        let rank = |end: Self| (end.is_permanent(), end.created_ms, end.extent);
        rank(self) > rank(other)
    }

    /// Returns the short hash by which a client tells the nodes that it knows this end of the key `id`.
    pub fn mark(self, id: KeyId) -> u64 {
        let hash = sha256(&[&id.0[..], &[self.extent as u8], &self.created_ms.to_be_bytes()].concat());
        u64::from_be_bytes(*hash.first_chunk().expect("a hash is longer"))
    }
}

/// The newest known end of each key.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize), serde(transparent))]
pub struct EndedKeys(BTreeMap<KeyId, End>);

impl EndedKeys {
    /// Returns the newest known end of a key.
    pub fn get(&self, id: KeyId) -> Option<End> {
        self.0.get(&id).copied()
    }

    /// Returns whether the key itself is refused, and not only its earlier certificates.
    pub fn has_ended(&self, id: KeyId) -> bool {
        self.get(id).is_some_and(End::ends_access)
    }

    /// Adds an end, unless the set has one that outranks it. Returns whether the set has changed.
    pub fn insert(&mut self, id: KeyId, end: End) -> bool {
        match self.0.entry(id) {
            Entry::Occupied(known) if !end.outranks(*known.get()) => return false,
            Entry::Occupied(mut known) => _ = known.insert(end),
            Entry::Vacant(place) => _ = place.insert(end),
        }
        true
    }

    /// Adds all ends of another set. Returns whether this set has changed.
    pub fn merge(&mut self, other: &Self) -> bool {
        other.0.iter().fold(false, |has_changed, (id, end)| self.insert(*id, *end) | has_changed)
    }

    /// Returns the [marks](End::mark) of all ends.
    pub fn marks(&self) -> impl Iterator<Item = u64> {
        self.0.iter().map(|(id, end)| end.mark(*id))
    }

    /// Returns the ids of the keys that [have ended](Self::has_ended).
    pub fn ended_ids(&self) -> impl Iterator<Item = KeyId> {
        self.0.iter().filter(|(_, end)| end.ends_access()).map(|(id, _)| *id)
    }

    /// Returns whether no key is known to have ended.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

#[cfg(all(test, feature = "serde"))]
mod tests {
    use super::*;

    #[test]
    fn ends_merge_in_any_order_and_a_permanent_one_stays() {
        let merged = |ends: &[(i32, u64)]| {
            let mut set = EndedKeys::default();
            ends.iter().for_each(|end| _ = set.insert(KeyId([7; 16]), (*end).into()));
            serde_json::to_string(&set).unwrap().replace("07", "")
        };
        for (ends, expected) in [([(2, 10), (1, 20)], r#"{"":[1,20]}"#), ([(3, 10), (1, 20)], r#"{"":[3,10]}"#)] {
            assert_eq!(merged(&ends), expected);
            assert_eq!(merged(&[ends[1], ends[0]]), expected);
        }
    }
}
