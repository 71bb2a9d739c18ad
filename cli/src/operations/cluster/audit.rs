//! Verifies the hash chain of the audit log.

use unibus_client::Client;
use unibus_proto::audit::{check_chain, hash};
use unibus_proto::limits::PAGE_MAX;
use unibus_proto::v1::AuditEntry;

use crate::base::exit::{Failure, Result};
use crate::base::output::hex;
use crate::operations::Summary;
use crate::session::During;

/// The newest entry of an audit log whose hash chain has been verified.
pub struct VerifiedChain {
    /// The sequence of the newest entry.
    pub head: u64,
    /// The hash of the newest entry, in hexadecimal.
    pub hash: String,
}

impl VerifiedChain {
    /// Summarises the result for the user.
    pub fn summary(&self) -> Summary {
        Summary::line(format!("intact up to entry {}, hash {}", self.head, self.hash)).hint(
            "nothing was changed, removed or inserted; save the hash outside the cluster so that you can check these \
             entries again later",
        )
    }
}

/// Reads the whole log, and fails if an entry was changed, removed or inserted.
pub async fn verify(client: &Client) -> Result<VerifiedChain> {
    let broken = |why: String| {
        Failure::local(format!("audit verify: {why}"))
            .remedy("run `unibusctl verify` to check whether all nodes hold the same audit log")
    };
    let mut from = 0;
    let mut checked = 0_u64;
    let mut last = None::<AuditEntry>;
    let head_hash = loop {
        let page = client.audit(from, PAGE_MAX).await.during("read the audit log")?;
        let is_last = page.entries.last().is_none_or(|entry| entry.sequence >= page.head_sequence);
        let entries: Vec<_> = last.take().into_iter().chain(page.entries).collect();
        let head = match (is_last, entries.last()) {
            (false, Some(end)) => (end.sequence, hash(end).to_vec().into()),
            _ => (page.head_sequence, page.head_hash),
        };
        check_chain(&entries, (head.0, &head.1)).map_err(broken)?;
        checked = checked.max(entries.last().map_or(0, |entry| entry.sequence));
        if is_last {
            break hex(&head.1);
        }
        from = checked + 1;
        last = entries.into_iter().last();
    };
    Ok(VerifiedChain { head: checked, hash: head_hash })
}
