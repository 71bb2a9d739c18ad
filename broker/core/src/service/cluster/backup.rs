//! Backups of the cluster while it runs: a snapshot of each group on this node, and their files on request.
//!
//! The snapshots show one instant, for which the leaders pause their proposals. Otherwise a backup could have the
//! acknowledgement of a job in one shard, and lack its result in another.
//!
//! If the leaders cannot pause, the snapshots are taken one after another, meta first. Whatever meta records about other
//! groups, such as an active room, was stored in those groups before, so a restored cluster can finish operations that
//! span groups as it does after a crash.

use std::time::Duration;

use futures::future::{join_all, try_join_all};
use futures::{Stream, StreamExt};
use tokio::sync::mpsc;
use unibus_proto::code::{ErrorCode, Retry};
use unibus_proto::feature::FEATURE_LEVEL;
use unibus_proto::id::GroupId;
use unibus_proto::log::{BackupStored, proposal::Command};
use unibus_proto::v1::create_backup_response::Part;
use unibus_proto::v1::{
    BackupChunk, BackupFile, BackupGroup, BackupSource, CreateBackupRequest, CreateBackupResponse, RecordBackupRequest,
    RecordBackupResponse, Right, UserStatus,
};
use unibus_raft_store::env::{Env, Instant, now, sleep, spawn, timeout};
use unibus_raft_store::error::StoreError;
use unibus_raft_store::export::{Exported, LockedGroups};
use unibus_raft_store::mutants;

use super::pace::BackupThrottle;
use crate::service::{Caller, Failure, Outcome, Service};

/// Maximum number of backups that a node sends at the same time. Each running backup may prevent obsolete files from
/// being deleted.
pub(in crate::service) const CONCURRENT_BACKUPS_MAX: usize = 2;
/// A backup is aborted when its client neither requests nor accepts data for this long.
const CLIENT_IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum number of parts of a backup that are buffered for the client.
const BUFFERED_PARTS_MAX: usize = 4;
/// Maximum number of read barriers that a backup tries in a group without a leader. Each attempt takes 2 s.
const READ_BARRIER_ATTEMPTS_MAX: u32 = 5;
/// Maximum time that a backup waits for the bytes of deleted messages to be removed from the segment files. The backup
/// then proceeds, because a backup with some deleted messages is better than none.
const WIPE_TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum number of pauses that a backup tries. An election, a compaction or another backup can spoil one.
const PAUSE_ATTEMPTS_MAX: u32 = 5;
/// Delay before a backup retries a read barrier or a pause, or checks again whether a wipe is done.
const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// The stream of parts that a backup sends to its client.
pub(crate) type BackupParts = mpsc::Receiver<Outcome<CreateBackupResponse>>;

impl<E: Env> Service<E> {
    /// Starts a backup: takes a snapshot of each group, and then sends each file that the client requests in `wanted`.
    pub(crate) async fn create_backup(
        &self,
        caller: &Caller,
        wanted: impl Stream<Item = CreateBackupRequest> + Send + Unpin + 'static,
    ) -> Outcome<BackupParts> {
        self.check_running()?;
        if self.check_may_back_up(caller).is_err() {
            self.shards().barrier(GroupId::META).await?;
            self.check_may_back_up(caller)?;
        }
        let busy = |_| {
            let why = format!(
                "{} is already sending {CONCURRENT_BACKUPS_MAX} backups, which is its limit; use another node",
                self.shards().name_of(self.node())
            );
            Failure::new(ErrorCode::Overloaded, why).after(Duration::from_secs(1))
        };
        let turn = self.inner.backup_permits.clone().try_acquire_owned().map_err(busy)?;
        let (parts, sent) = mpsc::channel(BUFFERED_PARTS_MAX);
        let (service, caller) = (self.clone(), caller.clone());
        spawn::<E>(async move {
            let mut exported = Vec::new();
            let stopping = service.clone();
            let outcome = tokio::select! {
                biased;
                () = stopping.stopped() => stopping.check_running(),
                sent = service.send_backup(&caller, wanted, &parts, &mut exported) => sent,
            };
            if let Err(failure) = outcome {
                tracing::warn!(actor = caller.actor(), %failure, "a backup ended early");
                // Nobody may be listening any more.
                parts.try_send(Err(failure)).ok();
            }
            for snapshot in exported {
                snapshot.end().await;
            }
            drop(turn);
        });
        Ok(sent)
    }

