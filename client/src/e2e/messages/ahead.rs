//! Opens many messages at a time: nine tenths of the work are signatures, which need no order.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;

use bytes::Bytes;
use prost::Message as _;
use unibus_proto::v1::SealedBody;
use vodozemac::megolm::DecryptedMessage;

use super::inbound::Helper;
use super::reading::session_name;
use crate::Received;
use crate::e2e::sealer::Sealer;
use crate::transport::platform::Platform;

/// Messages for each core; opening fewer is faster than involving another core.
const EACH_MIN: usize = 16;
/// Cores used at most; more would read faster than a network delivers.
const CORES_MAX: usize = 8;

/// Messages that other threads are opening.
#[derive(Default)]
pub(crate) struct Ahead {
    /// The names of their sessions.
    sessions: Vec<Vec<u8>>,
    threads: Vec<thread::JoinHandle<Vec<Found>>>,
}

/// An opened message: the number of its session, its short hash and its content.
type Found = (usize, [u8; 16], DecryptedMessage);

/// Ciphertexts with the numbers of their sessions. Each thread takes the next one, so a thread that the system holds
/// up leaves its share to the others.
struct Queue {
    sealed: Vec<(usize, Bytes)>,
    next: AtomicUsize,
}

impl Queue {
    fn open(&self, mut helpers: Vec<Helper>) -> Vec<Found> {
        let mut found = Vec::new();
        while let Some((session, ciphertext)) = self.sealed.get(self.next.fetch_add(1, Ordering::Relaxed)) {
            found.extend(helpers[*session].open(ciphertext).map(|(hash, message)| (*session, hash, message)));
        }
        found
    }
}

impl<P: Platform> Sealer<P> {
    /// Opens messages on all cores, so that [`open`](Self::open) finds the result for each. It checks nothing:
    /// messages whose keys are not loaded, and those that do not open, are left to `open`.
    #[doc(hidden)]
    pub async fn open_ahead<'a>(&self, messages: impl IntoIterator<Item = &'a Received>) {
        let ahead = self.begin_ahead(messages).await;
        self.take_ahead(ahead).await;
    }

    /// Begins [`open_ahead`](Self::open_ahead) on other threads, and returns at once.
    pub(crate) async fn begin_ahead<'a>(&self, messages: impl IntoIterator<Item = &'a Received>) -> Ahead {
        let mut state = self.state.lock().await;
        let mut numbers = BTreeMap::new();
        let mut sessions = Vec::new();
        let mut sealed = Vec::new();
        for message in messages {
            let Ok(body) = SealedBody::decode(message.body.clone()) else { continue };
            let name = session_name(message, &body);
            if state.openings.contains_key(&name) || self.load_carried_ticket(&mut state, message, &body) {
                let number = *numbers.entry(name).or_insert_with_key(|name| {
                    sessions.push(name.clone());
                    sessions.len() - 1
                });
                sealed.push((number, body.ciphertext));
            }
        }
        if sealed.len() < 2 * EACH_MIN {
            return Ahead::default();
        }
        let cores = thread::available_parallelism().map_or(1, usize::from).min(CORES_MAX).min(sealed.len() / EACH_MIN);
        if cores < 2 {
            return Ahead::default();
        }

        let queue = Arc::new(Queue { sealed, next: AtomicUsize::new(0) });
        let start = |_| {
            let helpers = sessions.iter().map(|name| state.openings[name].helper()).collect();
            let queue = queue.clone();
            thread::Builder::new().name("unibus-open".into()).spawn(move || queue.open(helpers)).ok()
        };
        let threads = (0..cores).filter_map(start).collect();
        Ahead { sessions, threads }
    }

    /// Waits for the threads, and hands their results to the sessions.
    pub(crate) async fn take_ahead(&self, Ahead { sessions, threads }: Ahead) {
        if threads.is_empty() {
            return;
        }
        let mut opened: Vec<_> = sessions.iter().map(|_| BTreeMap::new()).collect();
        for (session, hash, message) in threads.into_iter().flat_map(|thread| thread.join().unwrap_or_default()) {
            opened[session].insert(hash, message);
        }
        let mut state = self.state.lock().await;
        for (name, opened) in sessions.iter().zip(opened) {
            if let Some(opening) = state.openings.get_mut(name) {
                opening.take_ahead(opened);
            }
        }
    }
}
