//! Reads, puts and deletes a key.

use std::time::Duration;

use bytes::Bytes;
use unibus_client::state::{Entry, RoomState, Write};
use unibus_proto::subject::Subject;

use super::{Conditions, StateFailure, StateSource};
use crate::operations::Summary;

/// Returns a key, or `None` if it is absent. A value that cannot be read is an error.
pub async fn get(source: StateSource<'_>, name: &str) -> Result<Option<Entry>, StateFailure> {
    let step = format!("get {name:?} from {}", source.subject());
    source.call(step, |state| async move { state.get(name).await }).await
}

/// A request to set the value of a key.
pub struct PutKey {
    /// The name of the key.
    pub name: String,
    /// The value, which is stored byte for byte.
    pub value: Bytes,
    /// The time after which the key is deleted.
    pub ttl: Option<Duration>,
    /// The conditions under which the write is applied.
    pub conditions: Conditions,
}

/// The result of setting a key.
pub struct StoredKey {
    /// The key's new revision.
    pub revision: u64,
    /// The time at which the key is deleted, in milliseconds since the Unix epoch.
    pub expires_ms: Option<u64>,
}

impl StoredKey {
    /// Summarises the result for the user.
    pub fn summary(&self) -> Summary {
        Summary::line(self.revision.to_string())
    }
}

/// Sets the value of a key if the request's conditions hold, and returns its new revision and expiry time.
pub async fn put(
    source: StateSource<'_>,
    PutKey { name, value, ttl, conditions }: PutKey,
) -> Result<StoredKey, StateFailure> {
    let put = |state: RoomState| {
        let put = ttl.into_iter().fold(state.put(&name, value.clone()), Write::ttl);
        conditions.add_to(put).into_future()
    };
    let written = source.call(format!("put {name:?} into {}", source.subject()), put).await?;
    Ok(StoredKey { revision: written.revision, expires_ms: written.due_ms })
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
