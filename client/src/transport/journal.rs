//! A client's journal, and handing it in to a cluster that is closed after a restore.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use prost::Message as _;
use unibus_proto::id::ClusterId;
use unibus_proto::restore::HANDED_IN_BYTES_MAX;
use unibus_proto::v1::opening_service_client::OpeningServiceClient;
use unibus_proto::v1::{self, HandInRequest, HandInResponse, RosterEvent, RosterOp, Signed};

use crate::journal::{Journal, Log, Place};
use crate::transport::core::{CallFuture, Core, Rpc};
use crate::transport::nodes::Target;
use crate::transport::platform::timeout;
use crate::{Error, ErrorCode, Reason};

/// The maximum time to wait for another program of the machine to unlock the journal.
const LOCK_TIMEOUT: Duration = Duration::from_secs(10);
const LOCK_RETRY_INTERVAL: Duration = Duration::from_millis(5);
/// The interval at which a refused client hands in to each node again, because a node that restarts forgets journals.
const HAND_IN_INTERVAL: Duration = Duration::from_secs(5);
/// A client hands in what it has learnt up to this long before the backup, in case its clock is behind.
const HAND_IN_MARGIN_MS: u64 = 24 * 3_600_000;
/// The space for the documents of a journal that is handed in. The rest is for its signature and its numbers.
const HAND_IN_CONTENT_BYTES_MAX: usize = HANDED_IN_BYTES_MAX - 1_024;
/// The most that protobuf adds to each document, in bytes.
const FIELD_OVERHEAD_BYTES: usize = 4;

/// The journals between which a client chooses.
#[derive(Clone, Default)]
pub(crate) struct JournalChoice {
    in_memory: Arc<Journal>,
    on_disk: Option<Arc<Journal>>,
    /// True if the program has named the directory, so that no key store changes it.
    is_fixed: bool,
}

impl JournalChoice {
    /// Follows the client's key store to `dir`, or into memory.
    pub fn follow_key_store(&mut self, dir: Option<&PathBuf>) {
        if !self.is_fixed && self.on_disk.as_ref().and_then(|journal| journal.dir()) != dir {
            self.on_disk = dir.map(|dir| Arc::new(Journal::in_dir(dir.clone())));
        }
    }

    /// Keeps the journal below `dir`, whatever key store the client gets.
    pub fn fix(&mut self, dir: PathBuf) {
        self.is_fixed = false;
        self.follow_key_store(Some(&dir));
        self.is_fixed = true;
    }
}

/// The time of the last hand-in at each node, by address.
#[derive(Default)]
struct HandIns(parking_lot::Mutex<BTreeMap<String, Duration>>);

impl Core {
    /// Returns the journal and its place. A client that reads a backup has an empty one, because the backup is older than
    /// the journal by nature. So has a client that does not know its cluster yet.
    pub fn journal(&self) -> (Arc<Journal>, Place) {
        let choice = self.journal.lock().clone();
        let has_none = self.platform.saved_cluster().is_some() || self.cluster_id() == ClusterId::default();
        let journal = if has_none { Arc::default() } else { choice.on_disk.unwrap_or(choice.in_memory) };
        let folders = journal.folders(self.cluster_id(), &self.platform.authority_restores());
        (journal, Place { folders, now_ms: self.platform.wall_ms() })
    }

    /// Changes the journal once no other program does.
    pub async fn change_journal(&self, change: impl Fn(&Journal, &Place) -> Result<(), Error>) -> Result<(), Error> {
        let begun = self.platform.now();
        loop {
            let (journal, place) = self.journal();
            match change(&journal, &place) {
                Err(error) if error.code == ErrorCode::Overloaded && self.platform.now() - begun < LOCK_TIMEOUT => {}
                changed => return changed,
            }
            self.platform.sleep(LOCK_RETRY_INTERVAL).await;
        }
    }

