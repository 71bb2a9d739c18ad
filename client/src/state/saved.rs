//! The state of an encrypted room in a backup.

use std::sync::Arc;

use unibus_proto::subject::Subject;
use unibus_proto::v1::{RoomMember, StateEntry};

use super::Entry;
use crate::Error;
use crate::e2e::{SavedKeys, Sealer};

impl Sealer {
    /// Verifies an encrypted room in a backup. Returns its members at that time, and its decrypted keys and schedules.
    #[doc(hidden)]
    pub async fn open_saved(
        &self,
        subject: &Subject,
        keys: Arc<SavedKeys>,
        stored: Vec<StateEntry>,
    ) -> Result<(Vec<RoomMember>, Vec<Entry>), Error> {
        let (members, values) = self.verify_saved(subject, keys, &stored).await?;
        Ok((members, stored.into_iter().zip(values).map(|(entry, value)| Entry::new(subject, entry, value)).collect()))
    }
}
