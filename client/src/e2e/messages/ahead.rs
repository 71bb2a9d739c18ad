//! Decrypts many messages in parallel, ahead of their delivery. Nine tenths of the work is verifying signatures, which
//! can happen in any order.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, LazyLock};
use std::thread;

use bytes::Bytes;
use unibus_proto::v1::SealedBody;

use super::inbound::{Decrypted, SessionCopy};
use super::inbound_sessions::{InboundSessions, session_cache_key};
use crate::Received;

/// The minimum number of messages per thread. Decrypting fewer is faster than starting another thread.
const MESSAGES_PER_THREAD_MIN: usize = 16;
/// The maximum number of threads. More would decrypt faster than a network delivers.
const DECRYPTION_THREADS_MAX: usize = 8;

/// The number of cores that this process may use. It is kept, because finding it reads several files.
static CORES: LazyLock<usize> = LazyLock::new(|| thread::available_parallelism().map_or(1, usize::from));

/// A batch of messages that other threads are decrypting.
#[derive(Default)]
pub(crate) struct ParallelDecryption {
    /// Identifies the encryption sessions of the batch's messages, by their keys in the reader's session cache.
    sessions: Vec<Vec<u8>>,
    threads: Vec<thread::JoinHandle<Vec<DecryptedItem>>>,
}

/// The results of a [`ParallelDecryption`]: for each session, the contents of its messages by their ciphertexts.
pub(crate) struct DecryptedBatch(Vec<(Vec<u8>, BTreeMap<Bytes, Decrypted>)>);

impl ParallelDecryption {
    /// Waits for the threads. Returns `None` if none was started.
    pub fn join(self) -> Option<DecryptedBatch> {
        if self.threads.is_empty() {
            return None;
        }
        let mut batch: Vec<_> = self.sessions.into_iter().map(|name| (name, BTreeMap::new())).collect();
        for (session, ciphertext, content) in
            self.threads.into_iter().flat_map(|thread| thread.join().unwrap_or_default())
        {
            batch[session].1.insert(ciphertext, content);
        }
        Some(DecryptedBatch(batch))
    }
}

/// A message that a thread has decrypted: the index of its session in the batch, its ciphertext, and its content.
type DecryptedItem = (usize, Bytes, Decrypted);

/// The ciphertexts of a batch, each with the index of its session. Each thread takes the next one, so a delayed thread
/// leaves its share to the others.
struct CiphertextQueue {
    sealed: Vec<(usize, Bytes)>,
    next_index: AtomicUsize,
}

impl CiphertextQueue {
    fn decrypt_remaining(&self, mut helpers: Vec<SessionCopy>) -> Vec<DecryptedItem> {
        let mut found = Vec::new();
        while let Some((session, ciphertext)) = self.sealed.get(self.next_index.fetch_add(1, Ordering::Relaxed)) {
            found.extend(
                helpers[*session].open(ciphertext).map(|(ciphertext, content)| (*session, ciphertext, content)),
            );
        }
        found
    }
}

impl InboundSessions {
    /// Begins to decrypt messages on other threads, and returns at once. `load_session` is called for a message whose
    /// session is missing, and returns whether it has added that session.
    pub fn begin_parallel_decryption<'a>(
        &mut self,
        messages: impl IntoIterator<Item = &'a Received>,
        load_session: impl Fn(&mut Self, &Received, &SealedBody) -> bool,
    ) -> ParallelDecryption {
        let mut numbers = BTreeMap::new();
        let mut sessions = Vec::new();
        let mut sealed: Vec<(usize, Bytes)> = Vec::new();
        for message in messages {
            let Some(body) = message.sealed_body() else { continue };
            // The messages of a run share their ciphertext.
            if sealed.last().is_some_and(|(_, previous)| *previous == body.ciphertext) {
                continue;
            }
            let name = session_cache_key(message, &body);
            if self.get(&name).is_some() || load_session(self, message, &body) {
                let number = *numbers.entry(name).or_insert_with_key(|name| {
                    sessions.push(name.clone());
                    sessions.len() - 1
                });
                sealed.push((number, body.ciphertext.clone()));
            }
        }
        if sealed.len() < 2 * MESSAGES_PER_THREAD_MIN {
            return ParallelDecryption::default();
        }
        let cores = (*CORES).min(DECRYPTION_THREADS_MAX).min(sealed.len() / MESSAGES_PER_THREAD_MIN);
        if cores < 2 {
            return ParallelDecryption::default();
        }

        let queue = Arc::new(CiphertextQueue { sealed, next_index: AtomicUsize::new(0) });
        let start = |_| {
            let helpers =
                sessions.iter().map(|name| self.get(name).expect("it was loaded").copy_for_thread()).collect();
            let queue = queue.clone();
            thread::Builder::new().name("unibus-open".into()).spawn(move || queue.decrypt_remaining(helpers)).ok()
        };
        let threads = (0..cores).filter_map(start).collect();
        ParallelDecryption { sessions, threads }
    }

    /// Caches the results of a parallel decryption for [`open`](Self::open).
    pub fn cache_decrypted(&mut self, DecryptedBatch(batch): DecryptedBatch) {
        for (name, opened) in batch {
            if let Some(opening) = self.get_mut(&name) {
                opening.cache_decrypted_messages(opened);
            }
        }
    }
}