    /// Hands the journal in to the node at `address` if its `error` says that the cluster is closed. It does so in the
    /// background, and not again within [`HAND_IN_INTERVAL`].
    pub(super) fn hand_in_if_closed(&self, address: &str, error: &Error) {
        if !error.has(Reason::Closed) {
            return;
        }
        let now = self.platform.now();
        {
            let hand_ins = self.shared::<HandIns>();
            let mut times = hand_ins.0.lock();
            if times.get(address).is_some_and(|last| now < *last + HAND_IN_INTERVAL) {
                return;
            }
            times.insert(address.into(), now);
        }
        let Some(core) = self.weak.upgrade() else { return };
        let target = Target::Only(address.into());
        self.platform.spawn(Box::pin(async move {
            if let Some(Err(error)) = timeout(&core.platform, core.config.patience, core.hand_in(&target)).await {
                tracing::info!(%error, "the journal was not handed in");
            }
        }));
    }

    async fn hand_in(&self, target: &Target) -> Result<(), Error> {
        let (journal, place) = self.journal();
        let log = journal.log(&place)?;
        let changes = journal.changes(&place)?;
        if log.records.is_empty() && changes == v1::Journal::default() {
            return Ok(());
        }

        let backup = self.send_hand_in(target, HandInRequest::default()).await?;
        let cluster = self.cluster_id();
        let signed = Signed::sign(cluster, &excerpt(&log, changes, &backup), &[&self.identity.device_key]);
        let request = HandInRequest { journal: Some(signed), actor: Some(self.identity.actor_proof(cluster)) };
        self.send_hand_in(target, request).await.map(drop)
    }

    pub async fn send_hand_in(&self, target: &Target, request: HandInRequest) -> Result<HandInResponse, Error> {
        let attempt = |rpc: Rpc| -> CallFuture<HandInResponse> {
            let request = request.clone();
            Box::pin(async move { OpeningServiceClient::new(rpc.channel).hand_in(request).await })
        };
        self.call_anonymously(target, attempt).await
    }
}

/// Returns the part of a journal that `backup` may lack, as far as it fits: first the log, then the roster events that
/// took a right away, then the device lists.
fn excerpt(log: &Log, changes: v1::Journal, backup: &HandInResponse) -> v1::Journal {
    let mut space = HAND_IN_CONTENT_BYTES_MAX;
    let mut fits = |bytes: usize| space.checked_sub(bytes + FIELD_OVERHEAD_BYTES).map(|left| space = left).is_some();
    let from_ms = backup.lost_from_ms.saturating_sub(HAND_IN_MARGIN_MS);

    let newer = log.records.iter().skip(backup.access_height as usize);
    let mut access: Vec<_> = newer.take_while(|record| fits(record.encoded_len())).cloned().collect();
    // Records that no later seal vouches for would make all of them invalid.
    access.truncate(access.iter().rposition(|record| record.seal.is_some()).map_or(0, |last| last + 1));
    let is_whole = backup.access_height as usize + access.len() >= log.records.len();

    let is_addition = |event: &v1::JournalEvent| {
        let decoded = event.entry.as_ref().and_then(|entry| entry.event.as_ref()?.decode_unverified().ok());
        decoded.is_none_or(|event: RosterEvent| event.op() == RosterOp::Add)
    };
    let v1::Journal { mut events, mut devices, .. } = changes;
    events.sort_by_key(|event| std::cmp::Reverse((event.is_own, event.learnt_ms)));
    events.retain(|event| event.learnt_ms >= from_ms && !is_addition(event) && fits(event.encoded_len()));
    devices.sort_by_key(|list| std::cmp::Reverse(list.learnt_ms));
    devices.retain(|list| list.learnt_ms >= from_ms && fits(list.encoded_len()));

    v1::Journal {
        history: backup.history,
        access_from_height: backup.access_height.saturating_add(1),
        access,
        access_checked_ms: if is_whole { log.checked_ms } else { 0 },
        events,
        devices,
        gifts: Vec::new(),
    }
}
