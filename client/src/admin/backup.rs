//! Backups of the cluster.

use std::time::Duration;

use bytes::Bytes;
use futures::stream;
use tokio::sync::mpsc;
use tonic::Streaming;
use unibus_macros::compiled_once;
use unibus_proto::limits::DECODE_BYTES_MAX;
use unibus_proto::v1::backup_service_client::BackupServiceClient;
use unibus_proto::v1::create_backup_response::Part;
use unibus_proto::v1::{BackupRecord, CreateBackupRequest, CreateBackupResponse};

use crate::transport::core::{CallFuture, Rpc};
use crate::transport::link::{CallWatchdog, run_until_deadline};
use crate::transport::nodes::Target;
use crate::transport::platform::SharedPlatform;
use crate::{Client, Error};

/// The maximum time to wait for each group while a node writes the snapshots of a backup.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(600);
/// The maximum time to wait for the next chunk of a backup's file during a download.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(60);

/// A backup of the cluster whose files can be downloaded from a node. The node keeps the files until this value is
/// dropped.
#[doc(hidden)]
pub struct Backup {
    platform: SharedPlatform,
    record: BackupRecord,
    requests: mpsc::UnboundedSender<CreateBackupRequest>,
    bytes_per_second: u64,
    answers: Streaming<CreateBackupResponse>,
    watch: CallWatchdog,
}

#[compiled_once]
impl Client {
    /// Takes a snapshot of every group on one node. Everything that was acknowledged before the call is in it.
    #[doc(hidden)]
    pub async fn create_backup(&self) -> Result<Backup, Error> {
        let attempt = |rpc: Rpc| {
            let (requests, mut outgoing) = mpsc::unbounded_channel();
            requests.send(CreateBackupRequest::default()).expect("its receiver is here");
            let request = rpc.request(stream::poll_fn(move |context| outgoing.poll_recv(context)));
            let answer: CallFuture<_> = Box::pin(async move {
                let mut client = BackupServiceClient::new(rpc.channel).max_decoding_message_size(DECODE_BYTES_MAX);
                let answers = client.create_backup(request).await?;
                Ok(answers.map(|answers| (requests, answers, rpc.watch)))
            });
            answer
        };
        let (requests, answers, watch) = self.core.wait(&self.core.target(Target::Any), attempt).await?;
        let platform = self.core.platform.clone();
        let authority_restored_ms = Some(platform.authority_restores().pop().unwrap_or(0));
        let record = BackupRecord { authority_restored_ms, ..BackupRecord::default() };
        let mut backup = Backup { platform, record, requests, bytes_per_second: 0, answers, watch };
        backup.read_record().await?;
        Ok(backup)
    }
}

#[compiled_once]
impl Backup {
    async fn read_record(&mut self) -> Result<(), Error> {
        let mut groups: u32 = 1;
        loop {
            // The node sends no group before it has written all.
            match self.next_part(SNAPSHOT_TIMEOUT.saturating_mul(groups)).await? {
                Part::Source(source) => self.record.source = Some(source),
                Part::Group(group) => self.record.groups.push(group),
                Part::Chunk(_) => return Err(Error::outcome_unknown("the node sent data that was not requested")),
            }
            groups = self.record.source.as_ref().map_or(0, |source| source.shards).saturating_add(1);
            if self.record.groups.len() >= groups as usize {
                return Ok(());
            }
        }
    }

    /// Returns the description of the backup: the source cluster, and each group's snapshot with its files.
    pub fn record(&self) -> &BackupRecord {
        &self.record
    }

    /// Limits the download rate of the files that are requested from now on. With 0, the default, the node sends them
    /// as fast as it can, and slows down while the cluster stores messages.
    pub fn set_rate(&mut self, bytes_per_second: u64) {
        self.bytes_per_second = bytes_per_second;
    }

    /// Requests the download of the backup's file that has this hash. Files arrive in the order of the requests.
    pub fn ask(&self, hash: &[u8; 32]) {
        // If the stream has ended, the next read says so.
        let (file, bytes_per_second) = (Bytes::copy_from_slice(hash), self.bytes_per_second);
        let _ = self.requests.send(CreateBackupRequest { file, bytes_per_second });
    }

    /// Returns the next chunk of the requested files, which arrive in the order of the requests. Not cancel safe.
    pub async fn next(&mut self) -> Result<Bytes, Error> {
        match self.next_part(CHUNK_TIMEOUT).await? {
            Part::Chunk(chunk) => Ok(chunk.data),
            Part::Source(_) | Part::Group(_) => {
                Err(Error::outcome_unknown("the node sent a snapshot, expected bytes of a file"))
            }
        }
    }

    async fn next_part(&mut self, patience: Duration) -> Result<Part, Error> {
        let begun = self.platform.now();
        let answer =
            run_until_deadline(&self.platform, || self.watch.no_data_at(begun, patience), self.answers.message()).await;
        let answer =
            answer.ok_or_else(|| Error::outcome_unknown(format_args!("the node has sent nothing for {patience:?}")))?;
        match answer.map_err(|status| Error::from_status(&status))? {
            Some(CreateBackupResponse { part: Some(part) }) => Ok(part),
            Some(_) => Err(Error::outcome_unknown("the node sent a part that this version does not know")),
            None => Err(Error::outcome_unknown("the node has ended the backup")),
        }
    }
}
