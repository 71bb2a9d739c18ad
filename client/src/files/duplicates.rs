//! Recognises a file that was stored under its id before, and compares the two.

use ring::digest;
use unibus_proto::position::Sequence;
use unibus_proto::v1::Header;

use crate::e2e::digest::{ContentHash, hash_messages};
use crate::publish::compare::StoredMessages;
use crate::{Comparison, Error, Message, MessageId, RoomPublisher};

impl RoomPublisher {
    /// Returns the sequence of the message that was first stored under an id, or `None` if the room does not know the
    /// id.
    pub(super) async fn find_sequence_by_id(&self, id: &MessageId) -> Result<Option<Sequence>, Error> {
        let found = self.find_ids(vec![id.clone()]).await?.pop().unwrap_or_default();
        Ok(found.runs.first().map(|run| Sequence(run.first_sequence)))
    }

    /// Checks whether a file equals the one that was stored earlier under the same `id`, at the sequence `first`.
    /// `hash` is the new file's [hash](hash_of_file).
    pub(super) async fn compare_file(
        &self,
        id: MessageId,
        hash: &ContentHash,
        first: Sequence,
    ) -> Result<Comparison, Error> {
        let id = self.digester().await.attach(id, hash);
        let decided = Comparison::of(self.find_ids(vec![id]).await?.pop().unwrap_or_default().content());
        if decided != Comparison::Unknown {
            return Ok(decided);
        }

        let Some(message) = StoredMessages::new(self, 1).read(first.0).await? else { return Ok(Comparison::Unknown) };
        let Some(blob) = message.blob() else { return Ok(Comparison::Different) };
        let name = blob.name.clone();
        let mut parts = self.client.read_blob(message.room_id, blob)?;
        let mut content = digest::Context::new(&digest::SHA256);
        while let Some(part) = parts.next().await? {
            content.update(&part);
        }
        // The first header marks the message as a file.
        let is_same = hash_of_file(&name, &message.headers[1..], content) == *hash;
        Ok(if is_same { Comparison::Same } else { Comparison::Different })
    }
}

/// Hashes a file's name, the headers that its sender has added, and the SHA-256 of its content.
pub(super) fn hash_of_file(name: &str, headers: &[Header], content: digest::Context) -> ContentHash {
    let content = Message { headers: headers.to_vec(), body: content.finish().as_ref().to_vec().into() };
    hash_messages(&[name.to_owned().into(), content])
}