    /// Records that the caller has stored a complete backup. The client must report this, because the node that sent
    /// the backup cannot know it.
    pub async fn record_backup(&self, caller: &Caller, request: RecordBackupRequest) -> Outcome<RecordBackupResponse> {
        self.shards().barrier(GroupId::META).await?;
        self.check_may_back_up(caller)?;
        let stored = BackupStored { time_ms: request.time_ms, now_ms: self.shards().checked_time_ms()? };
        self.shards().propose_and_see(GroupId::META, Command::BackupStored(stored)).await?;
        Ok(RecordBackupResponse {})
    }

    /// Fails unless the caller is an admin or has the right to back up, according to this node's copy of the metadata.
    fn check_may_back_up(&self, caller: &Caller) -> Outcome<()> {
        let Caller::User { handle, .. } = caller else { return Ok(()) };
        let standing = self.shards().meta().view(|machine| machine.standing(handle));
        let is_granted = standing.own.grants.iter().any(|grant| grant.rights().any(|right| right == Right::Backup));
        let is_active = standing.own.status() != UserStatus::Revoked;
        if is_active && (is_granted || standing.own.role() == unibus_proto::v1::UserRole::Admin) {
            return Ok(());
        }
        Err(Failure::forbidden(format!(
            "back up: {handle} has neither the admin role nor the backup right; an admin can allow it: \
             `unibusctl grant add {handle} backup '>'`"
        )))
    }

    async fn send_backup(
        &self,
        caller: &Caller,
        mut wanted: impl Stream<Item = CreateBackupRequest> + Send + Unpin,
        parts: &mpsc::Sender<Outcome<CreateBackupResponse>>,
        exported: &mut Vec<Exported<E>>,
    ) -> Outcome<()> {
        let Some(_begin) = next_request::<E, _>(&mut wanted).await? else { return Ok(()) };
        tracing::info!(actor = caller.actor(), "a backup begins");
        send_part::<E>(parts, Part::Source(self.backup_source(self.shards().checked_time_ms()?))).await?;
        let shards = self.shards().ids().filter(|group| !group.is_meta());
        let rewritten = join_all(shards.map(|shard| self.wait_for_wipe(shard)));
        if timeout::<E, _>(WIPE_TIMEOUT, rewritten).await.is_none_or(|all| all.iter().any(Result::is_err)) {
            tracing::warn!("the backup goes on before all deleted messages have left the segments, and may hold some");
        }
        self.export_snapshots(exported).await?;
        for snapshot in exported.iter() {
            let files = snapshot.files().map(|sum| BackupFile { hash: sum.hash.to_vec().into(), length: sum.length });
            let part = BackupGroup {
                group: snapshot.group().id().0,
                index: snapshot.index(),
                manifest: snapshot.manifest(),
                files: files.collect(),
            };
            send_part::<E>(parts, Part::Group(part)).await?;
        }
        let (began, mut pace) = (now::<E>(), BackupThrottle::new(self.applied_entry_count()));
        while let Some(CreateBackupRequest { file, bytes_per_second }) = next_request::<E, _>(&mut wanted).await? {
            // The device may have ended meanwhile, or the right may have been withdrawn.
            self.reauthenticate_stream(caller).await?;
            self.check_may_back_up(caller)?;
            let delay = |bytes| pace.delay(began.elapsed(), self.applied_entry_count(), bytes, bytes_per_second);
            send_file(exported, &file, parts, delay).await?;
        }
        Ok(())
    }

    /// Waits until no segment of a shard has the bytes of a message that was deleted before the call.
    async fn wait_for_wipe(&self, shard: GroupId) -> Outcome<()> {
        self.read_barrier(shard).await?;
        let number = self.shards().begin_wipe(shard).await?;
        while self.shards().group(shard)?.view(|machine| machine.wipes().done) < number {
            sleep::<E>(RETRY_PAUSE).await;
        }
        Ok(())
    }

    /// Returns the total number of log entries that this node has applied in all groups.
    fn applied_entry_count(&self) -> u64 {
        self.shards().ids().filter_map(|id| Some(self.shards().group(id).ok()?.applied_index())).sum()
    }

    fn backup_source(&self, time_ms: u64) -> BackupSource {
        let identity = self.inner.parts.identity;
        let agreed = identity.agreed;
        let cluster = self.shards().meta().view(|machine| machine.cluster()).unwrap_or_default();
        BackupSource {
            cluster_id: identity.cluster.to_bytes(),
            time_ms,
            shards: cluster.shards,
            segment_bytes: agreed.map_or(0, |agreed| agreed.segment_bytes),
            node: self.shards().name_of(self.node()),
            version: self.inner.parts.version.clone(),
            feature_level: cluster.feature_level.min(FEATURE_LEVEL),
        }
    }

