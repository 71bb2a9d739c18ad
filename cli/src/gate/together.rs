//! Posts to an encrypted room, published together: the keys are saved and synced once for each batch, which takes longer
//! than to seal a message.

use std::mem;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::oneshot;
use unibus_client::{Error, ErrorCode, Message, RoomPublisher, in_same_trace};
use unibus_proto::code::Outcome;

use super::writer::{Sent, send};

/// Posts that wait while others are published.
#[derive(Clone, Default)]
pub(super) struct Together {
    waiting: Arc<Mutex<Vec<Post>>>,
    turn: Arc<tokio::sync::Mutex<()>>,
}

struct Post {
    messages: Vec<Message>,
    sent: oneshot::Sender<Sent>,
}

impl Together {
    /// Publishes messages in order, with those of other posts that wait at the time.
    pub async fn send(&self, publisher: &Arc<RoomPublisher>, messages: Vec<Message>) -> Sent {
        let (sent, mut answer) = oneshot::channel();
        self.waiting.lock().push(Post { messages, sent });
        let turn = self.turn.clone().lock_owned().await;
        if let Ok(sent) = answer.try_recv() {
            return sent;
        }
        let (posts, publisher) = (mem::take(&mut *self.waiting.lock()), publisher.clone());
        // A client that hangs up ends its own request, but not those of the others.
        tokio::spawn(in_same_trace(async move {
            publish(&publisher, posts).await;
            drop(turn);
        }));
        answer.await.unwrap_or_else(|_| {
            Sent::failed(Error::new(ErrorCode::OutcomeUnknown, "the gate lost the result of the request"))
        })
    }
}

async fn publish(publisher: &RoomPublisher, posts: Vec<Post>) {
    let is_shared = posts.len() > 1;
    let mut messages = Vec::new();
    let mut waiting = Vec::new();
    for post in posts {
        waiting.push((post.messages.len(), post.sent));
        messages.extend(post.messages);
    }
    let Sent { acks, error } = send(publisher, messages).await;
    // Some messages of a batch that failed may be stored.
    let error = error.map(|error| if is_shared { Error { outcome: Outcome::Unknown, ..error } } else { error });
    let mut acks = acks.into_iter();
    for (count, answer) in waiting {
        let acks: Vec<_> = acks.by_ref().take(count).collect();
        let error = error.clone().filter(|_| acks.len() < count);
        // A client that hung up needs no answer.
        drop(answer.send(Sent { acks, error }));
    }
}
