//! Reads the ordering keys of messages, for consumers that have a key header. The state machine cannot see headers, so
//! the node that proposes a fetch reads them and includes their hashes in the command.

use unibus_machine::ordering_key_hash;
use unibus_proto::code::ErrorCode;
use unibus_proto::id::{ConsumerName, Handle};
use unibus_proto::limits::PAGE_BYTES_MAX;
use unibus_proto::log::EntryKeys;
use unibus_raft_store::Runs;
use unibus_raft_store::env::Env;

use super::consumers::job_headers;
use crate::service::permit::Permit;
use crate::service::{Outcome, Service};

impl<E: Env> Service<E> {
    /// Returns the hashes of the ordering keys of a consumer's next entries, at most `count_max`. An ordering key is a
    /// header value, and jobs with the same value run one after another. Returns `None` if the consumer does not order
    /// its jobs by a header.
    pub(super) async fn read_next_ordering_keys(
        &self,
        permit: &Permit,
        (user, name): (&Handle, &ConsumerName),
        count_max: usize,
    ) -> Outcome<Option<EntryKeys>> {
        let replica = self.shards().group(permit.shard)?;
        let order = replica.view(|machine| machine.consumer_order(permit.room, user, name));
        let Some((header, first_sequence)) = order else { return Ok(None) };
        let read =
            self.read_records(permit.shard, permit.room, first_sequence, PAGE_BYTES_MAX, count_max, Runs::Overhanging);
        let found = match read.await {
            Ok(found) => found,
            // Retention removed them since: the caller finds out, and asks again.
            Err(failure) if failure.code == ErrorCode::OutOfRange => Vec::new(),
            Err(failure) => return Err(failure),
        };
        let wanted = first_sequence..first_sequence + count_max as u64;
        let mut hashes = Vec::with_capacity(count_max);
        for stored in &found {
            for (sequence, headers) in stored.sequences().zip(job_headers(stored)?) {
                if wanted.contains(&sequence) {
                    hashes.push(ordering_key_hash(&headers.unwrap_or_default(), &header));
                }
            }
        }
        Ok(Some(EntryKeys { header, first_sequence, hashes }))
    }
}
