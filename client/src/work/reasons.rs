//! Decrypts the reasons of dead letters. Each needs the key of its own message, so the messages are read too.

use futures::{StreamExt as _, stream};
use unibus_macros::compiled_once;
use unibus_proto::envelope::SEALED_REASON_PREFIX;
use unibus_proto::position::Sequence;
use unibus_proto::subject::Subject;

use super::source::open_message;
use crate::e2e::{Opener, UNREADABLE_REASON};
use crate::{Error, Unibus};

/// Number of messages that are requested at once.
const READS_MAX: usize = 32;

#[compiled_once]
impl Unibus {
    /// Replaces the encrypted ones among the `reasons` for which messages of a room have failed by their text. Where this
    /// device cannot read the message, a fixed text says so.
    #[doc(hidden)]
    pub async fn open_reasons(&self, room: &Subject, mut reasons: Vec<(u64, &mut String)>) -> Result<(), Error> {
        reasons.retain(|(_, reason)| reason.starts_with(SEALED_REASON_PREFIX));
        let sequences: Vec<_> = reasons.iter().map(|(sequence, _)| Sequence(*sequence)).collect();
        let read = |sequence| self.client.message_at(room, sequence);
        let mut messages = stream::iter(sequences).map(read).buffered(READS_MAX);
        let mut opener = Opener::new(self.keys());
        for (_, reason) in reasons {
            let opened = match messages.next().await.expect("each reason has a read") {
                Ok(Some(message)) => open_message(&mut opener, message).await.map(Some),
                other => other.map(|_| None),
            };
            *reason = match opened {
                Ok(Some((message, _))) => message.open_reason(reason),
                Err(error) if error.is_transient() => return Err(error),
                // Somebody who may list dead letters need not be able to read them.
                Ok(None) | Err(_) => UNREADABLE_REASON.into(),
            };
        }
        opener.finish().await
    }
}