    async fn read_barrier(&self, group: GroupId) -> Outcome<()> {
        if mutants::is("backup-unconfirmed") { Ok(()) } else { self.shards().barrier(group).await }
    }

    /// Builds a snapshot of each group, with everything that the cluster committed before the call.
    async fn export_snapshots(&self, exported: &mut Vec<Exported<E>>) -> Outcome<()> {
        let env = &self.inner.parts.env;
        let groups = self.shards().ids().map(|id| self.shards().group(id)).collect::<Result<Vec<_>, _>>()?;
        let failed = |error: StoreError| backup_interrupted_failure(&format!("take the snapshots: {error}"));
        let catch_up = || try_join_all(self.shards().ids().map(|group| self.read_barrier(group)));

        let attempts = if self.shards().feature_level() >= FEATURE_LEVEL { PAUSE_ATTEMPTS_MAX } else { 0 };
        for _ in 0..attempts {
            // The pause is short if this node knows the leaders, and lacks only the last entries.
            try_join_all(self.shards().ids().map(|group| self.read_barrier_with_retries(group))).await?;
            let Some(locked) = LockedGroups::new(&groups).await.map_err(failed)? else { continue };
            if self.shards().while_paused(async { catch_up().await.is_ok() && locked.freeze() }).await {
                return locked.export(env, exported).await.map_err(failed);
            }
            drop(locked);
            sleep::<E>(RETRY_PAUSE).await;
        }

        tracing::warn!("the leaders could not pause for the backup, so its groups may be some moments apart");
        for group in groups {
            self.read_barrier_with_retries(group.id()).await?;
            exported.push(group.export(env).await.map_err(failed)?);
        }
        Ok(())
    }

    async fn read_barrier_with_retries(&self, group: GroupId) -> Outcome<()> {
        let mut attempt = 1;
        while let Err(failure) = self.read_barrier(group).await {
            if attempt == READ_BARRIER_ATTEMPTS_MAX || failure.code.retry() != Retry::Safe {
                return Err(failure);
            }
            attempt += 1;
            sleep::<E>(RETRY_PAUSE).await;
        }
        Ok(())
    }
}

fn backup_interrupted_failure(why: &str) -> Failure {
    Failure::new(
        ErrorCode::Overloaded,
        format!("{why}; run the same backup command again to continue; the data received so far is kept"),
    )
}

/// Waits for the client's next backup request; `None` after the last one. Fails if the client is idle for too long.
async fn next_request<E: Env, S: Stream<Item = CreateBackupRequest> + Send + Unpin>(
    wanted: &mut S,
) -> Outcome<Option<CreateBackupRequest>> {
    timeout::<E, _>(CLIENT_IDLE_TIMEOUT, wanted.next())
        .await
        .ok_or_else(|| backup_interrupted_failure(&format!("the client requested no data for {CLIENT_IDLE_TIMEOUT:?}")))
}

async fn send_part<E: Env>(parts: &mpsc::Sender<Outcome<CreateBackupResponse>>, part: Part) -> Outcome<()> {
    let response = CreateBackupResponse { part: Some(part) };
    match timeout::<E, _>(CLIENT_IDLE_TIMEOUT, parts.send(Ok(response))).await {
        Some(Ok(())) => Ok(()),
        Some(Err(_)) => Err(backup_interrupted_failure("the client has disconnected")),
        None => Err(backup_interrupted_failure(&format!("the client accepted no data for {CLIENT_IDLE_TIMEOUT:?}"))),
    }
}

async fn send_file<E: Env>(
    exported: &[Exported<E>],
    hash: &[u8],
    parts: &mpsc::Sender<Outcome<CreateBackupResponse>>,
    mut delay: impl FnMut(usize) -> Duration,
) -> Outcome<()> {
    for snapshot in exported {
        let unreadable = |error: StoreError| {
            snapshot.suspect(hash);
            match error {
                StoreError::Damaged(damage) => backup_interrupted_failure(&damage.finding()),
                other => backup_interrupted_failure(&other.to_string()),
            }
        };
        let Some(mut file) = snapshot.open(hash).await.map_err(unreadable)? else { continue };
        while let Some(data) = file.next().await.map_err(unreadable)? {
            // A timer has a resolution of a millisecond, in which many pieces can leave.
            match delay(data.len()) {
                Duration::ZERO => {}
                delay => sleep::<E>(delay).await,
            }
            send_part::<E>(parts, Part::Chunk(BackupChunk { data })).await?;
        }
        return Ok(());
    }
    Err(Failure::invalid(format!("file {} does not belong to any snapshot of this backup", hex::encode(hash))))
}
