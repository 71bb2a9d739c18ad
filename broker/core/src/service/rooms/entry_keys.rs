//! Keys of messages, for consumers that keep an order. The rules of the log see no headers, so the node that fetches
//! reads them and sends their hashes along.

use unibus_machine::StoredDelivery;
use unibus_proto::code::ErrorCode;
use unibus_proto::id::{ConsumerName, Handle};
use unibus_proto::limits::PAGE_BYTES_MAX;
use unibus_proto::log::EntryKeys;
use unibus_proto::signed::sha256;
use unibus_raft_store::env::Env;

use super::consumers::work_in;
use crate::service::permit::Permit;
use crate::service::{Outcome, Service};

impl<E: Env> Service<E> {
    /// The keys of the entries that a consumer delivers next, at most `count_max`; `None` if it keeps no order.
    pub(super) async fn next_keys(
        &self,
        permit: &Permit,
        (user, name): (&Handle, &ConsumerName),
        count_max: usize,
    ) -> Outcome<Option<EntryKeys>> {
        let replica = self.shards().group(permit.shard)?;
        let order = replica.view(|machine| machine.consumer_order(permit.room, user, name));
        let Some((header, first_sequence)) = order else { return Ok(None) };
        let found = match self.read_timeline(permit.shard, permit.room, first_sequence, PAGE_BYTES_MAX, count_max).await
        {
            Ok(found) => found,
            // Retention removed them since: the caller finds out, and asks again.
            Err(failure) if failure.code == ErrorCode::OutOfRange => Vec::new(),
            Err(failure) => return Err(failure),
        };
        let hashes = found.iter().map(|stored| key_hash(stored, &header)).collect::<Outcome<_>>()?;
        Ok(Some(EntryKeys { header, first_sequence, hashes }))
    }
}

/// A hash of the value that a message has for a header; 0 if it has none, or the entry holds no work.
fn key_hash(stored: &StoredDelivery, header: &str) -> Outcome<u64> {
    let message = work_in(stored)?;
    let headers = || message.iter().flat_map(|message| &message.headers);
    // The gate, like HTTP/2, writes the names of headers in lower case.
    let similar = || headers().find(|found| found.name.eq_ignore_ascii_case(header));
    let value = headers().find(|found| found.name == header).or_else(similar);
    Ok(value.map_or(0, |found| {
        let hash = sha256(found.value.as_bytes());
        u64::from_le_bytes(*hash.first_chunk().expect("32 bytes")).max(1)
    }))
}
