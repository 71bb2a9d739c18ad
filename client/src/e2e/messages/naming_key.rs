//! The keyed hashes by which nodes compare ids and the values of headers. The protocol is in `docs/internals/naming.md`.

use ring::hmac;
use unibus_proto::envelope::{IdKind, is_readable};
use unibus_proto::id::Handle;
use unibus_proto::v1::{self, Header};

use crate::MessageId;

const ID_LABEL: u8 = 1;
const HEADER_LABEL: u8 = 2;
const DELAYED_LABEL: u8 = 3;

/// A room's naming key, as one user publishes with it.
pub(crate) struct NamingKey {
    key: hmac::Key,
    user: Handle,
    /// The number by which messages state this key; 0 for a guest's own.
    pub tag: u64,
    /// True while the room may remember ids that were stored readable.
    pub has_readable_ids: bool,
}

impl NamingKey {
    pub fn new(key: &[u8; 32], user: Handle, tag: u64, has_readable_ids: bool) -> Self {
        Self { key: hmac::Key::new(hmac::HMAC_SHA256, key), user, tag, has_readable_ids }
    }

    fn mac<const BYTES: usize>(&self, label: u8, scope: &str, text: &str) -> [u8; BYTES] {
        let mut mac = hmac::Context::with_key(&self.key);
        for part in [&[label], scope.as_bytes(), &[0], text.as_bytes()] {
            mac.update(part);
        }
        *mac.sign().as_ref().first_chunk().expect("a MAC is longer")
    }

    /// Returns what nodes get in place of `id`.
    pub fn hash_id(&self, id: &MessageId, kind: IdKind) -> MessageId {
        let plain = &*id.0;
        let user = self.user.as_str();
        let hash = |text: &str| hex::encode(self.mac::<16>(ID_LABEL, plain.scope(user), text));
        let readable = plain.texts().filter(|_| self.has_readable_ids);
        id.sent_as(v1::MessageId {
            text: hash(&plain.text),
            alias: if plain.alias.is_empty() { String::new() } else { hash(&plain.alias) },
            readable_hashes: readable.map(|text| plain.stored_hash(user, kind, text).to_vec().into()).collect(),
            producer_id: Default::default(),
            ..*plain
        })
    }

    /// Returns the part of a delayed message's name that stands for its id.
    pub fn delayed_tag(&self, id: &MessageId) -> [u8; 8] {
        self.mac(DELAYED_LABEL, id.0.scope(self.user.as_str()), &id.0.text)
    }
}

/// Returns the headers that nodes get. Without a naming key, those that are not readable are left out.
pub(crate) fn shown_headers(names: Option<&NamingKey>, headers: &[Header]) -> Vec<Header> {
    let shown = |header: &Header| {
        if is_readable(header) {
            return Some(header.clone());
        }
        let hash = names?.mac::<8>(HEADER_LABEL, &header.name.to_ascii_lowercase(), &header.value);
        Some(Header { name: header.name.clone(), value: hex::encode(hash) })
    };
    headers.iter().filter_map(shown).collect()
}
