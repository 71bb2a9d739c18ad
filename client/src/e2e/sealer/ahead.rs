//! Opens many messages at a time: nine tenths of the work are signatures, which need no order.

use std::collections::BTreeMap;
use std::thread;

use bytes::Bytes;
use prost::Message as _;
use unibus_proto::v1::SealedBody;

use super::Sealer;
use super::reading::session_name;
use crate::Received;
use crate::transport::platform::Platform;

/// Messages for each core; opening fewer is faster than involving another core.
const EACH_MIN: usize = 16;
/// Cores used at most; more would read faster than a network delivers.
const CORES_MAX: usize = 8;

impl<P: Platform> Sealer<P> {
    /// Opens messages on all cores, so that [`open`](Self::open) finds the result for each. It checks nothing:
    /// messages whose keys are not loaded, and those that do not open, are left to `open`.
    pub async fn open_ahead<'a>(&self, messages: impl IntoIterator<Item = &'a Received>) {
        let mut state = self.state.lock().await;
        let named = |message: &Received| {
            let sealed = SealedBody::decode(message.body.clone()).ok()?;
            Some((session_name(message, &sealed), sealed.ciphertext))
        };
        let sealed: Vec<(Vec<u8>, Bytes)> =
            messages.into_iter().filter_map(named).filter(|(name, _)| state.openings.contains_key(name)).collect();
        let cores = thread::available_parallelism().map_or(1, usize::from).min(CORES_MAX).min(sealed.len() / EACH_MIN);
        if cores < 2 {
            return;
        }
        let openings = &state.openings;
        let open_part = |part: &[(Vec<u8>, Bytes)]| {
            let mut helpers = BTreeMap::new();
            let mut opened = Vec::with_capacity(part.len());
            for (name, ciphertext) in part {
                let helper = helpers.entry(name.clone()).or_insert_with(|| openings[name].helper());
                opened.extend(helper.open(ciphertext).map(|found| (name.clone(), found)));
            }
            opened
        };
        let opened: Vec<_> = thread::scope(|scope| {
            let parts = sealed.chunks(sealed.len().div_ceil(cores));
            let workers: Vec<_> = parts.map(|part| scope.spawn(move || open_part(part))).collect();
            workers.into_iter().flat_map(|worker| worker.join().unwrap_or_default()).collect()
        });
        let mut by_session = BTreeMap::<Vec<u8>, BTreeMap<_, _>>::new();
        for (session, (hash, message)) in opened {
            by_session.entry(session).or_default().insert(hash, message);
        }
        for (session, opened) in by_session {
            if let Some(opening) = state.openings.get_mut(&session) {
                opening.take_ahead(opened);
            }
        }
    }
}
