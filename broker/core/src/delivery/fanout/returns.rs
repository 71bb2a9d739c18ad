//! Proves that a direct question has reached nobody, so that its requester may ask another replier.
//!
//! A [`Returnable`] travels with the question from the mailbox to the replier's connection. If it is dropped before
//! that connection has written anything, no byte of the question has left the node, and the requester gets a notice.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use prost::Message;
use tokio::sync::mpsc;
use unibus_proto::delivery::ChunkWriter;
use unibus_proto::id::RoomId;
use unibus_proto::request::{UNDELIVERED, kind};
use unibus_proto::v1::delivery::Entry;
use unibus_proto::v1::{Delivery, Header, StoredMessage};

use super::Burst;

/// The queue for the notices of undelivered questions. A notice that does not fit is lost, and its requester times out.
pub type Notices = mpsc::Sender<Burst>;

/// Sends the notice that a direct question has reached nobody when it is dropped, unless it was marked as delivered.
#[derive(Debug)]
pub struct Returnable {
    room: RoomId,
    time_ms: u64,
    /// The question, whose body and headers the notice replaces.
    question: StoredMessage,
    is_delivered: AtomicBool,
    notices: Notices,
}

impl Returnable {
    /// Begins to track a question, of which no other node may have a copy.
    pub fn new(room: RoomId, time_ms: u64, question: StoredMessage, notices: &Notices) -> Arc<Self> {
        // A slice would keep the question's whole burst in memory.
        let question = StoredMessage {
            device_id: question.device_id.to_vec().into(),
            producer_id: question.producer_id.to_vec().into(),
            body: Default::default(),
            ..question
        };
        Arc::new(Self { room, time_ms, question, is_delivered: AtomicBool::new(false), notices: notices.clone() })
    }

    /// Records that a subscriber may have received the question.
    pub fn mark_delivered(&self) {
        self.is_delivered.store(true, Ordering::Relaxed);
    }
}

impl Drop for Returnable {
    fn drop(&mut self) {
        if *self.is_delivered.get_mut() {
            return;
        }
        let Some((_, id)) = kind(&self.question.headers) else { return };
        let headers = vec![Header { name: UNDELIVERED.into(), value: id.to_string() }];
        let notice = StoredMessage { headers, ..std::mem::take(&mut self.question) };
        let delivery = Delivery { sequence: 0, time_ms: self.time_ms, entry: Some(Entry::Message(notice)) };
        let mut chunk = ChunkWriter::default();
        chunk.push(&delivery.encode_to_vec());
        // The listeners may be locked here, so a task sends the notice.
        self.notices.try_send(Burst::new(self.room, 1, chunk.finish())).ok();
    }
}

/// The questions that were given to a client's connection since its last write. Dropping it returns them.
#[derive(Debug, Default)]
pub struct Unwritten(Mutex<Vec<Arc<Returnable>>>);

impl Unwritten {
    /// Maximum number of tracked questions. A connection that is this far behind gives no proof for them.
    const QUESTIONS_MAX: usize = 1_024;

    /// Adds a question. Call it before the connection can write that question.
    pub fn hold(&self, question: Arc<Returnable>) {
        let mut questions = self.0.lock();
        if questions.len() < Self::QUESTIONS_MAX { questions.push(question) } else { question.mark_delivered() }
    }

    /// Returns true if no question waits for a write.
    pub fn is_empty(&self) -> bool {
        self.0.lock().is_empty()
    }

    /// Marks all questions as delivered. The connection must call it before each write.
    pub fn note_write(&self) {
        self.0.lock().drain(..).for_each(|question| question.mark_delivered());
    }
}
