//! Reads, puts and deletes a key.

use std::time::Duration;

use bytes::Bytes;
use unibus_client::state::{Entry, RoomState};
use unibus_proto::subject::Subject;

use super::{Conditions, StateFailure, StateSource};
use crate::base::parse;
use crate::base::warning::{Warning, WarningCode};
use crate::operations::Summary;

/// Returns a key, or `None` if it is absent. A value that cannot be read is an error.
pub async fn get(source: StateSource<'_>, name: &str) -> Result<Option<Entry>, StateFailure> {
    let step = format!("get {name:?} from {}", source.subject());
    source.call(step, |state| async move { state.get(name).await }).await
}

/// The expiry that a put gives to its key.
#[derive(Clone, Copy, Debug)]
pub enum Ttl {
    /// The key is deleted after this time.
    After(Duration),
    /// The key must exist, and expires at the same time as before.
    Keep,
}

impl Ttl {
    /// The word that stands for [`Ttl::Keep`] in place of a duration.
    pub const KEEP: &str = "keep";

    /// Parses a duration above zero, or the word `keep`.
    pub fn parse(text: &str) -> Result<Self, String> {
        if text.trim() == Self::KEEP {
            return Ok(Self::Keep);
        }
        parse::positive_duration(text).map(Self::After).map_err(|why| format!("{why}; or write {}", Self::KEEP))
    }
}

/// A request to set the value of a key.
pub struct PutKey {
    /// The name of the key.
    pub name: String,
    /// The value, which is stored byte for byte.
    pub value: Bytes,
    /// The key's expiry. Without one, the key becomes permanent.
    pub ttl: Option<Ttl>,
    /// The conditions under which the write is applied.
    pub conditions: Conditions,
}

/// The result of setting a key.
pub struct StoredKey {
    /// The key's new revision.
    pub revision: u64,
    /// The time at which the key is deleted, in milliseconds since the Unix epoch.
    pub expires_ms: Option<u64>,
    has_removed_expiry: bool,
}

impl StoredKey {
    /// Summarises the result for the user.
    pub fn summary(&self) -> Summary {
        Summary::line(self.revision.to_string())
    }

    /// Returns a warning if the put has removed the key's expiry. It is meant for the answer of a server, because the
    /// SDK's own warning reaches only standard error. `keep_option` is the server's option that keeps an expiry.
    pub fn warning(&self, keep_option: &str) -> Option<Warning> {
        self.has_removed_expiry.then(|| {
            WarningCode::ExpiryRemoved.with(format!(
                "the key no longer expires, because this put has no time to live; if it should expire, put it again \
                 with one; to change only a value, use {keep_option}"
            ))
        })
    }
}

/// Sets the value of a key if the request's conditions hold, and returns its new revision and expiry time.
pub async fn put(
    source: StateSource<'_>,
    PutKey { name, value, ttl, conditions }: PutKey,
) -> Result<StoredKey, StateFailure> {
    let put = |state: RoomState| {
        let put = state.put(&name, value.clone());
        let put = match ttl {
            Some(Ttl::After(ttl)) => put.ttl(ttl),
            Some(Ttl::Keep) => put.keep_expiry(),
            None => put,
        };
        conditions.add_to(put).into_future()
    };
    let written = source.call(format!("put {name:?} into {}", source.subject()), put).await?;
    Ok(StoredKey {
        revision: written.revision,
        expires_ms: written.due_ms,
        has_removed_expiry: written.has_removed_expiry,
    })
}

/// The result of deleting a key.
pub struct DeletedKey {
    subject: Subject,
    name: String,
    /// The revision of the deletion; 0 if the key was absent.
    pub revision: u64,
}

impl DeletedKey {
    /// Summarises the result for the user.
    pub fn summary(&self) -> Summary {
        let summary = Summary::line(self.revision.to_string());
        match self.revision {
            0 => summary.hint(format!("room {} had no key {:?}", self.subject, self.name)),
            _ => summary,
        }
    }
}

/// Deletes a key. An absent key is not an error.
pub async fn delete(source: StateSource<'_>, name: &str, conditions: Conditions) -> Result<DeletedKey, StateFailure> {
    let subject = source.subject().clone();
    let delete = |state: RoomState| conditions.add_to(state.delete(name)).into_future();
    let written = source.call(format!("delete {name:?} from {subject}"), delete).await?;
    Ok(DeletedKey { subject, name: name.into(), revision: written.revision })
}
